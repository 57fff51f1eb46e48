//! The replicated roles of a database's members. `failover` decides how they change.
//!
//! ```text
//! Unassigned ─► Creating ─────────────────► Syncing ─► Opening ─► Serving ─► SteppingDown
//!     │                                        ▲                     │            │
//!     └─ from the disks ─► Fencing ─► Promoting┘                     │            │
//!                             ▲──────────────── the primary is lost ─┴────────────┘
//! ```

use super::protocol::{Commits, Fork, Lsn, Member, Role, Version};
use crate::event::Fact;
use serde::{Deserialize, Serialize};

/// The slot that creates a database's data.
pub const SEED_SLOT: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roles {
    pub version: Version,
    /// The cluster's incarnation when they were written. Those of an earlier one may be older than the disks'.
    pub incarnation: u64,
    pub phase: Phase,
    /// The identity of the data, once that exists: for Postgres, its system identifier.
    pub system_id: Option<u64>,
    /// While fencing, the previous one.
    pub primary: Option<Member>,
    /// The standbys whose confirmation lets the primary acknowledge a commit.
    pub standbys: Vec<Member>,
    /// Each acknowledged commit beyond `floor` is on at least one of these members. A standby enters before the
    /// primary may count on it, and leaves once another has all that it confirmed.
    pub holders: Vec<Member>,
    /// The commits that were acknowledged before the last election end at or before this position.
    pub floor: Lsn,
    /// Commits need a standby. Set by the first standby, and cleared with the removal of the last one, or by an
    /// operator who accepts data loss.
    pub is_replicated: bool,
    /// The latest timelines that lead to the current one, oldest first.
    pub history: Vec<Fork>,
    /// The highest timeline that was assigned, including those of abandoned promotions.
    pub last_timeline: u32,
    /// Valkey counts its replication offset from the start of a server. On the last timeline of `history`, the offset
    /// plus this, with wrapping, is the position.
    #[serde(skip_serializing_if = "is_zero")]
    pub offset_base: u64,

    // Members ignore the fields below, so a change to them keeps the version.
    /// The slot that a switchover was requested to.
    pub successor: Option<u32>,
    /// An operator lets the next election choose the best member that answers, whatever it lacks.
    pub accepts_loss: bool,
    /// The id of the only instance that a rollout or a drain may stop now.
    pub stoppable: Option<u64>,
    /// The reason that the database is down and stays down, for people.
    pub blocked: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The members have not been asked yet whether their disks have roles.
    #[default]
    Unassigned,
    /// The primary creates the data.
    Creating,
    /// All members stop replicating and report where their WAL ends.
    Fencing,
    /// The winner starts a new timeline.
    Promoting,
    /// The others follow the primary, until one has every acknowledged commit.
    Syncing,
    /// The primary may acknowledge commits, and gets clients once it admits them.
    Opening,
    Serving,
    /// A planned switchover: new connections wait while the primary shuts down.
    SteppingDown,
}

impl Roles {
    /// A new disk in the primary's slot is not the primary, and waits for an election.
    pub fn role_of(&self, member: Member) -> Role {
        let Some(primary) = self.primary else { return Role::Fenced };
        let is_primary = member == primary;
        let as_primary = |commits| Role::Primary { timeline: self.last_timeline, commits };

        match self.phase {
            Phase::Creating if is_primary => Role::Seed,
            Phase::Promoting if is_primary => as_primary(Commits::Refused),
            Phase::Unassigned | Phase::Creating | Phase::Fencing | Phase::Promoting => Role::Fenced,
            Phase::SteppingDown if is_primary => Role::SteppingDown,
            _ if is_primary => as_primary(self.commits()),
            _ if member.slot == primary.slot => Role::Fenced,
            _ => Role::Standby { upstream: primary.slot },
        }
    }

    /// The slot that `NAME.internal` leads to; `None` while connections have to wait.
    pub fn serving_slot(&self) -> Option<u32> {
        self.primary.filter(|_| self.phase == Phase::Serving).map(|primary| primary.slot)
    }

    /// Whether the primary may acknowledge commits, or is about to stop doing so. Its timeline is then final.
    pub fn is_writable(&self) -> bool {
        matches!(self.phase, Phase::Opening | Phase::Serving | Phase::SteppingDown)
    }

    /// Whether the database accepts no connections now.
    pub fn is_down(&self) -> bool {
        self.blocked.is_some() || self.phase != Phase::Serving
    }

    /// The state of the database in a few words.
    pub fn summary(&self) -> String {
        let summary = match (&self.blocked, self.phase) {
            (Some(reason), _) => return format!("down: {reason}"),
            (None, Phase::Unassigned) => "waiting for its members",
            (None, Phase::Creating) => "creating its data",
            (None, Phase::Fencing) => "choosing a primary",
            (None, Phase::Promoting) => "promoting a new primary",
            (None, Phase::Syncing) if self.is_replicated => "waiting for a standby",
            (None, Phase::Syncing | Phase::Opening) => "waiting for the primary to accept connections",
            (None, Phase::Serving) => "serving",
            (None, Phase::SteppingDown) => "switching over",
        };
        summary.to_owned()
    }

    /// The fact of the event that announces the change from the `old` roles to these.
    pub(super) fn fact_after(&self, old: &Roles) -> Fact {
        let has_entered = |phase| self.phase == phase && old.phase != phase;
        let has_request = |roles: &Roles| roles.successor.is_some() || roles.accepts_loss;
        let is_adoption = old.phase == Phase::Unassigned || old.incarnation != self.incarnation;
        let has_recovered = self.phase == Phase::Serving && old.blocked.is_some();

        if self.blocked.is_some() && self.blocked != old.blocked {
            Fact::DatabaseDown
        } else if has_entered(Phase::SteppingDown) {
            Fact::SwitchoverBegan
        } else if has_entered(Phase::Fencing) && !is_adoption {
            Fact::FailoverBegan
        } else if has_entered(Phase::Serving) || (has_recovered && self.blocked.is_none()) {
            Fact::PrimaryChosen
        } else if self.standbys.len() > old.standbys.len() {
            Fact::StandbyAdded
        } else if self.phase == old.phase && has_request(old) && !has_request(self) {
            Fact::SwitchoverAbandoned
        } else {
            Fact::Other
        }
    }

    fn commits(&self) -> Commits {
        if self.is_writable() && !self.is_replicated {
            Commits::Alone
        } else if self.is_writable() && !self.standbys.is_empty() {
            Commits::AnyOf(self.standbys.clone())
        } else {
            Commits::Refused
        }
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_of_roles_gives_the_fact_of_its_event() {
        let of = |phase| Roles { phase, ..Roles::default() };
        let blocked = Roles { blocked: Some("no member answers".into()), ..of(Phase::Fencing) };
        let requested = Roles { successor: Some(2), ..of(Phase::Serving) };
        for (old, new, expected) in [
            (of(Phase::Serving), of(Phase::Fencing), Fact::FailoverBegan),
            (of(Phase::Unassigned), of(Phase::Fencing), Fact::Other),
            (of(Phase::Fencing), blocked, Fact::DatabaseDown),
            (of(Phase::Opening), of(Phase::Serving), Fact::PrimaryChosen),
            (of(Phase::Serving), requested.clone(), Fact::Other),
            (requested.clone(), of(Phase::SteppingDown), Fact::SwitchoverBegan),
            (requested, of(Phase::Serving), Fact::SwitchoverAbandoned),
        ] {
            assert_eq!(new.fact_after(&old), expected, "{old:?} to {new:?}");
        }
    }
}
