//! The moments at which a Valkey's members start over from the data of one of them, and the volume that is backed up.
//!
//! A single Valkey is a plain server. With several members, each runs under a supervisor, and `failover` gives them
//! their roles. Those describe the members' data, so they start anew whenever somebody chooses other data: the
//! volume of a single server that gains members, a backup, an import or a volume from the trash.

use super::protocol::{Member, Version};
use super::roles::{Phase, Roles};
use super::{Database, Engine, VOLUME};
use crate::app::volume::VolumeKey;
use crate::apply::Effects;
use crate::backup::{Backup, Subject};
use crate::cluster::features::LEVEL_9;
use crate::command::Rejection;
use crate::event::EventKind;
use crate::ids::AppKey;
use crate::state::ClusterState;
use std::sync::Arc;

impl ClusterState {
    /// The database of an app that is a Valkey with roles.
    pub fn valkey_with_roles(&self, key: &AppKey) -> Option<&Arc<Database>> {
        self.database_with_roles(key).filter(|database| database.engine == Engine::Valkey)
    }

    /// Whether the volume is that of a Valkey's standby. It may be empty or behind, so it is not backed up.
    pub fn is_valkey_standby(&self, key: &VolumeKey) -> bool {
        let database = self.valkey_with_roles(&key.app);
        database.is_some_and(|it| it.roles.primary.is_none_or(|primary| primary.slot != key.slot))
    }

    /// The volume that has the newest backup of a Valkey, or the newest one up to `at_ms`. Each member has the
    /// backups from its times as the primary.
    pub fn last_backed_up_member(&self, database: &Database, at_ms: Option<u64>) -> Option<VolumeKey> {
        let newest = self
            .member_backups(database)
            .into_iter()
            .filter(|(_, backup)| backup.is_good() && at_ms.is_none_or(|at_ms| backup.at_ms <= at_ms));
        newest.max_by_key(|(_, backup)| backup.at_ms).map(|(key, _)| key)
    }

    /// The backups of all slots, also of those that a Valkey no longer uses.
    pub fn member_backups(&self, database: &Database) -> Vec<(VolumeKey, Backup)> {
        let Some(store) = self.backup_store() else { return Vec::new() };
        let mut backups = Vec::new();
        for slot in 1..=3 {
            let key = VolumeKey { app: database.key.clone(), name: VOLUME.to_owned(), slot };
            let repository = self.repository(&store, &Subject::Volume(key.clone()));
            backups.extend(self.catalogue(&repository).into_iter().map(|backup| (key.clone(), backup)));
        }
        backups
    }

    /// Roles that make the data in `slot` the database's, whatever the members have stored.
    pub fn seeded_roles(&self, database: &Database, slot: u32) -> Roles {
        // The time also outranks the roles on a volume from another database, or from before a shrink.
        let generation = self.now.unix_ms.max(database.roles.version.generation + 1);
        Roles {
            version: Version { generation, epoch: 1, revision: 1 },
            incarnation: self.incarnation,
            phase: Phase::Creating,
            primary: Some(Member { slot, disk: 0 }),
            ..Roles::default()
        }
    }

    /// Prepares the record of a database that gets its first roles. A Valkey that has one volume starts from that.
    pub(super) fn with_first_roles(&self, database: Database) -> Result<Database, Rejection> {
        if database.engine != Engine::Valkey || database.members == 1 {
            return Ok(database);
        }
        self.require_level(LEVEL_9, "a Valkey with several members")?;

        let slots: Vec<u32> = self.volumes_of(&database.key).map(|record| record.key.slot).collect();
        Ok(match slots[..] {
            [slot] => Database { roles: self.seeded_roles(&database, slot), ..database },
            _ => database,
        })
    }

    /// Call when other data has taken the place of a volume. If it is a Valkey member's, the others follow it.
    pub(crate) fn follow_replaced_volume(&mut self, fx: &mut Effects<'_>, key: &VolumeKey) {
        let Some(database) = self.valkey_with_roles(&key.app) else { return };
        if key.name != VOLUME || !database.slots().contains(&key.slot) {
            return;
        }

        let roles = self.seeded_roles(database, key.slot);
        let database = Database { roles, ..Database::clone(database) };
        let event = format!("all members take the new data of member {}", key.slot);
        fx.event(EventKind::Database, Some(&key.app), key.app.to_string(), event);
        self.put_database(fx, database);
    }
}
