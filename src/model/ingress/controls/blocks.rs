//! The lists of blocked clients: one for the cluster, and one for each app. `app` is `None` for the cluster's.
//!
//! A list is spread over a few records by a hash of each network. One record would be too large, and one for each
//! network would use up the settings.

use super::Network;
use crate::ClusterState;
use crate::cluster::records::{APP_BLOCKS, CLUSTER_BLOCKS, Record};
use crate::cluster::settings::SettingWrite;
use crate::command::Rejection;
use crate::ids::AppKey;
use std::collections::BTreeMap;

/// Followed by the number of a record.
pub const CLUSTER_RECORDS: &str = "ingress/block/cluster/";
/// Followed by `TENANT/APP/` and the number of a record.
pub const APP_RECORDS: &str = "ingress/block/app/";

/// With the longest entries, the records of a full list are two thirds full.
const RECORDS_PER_LIST: u8 = 32;
/// For the cluster's list, and for all apps of the default tenant together.
const ENTRIES_MAX: usize = 20_000;
/// For all apps of another tenant together. Every node receives the lists of every tenant.
const TENANT_ENTRIES_MAX: usize = 1_000;

/// Each network, with the time in Unix milliseconds at which its block ends, if it does.
pub type Blocks = BTreeMap<Network, Option<u64>>;

pub fn is_in_effect(expires_at_ms: Option<u64>, now_ms: u64) -> bool {
    expires_at_ms.is_none_or(|end| now_ms < end)
}

impl ClusterState {
    /// Includes the entries that have expired since the list was last changed. Skips unreadable records.
    pub fn blocks(&self, app: Option<&AppKey>) -> Blocks {
        self.blocks_under(&prefix(app), record(app)).collect()
    }

    /// Returns the writes that apply `edit` to a list, and drop its expired entries. They fail after a concurrent
    /// change.
    ///
    /// # Errors
    /// The list would be too long, or one of its records is unreadable.
    pub fn plan_blocks(
        &self,
        app: Option<&AppKey>,
        now_ms: u64,
        edit: impl FnOnce(&mut Blocks),
    ) -> Result<Vec<SettingWrite>, Rejection> {
        let mut blocks = self.blocks(app);
        blocks.retain(|_, expires_at_ms| is_in_effect(*expires_at_ms, now_ms));
        let count_before = blocks.len();
        edit(&mut blocks);
        self.check_block_limit(app, blocks.len().saturating_sub(count_before), now_ms)?;

        let mut parts = vec![Blocks::new(); RECORDS_PER_LIST.into()];
        for (network, expires_at_ms) in blocks {
            let hash = blake3::hash(network.to_string().as_bytes());
            parts[usize::from(hash.as_bytes()[0] % RECORDS_PER_LIST)].insert(network, expires_at_ms);
        }

        let mut writes = Vec::new();
        for (key, part) in record_keys(app).zip(parts) {
            if self.read(record(app), &key)?.unwrap_or_default() == part {
                continue;
            }
            let version = self.setting_version(&key);
            let write = if part.is_empty() { SettingWrite::remove(key) } else { record(app).set(key, &part) };
            writes.push(write.if_version(version));
        }
        Ok(writes)
    }

    fn check_block_limit(&self, app: Option<&AppKey>, added: usize, now_ms: u64) -> Result<(), Rejection> {
        let (counted, limit, owner) = match app.map(|app| &app.tenant) {
            None => (CLUSTER_RECORDS.to_owned(), ENTRIES_MAX, "the cluster".to_owned()),
            Some(tenant) => {
                let limit = if tenant.is_default() { ENTRIES_MAX } else { TENANT_ENTRIES_MAX };
                (format!("{APP_RECORDS}{tenant}/"), limit, format!("the apps of tenant {tenant}"))
            }
        };

        let present = self.blocks_under(&counted, record(app)).filter(|(_, end)| is_in_effect(*end, now_ms));
        if added == 0 || present.count() + added <= limit {
            return Ok(());
        }
        Err(Rejection::Invalid(format!(
            "{owner} can block at most {limit} networks: block wider ones, or remove some with `nodectl ingress block rm`"
        )))
    }

    fn blocks_under<'a>(
        &'a self,
        prefix: &str,
        record: &'static Record<Blocks>,
    ) -> impl Iterator<Item = (Network, Option<u64>)> + use<'a> {
        self.settings_under(prefix).filter_map(move |(_, setting)| setting.readable(record)).flatten()
    }
}

/// The keys of all records that a list may have.
pub(super) fn record_keys(app: Option<&AppKey>) -> impl Iterator<Item = String> + use<> {
    let prefix = prefix(app);
    (0..RECORDS_PER_LIST).map(move |number| format!("{prefix}{number}"))
}

fn prefix(app: Option<&AppKey>) -> String {
    match app {
        Some(app) => format!("{APP_RECORDS}{}/{}/", app.tenant, app.app),
        None => CLUSTER_RECORDS.to_owned(),
    }
}

fn record(app: Option<&AppKey>) -> &'static Record<Blocks> {
    if app.is_some() { &APP_BLOCKS } else { &CLUSTER_BLOCKS }
}
