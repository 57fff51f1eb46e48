//! The steps of `rollback --with-data`, which combines the restore of databases with the swap of a project's volumes.
//!
//! ```text
//! download (the app serves) ─► stop ─► back up ─► swap volumes, databases, release ─► start
//! ```
//! Until the volumes are swapped, a failure starts the app again unchanged.

use crate::attempt::{Attempt, Progress, unknown_step, waiting};
use crate::backups::is_up;
use crate::database::replacement;
use crate::kinds::{Declaration, LONG_TIMEOUT, STEP_TIMEOUT, Undo};
use crate::project_data::{self, swap};
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::copies::program;
use nodectl_model::backup::project::{ProjectBackup, Volume};
use nodectl_model::backup::restore_point::{
    Content, DatabasePoint, JOB_PREFIX, Missing, Occasion, RestorePoint,
};
use nodectl_model::cluster::records::JOB_RUN;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_model::operation::{DataRollback, Plan, Status, Step};
use nodectl_model::task::{State, job};
use std::time::Duration;

/// The app is down meanwhile, and its replaced data is kept without a backup too.
const BACKUP_WAIT: Duration = Duration::from_mins(2);
/// Shorter than the step's timeout, so that an app that does not start ends the operation instead of blocking it.
const READY_WAIT: Duration = Duration::from_mins(5);

pub(crate) const STEPS: &[Declaration] = &[
    (Step::RestoreData, Undo::Steps(&[Step::RemoveCopy]), LONG_TIMEOUT),
    (Step::CopyVolumes, Undo::Steps(&[Step::DiscardCopies]), LONG_TIMEOUT),
    (Step::StopServices, Undo::Steps(&[Step::StartServices]), STEP_TIMEOUT),
    (Step::BackUpVolumes, Undo::Nothing, STEP_TIMEOUT),
    (Step::StopDatabases, Undo::Steps(&[Step::RestartDatabase]), STEP_TIMEOUT),
    // It can be undone only until its command has changed the data.
    (Step::SwapVolumes, Undo::Nothing, STEP_TIMEOUT),
    (Step::SwapData, Undo::Impossible, STEP_TIMEOUT),
    (Step::RestoreReleases, Undo::Impossible, STEP_TIMEOUT),
    (Step::StartDatabase, Undo::Impossible, STEP_TIMEOUT),
    (Step::StartServices, Undo::Impossible, STEP_TIMEOUT),
    (Step::StartPrevious, Undo::Impossible, STEP_TIMEOUT),
    (Step::RestartDatabase, Undo::Impossible, STEP_TIMEOUT),
    (Step::DiscardCopies, Undo::Impossible, STEP_TIMEOUT),
    (Step::RemoveCopy, Undo::Impossible, STEP_TIMEOUT),
];

pub(crate) fn steps() -> Vec<Step> {
    use Step::*;
    vec![
        RestoreData,
        CopyVolumes,
        StopServices,
        BackUpVolumes,
        StopDatabases,
        SwapVolumes,
        SwapData,
        RestoreReleases,
        StartDatabase,
        StartServices,
        StartPrevious,
    ]
}

pub(crate) fn next(attempt: &mut Attempt, plan: Box<DataRollback>, step: Step) -> Result<Progress, Error> {
    let app = attempt.operation.app_key(&plan.app);
    match step {
        Step::RestoreData
        | Step::StopDatabases
        | Step::SwapData
        | Step::StartDatabase
        | Step::StartPrevious
        | Step::RestartDatabase
        | Step::RemoveCopy => step_databases(attempt, &plan, step),
        Step::CopyVolumes => swap::stage_all(attempt, &plan.backup, &plan.swap).map(|()| Progress::Done),
        Step::DiscardCopies => swap::discard(attempt, &plan.swap),
        Step::StopServices => stop(attempt, &plan),
        Step::BackUpVolumes => back_up_replaced(attempt, plan),
        Step::SwapVolumes => swap_volumes(attempt, &app, plan),
        Step::RestoreReleases => {
            note_undo(attempt, &app, &plan);
            attempt.perform(Effect::RollBack { app, release: ReleaseNumber(plan.release) })?;
            Ok(Progress::Done)
        }
        Step::StartServices => start(attempt, &app, &plan),
        _ => unknown_step(step),
    }
}

/// Takes a step of `db restore --keep-name` for all databases.
fn step_databases(attempt: &mut Attempt, plan: &DataRollback, step: Step) -> Result<Progress, Error> {
    let mut progress = Progress::Done;
    for database in &plan.databases {
        let own = replacement::next(attempt, database.clone(), step)?;
        if progress == Progress::Done {
            progress = own;
        }
    }
    Ok(progress)
}

/// The scheduler ends the runs of a suspended app's jobs.
fn stop(attempt: &mut Attempt, plan: &DataRollback) -> Result<Progress, Error> {
    let mut progress = Progress::Done;
    for name in plan.writers() {
        let app = attempt.operation.app_key(name);
        let is_started = attempt.state.app(&app).is_some_and(|it| !it.stopped && !it.removing);
        if is_started {
            attempt.announce(format!("stopping {app}"))?;
            attempt.set_suspended(&app, true)?;
        }
        if is_started || has_containers(&attempt.state, &app) {
            progress = Progress::Waiting(format!("the instances and jobs of {app} are stopping"));
        }
    }
    Ok(progress)
}

pub(crate) fn has_containers(state: &ClusterState, app: &AppKey) -> bool {
    let prefix = format!("{}{}/{}/", job::ACTIVE_PREFIX, app.tenant, app.app);
    let mut runs = state.settings_under(&prefix).filter_map(|(_, setting)| setting.readable(&JOB_RUN));
    state.instances_of(app).any(|it| is_up(state, it.node) && !it.observed.has_exited())
        || runs.any(|run| run.state == State::Running)
}

/// A failure does not stop the rollback, since the previous databases and the trash keep the data too.
fn back_up_replaced(attempt: &mut Attempt, mut plan: Box<DataRollback>) -> Result<Progress, Error> {
    let replaced = match capture(attempt, &plan) {
        Ok(Some(content)) => Ok(content),
        Ok(None) if attempt.elapsed() < BACKUP_WAIT => return waiting("backing up the present data"),
        Ok(None) => Err(Missing::Failed("the backup was too slow".into())),
        Err(Error::Conflict(cause) | Error::NotFound(cause)) => Err(Missing::Failed(cause)),
        Err(error) => return Err(error),
    };
    plan.replaced = Some(replaced);
    attempt.save_plan(Plan::DataRollback(plan))?;
    Ok(Progress::Done)
}

/// `None` while volumes are being copied.
fn capture(attempt: &mut Attempt, plan: &DataRollback) -> Result<Option<Content>, Error> {
    let replaced = plan.backup.volumes.iter().zip(&plan.swap.targets).filter(|(_, it)| it.replaces != 0);
    let volumes = replaced.map(|(volume, _)| Volume { backup_id: String::new(), ..volume.clone() });
    let mut backup = ProjectBackup { volumes: volumes.collect(), ..ProjectBackup::default() };
    let job_prefix = format!("{JOB_PREFIX}{}", attempt.operation.id);
    project_data::copy_volumes(attempt, &job_prefix, &mut backup)?;
    if backup.volumes.iter().any(|volume| volume.backup_id.is_empty()) {
        return Ok(None);
    }

    let mut databases = Vec::new();
    for name in plan.databases.iter().map(|it| &it.source) {
        let no_archive = || Error::Conflict(format!("database {name} has no backup"));
        let database = attempt.state.database(&attempt.operation.app_key(name)).cloned();
        let database = database.ok_or_else(no_archive)?;
        let archive = attempt.state.database_archive(&database).ok_or_else(no_archive)?;
        if let Some(problem) = attempt.flush(&database)? {
            return Err(Error::Conflict(problem));
        }
        databases.push(DatabasePoint {
            name: name.clone(),
            archive: archive.path,
            at_us: None,
            end: archive.end,
        });
    }
    Ok(Some(Content { databases, volumes: backup.volumes }))
}

/// One command swaps the volumes, records the point of the replaced data, and ends the time to cancel.
fn swap_volumes(attempt: &mut Attempt, app: &AppKey, mut plan: Box<DataRollback>) -> Result<Progress, Error> {
    if plan.swap.has_swapped {
        return Ok(Progress::Done);
    }
    swap::renew_all(attempt, &plan.backup, &plan.swap)?;
    attempt.refresh()?;
    if attempt.state.cancellation_of(&attempt.operation).is_some() {
        return waiting("it is being cancelled");
    }

    let point = RestorePoint {
        id: attempt.operation.id.clone(),
        occasion: Occasion::DataRollback,
        release: attempt.state.app(app).and_then(|app| app.serving).map(|release| release.0),
        next_deployment: attempt.state.next_deployment + 1,
        at_ms: attempt.now().unix_ms,
        content: plan.replaced.clone().unwrap_or(Err(Missing::NotRecorded)),
    };
    let mut actions = swap::swap_actions(&attempt.state, &plan.backup, &plan.swap)?;
    actions.push(Action::ChangeSettings(vec![point.write(app)]));

    plan.swap.has_swapped = true;
    attempt.commit(Plan::DataRollback(plan), actions)?;
    Ok(Progress::Done)
}

fn note_undo(attempt: &mut Attempt, app: &AppKey, plan: &DataRollback) {
    let program = program(app);
    let name = &app.app;
    let mut notes = Vec::new();
    for database in &plan.databases {
        notes.push(format!("the replaced data of {} is the database {}", database.source, database.target));
    }

    if let Some(Err(missing)) = &plan.replaced {
        notes.push(format!("warning: the replaced data has no restore point: {missing}"));
        for database in &plan.databases {
            let command = format!("db restore {} --name {} --keep-name", database.target, database.source);
            notes.push(format!("to undo, for the database: {program} {command}"));
        }
        let commands = plan.swap.targets.iter().filter_map(|it| attempt.state.undo_command(&it.key));
        notes.extend(commands.map(|command| format!("to undo, for the volumes: {command}")));
        let serving = attempt.state.app(app).and_then(|app| app.serving).filter(|it| it.0 != plan.release);
        notes.extend(serving.map(|it| format!("to undo, for the code: {program} rollback {name} v{it}")));
    } else {
        let id = &attempt.operation.id;
        notes.push(format!("to undo: {program} rollback {name} --with-data --point {id}"));
    }

    for note in notes {
        attempt.operation.note(note);
    }
}

/// An undo does not wait for the apps, which may have been failing before.
fn start(attempt: &mut Attempt, app: &AppKey, plan: &DataRollback) -> Result<Progress, Error> {
    let is_restored = attempt.operation.status == Status::Running;
    for name in plan.writers() {
        let key = attempt.operation.app_key(name);
        let is_wanted = plan.running.contains(name) || (is_restored && key == *app);
        let can_start = attempt.state.app(&key).is_some_and(|it| it.stopped && it.target.is_some());
        if is_wanted && can_start && !attempt.state.is_overridden(&attempt.operation, &key) {
            attempt.set_suspended(&key, false)?;
        }
    }

    let is_over = !is_restored
        || project_data::is_ready(&attempt.state, app)
        || attempt.state.is_overridden(&attempt.operation, app);
    if is_over {
        return Ok(Progress::Done);
    }
    if attempt.elapsed() < READY_WAIT {
        return waiting(format!("starting {app}"));
    }
    attempt.operation.fail_at_end(&format!(
        "the release and the data are rolled back, but {app} is not ready: see `nodectl why {app}`"
    ));
    Ok(Progress::Done)
}
