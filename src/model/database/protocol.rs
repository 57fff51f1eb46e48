//! The messages between the leader and the supervisor of a member.
//!
//! Every member receives the same [`Roles`]. It stores them durably if their version is higher than the one it has,
//! converges on [`Roles::role_of`], and sends a [`Report`] several times a second. It keeps that role across
//! restarts, so a database needs no leader to keep serving.

use super::parameters::{Progress, Revision};
use super::roles::{Phase, Roles};
use super::usage::Usage;
use super::users::set_aside::Revocations;
use crate::instance::Instance;
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The directive for an instance; `None` unless it is a member with a role.
pub fn directive(state: &ClusterState, instance: &Instance) -> Option<Directive> {
    let database = state.database_with_roles(&instance.app)?;
    let roles = &database.roles;
    let is_current = roles.phase != Phase::Unassigned && roles.incarnation == state.incarnation;
    Some(Directive {
        roles: is_current.then(|| roles.clone()),
        members: database.members,
        revocations: state.revocations_of(database),
        ..Directive::default()
    })
}

/// The cluster's request to a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directive {
    /// `None` changes nothing, and asks for [`Report::roles`].
    pub roles: Option<Roles>,
    /// The number of members.
    pub members: u32,
    /// Only the leader sends the settings, since another server's may be out of date.
    #[serde(default)]
    pub parameters: Option<Revision>,
    /// The member's memory limit, which the settings must fit into.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// For a database that was set aside: the passwords that must stop working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revocations: Option<Revocations>,
}

/// Orders the roles of one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// Rises whenever the roles are taken from the disks, as after `nodectl cluster recover`.
    pub generation: u64,
    /// Rises with each election. Primary and standby must be in the same epoch for a commit to be acknowledged.
    pub epoch: u64,
    /// Rises with every change.
    pub revision: u64,
}

/// One copy of the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Member {
    pub slot: u32,
    /// Random, and stored with the data. A member takes a new one before it discards its data, or on finding the
    /// data gone, so that a new copy is never trusted for the commits of the old one.
    pub disk: u32,
}

impl Member {
    /// The member's `application_name` as a standby, and its entry in `synchronous_standby_names`.
    pub fn standby_name(self, version: Version) -> String {
        format!("m{}_{:08x}_{}_{}", self.slot, self.disk, version.generation, version.epoch)
    }

    /// The inverse of [`Member::standby_name`]; `None` for the name of another epoch.
    pub fn of_standby_name(name: &str, version: Version) -> Option<Self> {
        let mut parts = name.strip_prefix('m')?.split('_');
        let slot = parts.next()?.parse().ok()?;
        let member = Member { slot, disk: u32::from_str_radix(parts.next()?, 16).ok()? };
        (member.standby_name(version) == name).then_some(member)
    }
}

/// The state that a member converges on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Neither sends nor receives WAL, and admits no clients. A primary shuts down and starts as a standby
    /// without an upstream. An empty member stays empty.
    Fenced,
    /// Creates the data, or waits for that of a fork or restore, and runs as a primary without clients. The only
    /// role that may run `initdb`.
    Seed,
    /// Promotes itself to exactly `timeline`, unless it is there already.
    Primary { timeline: u32, commits: Commits },
    /// A primary that checkpoints, shuts down cleanly so that its standbys get all WAL, and is then fenced.
    SteppingDown,
    /// Streams from the member in slot `upstream`, after cloning or rewinding if its data requires it.
    Standby { upstream: u32 },
}

/// The condition for a primary to acknowledge a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Commits {
    /// Never: it admits no clients.
    Refused,
    /// Its own disk suffices.
    Alone,
    /// One of these standbys has flushed it. Never empty.
    AnyOf(Vec<Member>),
}

/// A member's state at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub member: Member,
    /// The version of the stored roles that were fully in effect when the rest was sampled. For a primary, that
    /// includes its list of synchronous standbys.
    pub applied: Version,
    pub state: State,
    /// Postgres's system identifier; `None` without data.
    pub system_id: Option<u64>,
    /// The timelines of the member's WAL, oldest first. The last is the one that `position` is on.
    pub history: Vec<Fork>,
    /// The end of the flushed WAL. Exact in [`State::Fenced`]; for a standby, it may be too low.
    pub position: Lsn,
    /// On a primary: the standbys that are streaming in its epoch.
    pub standbys: Vec<StandbyProgress>,
    /// The stored roles, unless the last directive had some.
    pub roles: Option<Roles>,
    /// Set by the member's node before it shuts down or upgrades, to ask for a switchover.
    #[serde(default)]
    pub is_leaving: bool,
    /// The reason that the member is not in its role, for people; empty if there is none.
    #[serde(default)]
    pub problem: String,
    /// It cannot write, or is about to lose the ability.
    #[serde(default)]
    pub is_disk_full: bool,
    /// `None` from a supervisor of version 0.3.
    #[serde(default)]
    pub parameters: Option<Progress>,
    /// `None` while Postgres does not answer, and from a supervisor of version 0.3.
    #[serde(default)]
    pub usage: Option<Usage>,
    /// On a Valkey's primary: the next [`Roles::offset_base`].
    #[serde(default)]
    pub offset_base: u64,
    /// A Valkey's standby that does not follow the primary, because that would erase writes which only it may have.
    #[serde(default)]
    pub has_own_writes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// Has no data.
    #[default]
    Empty,
    /// Creating, cloning or rewinding its data, which does not count meanwhile.
    Copying,
    /// Starting, stopping, replaying or promoting.
    Starting,
    /// Has no WAL receiver and has replayed all its WAL, so `position` is final for the epoch.
    Fenced,
    /// `is_streaming`: it has heard from its upstream in the last three seconds.
    Standby { is_streaming: bool },
    /// `is_open`: it admits clients.
    Primary { is_open: bool },
    /// Postgres does not start or does not answer.
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyProgress {
    pub member: Member,
    pub flushed: Lsn,
}

/// A position in the write-ahead log, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Parses Postgres's notation, such as `16/B374D848`.
    pub fn parse(text: &str) -> Option<Self> {
        let (high, low) = text.split_once('/')?;
        let half = |digits| u32::from_str_radix(digits, 16).ok().map(u64::from);
        Some(Self(half(high)? << 32 | half(low)?))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

/// The start of a timeline. Timeline 1 starts at zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    pub timeline: u32,
    pub start: Lsn,
}

/// How much of a WAL that has the history `own` and ends at `position` also belongs to `recorded`. `None` if they
/// share no timeline. The leader assigns each timeline number once, so equal numbers mean equal WAL.
pub fn shared_position(own: &[Fork], position: Lsn, recorded: &[Fork]) -> Option<Lsn> {
    let (own_index, recorded_index) = own
        .iter()
        .enumerate()
        .rev()
        .find_map(|(index, fork)| Some((index, recorded.iter().position(|other| other == fork)?)))?;

    let ends = [own.get(own_index + 1), recorded.get(recorded_index + 1)];
    Some(ends.into_iter().flatten().map(|next| next.start).fold(position, Lsn::min))
}

/// Whether a WAL has records or timelines outside `recorded`, and must be rewound before it can follow.
pub fn has_diverged(own: &[Fork], position: Lsn, recorded: &[Fork]) -> bool {
    own.last().is_none_or(|fork| !recorded.contains(fork))
        || shared_position(own, position, recorded) != Some(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(forks: &[(u32, u64)]) -> Vec<Fork> {
        forks.iter().map(|&(timeline, start)| Fork { timeline, start: Lsn(start) }).collect()
    }

    #[test]
    fn wal_counts_only_as_far_as_it_follows_the_recorded_history() {
        let recorded = history(&[(1, 0), (3, 100)]);
        for (own, position, shared, is_diverged) in [
            (history(&[(1, 0)]), 90, Some(90), false),
            (history(&[(1, 0)]), 100, Some(100), false),
            (history(&[(1, 0)]), 150, Some(100), true),
            (history(&[(1, 0), (3, 100)]), 150, Some(150), false),
            (history(&[(1, 0), (2, 80)]), 150, Some(80), true),
            (history(&[(1, 0), (2, 80)]), 80, Some(80), true),
            (history(&[(1, 0), (3, 100), (4, 120)]), 150, Some(120), true),
            (history(&[(7, 0)]), 150, None, true),
        ] {
            assert_eq!(shared_position(&own, Lsn(position), &recorded), shared.map(Lsn), "{own:?}");
            assert_eq!(has_diverged(&own, Lsn(position), &recorded), is_diverged, "{own:?}");
        }
    }

    #[test]
    fn positions_use_the_notation_of_postgres() {
        assert_eq!(Lsn::parse("16/B374D848"), Some(Lsn(0x16_B374_D848)));
        assert_eq!(Lsn(0x16_0000_0048).to_string(), "16/48");
        assert_eq!(Lsn::parse("16"), None);
    }
}
