//! `backups set` and `backups off` for the built-in store, and the records that every change of store leaves.

use super::show;
use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_controller::backups::built_in::{first_store, writes};
use nodectl_model::ClusterState;
use nodectl_model::backup::{Store, earlier, source};
use nodectl_model::cluster::gate::set_rehearsal;
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_proto::v1;

impl Api {
    /// The cluster's store, or the built-in one that its first volume would start.
    pub(super) fn store_or_built_in(&self, state: &ClusterState) -> Option<Store> {
        let is_default = self.host.has_built_in_store() && !state.is_rehearsal();
        state.backup_store().or_else(|| is_default.then(|| first_store(state, self.store.now().unix_ms)))
    }

    pub(super) async fn set_built_in_store(
        &self,
        state: &ClusterState,
        mut store: Store,
        request: &v1::SetBackupStoreRequest,
    ) -> Result<v1::BackupStoreView, Fault> {
        if !self.host.has_built_in_store() {
            return Err(Fault::Conflict("the built-in store needs a cluster from `nodectl init`".into()));
        }
        if request.new_key || request.uses_machine_role {
            return Err(Fault::Invalid("--new-key and --machine-role are not for the built-in store".into()));
        }

        store.set_at_ms = self.store.now().unix_ms;
        let mut changes = self.leave_store(state, &store).await?;
        changes.extend(writes(state, &store));
        changes.extend([state.lineage().with_store_taken(store.set_at_ms).write(), set_rehearsal(false)]);
        changes.extend(super::promotion::forget_restored(state));
        self.write_settings(changes).await?;
        Ok(show::store(&store))
    }

    /// Uploads the databases' last commits to the cluster's store if `next` is another. Returns the writes that keep
    /// its backups restorable.
    pub(super) async fn leave_store(
        &self,
        state: &ClusterState,
        next: &Store,
    ) -> Result<Vec<SettingWrite>, Fault> {
        if self.is_dry_run || state.backup_store().is_none_or(|old| old.id() == next.id()) {
            return Ok(Vec::new());
        }
        // Unreadable secrets must not keep the cluster from getting a store that works.
        let Ok(access) = self.open_backup_store(state) else { return Ok(Vec::new()) };

        let mut flushes = Vec::new();
        for database in state.databases.values().filter(|database| database.is_archived()) {
            flushes.push(self.flush_archive(state, database, &access));
        }
        for error in join_all(flushes).await.into_iter().filter_map(Result::err) {
            tracing::info!(error, "the earlier store may lack a database's last commits");
        }

        if access.store.is_built_in() {
            return Ok(Vec::new());
        }
        let id = earlier::source_id(&access.store.id());
        Ok(vec![
            BACKUP_STORE
                .set(source::store_key(&id), &access.store)
                .with_secret(access.credentials.to_secret()),
            SettingWrite::set(source::password_key(&id), "").with_secret(access.password.clone()),
        ])
    }
}
