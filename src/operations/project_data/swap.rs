//! The steps that replace a project's volumes. Until the deletion or the swap, a failure changes no data.
//!
//! ```text
//! back up the present data ─► (in place: verify both backups, delete) ─► stage every volume ─► swap in one command
//! ```

use super::{copy_volumes, placement, queue};
use crate::attempt::{Attempt, Progress, waiting};
use crate::backups::is_up;
use crate::backups::job::{Operation as Job, Task};
use crate::backups::project::stored;
use crate::effect::{ProjectEffect, Usage, VolumeEffect};
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::copies::program;
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::project::{ProjectBackup, Volume};
use nodectl_model::backup::{Subject, source};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::operation::{Plan, ProjectData, SwapTarget, VolumeSwap};
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For the nodes to delete volumes. After that, the copy itself reports a lack of space.
const DELETION_WAIT: Duration = Duration::from_mins(5);
/// For a cancelled job to exit, since its files cannot be deleted before.
const EXIT_WAIT: Duration = Duration::from_secs(2);
/// For a node that is down, as during a reboot.
pub(super) const NODE_WAIT: Duration = Duration::from_mins(3);
pub(super) const BACKUP_RETRIES: u32 = 2;

/// The reason to wait, if a node that the restore needs has just gone down.
pub(super) fn awaited_node(attempt: &Attempt, plan: &ProjectData) -> Option<String> {
    let swap = plan.swap.as_ref().filter(|swap| !swap.has_swapped)?;
    let is_recent = |node: NodeId| {
        attempt.state.outage_of(node).is_some_and(|since| attempt.now().since(since) < NODE_WAIT)
    };
    let target = swap.targets.iter().find(|it| is_recent(it.node))?;
    Some(format!("the node of {} is down", target.key))
}

/// If the store refuses the backup, as when it is full, the restore goes on, and the trash keeps the data.
pub(super) fn back_up_replaced(
    attempt: &mut Attempt,
    project: &AppKey,
    plan: &mut ProjectData,
) -> Result<Progress, Error> {
    let mut swap = swap_of(plan)?;
    let Some(undo) = &mut swap.undo else { return Ok(Progress::Done) };
    let result = match back_up(attempt, project, plan, undo) {
        Err(Error::Conflict(cause)) if plan.failed_jobs < BACKUP_RETRIES => {
            attempt.warn(format!("could not back up the data that a restore replaces; retrying: {cause}"))?;
            plan.failed_jobs += 1;
            waiting("backing up the present data")
        }
        Err(error) if !swap.is_in_place && !matches!(error, Error::Unavailable(_)) => {
            attempt.operation.note(format!("warning: the present data has no backup: {error}"));
            swap.undo = None;
            Ok(Progress::Done)
        }
        result => result,
    };
    plan.swap = Some(swap);
    result
}

fn back_up(
    attempt: &mut Attempt,
    project: &AppKey,
    plan: &ProjectData,
    undo: &mut ProjectBackup,
) -> Result<Progress, Error> {
    let job_prefix = format!("{}-{}", attempt.operation.id, plan.failed_jobs);
    if copy_volumes(attempt, &job_prefix, undo)? != Progress::Done {
        return waiting("backing up the present data");
    }
    undo.id.clone_from(&attempt.operation.id);
    attempt.perform(Effect::Project(project.clone(), ProjectEffect::RecordUndo(Box::new(undo.clone()))))?;
    Ok(Progress::Done)
}

/// Deletes the volumes that were just backed up, and waits for their space.
pub(super) fn delete_replaced(attempt: &mut Attempt, plan: &mut ProjectData) -> Result<Progress, Error> {
    let mut swap = swap_of(plan)?;
    if swap.has_deleted {
        return Ok(Progress::Done);
    }
    if verify(attempt, plan, &swap)? != Progress::Done {
        return waiting("verifying both backups");
    }

    let mut actions = Vec::new();
    for position in 0..swap.targets.len() {
        let key = swap.targets[position].key.clone();
        if placement::undo_entry(&attempt.state, &swap, &key).is_none() {
            continue;
        }
        let replaces = std::mem::take(&mut swap.targets[position].replaces);
        if attempt.state.volumes.get(&key).is_none_or(|present| present.modified != replaces) {
            return Err(Error::Conflict(format!("volume {key} was replaced meanwhile")));
        }
        actions.push(change(VolumeChange::Purge(Selection {
            app: key.app,
            name: key.name,
            slot: Some(key.slot),
            id: None,
        })));
    }
    swap.has_deleted = true;
    commit(attempt, plan, swap.clone(), actions)?;
    attempt
        .announce(format!("deleted the present volumes; backup {} has their data", attempt.operation.id))?;

    let needed = placement::needed_bytes(&attempt.state, &plan.backup, &swap.targets);
    let deadline = attempt.elapsed() + DELETION_WAIT;
    while attempt.elapsed() < deadline && lacks_space(attempt, &swap.targets, &needed)? {
        attempt.perform(Effect::Sleep(NODE_POLL_INTERVAL))?;
    }
    Ok(Progress::Done)
}

/// Reads the repositories of both backups in full. Damage to another backup is no obstacle.
fn verify(attempt: &mut Attempt, plan: &ProjectData, swap: &VolumeSwap) -> Result<Progress, Error> {
    let state = &attempt.state.clone();
    let store = state.backup_store().unwrap_or_default();
    let mut volumes = plan.backup.volumes.clone();
    volumes.extend(swap.targets.iter().filter_map(|it| placement::undo_entry(state, swap, &it.key)).cloned());

    for (position, volume) in volumes.iter().enumerate() {
        let damaged = || {
            Error::Conflict(format!("a backup of volume {} is damaged, so nothing was deleted", volume.name))
        };
        let subject = state.source_of_backup(volume).ok_or_else(damaged)?;
        // The leader's clock gives both times, and the backup of the present data ended before this step.
        let step_ms = u64::try_from(attempt.elapsed().as_millis()).unwrap_or(u64::MAX);
        let began_ms = attempt.now().unix_ms.saturating_sub(step_ms);
        if state.repository(&store, &subject).verified_at_ms.is_some_and(|at_ms| at_ms >= began_ms) {
            continue;
        }

        let id = format!("{}-verify-{position}", attempt.operation.id);
        match Job::get(state, &id) {
            None => queue(attempt, &id, Task::Verify(subject))?,
            Some(job) if job.finished_at_ms.is_none() => {}
            Some(job) if job.error.is_empty() => continue,
            Some(job) => return Err(Error::Conflict(format!("could not verify {subject}: {}", job.error))),
        }
        return waiting("verifying");
    }
    Ok(Progress::Done)
}

pub(super) fn swap_volumes(
    attempt: &mut Attempt,
    project: &AppKey,
    plan: &mut ProjectData,
) -> Result<Progress, Error> {
    let swap = swap_of(plan)?;
    if !swap.has_swapped {
        match stage_all(attempt, &plan.backup, &swap) {
            Err(Error::Conflict(cause)) if swap.has_deleted => {
                let id = &attempt.operation.id;
                let program = program(project);
                return Err(Error::Conflict(format!(
                    "{cause}; to return to the deleted data instead, run `{program} operation cancel {id} --abandon` and `{program} project restore {} --id {id}`",
                    plan.name
                )));
            }
            staged => staged?,
        }

        attempt.refresh()?;
        if is_being_backed_up(&attempt.state, &swap) {
            return waiting("a backup of the present volumes is running");
        }
        if let Some((key, _)) = swap.undeleted.iter().find(|(key, _)| is_in_use(&attempt.state, key)) {
            return waiting(format!("volume {key} is still in use"));
        }
        let actions = swap_actions(&attempt.state, &plan.backup, &swap)?;
        commit(attempt, plan, VolumeSwap { has_swapped: true, ..swap.clone() }, actions)?;
        attempt.refresh()?;
    }
    note_undo(attempt, project, &swap)?;
    Ok(Progress::Done)
}

pub(crate) fn stage_all(
    attempt: &mut Attempt,
    backup: &ProjectBackup,
    swap: &VolumeSwap,
) -> Result<(), Error> {
    let all: Vec<(Volume, SwapTarget)> = backup.volumes.iter().cloned().zip(swap.targets.clone()).collect();
    for (position, (volume, target)) in all.iter().cloned().enumerate() {
        attempt.announce(format!("restoring {}", target.key))?;
        check_target_node(attempt.local_state(), &target, attempt.now())?;
        let stage = VolumeEffect::Stage { volume, target, earlier: all[..position].to_vec() };
        let warnings: Vec<String> =
            if swap.has_deleted { attempt.query(stage)? } else { attempt.unless_cancelled(stage)? };
        for warning in warnings {
            attempt.operation.note(format!("warning: {warning}"));
        }
    }
    renew_all(attempt, backup, swap)
}

/// Renews the copies, so that none expires before the swap.
pub(crate) fn renew_all(
    attempt: &mut Attempt,
    backup: &ProjectBackup,
    swap: &VolumeSwap,
) -> Result<(), Error> {
    for (volume, target) in backup.volumes.iter().cloned().zip(swap.targets.clone()) {
        attempt.perform(VolumeEffect::Stage { volume, target, earlier: Vec::new() })?;
    }
    Ok(())
}

/// Fails if the node that gets a volume is down, and for good once it has had time to return.
pub fn check_target_node(state: &ClusterState, target: &SwapTarget, now: Timestamp) -> Result<(), Error> {
    if is_up(state, target.node) {
        return Ok(());
    }
    let cause = format!("could not restore {}: its node is down", target.key);
    let may_return = state.outage_of(target.node).is_some_and(|since| now.since(since) < NODE_WAIT);
    Err(if may_return { Error::Unavailable(cause) } else { Error::Conflict(cause) })
}

/// Whether a node is known to have less space than `needed`.
fn lacks_space(
    attempt: &mut Attempt,
    targets: &[SwapTarget],
    needed: &BTreeMap<NodeId, u64>,
) -> Result<bool, Error> {
    let Some(first) = targets.first() else { return Ok(false) };
    for (&node, &bytes) in needed {
        let check =
            VolumeEffect::CheckSpace(VolumeRecord { node, ..first.record() }, Usage { bytes, files: 0 });
        if attempt.state.nodes.contains_key(&node) && attempt.query::<Option<String>>(check)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The swap would fail such a backup, and raise an alert.
fn is_being_backed_up(state: &ClusterState, swap: &VolumeSwap) -> bool {
    let Some(store) = state.backup_store() else { return false };
    swap.targets.iter().any(|it| state.repository(&store, &Subject::Volume(it.key.clone())).is_running)
}

fn is_in_use(state: &ClusterState, key: &VolumeKey) -> bool {
    state
        .volumes
        .get(key)
        .is_some_and(|it| !state.is_volume_lost(it) && state.check_volume_unused(it).is_err())
}

pub(crate) fn swap_actions(
    state: &ClusterState,
    backup: &ProjectBackup,
    swap: &VolumeSwap,
) -> Result<Vec<Action>, Error> {
    let mut actions = Vec::new();
    for SwapTarget { key, is_lost, .. } in &swap.targets {
        if *is_lost && !swap.has_deleted && state.volumes.get(key).is_some_and(|old| is_up(state, old.node)) {
            return Err(Error::Conflict(format!(
                "the node of volume {key} is back with newer data, so nothing was replaced"
            )));
        }
        // A rehearsal's promotion compares the age of its data with the store.
        if state.is_rehearsal() {
            let path = state.repository_path(&Subject::Volume(key.clone()));
            let volume = backup.volumes.iter().find(|it| it.repository == path);
            let copy = volume.and_then(|volume| stored(state, volume));
            actions.push(Action::ChangeSettings(vec![source::set_restored(
                &path,
                copy.map_or(backup.at_ms, |it| it.at_ms),
            )]));
        }
    }
    if !swap.targets.is_empty() {
        actions.push(change(VolumeChange::Restore(swap.targets.iter().map(SwapTarget::record).collect())));
    }
    for (key, id) in &swap.undeleted {
        let selection =
            Selection { app: key.app.clone(), name: key.name.clone(), slot: Some(key.slot), id: Some(*id) };
        actions.push(change(VolumeChange::Undelete { selection, replace: true }));
    }
    Ok(actions)
}

/// Stores the progress and changes the volumes in one command, unless the restore was cancelled in time.
fn commit(
    attempt: &mut Attempt,
    plan: &mut ProjectData,
    swap: VolumeSwap,
    actions: Vec<Action>,
) -> Result<(), Error> {
    if attempt.operation.can_undo() && attempt.state.cancellation_of(&attempt.operation).is_some() {
        return Err(Error::Unavailable("it is being cancelled".into()));
    }
    let next = ProjectData { swap: Some(swap), ..plan.clone() };
    attempt.commit(Plan::ProjectData(Box::new(next.clone())), actions)?;
    *plan = next;
    Ok(())
}

fn note_undo(attempt: &mut Attempt, project: &AppKey, swap: &VolumeSwap) -> Result<(), Error> {
    let state = &attempt.state.clone();
    let mut needed = BTreeMap::<NodeId, u64>::new();
    for SwapTarget { key, node, replaces, .. } in &swap.targets {
        if let Some(volume) = placement::undo_entry(state, swap, key) {
            *needed.entry(*node).or_default() += placement::size_bytes(state, volume);
        } else if *replaces != 0 && is_undone_from_trash(swap, key) {
            if state.undo_command(key).is_none() {
                attempt.operation.note(format!(
                    "warning: the replaced data of {key} is out of reach, and the undo needs it: see `nodectl volume ls --deleted`"
                ));
            }
        } else if let Some(command) = state.undo_command(key) {
            attempt.operation.note(format!("to get the replaced data back: {command}"));
        } else if *replaces != 0 {
            attempt.operation.note(format!(
                "the replaced data of {key} is out of reach: see `nodectl volume ls --deleted`"
            ));
        }
    }

    let Some(undo) = &swap.undo else { return Ok(()) };
    let is_short = swap.is_in_place || lacks_space(attempt, &swap.targets, &needed)?;
    let flag = if is_short { " --in-place" } else { "" };
    attempt.operation.note(format!(
        "to undo the restore: {} project restore {} --id {}{flag}",
        program(project),
        project.app,
        undo.id
    ));
    Ok(())
}

/// Whether the restore of the undo backup, which lacks the volume, takes it from the trash.
fn is_undone_from_trash(swap: &VolumeSwap, key: &VolumeKey) -> bool {
    swap.undo.as_ref().is_some_and(|undo| undo.omitted_volumes.contains(&key.to_string()))
}

/// A node that cannot be reached deletes its copies later by itself.
pub(crate) fn discard(attempt: &mut Attempt, swap: &VolumeSwap) -> Result<Progress, Error> {
    attempt.perform(Effect::Sleep(EXIT_WAIT))?;
    for target in &swap.targets {
        if is_up(&attempt.state, target.node) {
            attempt.perform(VolumeEffect::DiscardStaged(target.record()))?;
        }
    }
    Ok(Progress::Done)
}

pub(super) fn swap_of(plan: &ProjectData) -> Result<VolumeSwap, Error> {
    plan.swap.clone().ok_or_else(|| Error::Internal("this operation swaps no volumes".into()))
}

fn change(change: VolumeChange) -> Action {
    Action::Maintain(Maintenance::ChangeVolumes(change))
}
