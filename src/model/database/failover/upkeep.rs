//! The changes while a primary works: its routing, its standbys, switchovers and the order of restarts.

use super::planted::{Bug, is_planted};
use super::{Decider, Decision, Inputs, Timer};
use crate::database::protocol::{Member, Report, StandbyProgress, State};
use crate::database::roles::{Phase, Roles};
use std::time::Duration;

/// A standby that is gone for this long is dropped, so that a failover no longer needs it.
const ABSENT_AFTER: Duration = Duration::from_secs(10);
/// A standby that is further behind would delay commits if it were the only one: one WAL segment.
const LAG_BYTES_MAX: u64 = 16 << 20;

impl Decider {
    pub(super) fn keep_up(&mut self, inputs: &Inputs) -> Option<Decision> {
        let routing = route(inputs);
        let Some(primary) = inputs.running_primary() else { return routing };

        let dropped = self.drop_standby(inputs, primary);
        routing
            .or_else(|| add_standby(inputs, primary))
            .or(dropped)
            .or_else(|| self.release_holders(inputs, primary))
            .or_else(|| switch_over(inputs))
    }

    /// Drops a standby that is gone, but never the last one. It stays among the holders.
    fn drop_standby(&mut self, inputs: &Inputs, primary: &Report) -> Option<Decision> {
        let roles = &inputs.roles;
        let is_streaming = |member: &Member| primary.standbys.iter().any(|it| it.member == *member);

        let mut dropped = None;
        for standby in &roles.standbys {
            let is_replaced = inputs.reports.get(&standby.slot).is_some_and(|it| it.member != *standby);
            let is_absent =
                !is_streaming(standby) && self.lasted(Timer::StandbyAbsent(*standby), inputs) >= ABSENT_AFTER;
            let has_substitute = roles.standbys.iter().any(|other| other != standby && is_streaming(other));
            if has_substitute && (is_replaced || is_absent || inputs.retiring.contains(&standby.slot)) {
                dropped = Some(*standby);
            }
        }

        let (dropped, mut roles) = (dropped?, inputs.revised());
        roles.standbys.retain(|standby| *standby != dropped);
        if is_planted(Bug::ForgetsHolderEarly) {
            roles.holders.clone_from(&roles.standbys);
        }
        Some(Decision::new(roles, format!("member {} is no longer a standby", dropped.slot)))
    }

    /// Forgets the holders that no longer confirm commits, once a standby has all WAL from the time that they did.
    fn release_holders(&mut self, inputs: &Inputs, primary: &Report) -> Option<Decision> {
        let roles = &inputs.roles;
        if roles.holders.iter().all(|holder| roles.standbys.contains(holder))
            || primary.applied != roles.version
        {
            return None;
        }

        let known = self.mark.filter(|(version, _)| *version == roles.version);
        let (_, mark) = *self.mark.insert(known.unwrap_or((roles.version, primary.position)));
        let has_all = |it: &StandbyProgress| roles.standbys.contains(&it.member) && it.flushed >= mark;
        let released = || Roles { holders: roles.standbys.clone(), ..inputs.revised() };
        primary.standbys.iter().any(has_all).then(|| Decision::quiet(released()))
    }
}

/// Names the one instance that a rollout may stop: members that do not work first, then standbys. A working
/// primary is never named; it switches over first.
pub(super) fn choose_stoppable(inputs: &Inputs) -> Option<Decision> {
    let roles = &inputs.roles;
    let working = inputs.working_standbys();
    let is_whole = roles.phase == Phase::Serving && working.len() + 1 >= inputs.members as usize;
    let is_down = roles.blocked.is_some() || roles.system_id.is_none();

    let may_stop = |slot: u32| {
        let is_standby = working.iter().any(|member| member.slot == slot);
        let is_primary = roles.primary.is_some_and(|primary| primary.slot == slot);
        is_down || roles.phase == Phase::Serving && !is_primary && (is_whole || !is_standby)
    };
    let stoppable = inputs.outdated.iter().find(|(slot, _)| may_stop(**slot)).map(|(_, instance)| *instance);
    (stoppable != roles.stoppable).then(|| Decision::quiet(Roles { stoppable, ..roles.clone() }))
}

/// Sends clients to the primary exactly while it admits them, so that they wait instead of being refused.
fn route(inputs: &Inputs) -> Option<Decision> {
    let roles = &inputs.roles;
    let primary = inputs.report_of(roles.primary?)?;
    let is_open = primary.state == State::Primary { is_open: true } && inputs.is_in_epoch(primary);

    // Both phases give the members the same roles, so the version stays.
    match (roles.phase, is_open) {
        (Phase::Serving, false) => Some(Decision::quiet(Roles { phase: Phase::Opening, ..roles.clone() })),
        (Phase::Serving, true) if roles.blocked.is_none() => None,
        (_, true) => Some(Decision::new(
            Roles { phase: Phase::Serving, blocked: None, accepts_loss: false, ..roles.clone() },
            format!("member {} is the primary, on timeline {}", primary.member.slot, roles.last_timeline),
        )),
        (_, false) => None,
    }
}

/// Adds a standby that has caught up. The first one makes commits synchronous.
fn add_standby(inputs: &Inputs, primary: &Report) -> Option<Decision> {
    let is_ready = |standby: &&StandbyProgress| {
        !inputs.roles.standbys.contains(&standby.member)
            && inputs.report_of(standby.member).is_some()
            && !inputs.retiring.contains(&standby.member.slot)
            && primary.position.0.saturating_sub(standby.flushed.0) <= LAG_BYTES_MAX
    };
    let added = primary.standbys.iter().find(is_ready)?.member;

    let mut roles = Roles { is_replicated: true, ..inputs.revised() };
    roles.standbys.push(added);
    if !roles.holders.contains(&added) {
        roles.holders.push(added);
    }
    Some(Decision::new(roles, format!("member {} is a standby", added.slot)))
}

fn switch_over(inputs: &Inputs) -> Option<Decision> {
    let roles = &inputs.roles;
    let primary = roles.primary.filter(|_| roles.phase == Phase::Serving)?.slot;
    let working = inputs.working_standbys();

    let is_last_outdated =
        inputs.outdated.keys().eq([&primary]) && working.len() + 1 >= inputs.members as usize;
    let has_writable_standby = inputs.best_successor().is_some_and(|slot| !inputs.is_disk_full(slot));
    let (successor, reason) = match roles.successor {
        Some(requested) => (requested, "as requested"),
        None if inputs.is_disk_full(primary) && has_writable_standby => {
            (inputs.best_successor()?, "because its disk is full")
        }
        None if inputs.is_leaving(primary) => (inputs.best_successor()?, "because its node is leaving"),
        None if is_last_outdated => (inputs.best_successor()?, "in order to restart it"),
        None => return None,
    };
    if !working.iter().any(|member| member.slot == successor) {
        return None;
    }

    let roles =
        Roles { phase: Phase::SteppingDown, successor: Some(successor), stoppable: None, ..inputs.revised() };
    Some(Decision::new(
        roles,
        format!("switching over from member {primary} to member {successor}, {reason}"),
    ))
}
