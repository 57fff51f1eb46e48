//! Exchanges the data of two stopped Postgres databases, so that an upgrade or a restore keeps the name.
//!
//! | Stays with the name | Moves with the data |
//! |---|---|
//! | The address, passwords, attachments, masks, logs and backups so far | The id, volumes, members, roles and settings |
//!
//! The new data must have the passwords of the name that it takes. The volumes move as in a rename, so nothing is copied.

use super::Database;
use super::archive::Archive;
use crate::app::volume::VolumeRecord;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_9;
use crate::cluster::node::NodeStatus;
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, AppName};
use crate::state::ClusterState;
use std::sync::Arc;

impl ClusterState {
    /// The record of `other`, once it is to take the previous data of `live`.
    pub fn set_aside_in(&self, other: &Database, live: &Database) -> Database {
        if self.feature_level < LEVEL_9 {
            return other.clone();
        }
        let name = live.set_aside_from.as_ref().unwrap_or(&live.key.app);
        Database { set_aside_from: Some(name.clone()), ..other.clone() }
    }

    /// Members on nodes that are down do not count: a restore must work after their loss.
    pub fn has_database_stopped(&self, key: &AppKey) -> bool {
        let mut nodes = self.instances_of(key).filter_map(|instance| self.nodes.get(&instance.node));
        self.app(key).is_some_and(|app| app.stopped) && nodes.all(|node| node.status != NodeStatus::Up)
    }

    pub(super) fn swap_databases(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        other: &AppName,
        other_id: &str,
    ) -> Result<Reply, Rejection> {
        let old = self.cloned_database(key)?;
        let new = self.cloned_database(&AppKey { tenant: key.tenant.clone(), app: other.clone() })?;
        // The id also keeps a repeated command from swapping them back.
        if new.id != other_id || new.pending_source().is_some() {
            return Err(Rejection::Conflict(format!(
                "database {other} does not have the new data for {key}"
            )));
        }
        if !self.has_database_stopped(&old.key) || !self.has_database_stopped(&new.key) {
            return Err(Rejection::Conflict(format!("the databases {key} and {other} must be stopped")));
        }

        let old_volumes = self.take_members(fx, &old.key);
        let new_volumes = self.take_members(fx, &new.key);
        self.install_data(fx, &old, &new, new_volumes)?;
        self.install_data(fx, &self.set_aside_in(&new, &old), &old, old_volumes)?;
        self.swap_suspensions(&old.key, &new.key);

        let message = format!("database {key} has new data; its previous data is database {other}");
        fx.event(EventKind::Database, Some(key), key.to_string(), message);
        Ok(Reply::Done)
    }

    /// Removes the database's instances and volumes, and returns the volumes.
    fn take_members(&mut self, fx: &mut Effects<'_>, key: &AppKey) -> Vec<VolumeRecord> {
        let instances: Vec<_> = self.instances_of(key).cloned().collect();
        for instance in instances {
            self.remove_instance(instance.id);
            fx.touched.nodes.insert(instance.node);
        }

        let volumes: Vec<_> = self.volumes_of(key).map(|record| VolumeRecord::clone(record)).collect();
        for record in &volumes {
            self.volumes.remove(&record.key);
            fx.touched.nodes.insert(record.node);
        }
        volumes
    }

    fn install_data(
        &mut self,
        fx: &mut Effects<'_>,
        name: &Database,
        data: &Database,
        volumes: Vec<VolumeRecord>,
    ) -> Result<(), Rejection> {
        for mut record in volumes {
            record.former_apps.push((data.key.app.clone(), record.modified));
            record.key.app = name.key.clone();
            record.modified = fx.index;
            self.volumes.insert(record.key.clone(), Arc::new(record));
        }

        // A refresh may bring a new mask.
        let mut masks = name.masks.clone();
        if data.source().is_some_and(|source| source.mask.is_some()) && data.masks.refreshes.is_some() {
            masks.refreshes.clone_from(&data.masks.refreshes);
        }
        let mut own = name.own.clone();
        if !own.is_empty() || !data.own.is_empty() {
            own.mark_outdated();
        }

        let database = Database {
            key: name.key.clone(),
            own,
            masks,
            attachments: name.attachments.clone(),
            set_aside_from: name.set_aside_from.clone(),
            created_at: name.created_at,
            ..data.clone()
        };
        self.put_database(fx, database);

        // The data begins a new archive, in the directory of its new name.
        let mut changes = Vec::from_iter(self.keep_archive_record(data));
        changes.push(SettingChange::remove(Archive::key(data)));
        self.change_settings(&changes).map(drop)
    }
}
