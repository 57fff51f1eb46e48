//! Backups that are not in the store which their repository uses now.
//!
//! A catalogue keeps them through a change of store, each with the id of its own store, until they expire. The
//! cluster remembers the address, credentials and password of an earlier store as a source (`source.rs`), for as long
//! as it may hold a backup that has not expired.

use super::source::{self, SOURCES};
use super::{Repository, Store, Subject, built_in};
use crate::ClusterState;
use crate::cluster::features::LEVEL_8;
use crate::cluster::records::BACKUP_STORE;
use crate::cluster::settings::SettingChange;

/// Begins the id of such a source. The id of the store follows.
pub const SOURCE_PREFIX: &str = "earlier-";

pub fn source_id(store_id: &str) -> String {
    format!("{SOURCE_PREFIX}{store_id}")
}

impl ClusterState {
    /// The source ids of the earlier buckets and directories, the last one first.
    pub fn earlier_stores(&self) -> Vec<String> {
        let current = self.backup_store().map(|store| source_id(&store.id()));
        let mut found = Vec::new();
        for (key, setting) in self.settings_under(&format!("{SOURCES}{SOURCE_PREFIX}")) {
            found.extend(key.strip_suffix("/store").map(|id| (setting.updated_at, source_id(id))));
        }
        found.sort();
        found.into_iter().rev().map(|(_, id)| id).filter(|id| Some(id) != current.as_ref()).collect()
    }

    /// The id of the store that has this backup, if the catalogue lists it.
    pub fn store_of_backup(&self, path: &str, backup_id: &str) -> Option<String> {
        let repository = self.repository_at(&self.backup_store()?, path);
        let backup = self.catalogue(&repository).into_iter().find(|backup| backup.id == backup_id)?;
        Some(if backup.store.is_empty() { repository.store_id } else { backup.store })
    }

    /// The changes that forget the earlier stores whose backups have all expired.
    pub fn spent_earlier_stores(&self, now_ms: u64) -> Vec<SettingChange> {
        let Some(current) = self.backup_store() else { return Vec::new() };
        let mut changes = Vec::new();
        for id in self.earlier_stores() {
            let key = source::store_key(&id);
            let (Some(setting), Some(store)) = (self.setting(&key), self.readable(&BACKUP_STORE, &key))
            else {
                continue;
            };
            let store_id = store.id();
            let has_backup = |path: &str| {
                self.catalogue(&self.repository_at(&current, path)).iter().any(|it| it.store == store_id)
            };
            if now_ms > setting.updated_at.unix_ms.saturating_add(store.retention_ms)
                && !self.repository_paths().any(has_backup)
            {
                changes.extend([key, source::password_key(&id)].map(SettingChange::remove));
            }
        }
        changes
    }

    /// The id of the store that the repository at `path` uses now. That of a removed volume stays on its holder.
    pub(super) fn store_id_for(&self, store: &Store, path: &str, stored: Option<&Repository>) -> String {
        if !store.is_built_in() || store.holder.is_some() {
            return store.id();
        }

        let present = match self.repository_subject(path) {
            Some(Subject::Volume(key)) => self.volumes.get(&key).and_then(|it| self.backup_holder(it.node)),
            Some(Subject::Cluster) => self.state_holder(),
            None => None,
        };
        let holder = present.or(stored.and_then(|it| built_in::holder_in(&it.store_id)));
        Store { holder: holder.filter(|id| self.keeper_of(*id).is_some()), ..store.clone() }.id()
    }

    /// The status of a repository that has just changed its store. Only its catalogue carries over.
    pub(super) fn after_change_of_store(&self, before: Repository, path: &str) -> Repository {
        let is_known = before.store_id.starts_with(built_in::URL) || self.can_read_store(&before.store_id);
        if self.feature_level < LEVEL_8 || !is_known || !path.starts_with("volumes/") {
            return Repository::default();
        }

        let is_unchanged = before.catalogue_store_id.is_empty();
        Repository {
            count: before.count,
            catalogue_store_id: if is_unchanged { before.store_id } else { before.catalogue_store_id },
            moved_at_ms: self.now.unix_ms,
            ..Repository::default()
        }
    }

    pub(super) fn can_read_store(&self, store_id: &str) -> bool {
        match built_in::holder_in(store_id) {
            Some(holder) => self.keeper_of(holder).is_some(),
            None => self.setting(&source::store_key(&source_id(store_id))).is_some(),
        }
    }
}
