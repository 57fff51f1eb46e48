//! Replaces a primary: fences the members, chooses one that has every acknowledged commit, and opens it.

use super::planted::{Bug, is_planted};
use super::{Decider, Decision, Inputs, Timer};
use crate::database::protocol::{Lsn, Member, Report, State, shared_position};
use crate::database::roles::{Phase, Roles};
use std::cmp::Reverse;
use std::time::Duration;

/// For a primary that is silent or has failed, and that no standby hears either.
const DEAD_AFTER: Duration = Duration::from_secs(1);
/// With asynchronous replication, whose standbys miss their primary only after a longer silence than the leader.
const ASYNCHRONOUS_DEAD_AFTER: Duration = Duration::from_millis(250);
/// For a primary that answers but admits no clients. It may be restarting.
const CLOSED_AFTER: Duration = Duration::from_secs(4);
/// For a primary that a standby still hears. Usually only its node process is restarting.
const UNHEARD_AFTER: Duration = Duration::from_secs(20);
/// For a winner that answers, but has not been promoted or has found no standby.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// A restart takes less. Until the database is reported as down, connections wait for it.
const REPORTED_AFTER: Duration = Duration::from_secs(15);
/// The wait for members that answer but are not fenced yet, when the election could do without them.
const FENCING_PATIENCE: Duration = Duration::from_secs(10);
/// The primary's checkpoint and shutdown. Waiting connections time out soon after.
const STEPPING_DOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// A member that was away for more failovers than this is cloned again.
const FORKS_KEPT: usize = 100;

impl Decider {
    /// Starts an election if the primary has stopped working, or records why none can succeed. Fencing would stop
    /// a primary that the leader merely cannot see, so it is begun only when it can be finished.
    pub(super) fn watch_primary(&mut self, inputs: &Inputs) -> Option<Decision> {
        let roles = &inputs.roles;
        let primary = roles.primary?;
        let report = inputs.report_of(primary);
        if inputs.running_primary().is_some_and(|it| it.state == State::Primary { is_open: true }) {
            return None;
        }
        if roles.accepts_loss {
            return Some(fence(inputs, "choosing a primary, even if it lacks commits"));
        }

        let others = || inputs.reports.values().filter(|other| other.member.slot != primary.slot);
        if inputs.running_primary().is_some() && others().any(|other| other.state == State::Copying) {
            // An election would interrupt the copy, which is about to give the primary a standby.
            return roles
                .blocked
                .is_some()
                .then_some(Decision::quiet(Roles { blocked: None, ..roles.clone() }));
        }

        let is_heard = others().any(|other| other.state == State::Standby { is_streaming: true });
        let (problem, patience) = match report.map(|report| report.state) {
            None if inputs.reports.contains_key(&primary.slot) => ("has lost its data", Duration::ZERO),
            None if is_heard => ("does not answer", UNHEARD_AFTER),
            None if inputs.is_asynchronous => ("does not answer", ASYNCHRONOUS_DEAD_AFTER),
            None => ("does not answer", DEAD_AFTER),
            Some(_) if report.is_some_and(|it| has_restarted(inputs, it)) => {
                ("has restarted", Duration::ZERO)
            }
            Some(State::Failed) => ("has failed", if is_heard { CLOSED_AFTER } else { DEAD_AFTER }),
            Some(State::Primary { .. }) if !roles.is_writable() => ("has no standby", STUCK_AFTER),
            Some(_) if !roles.is_writable() => ("does not start", STUCK_AFTER),
            Some(_) if is_heard => ("admits no clients", UNHEARD_AFTER),
            Some(State::Primary { .. }) => ("has no standby", CLOSED_AFTER),
            Some(_) => ("is not running", CLOSED_AFTER),
        };
        let down_for = self.lasted(Timer::PrimaryDown(roles.version.epoch), inputs);
        // One missed report must not cut short the longer wait for a primary that is starting.
        let lasted = match report {
            None if down_for < STUCK_AFTER => self.lasted(Timer::PrimarySilent(roles.version.epoch), inputs),
            _ => down_for,
        };
        if lasted < patience {
            return None;
        }

        let problem = format!("the primary, member {}, {problem}", primary.slot);
        if is_planted(Bug::FallsBackToAsync) && inputs.running_primary().is_some() && roles.is_replicated {
            return Some(Decision::quiet(Roles { is_replicated: false, ..inputs.revised() }));
        }

        match obstacle(inputs) {
            None => Some(fence(inputs, &format!("{problem}; failing over"))),
            Some(_) if down_for < REPORTED_AFTER || report.is_none() && is_heard => None,
            Some(_) if !roles.is_replicated => {
                inputs.block(format!("{problem}, and no standby has its commits"))
            }
            Some(_) if inputs.running_primary().is_some() => {
                inputs.block(format!("{problem}, and a commit needs two members"))
            }
            Some(obstacle) => inputs.block(format!("{problem}, and promotion is unsafe: {obstacle}")),
        }
    }
}

pub(super) fn finish_stepping_down(inputs: &Inputs, waited: Duration) -> Option<Decision> {
    let is_running = |report: &Report| {
        report.applied != inputs.roles.version || matches!(report.state, State::Primary { .. })
    };
    if inputs.report_of(inputs.roles.primary?).is_some_and(is_running) && waited < STEPPING_DOWN_TIMEOUT {
        return None;
    }
    Some(Decision { event: None, ..fence(inputs, "") })
}

/// Chooses the next primary among the fenced members.
pub(super) fn elect(inputs: &Inputs, waited: Duration) -> Option<Decision> {
    let roles = &inputs.roles;
    let is_unfenced = |report: &&Report| {
        (inputs.is_intact(report) || report.state == State::Starting) && position(inputs, report).is_none()
    };
    let is_awaited = |report: &Report| {
        roles.accepts_loss
            || inputs.is_asynchronous
            || roles.successor == Some(report.member.slot)
            || is_needed(roles, report.member)
    };
    if waited < FENCING_PATIENCE && inputs.reports.values().filter(is_unfenced).any(is_awaited) {
        return None;
    }

    let fenced =
        || inputs.reports.values().filter_map(|report| Some((report.member, position(inputs, report)?)));
    let safe = required_position(inputs).and_then(|mut required| {
        let intact = inputs.reports.values().filter(|report| inputs.is_intact(report)).count();
        let mut needs_witness = false;
        if inputs.is_asynchronous {
            // Any member may have acknowledged writes beyond the holders', and the primary's disk may be stale.
            required = fenced().map(|(_, end)| end).fold(required, Lsn::max);
            needs_witness = roles.is_replicated;
        }
        let is_eligible = |(member, end): &(Member, Lsn)| {
            *end >= required && (intact >= 2 || Some(*member) == roles.primary && !needs_witness)
        };
        let rank = |(member, end): &(Member, Lsn)| {
            let is_requested = roles.successor == Some(member.slot);
            let is_new = Some(*member) != roles.primary;
            let can_write = !inputs.is_disk_full(member.slot);
            (is_requested, can_write, is_new, !inputs.is_leaving(member.slot), *end, Reverse(member.slot))
        };
        Some((fenced().filter(is_eligible).max_by_key(rank)?.0, required))
    });
    if let Some((winner, required)) = safe {
        return Some(Decision::quiet(promote(inputs, winner, required)));
    }

    if roles.accepts_loss {
        // A member that is still replaying may have the commits that the others lack.
        if inputs.reports.values().any(|it| it.state == State::Starting && it.system_id == roles.system_id) {
            return None;
        }

        let (winner, end) = fenced().max_by_key(|(member, end)| (*end, Reverse(member.slot)))?;
        let event = format!("promoting member {}; any commits after position {end} are lost", winner.slot);
        return Some(Decision::new(promote(inputs, winner, end), event));
    }
    if waited < FENCING_PATIENCE {
        return None;
    }

    let reason = obstacle(inputs).unwrap_or_else(|| match required_position(inputs) {
        Some(required) => format!("no member that answers has the commits up to position {required}"),
        None => "a standby has not stopped replicating and replayed its WAL yet".into(),
    });
    inputs.block(format!("promotion is unsafe: {reason}"))
}

/// Records the winner's new timeline, which the other members may then follow.
pub(super) fn record_fork(inputs: &Inputs) -> Option<Decision> {
    let roles = &inputs.roles;
    let winner = inputs.running_primary()?;
    if winner.history.last()?.timeline != roles.last_timeline {
        return None;
    }

    let history = winner.history[winner.history.len().saturating_sub(FORKS_KEPT)..].to_vec();
    Some(Decision::quiet(Roles {
        phase: Phase::Syncing,
        history,
        offset_base: winner.offset_base,
        blocked: None,
        ..inputs.revised()
    }))
}

/// Lets the primary acknowledge commits, once a standby has all those of its predecessors.
pub(super) fn open(inputs: &Inputs) -> Option<Decision> {
    let primary = inputs.running_primary()?;
    let opening = Roles { phase: Phase::Opening, blocked: None, accepts_loss: false, ..inputs.revised() };
    if !opening.is_replicated {
        return Some(Decision::quiet(Roles { holders: vec![primary.member], ..opening }));
    }

    let synced = primary.standbys.iter().filter(|standby| standby.flushed >= opening.floor);
    let standbys: Vec<Member> =
        synced.map(|standby| standby.member).filter(|member| inputs.report_of(*member).is_some()).collect();
    (!standbys.is_empty()).then(|| Decision::quiet(Roles { holders: standbys.clone(), standbys, ..opening }))
}

fn fence(inputs: &Inputs, event: &str) -> Decision {
    let mut roles = Roles { phase: Phase::Fencing, stoppable: None, blocked: None, ..inputs.revised() };
    roles.version.epoch += 1;
    Decision::new(roles, event)
}

fn promote(inputs: &Inputs, winner: Member, floor: Lsn) -> Roles {
    let roles = &inputs.roles;
    let has_company = inputs.reports.values().any(|it| it.member != winner && it.state != State::Failed);
    let last_timeline = match roles.history.last() {
        Some(current) if is_planted(Bug::ReusesTimeline) => current.timeline,
        _ => roles.last_timeline,
    };

    Roles {
        phase: Phase::Promoting,
        primary: Some(winner),
        standbys: Vec::new(),
        holders: Vec::new(),
        floor: if is_planted(Bug::ForgetsFloor) { Lsn(0) } else { floor },
        is_replicated: roles.is_replicated && (has_company || !roles.accepts_loss),
        last_timeline: last_timeline + 1,
        successor: None,
        accepts_loss: false,
        blocked: None,
        ..inputs.revised()
    }
}

/// Whether an asynchronous primary knows its role, and yet waits for an election.
fn has_restarted(inputs: &Inputs, primary: &Report) -> bool {
    let is_waiting =
        primary.state == State::Fenced || primary.state == State::Starting && inputs.roles.is_writable();
    inputs.is_asynchronous && primary.applied == inputs.roles.version && is_waiting
}

/// Whether the member's position would let the election do without the previous primary.
fn is_needed(roles: &Roles, member: Member) -> bool {
    roles.holders.contains(&member) || roles.holders.is_empty() && roles.primary != Some(member)
}

/// A position that no acknowledged commit exceeds, now or later; `None` while the previous primary could still
/// acknowledge one. It cannot once it is fenced itself, or once every member that could confirm a commit is.
fn required_position(inputs: &Inputs) -> Option<Lsn> {
    let roles = &inputs.roles;
    let end_of = |member: &Member| position(inputs, holder_report(inputs, *member)?);

    let mut ends: Vec<Option<Lsn>> = roles.holders.iter().map(end_of).collect();
    if is_planted(Bug::FencesOneStandby) && ends.iter().any(Option::is_some) {
        ends.retain(Option::is_some);
    }
    let of_holders = ends.into_iter().try_fold(roles.floor, |highest, end| Some(highest.max(end?)));
    of_holders.or_else(|| Some(roles.floor.max(end_of(&roles.primary?)?)))
}

fn holder_report(inputs: &Inputs, member: Member) -> Option<&Report> {
    if is_planted(Bug::TrustsWipedDisk) { inputs.reports.get(&member.slot) } else { inputs.report_of(member) }
}

/// The final end of a member's WAL within the recorded history; `None` unless it is fenced in this epoch.
fn position(inputs: &Inputs, report: &Report) -> Option<Lsn> {
    let is_fenced = report.state == State::Fenced && inputs.is_in_epoch(report);
    if !inputs.is_intact(report) || !is_fenced && !is_planted(Bug::TrustsRunningStandby) {
        return None;
    }
    if is_planted(Bug::IgnoresTimelines) {
        return Some(report.position);
    }
    Some(shared_position(&report.history, report.position, &inputs.roles.history).unwrap_or_default())
}

/// The reason that an election could not be finished without the primary.
fn obstacle(inputs: &Inputs) -> Option<String> {
    let roles = &inputs.roles;
    let primary = roles.primary.and_then(|primary| inputs.report_of(primary));
    // A restarted primary tells where its own writes end, so no holder is needed.
    let is_primary_fenced =
        inputs.is_asynchronous && primary.is_some_and(|it| it.state == State::Fenced && inputs.is_intact(it));
    if is_primary_fenced && !roles.is_replicated {
        return None;
    }

    let is_missing = |holder: &&Member| {
        roles.primary == Some(**holder)
            || holder_report(inputs, **holder).is_none_or(|it| !inputs.is_intact(it))
    };
    if !is_primary_fenced && let Some(holder) = roles.holders.iter().find(is_missing) {
        let problem = match inputs.reports.get(&holder.slot) {
            _ if roles.primary == Some(*holder) => return Some("no standby has all its commits yet".into()),
            None => "does not answer",
            Some(report) if report.member != *holder => "has lost its data",
            Some(report) if report.state == State::Starting => "is still replaying its WAL",
            Some(_) => "is not running",
        };
        return Some(format!("member {} may have had the last commits, and {problem}", holder.slot));
    }

    let intact = inputs.reports.values().filter(|report| inputs.is_intact(report)).count();
    (intact < 2).then(|| "fewer than two members with intact data answer".into())
}
