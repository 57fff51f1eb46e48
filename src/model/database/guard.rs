//! Refuses ordinary commands that would harm a database, and names the command to use instead.
//!
//! Stopping, starting and restarting are safe, and so is moving a stopped member's volume.

use super::{Database, Engine};
use crate::app::secret::SecretId;
use crate::app::volume::trash::VolumeChange;
use crate::cluster::Maintenance;
use crate::command::{Action, Rejection};
use crate::ids::AppKey;
use crate::state::ClusterState;

impl ClusterState {
    pub(crate) fn check_spares_databases(&self, action: &Action) -> Result<(), Rejection> {
        if self.databases.is_empty() {
            return Ok(());
        }

        match action {
            Action::Deploy { app, .. }
            | Action::Rollback { app, .. }
            | Action::Scale { app, .. }
            | Action::SetTraffic { app, .. }
            | Action::GiveSecret { app, .. } => self.check_not_database(app),
            Action::SetConfig { key, .. } => key.app().map_or(Ok(()), |app| self.check_not_database(&app)),
            Action::RemoveApp { app, .. } => self.check_app_removable(app),
            Action::SetSecret { id, .. } | Action::RemoveSecret { id } => self.check_not_credential(id),
            Action::RemoveVolume { app, .. } => self.check_volume_removable(app),
            Action::Maintain(Maintenance::BindVolume { record, .. }) => {
                let is_move = self.volumes.get(&record.key).is_some_and(|old| old.node != record.node);
                if is_move { Ok(()) } else { self.check_not_member_data(&record.key.app) }
            }
            Action::Maintain(Maintenance::ChangeVolumes(change)) => self.check_volume_change(change),
            _ => Ok(()),
        }
    }

    /// Refuses to deploy, scale or configure the app of a database.
    pub fn check_not_database(&self, key: &AppKey) -> Result<(), Rejection> {
        if !self.databases.contains_key(key) {
            return Ok(());
        }
        Err(Rejection::Conflict(format!(
            "{key} is a managed database, not an app: change it with `nodectl db resize {key}` or \
             `nodectl db upgrade {key}`"
        )))
    }

    /// Refuses to replace or delete the volume of a Postgres member, whose data must match the others'.
    pub fn check_not_member_data(&self, key: &AppKey) -> Result<(), Rejection> {
        if self.database(key).is_none_or(|database| database.engine != Engine::Postgres) {
            return Ok(());
        }
        Err(Rejection::Conflict(format!(
            "the volumes of {key} belong to a managed database: use `nodectl db restore`, `nodectl db import` \
             or `nodectl db rm`"
        )))
    }

    /// The database that generated the secret.
    pub fn database_with_secret(&self, id: &SecretId) -> Option<&Database> {
        let mut databases = self.databases_of(&id.tenant).map(|database| &**database);
        databases.find(|database| database.secrets().any(|name| name == id.name))
    }

    /// Members that have all lost their data never elect a primary.
    fn check_volume_removable(&self, key: &AppKey) -> Result<(), Rejection> {
        if self.valkey_with_roles(key).is_none() {
            return self.check_not_member_data(key);
        }
        Err(Rejection::Conflict(format!(
            "the volumes of {key} belong to the members of a database: empty it with `nodectl db connect {key} \
             FLUSHALL`, or use `nodectl backups restore {key}` or `nodectl db rm {key}`"
        )))
    }

    fn check_app_removable(&self, key: &AppKey) -> Result<(), Rejection> {
        if !self.databases.contains_key(key) {
            return Ok(());
        }
        Err(Rejection::Conflict(format!("{key} is a managed database: remove it with `nodectl db rm {key}`")))
    }

    fn check_not_credential(&self, id: &SecretId) -> Result<(), Rejection> {
        let Some(database) = self.database_with_secret(id) else { return Ok(()) };
        Err(Rejection::Conflict(format!(
            "the secret {id} belongs to database {}, and is removed with it",
            database.key
        )))
    }

    fn check_volume_change(&self, change: &VolumeChange) -> Result<(), Rejection> {
        match change {
            VolumeChange::PurgeDeleted(_)
            | VolumeChange::Move(_)
            | VolumeChange::MoveDeleted { .. }
            | VolumeChange::Evict(_) => Ok(()),
            VolumeChange::PurgeApp(app) => self.check_app_removable(app),
            VolumeChange::Purge(selection) | VolumeChange::Reset(selection) => {
                self.check_volume_removable(&selection.app)
            }
            VolumeChange::Undelete { selection, .. } => self.check_not_member_data(&selection.app),
            VolumeChange::Overwrite { record, .. } => self.check_not_member_data(&record.key.app),
            VolumeChange::Restore(records) | VolumeChange::Promote { records, .. } => {
                records.iter().try_for_each(|record| self.check_not_member_data(&record.key.app))
            }
        }
    }
}
