//! The trash and the backups of removed tenants, which an administrator can bring back or delete. Since level 9.
//!
//! A name may have had several tenants. The time of its creation tells them apart, and is part of its paths in the
//! backup store. An undeleted tenant takes that time for its data only, so logs and events of the time between stay hidden.
//!
//! ```text
//! backup/purged-tenant/NAME.CREATED  the leader has yet to delete the backups of that tenant
//! ```

use super::quota::Quota;
use crate::ClusterState;
use crate::apply::Effects;
use crate::backup::Repository;
use crate::cluster::features::LEVEL_9;
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::database::archive::{self, ORPHANS};
use crate::event::EventKind;
use crate::ids::TenantName;
use crate::time::Timestamp;
use std::collections::BTreeSet;

const PURGED: &str = "backup/purged-tenant/";

impl ClusterState {
    pub fn keeps_data_of_removed_tenants(&self) -> bool {
        self.feature_level >= LEVEL_9
    }

    /// The times of creation of the removed tenants of this name that still have trash or backups.
    pub fn removed_tenants(&self, name: &TenantName, now: Timestamp) -> BTreeSet<Timestamp> {
        let own = self.retained_trash(now).filter(|deleted| deleted.record.key.app.tenant == *name);
        let mut found: BTreeSet<Timestamp> = own.filter_map(|deleted| deleted.removed_tenant).collect();

        let archives: Vec<String> = self.recorded_archives().map(|(_, archive)| archive.path).collect();
        let orphans = self.settings_under(ORPHANS).map(|(path, _)| path);
        for path in self.repository_paths().chain(orphans).chain(archives.iter().map(String::as_str)) {
            if !self.is_of_purged_tenant(path) {
                found.extend(creation_in(path, name));
            }
        }
        found.retain(|created_at| Some(*created_at) != self.tenant_data_since(name));
        found
    }

    /// Whether the repository or archive at `path` is to be deleted now.
    pub fn is_of_purged_tenant(&self, path: &str) -> bool {
        tenant_directory(path)
            .is_some_and(|directory| self.setting(&format!("{PURGED}{directory}")).is_some())
    }

    /// The directories of the tenants whose backups are being deleted.
    pub fn purged_tenants(&self) -> impl Iterator<Item = &str> {
        self.settings_under(PURGED).map(|(directory, _)| directory)
    }

    /// Whether the backups of a tenant of this name are still to be deleted.
    pub fn is_purging(&self, name: &TenantName) -> bool {
        self.purged_tenants()
            .any(|directory| directory.rsplit_once('.').is_some_and(|it| it.0 == name.as_str()))
    }

    /// Whether the cluster knows of backups of the tenant with this name and time of creation.
    pub fn has_backups_of(&self, name: &TenantName, created_at: Timestamp) -> bool {
        let is_own = |path: &str| creation_in(path, name) == Some(created_at);
        self.repository_paths().any(is_own)
            || self.recorded_archives().any(|(_, archive)| is_own(&archive.path))
    }

    /// The changes that forget those of the `purged` tenants that have no backups left. `archives` are the paths that
    /// the store has, as of a time when they were purged already.
    pub fn finished_purges(&self, purged: &[String], archives: &[String]) -> Vec<SettingChange> {
        let paths = self.repository_paths().chain(archives.iter().map(String::as_str));
        let remaining: BTreeSet<&str> = paths.filter_map(tenant_directory).collect();
        let finished: Vec<&str> =
            purged.iter().map(String::as_str).filter(|it| !remaining.contains(it)).collect();

        let mut changes =
            Vec::from_iter(finished.iter().map(|it| SettingChange::remove(format!("{PURGED}{it}"))));
        for (id, archive) in self.recorded_archives() {
            if tenant_directory(&archive.path).is_some_and(|directory| finished.contains(&directory)) {
                changes.push(SettingChange::remove(format!("{}{id}", archive::PREFIX)));
            }
        }
        changes
    }

    pub(super) fn undelete_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        name: &TenantName,
        quota: Quota,
    ) -> Result<Reply, Rejection> {
        let Some(created_at) = self.removed_tenants(name, self.now).pop_last() else {
            return Err(Rejection::NotFound(format!("no removed tenant {name} has trash or backups left")));
        };
        self.add_tenant(fx, name, quota, None, Some(created_at))?;
        self.mark_tenant_trash(name, Some(created_at), None);

        // A later removal gives the backups a full retention again.
        let mut changes = Vec::new();
        if let Some(store) = self.backup_store() {
            for path in self.repository_paths().filter(|path| creation_in(path, name) == Some(created_at)) {
                changes.push(Repository { orphaned_at_ms: None, ..self.repository_at(&store, path) }.write());
            }
        }
        // The tenant exists by now, so full settings must not fail the command.
        let _ = self.change_settings(&changes);
        Ok(Reply::Done)
    }

    pub(super) fn purge_removed_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        name: &TenantName,
        created_at: Timestamp,
    ) -> Result<Reply, Rejection> {
        if self.tenant_data_since(name) == Some(created_at) {
            return Err(Rejection::Conflict(format!("tenant {name} has been brought back")));
        }
        if self.backup_store().is_some() {
            self.change_settings(&[SettingChange::set(
                format!("{PURGED}{name}.{}", created_at.unix_ms),
                "",
            )])?;
        }
        self.purge_tenant_trash(fx, name, Some(created_at));

        let text = format!("trash and backups of the removed tenant {name} purged");
        fx.event(EventKind::AccessChanged, None, name.to_string(), text);
        Ok(Reply::Done)
    }
}

/// The `NAME.CREATED` in the path of a repository or an archive.
fn tenant_directory(path: &str) -> Option<&str> {
    path.split('/').nth(1)
}

/// The time at which the tenant of a repository or an archive was created, if it has this name.
fn creation_in(path: &str, name: &TenantName) -> Option<Timestamp> {
    let created_ms = tenant_directory(path)?.strip_prefix(name.as_str())?.strip_prefix('.')?;
    created_ms.parse().ok().map(Timestamp::from_unix_ms)
}
