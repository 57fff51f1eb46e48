//! Decides the roles of one database's members. Pure: [`Decider::decide`] takes the recorded roles and the members'
//! reports, and returns the next roles.
//!
//! Safety rests on the recorded roles alone. Timers only choose when to act, so a new leader, a wrong clock or a
//! false suspicion can cost time but never a commit. `simulation` checks that.
//!
//! Valkey's replication is [asynchronous](Inputs::is_asynchronous). There, the same rules keep two primaries from
//! taking writes for long, and choose the member that has the most.
//!
//! `adoption` gives a database its first roles, `election` replaces a primary, and `upkeep` changes the standbys
//! of one that works.

mod adoption;
mod election;
mod planted;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod upkeep;

use super::protocol::{Lsn, Member, Report, State, Version};
use super::roles::{Phase, Roles};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A member whose last report is older is silent. It reports twice a second.
pub const REPORT_LIFETIME: Duration = Duration::from_secs(2);
/// The same with asynchronous replication, whose members do not run queries in order to report.
pub const ASYNCHRONOUS_REPORT_LIFETIME: Duration = Duration::from_secs(1);
/// An operator's request lapses after this time, so that it cannot take effect in another situation.
const REQUEST_LIFETIME: Duration = Duration::from_secs(30);

/// The facts that a decision depends on.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    pub roles: Roles,
    /// The latest report of each slot that is not silent.
    pub reports: BTreeMap<u32, Report>,
    /// The number of members.
    pub members: u32,
    /// The cluster's incarnation.
    pub incarnation: u64,
    pub seeding: Seeding,
    /// The primary acknowledges a write before a standby has it. It cannot tell after a restart whether its disk has
    /// all that its standbys have, so it then waits for an election.
    pub is_asynchronous: bool,
    /// The slots whose nodes are draining.
    pub draining: BTreeSet<u32>,
    /// The slots whose data is about to be discarded.
    pub retiring: BTreeSet<u32>,
    /// The slots that a rollout wants to restart, with the ids of their instances.
    pub outdated: BTreeMap<u32, u64>,
    /// Monotonic, from any origin.
    pub now: Duration,
}

/// The source of a database's first data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Seeding {
    /// The seed creates it.
    #[default]
    Initdb,
    /// A fork or a restore puts it on the seed's disk.
    Copy,
    /// It is on the disks already, with its roles.
    Existing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub roles: Roles,
    /// The change for people, unless it is only an intermediate step.
    pub event: Option<String>,
}

/// A leader's memory of one database. A new leader starts with an empty one.
#[derive(Clone, Debug, Default)]
pub struct Decider {
    /// The start of each condition that held at the last decision.
    timers: BTreeMap<Timer, Duration>,
    /// The same for the decision in progress.
    running: BTreeMap<Timer, Duration>,
    /// The primary's position when it was first seen to have applied this version.
    mark: Option<(Version, Lsn)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The roles have this version.
    Unchanged(Version),
    /// The primary of this epoch is not working.
    PrimaryDown(u64),
    PrimarySilent(u64),
    StandbyAbsent(Member),
    Request,
}

impl Decider {
    /// The next roles; `None` if they stay as they are.
    pub fn decide(&mut self, inputs: &Inputs) -> Option<Decision> {
        let decision = self.step(inputs).filter(|decision| decision.roles != inputs.roles);
        let decision = decision.or_else(|| self.expire_requests(inputs));
        let decision = decision.or_else(|| upkeep::choose_stoppable(inputs));
        self.timers = std::mem::take(&mut self.running);
        decision
    }

    fn step(&mut self, inputs: &Inputs) -> Option<Decision> {
        let roles = &inputs.roles;
        let in_phase = self.lasted(Timer::Unchanged(roles.version), inputs);
        match roles.phase {
            _ if roles.incarnation != inputs.incarnation => adoption::assign(inputs, in_phase),
            Phase::Unassigned => adoption::assign(inputs, in_phase),
            Phase::Creating => adoption::finish_creating(inputs),
            Phase::Fencing => election::elect(inputs, in_phase),
            Phase::SteppingDown => election::finish_stepping_down(inputs, in_phase),
            Phase::Promoting => election::record_fork(inputs).or_else(|| self.watch_primary(inputs)),
            Phase::Syncing => election::open(inputs).or_else(|| self.watch_primary(inputs)),
            Phase::Opening | Phase::Serving => {
                let failover = self.watch_primary(inputs);
                let upkeep = self.keep_up(inputs);
                failover.or(upkeep)
            }
        }
    }

    fn expire_requests(&mut self, inputs: &Inputs) -> Option<Decision> {
        let roles = &inputs.roles;
        let is_pending = roles.accepts_loss || roles.successor.is_some() && roles.phase == Phase::Serving;
        if !is_pending || self.lasted(Timer::Request, inputs) < REQUEST_LIFETIME {
            return None;
        }

        let roles = Roles { successor: None, accepts_loss: false, ..roles.clone() };
        Some(Decision::new(roles, "gave up the requested change of primary: no member could take over"))
    }

    /// How long a condition has held. Its timer ends with the first decision that does not ask for it.
    fn lasted(&mut self, timer: Timer, inputs: &Inputs) -> Duration {
        let since = self.timers.get(&timer).copied().unwrap_or(inputs.now);
        self.running.insert(timer, since);
        inputs.now.saturating_sub(since)
    }
}

impl Inputs {
    /// The report of exactly this copy of the data.
    pub fn report_of(&self, member: Member) -> Option<&Report> {
        self.reports.get(&member.slot).filter(|report| report.member == member)
    }

    /// The primary's report, if it runs as the primary of this epoch.
    pub fn running_primary(&self) -> Option<&Report> {
        let report = self.report_of(self.roles.primary?)?;
        (matches!(report.state, State::Primary { .. }) && self.is_in_epoch(report)).then_some(report)
    }

    /// The standbys that confirm commits, and that both ends report as streaming.
    pub fn working_standbys(&self) -> Vec<Member> {
        let Some(primary) = self.running_primary() else { return Vec::new() };
        let works = |member: &Member| {
            primary.standbys.iter().any(|standby| standby.member == *member)
                && self.report_of(*member).is_some_and(|it| it.state == State::Standby { is_streaming: true })
        };
        self.roles.standbys.iter().copied().filter(works).collect()
    }

    /// The standby that a switchover goes to, unless the operator names one.
    pub fn best_successor(&self) -> Option<u32> {
        let slots = self.working_standbys().into_iter().map(|member| member.slot);
        let rank = |slot: &u32| (self.is_disk_full(*slot), self.outdated.contains_key(slot));
        slots.filter(|slot| !self.is_leaving(*slot)).min_by_key(rank)
    }

    pub fn is_disk_full(&self, slot: u32) -> bool {
        self.reports.get(&slot).is_some_and(|report| report.is_disk_full)
    }

    fn is_in_epoch(&self, report: &Report) -> bool {
        let (applied, version) = (report.applied, self.roles.version);
        (applied.generation, applied.epoch) == (version.generation, version.epoch)
    }

    /// Whether the member has a consistent copy of this database.
    fn is_intact(&self, report: &Report) -> bool {
        matches!(report.state, State::Fenced | State::Standby { .. } | State::Primary { .. })
            && report.system_id == self.roles.system_id
    }

    fn is_leaving(&self, slot: u32) -> bool {
        self.draining.contains(&slot) || self.reports.get(&slot).is_some_and(|report| report.is_leaving)
    }

    /// A copy of the roles with the next version, for a change that members act on.
    fn revised(&self) -> Roles {
        let mut roles = self.roles.clone();
        roles.version.revision += 1;
        roles
    }

    /// Records why the database stays down.
    fn block(&self, reason: String) -> Option<Decision> {
        let event = format!("is down: {reason}");
        let is_new = self.roles.blocked.as_ref() != Some(&reason);
        is_new.then(|| Decision::new(Roles { blocked: Some(reason), ..self.roles.clone() }, event))
    }
}

impl Decision {
    fn new(roles: Roles, event: impl Into<String>) -> Self {
        Self { roles, event: Some(event.into()) }
    }

    fn quiet(roles: Roles) -> Self {
        Self { roles, event: None }
    }
}
