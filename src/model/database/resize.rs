//! Changes the number of a database's members.
//!
//! ```text
//!  3 members ◄── Update ─── 1 member ─── BeginMove ──► 2 members, which switch over
//!      └──── KeepPrimary ─────► ◄────── KeepPrimary ───────┘
//! ```
//! The primary stays where it is, so a single member can be in any of the three slots.

use super::roles::{Phase, Roles};
use super::{Change, Database, Engine};
use crate::apply::Effects;
use crate::cluster::features::LEVEL_5;
use crate::command::{Action, Rejection, Reply};
use crate::event::EventKind;
use crate::ids::AppKey;
use crate::state::ClusterState;
use std::ops::RangeInclusive;

const MEMBERS_WHILE_MOVING: u32 = 2;

impl Database {
    /// The slots of its members.
    pub fn slots(&self) -> RangeInclusive<u32> {
        self.skipped_slots + 1..=self.skipped_slots + self.members
    }

    /// Whether its single member is being copied to another node.
    pub fn is_moving(&self) -> bool {
        self.members == MEMBERS_WHILE_MOVING
    }

    /// The number of members that its owner chose.
    pub fn wanted_members(&self) -> u32 {
        if self.is_moving() { 1 } else { self.members }
    }

    /// The command that gives a single member a standby to switch over to.
    pub fn begin_move(&self) -> Action {
        Change::BeginMove { modified: self.modified }.of(&self.key, vec![self.scale_to(MEMBERS_WHILE_MOVING)])
    }

    /// The command that removes the standbys. The caller must have seen the primary running, because the standbys
    /// of a lost primary have the only copies of its commits.
    pub fn keep_primary(&self) -> Action {
        Change::KeepPrimary { modified: self.modified }.of(&self.key, vec![self.scale_to(1)])
    }

    /// The record from which the spec for this many members is built.
    pub fn resized_to(&self, members: u32) -> Self {
        let roles = if self.ends_roles_at(members) { Roles::default() } else { self.roles.clone() };
        Self { members, roles, ..self.clone() }
    }

    /// A Valkey whose owner shrinks it becomes a plain server again.
    fn ends_roles_at(&self, members: u32) -> bool {
        self.engine == Engine::Valkey && members < self.wanted_members()
    }

    /// New members fill the skipped slots first.
    pub(super) fn grown_to(self, members: u32) -> Self {
        let added = members.saturating_sub(self.members);
        Self { members, skipped_slots: self.skipped_slots.saturating_sub(added), ..self }
    }

    fn scale_to(&self, members: u32) -> Action {
        Action::Scale { app: self.key.clone(), counts: [(self.engine.process(), members)].into() }
    }
}

impl ClusterState {
    /// The number of unused slots before an app's first instance. Only a database can have any.
    pub fn skipped_slots(&self, app: &AppKey) -> u32 {
        self.database(app).map_or(0, |database| database.skipped_slots)
    }

    pub(super) fn begin_member_move(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        modified: u64,
    ) -> Result<Reply, Rejection> {
        self.require_level(LEVEL_5, "moving a database")?;
        let database = self.unchanged_database(key, modified)?;
        if database.members != 1 {
            return Err(Rejection::Conflict(format!("database {key} has several members")));
        }

        let event = "copying its member to another node, because its node is draining".to_owned();
        fx.event(EventKind::Database, Some(key), key.to_string(), event);
        self.put_database(fx, database.grown_to(MEMBERS_WHILE_MOVING));
        Ok(Reply::Done)
    }

    /// The primary has every acknowledged commit, and becomes their only holder in the entry that removes the
    /// standbys. No election can therefore choose a standby that has missed a later commit.
    pub(super) fn keep_only_primary(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        modified: u64,
    ) -> Result<Reply, Rejection> {
        self.require_level(LEVEL_5, "shrinking a database")?;
        let database = self.unchanged_database(key, modified)?;
        let is_settled = matches!(database.roles.phase, Phase::Syncing | Phase::Opening | Phase::Serving)
            && database.roles.incarnation == self.incarnation;
        let Some(primary) = database.roles.primary.filter(|_| is_settled) else {
            return Err(Rejection::Conflict(format!("database {key} is changing its primary: try again")));
        };

        let event = format!("member {} is now the only member", primary.slot);
        for slot in database.slots().filter(|slot| *slot != primary.slot) {
            self.discard_member(fx, key, slot, &event);
        }
        fx.event(EventKind::Database, Some(key), key.to_string(), event);

        let mut roles = Roles {
            standbys: Vec::new(),
            holders: vec![primary],
            is_replicated: false,
            successor: None,
            stoppable: None,
            ..database.roles.clone()
        };
        roles.version.revision += 1;
        if database.ends_roles_at(1) {
            roles = Roles::default();
        }
        let skipped_slots = primary.slot.saturating_sub(1);
        self.put_database(fx, Database { members: 1, skipped_slots, roles, ..database });
        Ok(Reply::Done)
    }
}

pub(super) fn is_zero(number: &u32) -> bool {
    *number == 0
}
