//! Follows one order second by second, with a CA that rejects every validation.

use super::super::{Error, plan};
use super::*;
use NameTarget::{Cluster, Elsewhere, Unknown};

const HOUR_S: u64 = 3600;

fn at(target: NameTarget, host: u8) -> NameLocation {
    let other_addresses = (target != Cluster).then(|| [192, 0, 2, host].into()).into_iter().collect();
    NameLocation { target, other_addresses }
}

/// The seconds at which the CA is asked for a validation.
fn validations(until_s: u64, location: impl Fn(u64) -> NameLocation, visitors_from_s: u64) -> Vec<u64> {
    let mut record = OrderRecord::default();
    let mut asked = Vec::new();
    for second in 0..until_s {
        let now_ms = second * 1000;
        if second >= visitors_from_s {
            record = after_visit(record.clone(), now_ms).unwrap_or(record);
        }
        if waits_for_name(&record, now_ms) {
            record = after_check(record.clone(), &location(second)).unwrap_or(record);
        }
        if record.retry_at_ms > now_ms {
            continue;
        }

        let error = reason_to_hold(&record, &location(second)).map_or_else(
            || {
                asked.push(second);
                Error::Validation { challenge: "http-01", detail: "404".into() }
            },
            Error::Held,
        );
        record.name.location = Some(location(second));
        plan::back_off(&mut record, &error, Duration::ZERO, None, now_ms, 0);
    }
    asked
}

#[test]
fn the_ca_is_first_asked_when_the_name_arrives() {
    // The second is a public address behind NAT, which the cluster can neither recognize nor reach.
    for arrived in [at(Cluster, 0), at(Unknown, 2)] {
        let location = |second| if second < 600 { at(Elsewhere, 1) } else { arrived.clone() };
        assert_eq!(validations(601, location, u64::MAX), [600]);
    }
}

#[test]
fn a_name_without_a_verdict_is_tried_at_once_with_both_challenges() {
    assert_eq!(validations(HOUR_S, |_| at(Unknown, 1), u64::MAX), [0, 5]);
}

#[test]
fn with_split_dns_a_visitor_or_the_end_of_the_hold_starts_the_order() {
    assert_eq!(validations(HOUR_S, |_| at(Elsewhere, 1), 40), [40, 45]);
    assert_eq!(validations(7 * HOUR_S, |_| at(Elsewhere, 1), u64::MAX), [900, 905, 22_805]);
}

#[test]
fn an_old_server_that_stops_answering_is_no_arrival() {
    let location = |second| at(if second < 60 { Elsewhere } else { Unknown }, 1);
    assert_eq!(validations(600, location, u64::MAX), [0; 0]);
}

#[test]
fn a_name_at_the_cluster_keeps_the_usual_backoff() {
    assert_eq!(validations(HOUR_S, |_| at(Cluster, 0), u64::MAX), [0, 5, 305, 1205]);
}

#[test]
fn addresses_that_keep_changing_restart_an_order_three_times() {
    let location = |second| at(Unknown, (second / 600) as u8);
    assert_eq!(validations(5 * HOUR_S, location, u64::MAX), [0, 5, 600, 605, 1200, 1205, 1800, 1805]);
}

#[test]
fn a_wait_for_a_rate_limit_is_not_cut_short() {
    let mut record = OrderRecord::default();
    for error in [
        Error::Held("elsewhere".into()),
        Error::Validation { challenge: "http-01", detail: "404".into() },
        Error::Refused { detail: "too many".into(), is_rate_limit: true },
    ] {
        plan::back_off(&mut record, &error, Duration::from_secs(HOUR_S), None, 0, 0);
    }
    assert!(!waits_for_name(&record, 0));
}
