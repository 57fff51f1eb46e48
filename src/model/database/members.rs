//! The members of a database in the cluster's state: their instances, changes of their roles, their
//! replacement, and the effect of losing some.

use super::roles::Roles;
use super::{Database, Engine, VOLUME};
use crate::apply::Effects;
use crate::apply::trash::Disposal;
use crate::cluster::node::{Node, NodeStatus};
use crate::cluster::records::{DATABASE_FULL_MEMBERS, DATABASE_REGROWTH};
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::AppKey;
use crate::instance::{Desired, Instance, Phase};
use crate::state::ClusterState;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Followed by the id of a database that a rebuild or a restore left with one member. The value is the number that it had.
pub const REGROWTH_PREFIX: &str = "database/members/";
/// Followed by a database's id. The value lists the slots whose disks are full.
pub const FULL_PREFIX: &str = "database/full/";

/// The effect on a database of losing the nodes of some members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    LosesStandby,
    FailsOver,
    /// The primary is left without a standby, and acknowledges no commits until it has one.
    Pauses,
    /// No member can be promoted safely.
    StaysDown,
}

impl Outlook {
    pub fn survives(self) -> bool {
        matches!(self, Outlook::LosesStandby | Outlook::FailsOver)
    }
}

impl Database {
    /// Whether its members run under supervisors, and elect a primary. A Valkey with one member has roles only after
    /// the cluster was rebuilt, while it waits for nodes.
    pub fn has_roles(&self) -> bool {
        self.engine == Engine::Postgres || self.members > 1 || self.roles.primary.is_some()
    }

    /// Whether its primary acknowledges a write before a standby has it.
    pub fn is_asynchronous(&self) -> bool {
        self.engine == Engine::Valkey
    }
}

impl ClusterState {
    /// The database of an app whose instances have roles.
    pub fn database_with_roles(&self, key: &AppKey) -> Option<&Arc<Database>> {
        self.database(key).filter(|database| database.has_roles())
    }

    /// The ready instance of the primary, or of a database without roles.
    pub fn primary_instance(&self, database: &Database) -> Option<&Arc<Instance>> {
        let primary = database.roles.primary;
        let mut ready = self.instances_of(&database.key).filter(|instance| instance.is_ready());
        ready.find(|instance| primary.is_none_or(|primary| primary.slot == instance.slot))
    }

    /// The database of an app that is a Postgres, which has an archive in place of backups of its volumes.
    pub fn postgres(&self, key: &AppKey) -> Option<&Arc<Database>> {
        self.database(key).filter(|database| database.engine == Engine::Postgres)
    }

    /// The number of members that a rebuilt database has yet to return to.
    pub fn members_to_regrow(&self, database: &Database) -> Option<u32> {
        let members = self.readable(&DATABASE_REGROWTH, &format!("{REGROWTH_PREFIX}{}", database.id))?;
        (members > database.members).then_some(members)
    }

    /// The number of members that its owner chose, also while it has yet to return to them.
    pub fn intended_members(&self, database: &Database) -> u32 {
        self.members_to_regrow(database).unwrap_or(database.wanted_members())
    }

    /// The slots whose members last reported a full disk.
    pub fn full_members(&self, database: &Database) -> Vec<u32> {
        let setting = self.setting(&format!("{FULL_PREFIX}{}", database.id));
        setting.and_then(|setting| setting.readable(&DATABASE_FULL_MEMBERS)).unwrap_or_default()
    }

    /// The instance that should run in each slot.
    pub fn member_instances(&self, database: &Database) -> BTreeMap<u32, &Arc<Instance>> {
        let is_wanted =
            |it: &&Arc<Instance>| it.desired == Desired::Run && it.observed.phase != Phase::Stopped;
        self.instances_of(&database.key).filter(is_wanted).map(|instance| (instance.slot, instance)).collect()
    }

    /// The node that has a member's data, unless it was removed.
    pub fn member_node(&self, database: &Database, slot: u32) -> Option<&Arc<Node>> {
        self.nodes.get(&self.volume(&database.key, VOLUME, slot)?.node)
    }

    /// Whether a rollout must leave the instance running, because its database decides the order of restarts.
    pub fn awaits_turn(&self, instance: &Instance) -> bool {
        self.database_with_roles(&instance.app)
            .is_some_and(|database| database.members > 1 && database.roles.stoppable != Some(instance.id.0))
    }

    /// `None` if no member is on a node that `is_lost` selects.
    pub fn database_outlook(&self, database: &Database, is_lost: impl Fn(&Node) -> bool) -> Option<Outlook> {
        let roles = &database.roles;
        let nodes = || database.slots().filter_map(|slot| self.member_node(database, slot));
        if !nodes().any(|node| is_lost(node)) {
            return None;
        }

        let remains = |slot: u32| self.member_node(database, slot).is_some_and(|node| !is_lost(node));
        let has_two = nodes().filter(|node| !is_lost(node)).count() >= 2;
        let has_holders =
            !roles.holders.is_empty() && roles.holders.iter().all(|holder| remains(holder.slot));
        Some(match roles.primary {
            Some(primary) if remains(primary.slot) && (has_two || !roles.is_replicated) => {
                Outlook::LosesStandby
            }
            Some(primary) if remains(primary.slot) => Outlook::Pauses,
            Some(_) if has_two && has_holders => Outlook::FailsOver,
            _ => Outlook::StaysDown,
        })
    }

    /// Whether the app is a database that goes on without its members on the nodes that `is_lost` selects.
    pub fn survives_loss(&self, key: &AppKey, is_lost: impl Fn(&Node) -> bool) -> bool {
        self.database_with_roles(key)
            .and_then(|database| self.database_outlook(database, is_lost))
            .is_some_and(Outlook::survives)
    }

    pub(super) fn set_roles(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        roles: &Roles,
        modified: u64,
        event: Option<&str>,
    ) -> Result<Reply, Rejection> {
        let database = self.unchanged_database(key, modified)?;
        let fact = roles.fact_after(&database.roles);
        self.put_database(fx, Database { roles: roles.clone(), ..database });

        if let Some(event) = event {
            fx.event(EventKind::Database, Some(key), key.to_string(), event.to_owned()).stating(fact);
        }
        Ok(Reply::Done)
    }

    /// Gives up a member's data, so that its slot is placed again and cloned.
    pub(super) fn replace_member(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        slot: u32,
        modified: u64,
        reason: &str,
        has_own_writes: bool,
    ) -> Result<Reply, Rejection> {
        let database = self.unchanged_database(key, modified)?;
        let Some(record) = self.volume(key, VOLUME, slot).cloned() else {
            return Err(Rejection::NotFound(format!("database {key} has no member {slot}")));
        };
        if database.roles.primary.is_none_or(|primary| primary.slot == slot) {
            return Err(Rejection::Conflict(format!("member {slot} of {key} may be its primary")));
        }

        let event = format!("replacing member {slot}, because {reason}");
        self.stop_member(fx, key, slot, &event);

        fx.event(EventKind::Database, Some(key), key.to_string(), event);
        self.drop_volume(fx, &record, Disposal::Trash);
        if has_own_writes {
            self.mark_deleted_as_replaced(fx, &record.key);
        }
        self.put_database(fx, database);
        Ok(Reply::Done)
    }

    /// Stops a member, and moves its volume to the trash.
    pub(super) fn discard_member(&mut self, fx: &mut Effects<'_>, key: &AppKey, slot: u32, reason: &str) {
        self.stop_member(fx, key, slot, reason);
        if let Some(record) = self.volume(key, VOLUME, slot).cloned() {
            self.drop_volume(fx, &record, Disposal::Trash);
        }
    }

    /// An instance on a node that is down cannot confirm a stop, so it is forgotten; that node stops it on its return.
    fn stop_member(&mut self, fx: &mut Effects<'_>, key: &AppKey, slot: u32, reason: &str) {
        let instances: Vec<_> = self.instances_of(key).filter(|it| it.slot == slot).cloned().collect();
        for instance in instances {
            if self.nodes.get(&instance.node).is_none_or(|node| node.status != NodeStatus::Up) {
                self.forget(fx, instance.id, reason);
            } else if instance.desired == Desired::Run {
                self.stop_instance(fx, &instance, reason);
            }
        }
    }

    pub(super) fn unchanged_database(&self, key: &AppKey, modified: u64) -> Result<Database, Rejection> {
        let database = self.cloned_database(key)?;
        if database.modified != modified {
            return Err(Rejection::Conflict(format!("database {key} changed meanwhile: try again")));
        }
        Ok(database)
    }
}
