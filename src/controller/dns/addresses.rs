//! Keeps the A and AAAA records of each name at the nodes that take clients. Names are independent, so one
//! that the provider refuses holds up no other.

use super::client::{Change, Existing, Value};
use super::{AFTER_FAILURE, Client, Error, POLL_INTERVAL, hidden, write};
use crate::services;
use crate::store::StoreError;
use crate::vault::Vault;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{DNS_NAME, DNS_PROVIDER};
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::dns::records::{NAMES, NameRecord, name_key};
use nodectl_model::dns::{PROVIDER, Provider};
use nodectl_raft::Handle;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

const CONCURRENT_NAMES: usize = 8;
/// Repairs records that someone has changed. With a thousand names, it takes half of Cloudflare's rate limit.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// An operator who deletes the records in the way should not wait long.
const FOREIGN_RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Keeps one command well below the size limit of a log entry.
const FORGET_BATCH: usize = 500;

type Addresses = BTreeSet<IpAddr>;

/// Never returns.
pub(super) async fn run(raft: &Handle, vault: &Vault) {
    loop {
        rest::poll(POLL_INTERVAL).await;
        let state = raft.view().state;
        // An unreadable provider is not a removed one, whose names are forgotten.
        if state.read(&DNS_PROVIDER, PROVIDER).is_err() {
            continue;
        }
        let provider = state.dns_provider().filter(|provider| provider.keeps_addresses);

        // These records stay in their zones, which are no longer the cluster's to change.
        let is_managed =
            |name: &str| provider.as_ref().is_some_and(|provider| provider.zone_of(name).is_some());
        let unmanaged = state.settings_under(NAMES).map(|(name, _)| name).filter(|name| !is_managed(name));
        let forget: Vec<SettingChange> =
            unmanaged.take(FORGET_BATCH).map(|name| SettingChange::remove(name_key(name))).collect();
        if !forget.is_empty() {
            if let Err(error) = write(raft, forget).await {
                tracing::debug!(%error, "could not forget DNS names");
            }
        } else if let Some(provider) = provider {
            let (client, version) = (Client::of_state(vault, &state), state.setting_version(PROVIDER));
            drop(state);
            let publisher = Publisher { raft, client, provider, version };
            tokio::select! {
                () = publisher.run() => {}
                () = hidden::run(raft, publisher.client.as_ref().ok()) => {}
            }
        }
    }
}

/// Publishes through one version of the provider's settings.
struct Publisher<'a> {
    raft: &'a Handle,
    client: Result<Client, Error>,
    provider: Provider,
    version: u64,
}

/// The last attempt for one name.
struct Attempt {
    wanted: Addresses,
    failures: u32,
    next_at: Instant,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Provider(#[from] Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Publisher<'_> {
    /// Returns when the provider's settings change.
    async fn run(&self) {
        let mut attempts: BTreeMap<String, Attempt> = BTreeMap::new();
        let (mut running, mut running_names) = (FuturesUnordered::new(), BTreeSet::<String>::new());
        let (mut planned, mut wanted) = (ClusterState::default(), BTreeMap::new());

        loop {
            let state = self.raft.view().state;
            let is_same = planned.settings.ptr_eq(&state.settings)
                && planned.apps.ptr_eq(&state.apps)
                && planned.nodes.ptr_eq(&state.nodes);
            if !is_same {
                if state.setting_version(PROVIDER) != self.version
                    || state.dns_provider().as_ref() != Some(&self.provider)
                {
                    return;
                }
                wanted = wanted_addresses(&state, &self.provider);
                attempts.retain(|name, _| wanted.contains_key(name));
            }
            planned = state;

            let now = Instant::now();
            let is_paused = self.client.as_ref().is_ok_and(Client::is_paused);
            let mut due: VecDeque<(String, Addresses)> = VecDeque::new();
            for (name, addresses) in &wanted {
                let is_due =
                    attempts.get(name).is_none_or(|last| last.wanted != *addresses || last.next_at <= now);
                if is_due && !running_names.contains(name) && !is_paused {
                    due.push_back((name.clone(), addresses.clone()));
                }
            }

            loop {
                while running.len() < CONCURRENT_NAMES
                    && let Some((name, addresses)) = due.pop_front()
                {
                    running_names.insert(name.clone());
                    running.push(self.attempt(name, addresses));
                }

                let (name, addresses, result) = tokio::select! {
                    () = tokio::time::sleep_until(now + POLL_INTERVAL) => break,
                    Some(done) = running.next() => done,
                };
                let failures = attempts.get(&name).map_or(0, |last| last.failures);
                let (failures, delay) = match result {
                    Some(delay) => (0, delay),
                    None => (failures.saturating_add(1), AFTER_FAILURE.delay(failures)),
                };
                running_names.remove(&name);
                attempts
                    .insert(name, Attempt { wanted: addresses, failures, next_at: Instant::now() + delay });
            }
        }
    }

    /// Returns its arguments, with the time until the next check; `None` after a failure.
    async fn attempt(&self, name: String, wanted: Addresses) -> (String, Addresses, Option<Duration>) {
        let result = match Box::pin(self.publish(&name, &wanted)).await {
            Ok(delay) => Some(delay),
            Err(Failure::Store(error)) => {
                tracing::debug!(name, %error, "could not record a DNS update");
                None
            }
            Err(Failure::Provider(error)) => {
                let (record, version) = self.stored(&name);
                if record.error.as_ref() != Some(&error.message) {
                    tracing::warn!(name, %error, "could not update DNS");
                    // If this fails, the next attempt records the error.
                    let _ =
                        self.save(&name, &NameRecord { error: Some(error.message), ..record }, version).await;
                }
                None
            }
        };
        (name, wanted, result)
    }

    /// An empty `wanted` gives the name up.
    async fn publish(&self, name: &str, wanted: &Addresses) -> Result<Duration, Failure> {
        let client = self.client.as_ref().map_err(Clone::clone)?;
        let (stored, mut version) = self.stored(name);
        let used = self.raft.view().state;
        let existing = client.look_up(name).await?;
        let mut has_answered = existing.is_some();
        let of_nodes: Addresses = self.raft.view().state.public_addresses().into_values().flatten().collect();

        let mut done = NameRecord { confirmed_by: self.version, ..NameRecord::default() };
        let now_ms = self.raft.now().unix_ms;
        let ttl_s = self.provider.ttl_s;
        match plan(&stored, existing.as_ref(), wanted, &of_nodes, self.version, ttl_s) {
            Plan::Foreign(records) => done.foreign = Some(records),
            Plan::Change(change) if change.add.is_empty() && change.remove.is_empty() => {}
            Plan::Change(change) => {
                let intent = NameRecord { owned: &stored.owned | wanted, confirmed_by: 0, ..stored.clone() };
                version = self.save(name, &intent, version).await?;
                client.apply(name, &change).await?;
                tracing::info!(name, addresses = ?wanted, "updated DNS");
                has_answered = true;
            }
        }

        if done.foreign.is_none() {
            done.owned = wanted.clone();
        }
        let cached_ms = u64::from(existing.and_then(|it| it.ttl_s).unwrap_or(ttl_s)) * 1000;
        let removed =
            stored.owned.difference(wanted).map(|address| (*address, self.raft.now().unix_ms + cached_ms));
        done.cached_until_ms = stored.cached_until_ms.clone().into_iter().chain(removed).collect();
        done.cached_until_ms.retain(|_, until_ms| *until_ms > now_ms);

        if wanted.is_empty() {
            write(self.raft, vec![SettingChange::remove(name_key(name)).if_version(version)]).await?;
        } else if done != self.stored(name).0 {
            self.save(name, &done, version).await?;
        }

        if has_answered {
            services::report(self.raft, &used, Service::DnsProvider, None).await;
        }
        Ok(if done.foreign.is_some() { FOREIGN_RECHECK_INTERVAL } else { RECHECK_INTERVAL })
    }

    fn stored(&self, name: &str) -> (NameRecord, u64) {
        let (state, key) = (self.raft.view().state, name_key(name));
        (state.readable(&DNS_NAME, &key).unwrap_or_default(), state.setting_version(&key))
    }

    /// Returns the new version.
    async fn save(&self, name: &str, record: &NameRecord, version: u64) -> Result<u64, StoreError> {
        write(self.raft, vec![DNS_NAME.set(name_key(name), record).if_version(version)]).await?;
        Ok(self.stored(name).1)
    }
}

/// The addresses for each name; none for a name that is no longer used. While no node takes clients, the
/// names in use are absent, so that they keep their last records.
fn wanted_addresses(state: &ClusterState, provider: &Provider) -> BTreeMap<String, Addresses> {
    let (names, serving) = (state.dns_names(provider).wanted, state.serving_addresses());
    let unused = state.settings_under(NAMES).map(|(name, _)| name).filter(|name| !names.contains(*name));
    let mut wanted: BTreeMap<String, Addresses> =
        unused.map(|name| (name.to_owned(), Addresses::new())).collect();
    if !serving.is_empty() {
        wanted.extend(names.into_iter().map(|name| (name, serving.clone())));
    }
    wanted
}

#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// Describes the records for which the name is left alone.
    Foreign(String),
    Change(Change),
}

/// `existing` is `None` if the provider cannot be read. Records with the address of a node count as the
/// cluster's, which takes over the ones that an operator has written by hand.
fn plan(
    stored: &NameRecord,
    existing: Option<&Existing>,
    wanted: &Addresses,
    of_nodes: &Addresses,
    provider_version: u64,
    ttl_s: u32,
) -> Plan {
    let (certain, removable) = match existing {
        None if stored.confirmed_by == provider_version => (stored.owned.clone(), stored.owned.clone()),
        None => (Addresses::new(), stored.owned.clone()),
        Some(Existing { alias: Some(target), .. }) => return Plan::Foreign(format!("CNAME {target}")),
        Some(existing) => {
            let is_taken = !existing.addresses.is_disjoint(&stored.owned);
            let ours =
                if is_taken || !wanted.is_empty() { &stored.owned | of_nodes } else { Addresses::new() };
            if !is_taken && let Some(address) = existing.addresses.difference(&ours).next() {
                return Plan::Foreign(format!("{} {address}", Value::Address(*address).record_type()));
            }

            // Adding a record again changes its TTL.
            let has_ttl = existing.ttl_s.is_none_or(|its| its == ttl_s);
            (if has_ttl { existing.addresses.clone() } else { Addresses::new() }, &existing.addresses & &ours)
        }
    };

    let values =
        |addresses: &Addresses| -> Vec<Value> { addresses.iter().copied().map(Value::Address).collect() };
    Plan::Change(Change {
        add: values(&(wanted - &certain)),
        remove: values(&(&removable - wanted)),
        result: values(wanted),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each digit is the last byte of an address. The nodes have 1 to 3.
    fn addresses(digits: &str) -> Addresses {
        digits.bytes().map(|digit| IpAddr::from([192, 0, 2, digit - b'0'])).collect()
    }

    fn describe(plan: Plan) -> String {
        let digits = |values: &[Value]| {
            values.iter().map(|it| it.to_string().replace("192.0.2.", "")).collect::<String>()
        };
        match plan {
            Plan::Foreign(records) => records,
            Plan::Change(change) => format!("+{} -{}", digits(&change.add), digits(&change.remove)),
        }
    }

    #[test]
    fn only_the_clusters_own_records_are_changed() {
        for (case, owned, existing, wanted, expected) in [
            ("a free name", "", "", "123", "+123 -"),
            ("a failed node", "123", "123", "12", "+ -3"),
            ("a node that was removed from the cluster", "128", "128", "12", "+ -8"),
            ("records of the nodes, written by hand", "", "13", "12", "+2 -3"),
            ("someone else's name", "", "19", "12", "A 192.0.2.9"),
            ("a record that someone added", "123", "1239", "12", "+ -3"),
            ("records that someone replaced", "123", "9", "12", "A 192.0.2.9"),
            ("records that someone deleted", "12", "", "12", "+12 -"),
            ("a name that is given up", "12", "129", "", "+ -12"),
            ("a name that is given up before it was taken", "", "1", "", "A 192.0.2.1"),
        ] {
            let stored = NameRecord { owned: addresses(owned), ..NameRecord::default() };
            let existing = Existing { addresses: addresses(existing), ..Existing::default() };
            let plan = plan(&stored, Some(&existing), &addresses(wanted), &addresses("123"), 1, 30);
            assert_eq!(describe(plan), expected, "{case}");
        }
    }

    #[test]
    fn an_alias_is_left_alone_and_another_ttl_is_replaced() {
        let plan_for = |existing: Existing| {
            describe(plan(&NameRecord::default(), Some(&existing), &addresses("12"), &addresses("12"), 1, 30))
        };
        assert_eq!(
            plan_for(Existing { alias: Some("cdn.test".into()), ..Existing::default() }),
            "CNAME cdn.test"
        );
        assert_eq!(
            plan_for(Existing { addresses: addresses("12"), alias: None, ttl_s: Some(3600) }),
            "+12 -"
        );
    }

    #[test]
    fn a_webhook_gets_everything_again_after_an_unconfirmed_update() {
        for (confirmed_by, expected) in [(7, "+ -3"), (0, "+12 -3"), (5, "+12 -3")] {
            let stored = NameRecord { owned: addresses("123"), confirmed_by, ..NameRecord::default() };
            assert_eq!(describe(plan(&stored, None, &addresses("12"), &addresses("123"), 7, 30)), expected);
        }
    }
}
