//! Holds an order back while its name leads elsewhere, and starts it again when the name arrives.
//!
//! There are two signs of that: `locate` finds something new, or a proxy reports the name's first visitor. The second
//! also works with split DNS, a stale cache and NAT. Neither is certain, so a hold ends by itself, and only a few
//! signs can restart an order that the CA has rejected.

use super::Issuer;
use super::locate::locate;
use crate::store::Store;
use futures_util::future::join_all;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::ACME_ORDER;
use nodectl_model::command::Action;
use nodectl_model::ingress::certificates::{NameLocation, NameTarget, ORDERS, OrderRecord, order_key};
use std::collections::BTreeMap;
use std::time::Duration;

const ROUND_INTERVAL: Duration = Duration::from_secs(3);
const HOSTS_PER_ROUND: usize = 32;
/// The pause between two checks of a host is this fraction of its wait so far, up to [`PAUSE_MAX_MS`]. A name that
/// never moves thus costs its server one request a minute.
const CHECKS_PER_WAIT: u64 = 600;
const PAUSE_MAX_MS: u64 = 60_000;
/// Allows for a change of DNS, a forgotten AAAA record and one more mistake.
const RESTARTS_MAX: u32 = 3;

/// The times of the checks of one host, which a new leader starts afresh.
struct Watch {
    since_ms: u64,
    next_ms: u64,
}

/// The reason not to ask the CA now, if there is one.
pub(super) fn reason_to_hold(record: &OrderRecord, location: &NameLocation) -> Option<String> {
    let is_vouched_for = record.name.is_visited || record.is_forced;
    let is_held = match (location.target, record.rejections) {
        // The hold has run out, or the other challenge type is still to be tried.
        _ if record.name.is_held => false,
        (NameTarget::Cluster, _) | (_, 1) | (NameTarget::Unknown, 0) => false,
        (NameTarget::Elsewhere, 2..) => true,
        _ => !is_vouched_for,
    };

    let addresses: Vec<String> = location.other_addresses.iter().map(ToString::to_string).collect();
    let cause = match (location.target, addresses.join(", ")) {
        (NameTarget::Elsewhere, listed) if listed.is_empty() => "the name has no address in DNS".to_owned(),
        (NameTarget::Elsewhere, listed) => format!("the name leads to another server, at {listed}"),
        (_, listed) if listed.is_empty() => "the lookup of the name failed".to_owned(),
        (_, listed) => format!("the cluster does not answer at {listed}"),
    };
    is_held.then(|| format!("{cause}; the order starts as soon as the name reaches the cluster"))
}

/// Checks the names of waiting orders during one term. Never returns.
pub(super) async fn run(issuer: &Issuer) {
    let mut watches: BTreeMap<String, Watch> = BTreeMap::new();
    loop {
        clock::tick(ROUND_INTERVAL).await;
        let state = issuer.raft.view().state;
        let now_ms = issuer.raft.now().unix_ms;
        let waiting = waiting_orders(&state, now_ms);
        watches.retain(|host, _| state.setting(&order_key(host)).is_some());

        let mut due: Vec<_> = waiting.into_iter().collect();
        let next_ms = |host: &String| watches.get(host).map_or(0, |watch| watch.next_ms);
        due.retain(|(host, _)| next_ms(host) <= now_ms);
        due.sort_by_key(|(host, _)| next_ms(host));

        let mut checks = Vec::new();
        for (host, record) in due.into_iter().take(HOSTS_PER_ROUND) {
            let watch = watches.entry(host.clone()).or_insert(Watch { since_ms: now_ms, next_ms: 0 });
            let pause_ms = now_ms.saturating_sub(watch.since_ms) / CHECKS_PER_WAIT;
            watch.next_ms = now_ms + pause_ms.min(PAUSE_MAX_MS);
            checks.push(check(issuer, &state, host, record));
        }
        join_all(checks).await;
    }
}

/// Restarts the order for `host` if this is the first report of a visitor.
pub(super) async fn handle_visit(store: &dyn Store, state: &ClusterState, host: &str) {
    let now_ms = store.now().unix_ms;
    let Some(record) = state.acme_order(host).and_then(|record| after_visit(record, now_ms)) else { return };

    let key = order_key(host);
    let change = ACME_ORDER.set(&key, &record).if_version(state.setting_version(&key));
    match store.propose("acme", Action::ChangeSettings(vec![change])).await {
        Ok(_) => tracing::info!(host, "restarting an order, because its host has a visitor"),
        Err(error) => tracing::debug!(host, %error, "could not restart an order"),
    }
}

fn waiting_orders(state: &ClusterState, now_ms: u64) -> BTreeMap<String, OrderRecord> {
    let in_use = std::cell::LazyCell::new(|| state.acme_hosts());
    state
        .settings_under(ORDERS)
        .filter_map(|(host, setting)| Some((host.to_owned(), setting.readable(&ACME_ORDER)?)))
        .filter(|(host, record)| waits_for_name(record, now_ms) && in_use.contains(host))
        .collect()
}

async fn check(issuer: &Issuer, state: &ClusterState, host: String, record: OrderRecord) {
    let location = locate(state, &host).await;
    let Some(record) = after_check(record, &location) else { return };

    let key = order_key(&host);
    let write = ACME_ORDER.set(&key, &record).if_version(state.setting_version(&key));
    match issuer.write(vec![write]).await {
        Ok(()) => tracing::info!(host, ?location, "restarting an order, because its name has moved"),
        Err(error) => tracing::debug!(host, %error, "could not restart an order"),
    }
}

/// Other waits, such as for a rate limit, are never cut short.
fn waits_for_name(record: &OrderRecord, now_ms: u64) -> bool {
    let has_failed_validation = ["http-01", "tls-alpn-01"]
        .iter()
        .filter_map(|challenge| record.validation_errors.get(*challenge))
        .any(|error| record.last_error.as_ref() == Some(error));

    record.retry_at_ms > now_ms
        && record.app.is_none()
        && record.url.is_none()
        && record.interruptions == 0
        && (record.name.is_held || has_failed_validation)
}

fn after_visit(mut record: OrderRecord, now_ms: u64) -> Option<OrderRecord> {
    if record.name.is_visited || !waits_for_name(&record, now_ms) {
        return None;
    }
    record.name.is_visited = true;
    Some(restarted(record))
}

fn after_check(mut record: OrderRecord, location: &NameLocation) -> Option<OrderRecord> {
    let before = record.name.location.as_ref();
    let has_other_addresses = before.is_none_or(|it| it.other_addresses != location.other_addresses);
    let is_news = match location.target {
        NameTarget::Cluster => has_other_addresses || before.is_some_and(|it| it.target != location.target),
        NameTarget::Unknown => has_other_addresses && !location.other_addresses.is_empty(),
        NameTarget::Elsewhere => false,
    };
    if !is_news || (record.rejections > 0 && record.name.restarts >= RESTARTS_MAX) {
        return None;
    }

    record.name.restarts += u32::from(record.rejections > 0);
    Some(restarted(record))
}

/// Begins with http-01 again, which alone works behind a CDN. The errors stay, and with them the alert.
fn restarted(mut record: OrderRecord) -> OrderRecord {
    record.retry_at_ms = 0;
    record.rejections = 0;
    record.name.is_held = false;
    record
}

#[cfg(test)]
mod tests;
