//! Moves volumes to another node, with the instances that use them.
//!
//! The volumes are copied in rounds while the instances run. Then a hold keeps the scheduler off them, the instances
//! stop, and a last round copies the rest. One command moves all volumes and ends the hold. A move never stops a task:
//! it waits before the first round and again before the last, and no job starts a run meanwhile.

use crate::attempt::{Attempt, Progress, unknown_step, waiting};
use crate::effect::{Level, NodeEffect, Round, VolumeEffect};
use crate::kinds::{Declaration, LONG_TIMEOUT, STEP_TIMEOUT, Undo};
use crate::{Effect, Error, start};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::{StagedCopy, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, Change, ChangeKind};
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::{Digest, NodeId};
use nodectl_model::instance::Desired;
use nodectl_model::operation::{Author, MovingVolume, Plan, Step, VolumeMove};
use nodectl_model::resources::Bytes;
use nodectl_model::tenant::credential::Credential;
use nodectl_model::tenant::rights::Rights;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::standby::describe_gap;
use nodectl_scheduler::volume_drain::next_move;
use nodectl_scheduler::volume_move::{companions, group_obstacle, obstacle};
use std::collections::BTreeSet;
use std::time::Duration;

/// After a round as short as this, another would save little downtime.
const SHORT_ROUND: Duration = Duration::from_millis(500);
const ROUNDS_MAX: u32 = 10;
/// Each report is an entry in the Raft log.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The wait for a node that is down: time for a reboot.
const OUTAGE_MAX: Duration = Duration::from_mins(5);
/// The wait for a node while the instances are stopped: time for a restart of its process.
const SWITCH_OUTAGE_MAX: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) const STEPS: &[Declaration] = &[
    (Step::CopyVolumes, Undo::Steps(&[Step::DiscardCopies]), LONG_TIMEOUT),
    (Step::StopInstances, Undo::Steps(&[Step::ReleaseVolumes]), LONG_TIMEOUT),
    (Step::SwitchVolumes, Undo::Nothing, LONG_TIMEOUT),
    (Step::StartInstances, Undo::Impossible, STEP_TIMEOUT),
    (Step::ReleaseVolumes, Undo::Impossible, STEP_TIMEOUT),
    (Step::DiscardCopies, Undo::Impossible, STEP_TIMEOUT),
];

/// The round that the leader is relaying.
#[derive(Clone, Default)]
pub(crate) struct CopyProgress {
    /// The last round has no number.
    number: Option<u32>,
    /// In terms of [`Attempt::elapsed`].
    began: Duration,
    /// The length of the round before.
    previous: Option<Duration>,
    /// In the order of the plan's volumes.
    complete: Vec<Round>,
    current: Option<Round>,
}

/// The command that starts the next move off a draining node, if one is due.
pub fn start_for_drain(state: &ClusterState, id: String, now: Timestamp) -> Option<Action> {
    let (tenant, plan) = next_move(state, now)?;
    let author = Author {
        name: start::CONTROLLER.into(),
        credential: Credential::Local,
        rights: Rights::Administrator,
    };
    let operation = start::new_operation(state, id, Some(tenant), Plan::VolumeMove(plan), author, now);
    Some(Action::ChangeSettings(start::first_write(state, &operation)))
}

pub(crate) fn steps() -> Vec<Step> {
    vec![Step::CopyVolumes, Step::StopInstances, Step::SwitchVolumes, Step::StartInstances]
}

pub(crate) fn next(attempt: &mut Attempt, plan: VolumeMove, step: Step) -> Result<Progress, Error> {
    match step {
        Step::CopyVolumes => copy(attempt, plan),
        Step::StopInstances => stop_instances(attempt, plan),
        Step::SwitchVolumes if plan.has_moved => Ok(Progress::Done),
        Step::SwitchVolumes => match switch(attempt, plan) {
            Err(Error::Unavailable(cause)) if attempt.elapsed() > SWITCH_OUTAGE_MAX => {
                Err(Error::Conflict(cause))
            }
            result => result,
        },
        Step::StartInstances => await_instances(attempt, &plan),
        Step::ReleaseVolumes => {
            let action = release(attempt, &plan, "stays on its node");
            attempt.commit(Plan::VolumeMove(plan), vec![action])?;
            Ok(Progress::Done)
        }
        Step::DiscardCopies => {
            close_copies(attempt, &plan, VolumeEffect::Discard)?;
            attempt.operation.note("nothing was moved");
            Ok(Progress::Done)
        }
        _ => unknown_step(step),
    }
}

fn copy(attempt: &mut Attempt, mut plan: VolumeMove) -> Result<Progress, Error> {
    check_current(attempt, &plan)?;
    if let Some(progress) = attempt.memory.copy.take() {
        return copy_rounds(attempt, &plan, progress);
    }

    if let Some(task) = awaited_task(&attempt.state, &plan) {
        return waiting(task);
    }
    if plan.size_bytes.is_none() {
        plan.size_bytes = Some(attempt.query(VolumeEffect::CheckMove(originals(&plan), plan.destination))?);
        attempt.operation.note(format!("copying {} to {}", plan.name, plan.destination_name));
        attempt.save_plan(Plan::VolumeMove(plan.clone()))?;
    }
    fetch_images(attempt, &plan)?;

    let first = CopyProgress { number: Some(1), began: attempt.elapsed(), ..CopyProgress::default() };
    copy_rounds(attempt, &plan, first)
}

/// Each round copies the changes made during the one before, so the rounds get shorter up to a point.
fn copy_rounds(
    attempt: &mut Attempt,
    plan: &VolumeMove,
    mut progress: CopyProgress,
) -> Result<Progress, Error> {
    while continue_round(attempt, plan, &mut progress)? {
        let elapsed = attempt.elapsed().saturating_sub(progress.began);
        let has_levelled_off = progress.previous.is_some_and(|previous| elapsed > previous / 4 * 3);
        if elapsed < SHORT_ROUND || has_levelled_off || progress.number == Some(ROUNDS_MAX) {
            return Ok(Progress::Done);
        }
        progress = CopyProgress {
            number: progress.number.map(|number| number + 1),
            began: attempt.elapsed(),
            previous: Some(elapsed),
            ..CopyProgress::default()
        };
    }
    Ok(Progress::Continue)
}

/// Otherwise the download would be part of the downtime.
fn fetch_images(attempt: &mut Attempt, plan: &VolumeMove) -> Result<(), Error> {
    let state = &attempt.state;
    let mut images: BTreeSet<Digest> = BTreeSet::new();
    for user in state.users_of_any(plan.keys()) {
        if let Some(release) = state.release(&user.app, user.release) {
            images.extend(state.images_on(release, plan.destination).cloned());
        }
    }
    for image in images {
        match attempt.unless_cancelled::<()>(NodeEffect::FetchImage(plan.destination, image.clone())) {
            Ok(()) => {}
            Err(error @ Error::Cancelled { .. }) => return Err(error),
            Err(error) => attempt.warn(format!("could not fetch image {image} before a move: {error}"))?,
        }
    }
    Ok(())
}

/// Brings every copy up to date. Returns `false` if a report is due first, and the next attempt is to continue.
fn continue_round(
    attempt: &mut Attempt,
    plan: &VolumeMove,
    progress: &mut CopyProgress,
) -> Result<bool, Error> {
    let report_at = attempt.elapsed() + REPORT_INTERVAL;
    while let Some(volume) = plan.volumes.get(progress.complete.len()) {
        let round: Round = attempt.unless_cancelled(VolumeEffect::Copy {
            original: volume.original(),
            copy: volume.copy_on(plan.destination),
            is_final: progress.number.is_none(),
            round: progress.current.take(),
            duration: report_at.saturating_sub(attempt.elapsed()),
        })?;
        if !round.is_complete {
            progress.current = Some(round);
            attempt.operation.wait(&describe_round(plan, progress));
            attempt.memory.copy = Some(progress.clone());
            return Ok(false);
        }
        progress.complete.push(round);
    }

    attempt.perform(Effect::Log(
        Level::Info,
        format!("volume {}: {}", plan.name, describe_round(plan, progress)),
    ))?;
    Ok(true)
}

fn describe_round(plan: &VolumeMove, progress: &CopyProgress) -> String {
    let sent_bytes: u64 =
        progress.complete.iter().chain(&progress.current).map(|round| round.sent_bytes).sum();
    let sent = Bytes(sent_bytes);
    match (progress.number, plan.size_bytes) {
        (Some(1), Some(size)) if size >= sent_bytes => format!("round 1: sent {sent} of {}", Bytes(size)),
        (Some(number), _) => format!("round {number}: sent {sent}"),
        (None, _) => format!("last round: sent {sent}"),
    }
}

fn stop_instances(attempt: &mut Attempt, mut plan: VolumeMove) -> Result<Progress, Error> {
    check_current(attempt, &plan)?;
    let is_held = attempt.state.setting(&attempt.operation.hold_key()).is_some();
    let users = attempt.state.users_of_any(plan.keys());
    if is_held {
        // One that was placed just before the hold fails the move, so that the app does not stay down for it.
        check_no_task_writes(&attempt.state, &plan)?;
    } else {
        if let Some(task) = awaited_task(&attempt.state, &plan) {
            return waiting(task);
        }
        check_may_stop(&attempt.state, &plan)?;
        plan.ready_instances = users.iter().filter(|user| user.is_ready()).count();
    }

    // An instance that was placed just before the hold is stopped by the next attempt.
    let mut changes = Vec::new();
    for user in users {
        if user.desired == Desired::Run {
            attempt.operation.note(format!("stopping {}", user.name()));
            let reason = format!("its volumes move to {}", plan.destination_name).into();
            changes
                .push(Change { expects: Vec::new(), kind: ChangeKind::Stop { instance: user.id, reason } });
        }
    }
    if !is_held || !changes.is_empty() {
        let hold = Action::ChangeSettings(vec![plan.hold(&attempt.operation)]);
        let stop = Action::Apply { term: attempt.leader.term, changes };
        attempt.commit(Plan::VolumeMove(plan.clone()), vec![hold, stop])?;
    }

    attempt.perform(VolumeEffect::AwaitUnused(plan.keys().cloned().collect(), STOP_POLL_INTERVAL))?;
    attempt.refresh()?;
    if let Some(user) = attempt.state.users_of_any(plan.keys()).first() {
        return waiting(format!("{} is stopping", user.name()));
    }

    // A command that mounts a volume from now on changes this version, so that the copy is refused.
    check_no_task_writes(&attempt.state, &plan)?;
    for volume in &mut plan.volumes {
        volume.app_modified = attempt.state.users_modified(&volume.key);
    }
    attempt.operation.plan = Plan::VolumeMove(plan);
    Ok(Progress::Done)
}

fn switch(attempt: &mut Attempt, mut plan: VolumeMove) -> Result<Progress, Error> {
    check_current(attempt, &plan)?;
    let mut progress = attempt.memory.copy.take().unwrap_or_default();
    if !continue_round(attempt, &plan, &mut progress)? {
        return Ok(Progress::Continue);
    }
    for (volume, round) in plan.volumes.iter().zip(progress.complete) {
        attempt.perform(VolumeEffect::Seal { copy: volume.copy_on(plan.destination), round: round.id })?;
    }
    attempt.failpoint("seal-copies")?;

    // The destination may have filled up, or a deploy may have added a volume.
    attempt.refresh()?;
    check_no_task_writes(&attempt.state, &plan)?;
    check_may_stop(&attempt.state, &plan)?;

    let mut copies = Vec::new();
    for volume in &plan.volumes {
        // The hold has kept every writer out, so a change to the app does not outdate the copy.
        let app_modified = attempt.state.users_modified(&volume.key);
        copies.push(StagedCopy { record: volume.copy_on(plan.destination), app_modified });
    }
    let actions = vec![
        Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Move(copies))),
        release(attempt, &plan, &format!("moved to {}", plan.destination_name)),
    ];
    plan.has_moved = true;
    attempt.commit(Plan::VolumeMove(plan), actions)?;
    Ok(Progress::Done)
}

/// Ends the hold. The notices make the scheduler plan the apps again.
fn release(attempt: &Attempt, plan: &VolumeMove, outcome: &str) -> Action {
    let mut apps = BTreeSet::from_iter(attempt.operation.apps());
    apps.extend(plan.keys().flat_map(|key| attempt.state.sharers_of(key)).map(|app| app.key.clone()));
    let notices = apps.into_iter().map(|app| Notice {
        kind: EventKind::VolumeChanged,
        app: Some(app),
        target: plan.name.clone(),
        node: None,
        message: format!("volume {} {outcome}", plan.name),
        fact: None,
    });
    Action::Record {
        changes: vec![SettingChange::remove(attempt.operation.hold_key())],
        notices: notices.collect(),
    }
}

/// The volumes have moved, so an instance that does not start is only a warning.
fn await_instances(attempt: &mut Attempt, plan: &VolumeMove) -> Result<Progress, Error> {
    let ready = attempt.state.users_of_any(plan.keys()).iter().filter(|user| user.is_ready()).count();
    if ready < plan.ready_instances {
        if attempt.elapsed() < START_TIMEOUT {
            return waiting(format!("starting on {}", plan.destination_name));
        }
        attempt.operation.note("warning: an instance is not ready after the move: see `nodectl status`");
    }

    if let Some(warning) =
        plan.volumes.first().and_then(|it| describe_gap(&attempt.state, &it.original().key))
    {
        attempt.operation.note(warning);
    }
    if plan.force
        && ready == 0
        && let Some(volume) = plan.volumes.first()
        && let Some(node) = attempt.state.nodes.get(&plan.destination)
    {
        for warning in warnings(&attempt.state, &volume.original(), node) {
            attempt.operation.note(warning);
        }
    }
    close_copies(attempt, plan, VolumeEffect::Close)?;
    Ok(Progress::Done)
}

/// A node that misses this cleans up by itself, some hours later.
fn close_copies(
    attempt: &mut Attempt,
    plan: &VolumeMove,
    at_destination: fn(VolumeRecord) -> VolumeEffect,
) -> Result<(), Error> {
    for volume in &plan.volumes {
        for effect in
            [VolumeEffect::Close(volume.original()), at_destination(volume.copy_on(plan.destination))]
        {
            if let Err(error) = attempt.perform(effect) {
                attempt.warn(format!("could not clean up after a move: {error}"))?;
            }
        }
    }
    Ok(())
}

/// Fails if the move has lost its purpose, one of its volumes or one of its nodes.
fn check_current(attempt: &Attempt, plan: &VolumeMove) -> Result<(), Error> {
    let state = &attempt.state;
    if let Some((drained, _)) = plan.drain
        && !node_of(state, drained)?.draining
    {
        return Err(Error::Conflict("the drain has ended".into()));
    }

    for original in originals(plan) {
        if state.volumes.get(&original.key).is_none_or(|record| **record != original) {
            return Err(Error::Conflict(format!("volume {} was replaced or removed", original.key)));
        }
        for id in [original.node, plan.destination] {
            let node = node_of(state, id)?;
            if node.status != NodeStatus::Up {
                let problem = format!("{} is down", node.name);
                let is_lost = node.down_since.is_some_and(|since| attempt.now().since(since) > OUTAGE_MAX);
                let is_stopping = attempt.operation.step() == Some(Step::StopInstances);
                let gives_up = is_lost || (is_stopping && attempt.elapsed() > SWITCH_OUTAGE_MAX);
                return Err(if gives_up { Error::Conflict(problem) } else { Error::Unavailable(problem) });
            }
        }
    }
    Ok(())
}

/// Describes a task that has one of the volumes, or a release command whose restore point would be lost in the move.
fn awaited_task(state: &ClusterState, plan: &VolumeMove) -> Option<String> {
    for key in plan.keys() {
        if let Err(rejection) = state.check_no_run_writes(key).and_then(|()| state.check_no_task_mounts(key))
        {
            return Some(rejection.to_string());
        }
    }

    let mut points = state.deployments_awaiting_points();
    let deployment =
        points.find(|it| state.restore_point_scope(it).volumes.iter().any(|key| plan.contains(key)))?;
    Some(format!("a restore point is being recorded before the release command of {}", deployment.app))
}

fn check_no_task_writes(state: &ClusterState, plan: &VolumeMove) -> Result<(), Error> {
    Ok(plan.keys().try_for_each(|key| state.check_no_task_writes(key))?)
}

/// Refuses to stop instances that could not start at the destination, and the members of a database.
pub fn check_may_stop(state: &ClusterState, plan: &VolumeMove) -> Result<(), Error> {
    let volumes = originals(plan);
    for record in &volumes {
        if state.database_with_roles(&record.key.app).is_some() {
            state.check_volume_unused(record)?;
        }
    }
    if plan.force {
        return Ok(());
    }

    let mut needed = plan.keys().flat_map(|key| companions(state, key));
    if let Some(added) = needed.find(|other| other.node != plan.destination && !plan.contains(&other.key)) {
        return Err(Error::Conflict(format!("volume {} was added during the move: try again", added.key)));
    }
    let obstacle = group_obstacle(state, &volumes, node_of(state, plan.destination)?);
    obstacle.map_or(Ok(()), |reason| Err(Error::Conflict(reason)))
}

fn originals(plan: &VolumeMove) -> Vec<VolumeRecord> {
    plan.volumes.iter().map(MovingVolume::original).collect()
}

fn node_of(state: &ClusterState, id: NodeId) -> Result<&Node, Error> {
    let node = state.nodes.get(&id).map(|node| &**node);
    node.ok_or_else(|| Error::Conflict("one of its nodes has left the cluster".into()))
}

/// The obstacles to starting the volume's instance, now that the volume is on `node`.
pub fn warnings(state: &ClusterState, record: &VolumeRecord, node: &Node) -> Vec<String> {
    let apart = companions(state, &record.key).into_iter().filter(|other| other.node != node.id);
    let apart = apart.map(|other| {
        format!("its instance also needs volume {} on {}: see `nodectl volume move`", other.key, node.name)
    });
    apart.chain(obstacle(state, &record.key, node)).map(|text| format!("warning: {text}")).collect()
}
