//! Finds the hosts for which the wildcard does not answer, and hands them to `addresses.rs`.
//!
//! A wildcard applies neither to a name that has any record, such as an MX, nor to one with records below it, such
//! as a DKIM key (RFC 4592 §2.2).

use super::{AFTER_FAILURE, Client, POLL_INTERVAL, write};
use crate::services;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::DNS_NAME;
use nodectl_model::cluster::services::Service;
use nodectl_model::dns::PROVIDER;
use nodectl_model::dns::records::{NameRecord, name_key};
use nodectl_raft::Handle;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A new MX record takes an app off the network, so a small cluster looks often.
const INTERVAL_MIN: Duration = Duration::from_secs(30);
const INTERVAL_MAX: Duration = Duration::from_secs(600);
const INTERVAL_PER_HOST: Duration = Duration::from_secs(1);
/// Keeps one command well below the size limit of a log entry.
const HOSTS_PER_COMMAND: usize = 500;

/// Never returns. Without a client it does nothing.
pub(super) async fn run(raft: &Handle, client: Option<&Client>) {
    let mut checked: BTreeSet<String> = BTreeSet::new();
    let (mut seen, mut round_at, mut delay) = (ClusterState::default(), Instant::now(), Duration::ZERO);

    loop {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        rest::poll(POLL_INTERVAL).await;
        let Some(client) = client.filter(|client| !client.is_paused()) else { continue };

        let state = raft.view().state;
        let is_same =
            seen.settings.ptr_eq(&state.settings) && seen.apps.ptr_eq(&state.apps) && delay.is_zero();
        let is_due = round_at <= Instant::now();
        if is_same && !is_due {
            continue;
        }

        let mut hosts = covered_hosts(&state, client);
        if is_due {
            let interval =
                INTERVAL_PER_HOST.saturating_mul(hosts.len() as u32).clamp(INTERVAL_MIN, INTERVAL_MAX);
            (checked, round_at) = (BTreeSet::new(), Instant::now() + interval);
        }
        hosts.retain(|host, _| !checked.contains(host));

        if hosts.is_empty() || hand_over_hidden(raft, client, &state, &hosts).await {
            checked.extend(hosts.into_keys());
            delay = Duration::ZERO;
        } else {
            delay = AFTER_FAILURE.after(delay);
        }
        seen = state;
    }
}

/// The hosts whose wildcard is published, each with the wildcard's domain. Before that, all would seem hidden.
fn covered_hosts(state: &ClusterState, client: &Client) -> BTreeMap<String, String> {
    let version = state.setting_version(PROVIDER);
    let is_published = |domain: &str| {
        let record = state.readable(&DNS_NAME, &name_key(&format!("*.{domain}")));
        record.is_some_and(|record| record.confirmed_by == version && record.error.is_none())
    };

    let mut hosts = state.dns_names(&client.provider).covered;
    hosts.retain(|_, domain| is_published(domain));
    hosts
}

/// Returns whether it succeeded.
async fn hand_over_hidden(
    raft: &Handle,
    client: &Client,
    state: &ClusterState,
    hosts: &BTreeMap<String, String>,
) -> bool {
    let Some(found) = Box::pin(client.hidden_hosts(hosts)).await.transpose() else { return true };
    services::report(raft, state, Service::DnsProvider, found.as_ref().err().map(ToString::to_string)).await;
    let Ok(hidden) = found else { return false };

    for batch in hidden.chunks(HOSTS_PER_COMMAND) {
        tracing::info!(hosts = ?batch, "other records hide these hosts from the wildcard");
        let add = |host: &String| DNS_NAME.set(name_key(host), &NameRecord::default()).if_version(0);
        if write(raft, batch.iter().map(add).collect()).await.is_err() {
            return false;
        }
    }
    true
}
