//! The steps of a project's backup and restore. The leader's backup loop copies the volumes.

mod order;
mod placement;
pub(crate) mod swap;

pub use placement::{needed_bytes, targets, undo_entry};
pub use swap::check_target_node;

use crate::attempt::{Attempt, Progress, unknown_step, waiting};
use crate::backups::job::{Operation as Job, Task, enqueue};
use crate::backups::project::describe_moment;
use crate::data_rollback::has_containers;
use crate::effect::ProjectEffect;
use crate::kinds::{Declaration, LONG_TIMEOUT, STEP_TIMEOUT, Undo};
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::Subject;
use nodectl_model::backup::project::ProjectBackup;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, NodeId};
use nodectl_model::operation::{Plan, ProjectData, Status, Step};
use std::collections::BTreeMap;
use std::time::Duration;

/// After this time, the remaining services start without their dependencies.
const ORDER_WAIT: Duration = Duration::from_mins(4);
/// It is shorter than the step's timeout, since a blocked operation would keep the user from deploying a fix.
const READY_WAIT: Duration = Duration::from_mins(9);

pub(crate) const STEPS: &[Declaration] = &[
    (Step::StopServices, Undo::Steps(&[Step::StartServices]), STEP_TIMEOUT),
    (Step::BackUpVolumes, Undo::Nothing, LONG_TIMEOUT),
    (Step::CreateServices, Undo::Steps(&[Step::RemoveServices]), STEP_TIMEOUT),
    // These two can be undone only until their command has changed the data.
    (Step::DeleteVolumes, Undo::Nothing, LONG_TIMEOUT),
    (Step::SwapVolumes, Undo::Steps(&[Step::DiscardCopies]), LONG_TIMEOUT),
    (Step::RestoreVolumes, Undo::Impossible, LONG_TIMEOUT),
    (Step::RestoreReleases, Undo::Impossible, STEP_TIMEOUT),
    (Step::StartServices, Undo::Nothing, STEP_TIMEOUT),
    (Step::DeployServices, Undo::Impossible, LONG_TIMEOUT),
    (Step::DiscardCopies, Undo::Impossible, STEP_TIMEOUT),
    (Step::RemoveServices, Undo::Impossible, STEP_TIMEOUT),
];

pub(crate) fn steps(plan: &ProjectData) -> Vec<Step> {
    if plan.is_restore {
        restore_steps(plan)
    } else if plan.stopped.is_empty() {
        vec![Step::BackUpVolumes]
    } else {
        vec![Step::StopServices, Step::BackUpVolumes, Step::StartServices]
    }
}

fn restore_steps(plan: &ProjectData) -> Vec<Step> {
    use Step::*;
    let mut steps = vec![StopServices];
    if let Some(swap) = &plan.swap {
        steps.extend(swap.undo.is_some().then_some(BackUpVolumes));
        steps.push(CreateServices);
        steps.extend(swap.is_in_place.then_some(DeleteVolumes));
        steps.push(SwapVolumes);
    } else {
        steps.extend([CreateServices, RestoreVolumes]);
    }
    steps.extend([RestoreReleases, StartServices]);
    steps.extend(plan.needs_urls.then_some(DeployServices));
    steps
}

pub(crate) fn next(attempt: &mut Attempt, mut plan: Box<ProjectData>, step: Step) -> Result<Progress, Error> {
    let name = AppName::new(&plan.name).map_err(|error| Error::Invalid(error.to_string()))?;
    let project = attempt.operation.app_key(&name);
    if plan.is_restore && step == Step::StopServices && attempt.operation.notes.is_empty() {
        for line in describe_moment(&attempt.state, &project, &plan.backup) {
            attempt.operation.note(line);
        }
        note_omissions(attempt, &plan.backup);
    }

    if matches!(step, Step::BackUpVolumes | Step::DeleteVolumes | Step::SwapVolumes)
        && let Some(reason) = swap::awaited_node(attempt, &plan)
    {
        return waiting(reason);
    }

    let result = match step {
        Step::StopServices => stop(attempt, &plan),
        Step::BackUpVolumes if plan.is_restore => swap::back_up_replaced(attempt, &project, &mut plan),
        Step::BackUpVolumes => back_up(attempt, &project, &mut plan),
        Step::DeleteVolumes => swap::delete_replaced(attempt, &mut plan),
        Step::SwapVolumes => swap::swap_volumes(attempt, &project, &mut plan),
        Step::DiscardCopies => swap::swap_of(&plan).and_then(|swap| swap::discard(attempt, &swap)),
        Step::RestoreVolumes => restore_volume(attempt, &mut plan),
        Step::CreateServices | Step::RestoreReleases => install(attempt, &project, &plan, step),
        Step::StartServices => start(attempt, &plan),
        Step::DeployServices => give_urls(attempt, &project, &plan),
        Step::RemoveServices => remove(attempt, &plan.created),
        _ => unknown_step(step),
    };
    attempt.operation.plan = Plan::ProjectData(plan);
    result
}

fn stop(attempt: &mut Attempt, plan: &ProjectData) -> Result<Progress, Error> {
    let state = &attempt.state.clone();
    let mut apps = attempt.operation.apps();
    apps.retain(|app| plan.is_restore || plan.stopped.contains(&app.app) || !state.has_completed(app));

    // A stop would cancel the rollout, and leave no release to start again. A restore brings its own.
    let is_new =
        |key: &&AppKey| state.app(key).is_some_and(|app| app.deployment.is_some() && app.serving.is_none());
    if let Some(app) = apps.iter().find(is_new).filter(|_| !plan.is_restore) {
        return waiting(format!("the first rollout of {app} is running"));
    }

    let mut progress = Progress::Done;
    for app in apps {
        if has_containers(state, &app) {
            progress = Progress::Waiting(format!("stopping {app}"));
        }
        if state.app(&app).is_some_and(|it| !it.stopped && !it.removing) {
            progress = Progress::Waiting(format!("stopping {app}"));
            attempt.set_suspended(&app, true)?;
        }
    }
    Ok(progress)
}

fn back_up(attempt: &mut Attempt, project: &AppKey, plan: &mut ProjectData) -> Result<Progress, Error> {
    if let Some(key) = awaited_volume(attempt, &plan.backup) {
        return waiting(format!("the node of {key} is down"));
    }

    let prefix = backup_job_prefix(&attempt.operation.id, plan.failed_jobs);
    let result = copy_volumes(attempt, &prefix, &mut plan.backup);
    if let Err(Error::Conflict(cause)) = &result
        && plan.failed_jobs < swap::BACKUP_RETRIES
    {
        attempt.warn(format!("could not back up a project; retrying: {cause}"))?;
        plan.failed_jobs += 1;
        return waiting("copying the volumes");
    }
    if result? != Progress::Done {
        return waiting("copying the volumes");
    }

    let backup = ProjectBackup { id: attempt.operation.id.clone(), ..plan.backup.clone() };
    attempt.perform(Effect::Project(project.clone(), ProjectEffect::RecordBackup(Box::new(backup))))?;

    note_limits(attempt, project, &plan.backup)?;
    Ok(Progress::Done)
}

/// A volume that is still to be copied, and whose node has just gone down.
fn awaited_volume(attempt: &Attempt, backup: &ProjectBackup) -> Option<VolumeKey> {
    backup.volumes.iter().filter(|it| it.backup_id.is_empty()).find_map(|volume| {
        let subject = attempt.state.repository_subject(&volume.repository)?;
        let record = attempt.state.volumes.get(subject.volume()?)?;
        let since = attempt.state.outage_of(record.node)?;
        (attempt.now().since(since) < swap::NODE_WAIT).then(|| record.key.clone())
    })
}

/// The start of the ids of one attempt's jobs. The first is that of version 0.5, whose backup may still run.
fn backup_job_prefix(operation_id: &str, failed_jobs: u32) -> String {
    if failed_jobs == 0 { operation_id.to_owned() } else { format!("{operation_id}-{failed_jobs}") }
}

/// Gives each volume of `backup` its id. One job has all volumes of a node, and pauses their containers together.
pub(crate) fn copy_volumes(
    attempt: &mut Attempt,
    job_prefix: &str,
    backup: &mut ProjectBackup,
) -> Result<Progress, Error> {
    let mut by_node = BTreeMap::<NodeId, Vec<Subject>>::new();
    for volume in backup.volumes.iter().filter(|it| it.backup_id.is_empty()) {
        let subject = attempt.state.repository_subject(&volume.repository).unwrap_or_default();
        let node = subject.volume().and_then(|key| attempt.state.volumes.get(key)).map(|it| it.node);
        let node = node.ok_or_else(|| Error::NotFound(format!("volume {} was removed", volume.name)))?;
        by_node.entry(node).or_default().push(subject);
    }
    if by_node.is_empty() {
        return Ok(Progress::Done);
    }

    let is_idle = |key: &AppKey| {
        attempt.state.app(key).is_none_or(|app| app.stopped) || attempt.state.has_completed(key)
    };
    let is_stopped = attempt.operation.apps().iter().all(is_idle);
    backup.is_consistent &= by_node.len() == 1 || is_stopped;
    for (node, subjects) in by_node {
        let id = format!("{job_prefix}-{node}");
        let Some(job) = Job::get(&attempt.state, &id) else {
            queue(attempt, &id, Task::BackUp(subjects))?;
            break;
        };
        if job.finished_at_ms.is_none() {
            continue;
        }
        if job.backups.len() != subjects.len() || job.task.subjects() != subjects {
            return Err(Error::Conflict(format!(
                "could not back up the volumes: {}{}",
                job.error,
                job.warnings.join("; ")
            )));
        }
        for (subject, copy) in subjects.iter().zip(job.backups) {
            let repository = attempt.state.repository_path(subject);
            backup.is_consistent &= copy.consistency.is_consistent();
            if let Some(volume) = backup.volumes.iter_mut().find(|it| it.repository == repository) {
                volume.backup_id = copy.id;
            }
        }
    }
    waiting("copying the volumes")
}

fn note_limits(attempt: &mut Attempt, project: &AppKey, backup: &ProjectBackup) -> Result<(), Error> {
    if !backup.is_consistent {
        attempt
            .operation
            .note("warning: the volumes are not of one moment; `nodectl project backup --stop` ensures that");
    }
    note_omissions(attempt, backup);
    let warnings: Vec<String> =
        attempt.query(Effect::Project(project.clone(), ProjectEffect::DescribeHostPaths))?;
    for warning in warnings {
        attempt.operation.note(warning);
    }
    Ok(())
}

fn note_omissions(attempt: &mut Attempt, backup: &ProjectBackup) {
    for volume in &backup.omitted_volumes {
        attempt
            .operation
            .note(format!("warning: the backup lacks volume {volume}: see `nodectl backups ls {volume}`"));
    }
}

/// Replaces one volume at a time, in a restore that began below level 6.
fn restore_volume(attempt: &mut Attempt, plan: &mut ProjectData) -> Result<Progress, Error> {
    let state = &attempt.state.clone();
    let index = plan.restored_volumes;
    let Some((volume, owner)) = plan.backup.volumes.get(index).zip(plan.owners.get(index)) else {
        return Ok(Progress::Done);
    };
    let target =
        VolumeKey { app: attempt.operation.app_key(owner), name: volume.name.clone(), slot: volume.slot };
    let id = format!("{}-{index}-{}", attempt.operation.id, plan.failed_jobs);

    match Job::get(state, &id) {
        None => {
            let task = placement::restore_task(state, volume, &target);
            plan.has_failed_cleanly = task.is_err() && index == 0 && plan.failed_jobs == 0;
            queue(attempt, &id, task?)?;
        }
        Some(job) if job.finished_at_ms.is_none() => {}
        Some(job) if job.error.is_empty() => plan.restored_volumes += 1,
        Some(job) => {
            let modified = state.volumes.get(&target).map_or(0, |record| record.modified);
            let is_intact =
                matches!(&job.task, Task::Restore(all) if all.iter().all(|it| it.replaces == modified));
            plan.has_failed_cleanly = is_intact && index == 0 && plan.failed_jobs == 0;
            plan.failed_jobs += 1;
            return Err(Error::Conflict(format!("could not restore {target}: {}", job.error)));
        }
    }
    waiting(format!("restoring {target}"))
}

/// The id follows from the operation, so a new leader finds the job. After a lost race, the next attempt queues it.
fn queue(attempt: &mut Attempt, id: &str, task: Task) -> Result<(), Error> {
    let (jobs, changes) =
        enqueue(&attempt.state, &attempt.actor(), vec![task], || id.to_owned(), attempt.now().unix_ms)?;
    if jobs.iter().any(|job| job.id != id) {
        return Ok(());
    }
    match attempt.propose(Action::ChangeSettings(changes)) {
        Err(Error::Conflict(_)) => Ok(()),
        result => result,
    }
}

/// Missing apps are created before their volumes, and the others change only after theirs.
fn install(
    attempt: &mut Attempt,
    project: &AppKey,
    plan: &ProjectData,
    step: Step,
) -> Result<Progress, Error> {
    let mut apps = plan.created.clone();
    if step == Step::RestoreReleases {
        if remove(attempt, &plan.removed)? != Progress::Done {
            return waiting("removing the services that the backup lacks");
        }
        apps = plan.services.values().cloned().collect();
        note_limits(attempt, project, &plan.backup)?;
    }
    let install = ProjectEffect::Install { apps, includes_record: step == Step::RestoreReleases };
    attempt.perform(Effect::Project(project.clone(), install))?;
    Ok(Progress::Done)
}

fn remove(attempt: &mut Attempt, apps: &[AppName]) -> Result<Progress, Error> {
    let mut progress = Progress::Done;
    for name in apps {
        let app = attempt.operation.app_key(name);
        if attempt.state.app(&app).is_some_and(|it| !it.removing) {
            attempt.propose(Action::RemoveApp { app, volumes: false })?;
            attempt.operation.note(format!("removed {name}; its volumes stay"));
            progress = Progress::Waiting(format!("removing {name}"));
        }
    }
    Ok(progress)
}

fn start(attempt: &mut Attempt, plan: &ProjectData) -> Result<Progress, Error> {
    let is_restored = plan.is_restore && attempt.operation.status == Status::Running;
    for app in plan.kept_stopped.iter().filter(|_| is_restored) {
        attempt.operation.note(format!("{app} stays stopped: `nodectl app start {app}` starts it"));
    }
    let names = if is_restored { apps_to_start(plan) } else { plan.stopped.clone() };
    let unready = unready_apps(attempt, &names);
    let stranded = unready.iter().find(|app| has_lost_volume(&attempt.state, app));
    let Some(first) = stranded.or(unready.first()).cloned() else { return Ok(Progress::Done) };

    // An undo that waits in vain would hold up the next restore, which is the remedy. Others may depend on a stranded app.
    let is_hopeless = attempt.operation.status == Status::Undoing
        && (stranded.is_some() || unready.iter().all(|key| plan.already_unready.contains(&key.app)));
    let postponed = order::waiting_apps(attempt, plan, &unready);
    for app in &unready {
        let is_due = is_hopeless || !postponed.contains(&app.app) || attempt.elapsed() >= ORDER_WAIT;
        if is_due && attempt.state.app(app).is_some_and(|it| it.stopped) {
            attempt.set_suspended(app, false)?;
        }
    }
    if !is_hopeless && attempt.elapsed() < READY_WAIT {
        return waiting(format!("starting {first}"));
    }
    if is_restored {
        record_outcome(attempt, plan, None);
    } else if attempt.operation.status == Status::Running
        && let Some(app) = unready.iter().find(|key| !plan.already_unready.contains(&key.app))
    {
        let cause = format!("the backup is stored, but {app} is not ready again: see `nodectl why {app}`");
        attempt.operation.fail_at_end(&cause);
    } else {
        attempt.operation.note(format!("warning: {first} is not ready: see `nodectl why {first}`"));
    }
    Ok(Progress::Done)
}

fn has_lost_volume(state: &ClusterState, app: &AppKey) -> bool {
    state.volumes_of(app).any(|record| state.is_volume_lost(record))
}

fn give_urls(attempt: &mut Attempt, project: &AppKey, plan: &ProjectData) -> Result<Progress, Error> {
    let can_deploy: bool = attempt.query(Effect::Project(project.clone(), ProjectEffect::CanDeploy))?;
    if !can_deploy {
        return waiting("the server is starting");
    }
    let name = &project.app;
    attempt.announce(format!("giving {name} its own URLs"))?;

    let result =
        attempt.unless_cancelled::<()>(Effect::Project(project.clone(), ProjectEffect::DeployRecord));
    // After a change of leader, the next one repeats the step.
    attempt.refresh()?;
    // The deploy may have repaired a service that did not start.
    if result.is_err() || !attempt.operation.failure.is_empty() {
        record_outcome(attempt, plan, result.err());
    }
    for app in &plan.kept_stopped {
        attempt.operation.note(format!(
            "warning: {app} has the original's URLs: run `nodectl project set {name}` after you start it"
        ));
    }
    Ok(Progress::Done)
}

fn record_outcome(attempt: &mut Attempt, plan: &ProjectData, url_error: Option<Error>) {
    let unready = unready_apps(attempt, &apps_to_start(plan));
    let names: Vec<&str> = unready.iter().map(|key| key.app.as_str()).collect();
    match describe_failure(&plan.name, &names, url_error) {
        Some(cause) => attempt.operation.fail_at_end(&cause),
        None => attempt.operation.failure.clear(),
    }
}

fn describe_failure(project: &str, unready: &[&str], url_error: Option<Error>) -> Option<String> {
    let mut problems = Vec::new();
    if let Some(first) = unready.first() {
        problems.push(format!(
            "{} did not become ready: see `nodectl why {first}`, then deploy a fix or restore another backup",
            unready.join(", ")
        ));
    }
    if let Some(error) = url_error {
        problems.push(format!(
            "it has the original's URLs until `nodectl project set {project}` succeeds ({error})"
        ));
    }
    (!problems.is_empty()).then(|| {
        format!("the data and releases of project {project} are restored, but {}", problems.join("; also, "))
    })
}

pub fn apps_to_start(plan: &ProjectData) -> Vec<AppName> {
    plan.services.values().filter(|app| !plan.kept_stopped.contains(app)).cloned().collect()
}

/// Leaves out the apps that a later command has stopped.
fn unready_apps(attempt: &Attempt, names: &[AppName]) -> Vec<AppKey> {
    let keys = names.iter().map(|name| attempt.operation.app_key(name));
    keys.filter(|app| !is_ready(&attempt.state, app) && !attempt.state.is_overridden(&attempt.operation, app))
        .collect()
}

/// Also true for an app that has nothing to start.
pub fn is_ready(state: &ClusterState, key: &AppKey) -> bool {
    let Some(app) = state.app(key).filter(|app| !app.removing) else { return true };
    let Some(release) = app.target.and_then(|number| state.release(key, number)) else { return true };
    // A slot has two instances while it moves, and the second must not stand in for another slot.
    let ready_slots: std::collections::BTreeSet<_> = state
        .instances_of(key)
        .filter(|it| it.release == release.number && it.desired == nodectl_model::instance::Desired::Run)
        .filter(|it| it.is_ready() || (it.observed.has_exited() && it.observed.failures == 0))
        .map(|it| (&it.process, it.slot))
        .collect();
    !app.stopped
        && release.spec.processes.iter().all(|(name, spec)| {
            ready_slots.iter().filter(|(process, _)| *process == name).count()
                >= app.count(name, spec) as usize
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_backup_gets_new_job_ids() {
        assert_eq!(backup_job_prefix("a1", 0), "a1");
        assert_eq!(backup_job_prefix("a1", 2), "a1-2");
    }

    #[test]
    fn failed_restore_names_the_state_and_each_remedy() {
        assert_eq!(describe_failure("copy", &[], None), None);

        let text =
            describe_failure("copy", &["copy-db", "copy-web"], Some(Error::Invalid("no".into()))).unwrap();
        for part in [
            "are restored, but copy-db, copy-web did not",
            "`nodectl why copy-db`",
            "`nodectl project set copy`",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
