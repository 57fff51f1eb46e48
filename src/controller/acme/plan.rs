//! Pure decisions: which hosts to order for, which records to drop, and how long to back off.

use super::Error;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::ACME_ORDER;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::edge::wildcard_for;
use nodectl_model::ids::AppKey;
use nodectl_model::ingress::certificates::{
    CHALLENGES, Certificate, CertificateIndex, ORDERS, OrderProgress, OrderRecord, RENEWALS, acme_key,
    challenge_key, order_key, renewal_key,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// Seconds to wait after each rejection. Let's Encrypt allows five failed validations per host and
/// hour; this makes four in the first hour. The first retry is quick as it uses the other challenge type.
const AFTER_REJECTION_S: &[u64] = &[5, 5 * 60, 15 * 60, 45 * 60, 2 * 3600, 6 * 3600];
/// Seconds to wait after each attempt without a verdict.
const AFTER_INTERRUPTION_S: &[u64] = &[2, 10, 30, 60, 5 * 60, 15 * 60];
/// Seconds after which the CA is asked about a name that seems to lead elsewhere, in case only the leader sees it so.
/// The second applies once the CA has agreed.
const FIRST_HOLD_S: &[u64] = &[15 * 60];
const LATER_HOLD_S: &[u64] = &[6 * 3600];
/// A renewal waits at most this fraction of the certificate's lifetime, so that a short-lived one gets
/// many attempts before it expires, but never less than [`SHORTENED_WAIT_MIN_S`].
const WAITS_PER_LIFETIME: u64 = 100;
const SHORTENED_WAIT_MIN_S: u64 = 30;
/// Bounds a nonsensical `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 86_400);
/// About an hour of attempts. Then the name is dropped, until a client asks for it again.
const ON_DEMAND_REJECTIONS_MAX: u32 = 5;
/// An order that the CA refuses to show in this many attempts no longer exists: after 42 s, or after about
/// an hour if a certificate may be lost with it.
const REFUSED_READS_MAX: u32 = 3;
const REFUSED_READS_MAX_FINALIZED: u32 = 9;
/// Assumed if the CA states no expiry. It is that of Let's Encrypt.
const ORDER_LIFETIME_MS: u64 = 7 * 86_400_000;
const ERROR_CHARS_MAX: usize = 600;
/// Keeps one command well below the size limit of a log entry.
const CLEANUP_BATCH: usize = 500;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub order: Vec<String>,
    pub cleanup: Vec<SettingWrite>,
}

/// `hosts` are the hosts and wildcards of routes that need a certificate of their own.
pub(super) fn plan(
    state: &ClusterState,
    certificates: &CertificateIndex,
    mut hosts: BTreeSet<String>,
    directory: &str,
    now_ms: u64,
) -> Plan {
    let on_demand = OnDemand::of(state, certificates, directory, now_ms);
    hosts.extend(on_demand.due);

    let record = |host: &str| state.acme_order(host).unwrap_or_default();
    let is_due = |host: &str| {
        hosts.contains(host) && (record(host).is_forced || certificates.is_due(host, directory, now_ms))
    };
    // A backoff that was recorded in the future dates from before cluster time was set back.
    let is_dated_ahead =
        |host: &str| state.setting(&order_key(host)).is_some_and(|order| order.updated_at.unix_ms > now_ms);
    let is_waiting = |host: &str| record(host).retry_at_ms > now_ms && !is_dated_ahead(host);
    let names = |prefix| state.settings_under(prefix).map(|(host, _)| host);

    // Backoffs and valid certificates outlive their routes, so that removing an app and deploying it
    // again does not use up the CA's limits.
    let orders = names(ORDERS).filter(|host| !is_due(host) && !is_waiting(host)).map(order_key);
    let challenges = names(CHALLENGES).filter(|host| !is_due(host)).map(challenge_key);
    let has_wildcard = |host: &str| {
        let wildcard = wildcard_for(host).filter(|name| name != host && hosts.contains(name));
        wildcard.is_some_and(|name| !certificates.is_due(&name, directory, now_ms))
    };
    let unused = certificates.all().filter(|(host, certificate)| {
        let is_replaced = || certificate.app.is_none() && has_wildcard(host);
        certificate.directory.is_some()
            && !hosts.contains(*host)
            && (certificate.not_after_ms <= now_ms || is_replaced())
    });
    let advice = names(RENEWALS).filter(|host| state.setting(&acme_key(host)).is_none()).map(renewal_key);
    let obsolete = orders.chain(challenges).chain(advice).chain(unused.map(|(host, _)| acme_key(host)));
    let remove = |key: String| SettingWrite::remove(&key).if_version(state.setting_version(&key));

    // A client may be waiting for a first certificate, whereas a renewal has weeks.
    let mut order: Vec<String> =
        hosts.iter().filter(|host| is_due(host) && !is_waiting(host)).cloned().collect();
    order.sort_by_cached_key(|host| certificates.covering(host).next().is_some());
    Plan { order, cleanup: obsolete.chain(on_demand.orphaned).take(CLEANUP_BATCH).map(remove).collect() }
}

/// The on-demand names that need attention.
#[derive(Default)]
struct OnDemand {
    due: Vec<String>,
    /// The keys of the records of removed apps. An app that only loses its route keeps its certificates,
    /// because a rollback may bring the route back.
    orphaned: Vec<String>,
}

impl OnDemand {
    fn of(state: &ClusterState, certificates: &CertificateIndex, directory: &str, now_ms: u64) -> Self {
        let mut found = Self::default();
        let is_wanted = |host: &str, app: &AppKey| {
            let is_valid = |certificate: &Certificate| certificate.not_after_ms > now_ms;
            let is_failing =
                state.acme_order(host).is_some_and(|it| it.rejections >= ON_DEMAND_REJECTIONS_MAX);
            state.has_on_demand_route(app) && (!is_failing || certificates.covering(host).any(is_valid))
        };

        for (host, certificate) in certificates.all() {
            let Some(app) = &certificate.app else { continue };
            let is_current =
                certificate.renew_at_ms() > now_ms && certificate.directory.as_deref() == Some(directory);
            if !state.apps.contains_key(app) {
                found.orphaned.push(acme_key(host));
            } else if !is_current && certificates.is_due(host, directory, now_ms) && is_wanted(host, app) {
                found.due.push(host.to_owned());
            }
        }

        for (host, setting) in state.settings_under(ORDERS) {
            let Some(app) = setting.readable(&ACME_ORDER).and_then(|order| order.app) else { continue };
            if !state.apps.contains_key(&app) {
                found.orphaned.push(order_key(host));
            } else if is_wanted(host, &app) {
                found.due.push(host.to_owned());
            }
        }
        found
    }
}

/// Records a failed attempt. `retry_after` is the CA's own request; `lifetime_ms` is that of the
/// certificate being renewed; `random` adds up to 10 % of jitter.
pub(super) fn back_off(
    record: &mut OrderRecord,
    error: &Error,
    retry_after: Duration,
    lifetime_ms: Option<u64>,
    now_ms: u64,
    random: u64,
) {
    let expires_ms = *record.progress.expires_ms.get_or_insert(now_ms + ORDER_LIFETIME_MS);
    if expires_ms <= now_ms || is_lost(record.progress) {
        record.url = None;
    }

    let mut holds = 0;
    let (count, schedule) = match error {
        Error::Held(_) => {
            record.name.is_held = true;
            record.interruptions = 0;
            (&mut holds, if record.rejections == 0 { FIRST_HOLD_S } else { LATER_HOLD_S })
        }
        // The next attempt reads the order's status, which tells whether it has become invalid.
        Error::Refused { .. } | Error::Unauthorized { .. } if record.url.is_some() => {
            (&mut record.interruptions, AFTER_INTERRUPTION_S)
        }
        Error::Rejected(_)
        | Error::Refused { .. }
        | Error::Validation { .. }
        | Error::Unauthorized { .. } => {
            (record.url, record.interruptions) = (None, 0);
            record.name.is_held = false;
            (&mut record.rejections, AFTER_REJECTION_S)
        }
        Error::AccountDiscarded(_) => {
            record.url = None;
            (&mut record.interruptions, AFTER_INTERRUPTION_S)
        }
        Error::Interrupted(_) | Error::Unavailable(_) | Error::Provider(_) | Error::Store(_) => {
            (&mut record.interruptions, AFTER_INTERRUPTION_S)
        }
    };
    let longest_s =
        lifetime_ms.map_or(u64::MAX, |ms| (ms / 1000 / WAITS_PER_LIFETIME).max(SHORTENED_WAIT_MIN_S));
    let scheduled_s = schedule[(*count as usize).min(schedule.len() - 1)].min(longest_s);
    *count = count.saturating_add(1);

    let delay_ms = scheduled_s.max(retry_after.min(RETRY_AFTER_MAX).as_secs()) * 1000;
    record.retry_at_ms = now_ms + delay_ms + random % (delay_ms / 10);

    let printable = |c: char| if c.is_control() { ' ' } else { c };
    let text: String = error.to_string().chars().map(printable).take(ERROR_CHARS_MAX).collect();
    if let Error::Validation { challenge, .. } = error {
        record.validation_errors.insert((*challenge).to_owned(), text.clone());
    }
    record.provider_error = if let Error::Provider(cause) = error { Some(cause.to_string()) } else { None };
    record.authority_error = matches!(error, Error::Unavailable(_)).then(|| text.clone());
    record.last_error = Some(text);
}

fn is_lost(order: OrderProgress) -> bool {
    order.refused_reads >= if order.is_finalized { REFUSED_READS_MAX_FINALIZED } else { REFUSED_READS_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::cluster::records::{ACME_RENEWAL, CERTIFICATE};
    use nodectl_model::cluster::settings::SettingChange;
    use nodectl_model::command::{Action, Command};
    use nodectl_model::ingress::certificates::{RenewalAdvice, manual_key};
    use nodectl_scheduler::testing::{World, key};

    const DAY_MS: u64 = 86_400_000;
    const HOST: &str = "shop.example.com";

    fn plan(state: &ClusterState, hosts: &BTreeSet<String>, directory: &str, now_ms: u64) -> Plan {
        super::plan(state, &CertificateIndex::of(state), hosts.clone(), directory, now_ms)
    }

    fn state_with(key: String, value: &impl serde::Serialize) -> ClusterState {
        let mut state = ClusterState::default();
        let action =
            Action::ChangeSettings(vec![SettingChange::set(key, serde_json::to_string(value).unwrap())]);
        state.apply(1, &Command::new(state.now, "test", action));
        state
    }

    fn ninety_days(host: &str, directory: Option<&str>) -> Certificate {
        let directory = directory.map(str::to_owned);
        Certificate {
            hosts: vec![host.into()],
            not_after_ms: 90 * DAY_MS,
            directory,
            ..Certificate::default()
        }
    }

    fn first_order_day(state: &ClusterState) -> Option<u64> {
        (0..100).find(|day| plan(state, &[HOST.to_owned()].into(), "ca", day * DAY_MS).order == [HOST])
    }

    #[test]
    fn an_order_waits_for_the_renewal_time_and_the_backoff() {
        let backoff = OrderRecord { retry_at_ms: 2 * DAY_MS, ..OrderRecord::default() };
        for (state, day) in [
            (ClusterState::default(), 0),
            (state_with(acme_key(HOST), &ninety_days(HOST, Some("ca"))), 60),
            (state_with(acme_key(HOST), &ninety_days(HOST, Some("staging"))), 0),
            (state_with(manual_key("all"), &ninety_days("*.example.com", None)), 83),
            (state_with(order_key(HOST), &backoff), 2),
        ] {
            assert_eq!(first_order_day(&state), Some(day));
        }
    }

    #[test]
    fn a_backoff_from_a_clock_that_ran_ahead_does_not_delay_an_order() {
        let mut state = ClusterState::default();
        let backoff = OrderRecord { retry_at_ms: 31 * DAY_MS, ..OrderRecord::default() };
        let action = Action::ChangeSettings(vec![ACME_ORDER.set(order_key(HOST), &backoff)]);
        let ahead = nodectl_model::time::Timestamp::from_unix_ms(30 * DAY_MS);
        state.apply(1, &Command::new(ahead, "test", action));
        assert_eq!(first_order_day(&state), Some(0));
    }

    #[test]
    fn advice_moves_the_renewal_of_its_own_certificate_only() {
        for (certificate_version, day) in [(1, 10), (7, 60)] {
            let mut state = state_with(acme_key(HOST), &ninety_days(HOST, Some("ca")));
            let advice =
                RenewalAdvice { certificate_version, renew_at_ms: 10 * DAY_MS, ..Default::default() };
            let action = Action::ChangeSettings(vec![ACME_RENEWAL.set(renewal_key(HOST), &advice)]);
            state.apply(2, &Command::new(state.now, "test", action));
            assert_eq!(first_order_day(&state), Some(day));
        }

        let orphaned = state_with(renewal_key(HOST), &RenewalAdvice::default());
        assert_eq!(plan(&orphaned, &BTreeSet::new(), "ca", 0).cleanup[0].key, renewal_key(HOST));
    }

    #[test]
    fn the_errors_of_both_challenge_types_are_kept() {
        let mut record = OrderRecord::default();
        for (challenge, detail) in [("tls-alpn-01", "old"), ("http-01", "403"), ("tls-alpn-01", "reset")] {
            let error = Error::Validation { challenge, detail: detail.into() };
            back_off(&mut record, &error, Duration::ZERO, None, 0, 0);
        }
        assert_eq!(
            record.errors().unwrap(),
            "tls-alpn-01 validation failed: reset; earlier, http-01 validation failed: 403"
        );
    }

    #[test]
    fn a_short_lifetime_shortens_the_backoff() {
        for (lifetime_ms, wait_s) in [(90 * DAY_MS, 6 * 3600), (DAY_MS, 864), (60_000, 30)] {
            let mut record = OrderRecord { rejections: 9, ..OrderRecord::default() };
            back_off(&mut record, &Error::Rejected("no".into()), Duration::ZERO, Some(lifetime_ms), 0, 0);
            assert_eq!(record.retry_at_ms, wait_s * 1000);
        }
    }

    #[test]
    fn an_order_is_kept_until_it_is_invalid_expired_or_lost() {
        let missing = || Error::Refused { detail: "Certificate not found".into(), is_rate_limit: false };
        for (error, now_ms, is_finalized, refused_reads, is_kept) in [
            (missing(), 0, true, 0, true),
            (Error::Refused { detail: "slow down".into(), is_rate_limit: true }, 0, true, 0, true),
            (Error::Unauthorized { detail: "no".into(), blames_account: false }, 0, true, 0, true),
            (Error::Rejected("the CA invalidated the order".into()), 0, true, 0, false),
            (missing(), DAY_MS, true, 0, false),
            (Error::Unavailable("not JSON".into()), DAY_MS, true, 0, false),
            (missing(), 0, false, 2, true),
            (missing(), 0, false, 3, false),
            (missing(), 0, true, 8, true),
            (missing(), 0, true, 9, false),
        ] {
            let progress = OrderProgress { expires_ms: Some(DAY_MS), is_finalized, refused_reads };
            let mut record = OrderRecord { url: Some("order".into()), progress, ..OrderRecord::default() };
            back_off(&mut record, &error, Duration::ZERO, None, now_ms, 0);
            assert_eq!(record.url.is_some(), is_kept, "{error} at {now_ms}, {progress:?}");
        }
    }

    #[test]
    fn a_refusal_to_open_an_order_is_a_rejection() {
        let mut record = OrderRecord::default();
        let error = Error::Refused { detail: "too many certificates".into(), is_rate_limit: true };
        back_off(&mut record, &error, Duration::ZERO, None, 0, 0);
        assert_eq!((record.rejections, record.retry_at_ms), (1, 5000));
    }

    #[test]
    fn a_discarded_account_drops_the_order_without_counting_a_rejection() {
        let mut record = OrderRecord { url: Some("order".into()), ..OrderRecord::default() };
        back_off(&mut record, &Error::AccountDiscarded("gone".into()), Duration::ZERO, None, 0, 0);
        assert_eq!((record.url, record.rejections, record.retry_at_ms), (None, 0, 2000));
    }

    #[test]
    fn an_unused_certificate_is_kept_until_it_expires() {
        let state = state_with(acme_key(HOST), &ninety_days(HOST, Some("ca")));
        assert_eq!(plan(&state, &BTreeSet::new(), "ca", 89 * DAY_MS), Plan::default());
        assert_eq!(plan(&state, &BTreeSet::new(), "ca", 90 * DAY_MS).cleanup[0].key, acme_key(HOST));
    }

    #[test]
    fn a_hosts_own_certificate_is_removed_once_the_wildcard_has_arrived() {
        let wildcard: BTreeSet<String> = ["*.example.com".to_owned()].into();
        let mut state = state_with(acme_key(HOST), &ninety_days(HOST, Some("ca")));
        assert_eq!(
            plan(&state, &wildcard, "ca", 0),
            Plan { order: vec!["*.example.com".into()], cleanup: vec![] }
        );

        let change = CERTIFICATE.set(acme_key("*.example.com"), &ninety_days("*.example.com", Some("ca")));
        state.apply(2, &Command::new(state.now, "test", Action::ChangeSettings(vec![change])));
        let Plan { order, cleanup } = plan(&state, &wildcard, "ca", 0);
        assert_eq!((order.len(), cleanup.len(), &cleanup[0].key), (0, 1, &acme_key(HOST)));
    }

    #[test]
    fn on_demand_names_are_renewed_after_first_orders_and_end_with_their_app() {
        let mut world = World::new();
        let text =
            "app = 'shop'\nimage = 'i'\n[process.web]\nport = 80\n[[route]]\ntls = 'on-demand'\nask = '/ask'";
        let spec = nodectl_model::manifest::parse("nodectl.toml", text).unwrap().spec;
        assert_eq!(world.deploy("shop", spec, false).result, None);

        let issued = |host: &str, app: &str| {
            CERTIFICATE
                .set(acme_key(host), &Certificate { app: Some(key(app)), ..ninety_days(host, Some("ca")) })
        };
        let ordered = |host: &str, rejections| {
            let order = OrderRecord { app: Some(key("shop")), rejections, ..OrderRecord::default() };
            ACME_ORDER.set(order_key(host), &order)
        };
        let changes = vec![
            issued("a.test", "shop"),
            issued("b.test", "gone"),
            ordered("c.test", 0),
            ordered("d.test", 5),
        ];
        world.act(Action::ChangeSettings(changes)).into_result().unwrap();

        let Plan { order, cleanup } = plan(&world.state, &BTreeSet::new(), "ca", 61 * DAY_MS);
        assert_eq!(order, ["c.test", "a.test"]);
        let removed: Vec<String> = cleanup.into_iter().map(|write| write.key).collect();
        assert_eq!(removed, [order_key("d.test"), acme_key("b.test")]);
    }

    #[test]
    fn a_failing_host_is_validated_four_times_in_the_first_hour() {
        let mut record = OrderRecord::default();
        while record.retry_at_ms < 3_600_000 {
            let now_ms = record.retry_at_ms;
            back_off(&mut record, &Error::Rejected("no".into()), Duration::ZERO, None, now_ms, 0);
        }
        assert_eq!(record.rejections, 4);
    }

    #[test]
    fn retry_after_extends_the_backoff_and_an_interruption_keeps_the_order() {
        let mut record = OrderRecord { url: Some("order".into()), ..OrderRecord::default() };
        back_off(&mut record, &Error::Interrupted("busy".into()), Duration::from_secs(86_400), None, 0, 0);
        assert_eq!((record.retry_at_ms, record.url.as_deref()), (DAY_MS, Some("order")));
    }
}
