//! The rule `error-ratio`, from the nodes' reports of each second.

use super::{Cluster, MINUTE, NOTHING};
use nodectl_model::ids::NodeId;
use nodectl_proto::v1;
use nodectl_scheduler::testing::key;
use std::time::Duration;

const FIRING: [&str; 1] = ["ops firing error-ratio shop"];
const RESOLVED: [&str; 1] = ["ops resolved error-ratio shop"];

fn shop() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.deploy("shop", "");
    traffic(&mut cluster, 1, 1, 0, 0);
    cluster
}

/// Runs for `seconds`, with `requests` at the start of each `interval` of seconds. Returns the notifications.
fn traffic(cluster: &mut Cluster, seconds: u64, interval: u64, requests: u64, errors: u64) -> Vec<String> {
    let mut sent = Vec::new();
    for second in 0..seconds {
        let sample = v1::TrafficSample {
            app: Some((&key("shop")).into()),
            process: "web".into(),
            counted: Some(v1::Counted { requests, errors, ..Default::default() }),
            ..Default::default()
        };
        let traffic = Vec::from_iter((second % interval == 0).then_some(sample));
        let clock_ms = cluster.world.now.unix_ms;
        let report = v1::UsageReport { traffic, clock_ms, has_proxy: true, ..Default::default() };

        cluster.usage.tick(&cluster.world.state, Duration::from_millis(clock_ms), cluster.world.now);
        cluster.usage.record(&cluster.world.state, NodeId(1), report);
        sent.extend(cluster.run(1));
    }
    sent
}

#[test]
fn quiet_app_that_fails_every_request_alerts_once() {
    for (interval, fires_within) in [(10, 90), (MINUTE, 4 * MINUTE), (5 * MINUTE, 16 * MINUTE)] {
        let mut cluster = shop();
        assert_eq!(traffic(&mut cluster, 5 * MINUTE, interval, 1, 0), NOTHING);
        assert_eq!(traffic(&mut cluster, fires_within, interval, 1, 1), FIRING, "{interval}");
        assert_eq!(traffic(&mut cluster, 20 * MINUTE, interval, 1, 1), NOTHING, "{interval}");
        assert_eq!(traffic(&mut cluster, 3 * interval + 2 * MINUTE, interval, 1, 0), RESOLVED, "{interval}");
    }
}

#[test]
fn occasional_error_of_a_quiet_app_does_not_alert() {
    let mut cluster = shop();
    for _ in 0..10 {
        assert_eq!(traffic(&mut cluster, 10, 10, 1, 1), NOTHING);
        assert_eq!(traffic(&mut cluster, 80, 10, 1, 0), NOTHING);
    }
}

#[test]
fn errors_that_end_within_the_delay_never_alert() {
    // Afterwards: no requests, only successes, and one error in a thousand.
    for (requests, errors) in [(0, 0), (1000, 0), (1000, 1)] {
        let mut cluster = shop();
        assert_eq!(traffic(&mut cluster, 40, 1, 1000, 1000), NOTHING);
        assert_eq!(
            traffic(&mut cluster, 20 * MINUTE, 1, requests, errors),
            NOTHING,
            "{errors} of {requests}"
        );
    }
}

#[test]
fn errors_that_outlast_the_delay_alert_while_they_last() {
    let mut cluster = shop();
    assert_eq!(traffic(&mut cluster, 55, 1, 100, 6), NOTHING);
    assert_eq!(traffic(&mut cluster, 10, 1, 100, 6), FIRING);
    assert_eq!(traffic(&mut cluster, 3 * MINUTE, 1, 100, 0), RESOLVED);
}
