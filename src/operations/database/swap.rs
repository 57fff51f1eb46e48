//! The last steps of an upgrade or a restore that keeps the database's name.
//!
//! ```text
//! stop both ─► swap their data ─► start the database ─► start the previous data under the other name
//! ```
//! The address and the passwords do not change, so no app is rolled out.

use super::{database_of, open, parse_name, restore};
use crate::attempt::{Attempt, Progress, waiting};
use crate::effect::{DatabaseEffect, Sql};
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::database::members::REGROWTH_PREFIX;
use nodectl_model::database::{Change, Database, Engine};
use nodectl_model::ids::{AppKey, AppName};
use nodectl_model::operation::DatabaseReplacement;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The previous data may be too damaged to start, which must not fail its replacement.
const PREVIOUS_WAIT: Duration = Duration::from_secs(60);

/// The name for the previous data: `requested`, or the first free one of `main-old`, `main-old-2` and so on.
pub fn previous_name(state: &ClusterState, key: &AppKey, requested: &str) -> Result<AppName, Error> {
    if !requested.is_empty() {
        return parse_name(requested);
    }

    let mut name = format!("{key}-old");
    let mut number = 1;
    loop {
        let app = parse_name(&name)
            .map_err(|error| Error::Invalid(format!("{error}: name the previous data with --previous")))?;
        let candidate = AppKey { tenant: key.tenant.clone(), app };
        if state.app(&candidate).is_none() && state.volumes_of(&candidate).next().is_none() {
            return Ok(candidate.app);
        }
        number += 1;
        name = format!("{key}-old-{number}");
    }
}

pub fn check(state: &ClusterState, database: &Database) -> Result<(), Error> {
    let key = &database.key;
    if database.engine != Engine::Postgres {
        return Err(Error::Invalid(format!(
            "{key} is a Valkey database: use `nodectl backups restore {key}`"
        )));
    }
    if database.is_temporary() {
        return Err(Error::Conflict(format!("{key} is a temporary copy, whose data cannot be replaced")));
    }
    if state.app(key).is_none_or(|app| app.removing) {
        return Err(Error::Conflict(format!("database {key} is being removed")));
    }
    if state.temporary_user(database).is_some() {
        return Err(Error::Conflict(format!(
            "a change of the password of {key} is unfinished: run `nodectl db password {key}` first"
        )));
    }
    Ok(())
}

pub(super) fn stop(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let target = database_of(attempt, &plan.target, &plan.target_id)?;
    if is_started(&attempt.state, &source.key) {
        let warning = attempt.flush(&source)?;
        // Data without a backup loses nothing here, since it stays under the other name.
        let has_backup = attempt.state.database_archive(&source).is_some_and(|it| it.earliest_ms.is_some());
        if let Some(warning) = warning.filter(|_| has_backup) {
            attempt.operation.note(format!("warning: {warning}"));
        }
        attempt.announce(format!("restarting {} on the new data", plan.source))?;
    }

    let keys = [&source.key, &target.key];
    for key in keys {
        if is_started(&attempt.state, key) {
            attempt.set_suspended(key, true)?;
        }
    }
    if let Some(key) = keys.iter().find(|key| !attempt.state.has_database_stopped(key)) {
        return waiting(format!("{key} is stopping"));
    }

    // A refusal can still be undone now.
    let swap = plan_swap(attempt, source, target)?;
    attempt.rehearse(vec![swap])?;
    Ok(Progress::Done)
}

/// The undo of [`stop`].
pub(super) fn restart(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let has_release = attempt.state.app(&source.key).is_some_and(|app| app.target.is_some());
    if has_release && !plan.was_stopped {
        resume(attempt, &source.key)?;
    }
    Ok(Progress::Done)
}

pub(super) fn swap(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    if database_of(attempt, &plan.source, &plan.target_id).is_ok() {
        return Ok(Progress::Done);
    }

    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let target = database_of(attempt, &plan.target, &plan.target_id)?;
    let swap = plan_swap(attempt, source, target)?;
    attempt.propose(swap)?;
    Ok(Progress::Done)
}

pub(super) fn start(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let database = database_of(attempt, &plan.source, &plan.target_id)?;
    restore::keep_members(attempt, plan, &database)?;
    resume(attempt, &database.key)?;
    attempt.execute(&database, Sql::Ping)?;

    let status = attempt.database_status(&database)?;
    let is_degraded = status.state == "degraded" && attempt.elapsed() > PREVIOUS_WAIT;
    if status.state == "ready" || is_degraded { Ok(Progress::Done) } else { waiting(status.reason) }
}

pub(super) fn start_previous(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let Ok(previous) = database_of(attempt, &plan.target, &plan.source_id) else { return Ok(Progress::Done) };
    if plan.was_stopped || previous.pending_source().is_some() {
        return Ok(Progress::Done);
    }

    match resume(attempt, &previous.key).and_then(|()| open(attempt, &previous, &plan.databases)) {
        Ok(()) => return shrink_previous(attempt, plan),
        Err(_) if attempt.elapsed() < PREVIOUS_WAIT => {
            return waiting(format!("{} is starting", plan.target));
        }
        Err(_) => {
            attempt
                .operation
                .note(format!("warning: {0} has not started: see `nodectl db show {0}`", plan.target));
        }
    }
    Ok(Progress::Done)
}

/// The previous data serves no app, so it needs no failover.
fn shrink_previous(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    attempt.refresh()?;
    let previous = database_of(attempt, &plan.target, &plan.source_id)?;
    if previous.set_aside_from.is_none() || attempt.state.intended_members(&previous) == 1 {
        return Ok(Progress::Done);
    }

    let key = &previous.key;
    let counts = BTreeMap::from([(previous.engine.process(), 1)]);
    let regrowth = SettingChange::remove(format!("{REGROWTH_PREFIX}{}", previous.id));
    let steps = vec![Action::Scale { app: key.clone(), counts }, Action::ChangeSettings(vec![regrowth])];
    match attempt.propose(Change::KeepPrimary { modified: previous.modified }.of(key, steps)) {
        Err(Error::Conflict(_)) if attempt.elapsed() < PREVIOUS_WAIT => waiting(format!("{key} is starting")),
        Err(Error::Conflict(_)) => {
            attempt
                .operation
                .note(format!("warning: {key} keeps all its members: see `nodectl help db resize`"));
            Ok(Progress::Done)
        }
        result => result.map(|()| Progress::Done),
    }
}

fn plan_swap(attempt: &mut Attempt, source: Arc<Database>, target: Arc<Database>) -> Result<Action, Error> {
    let swap: Box<Action> = attempt.query(Effect::Database(source, DatabaseEffect::PlanSwap(target)))?;
    Ok(*swap)
}

fn is_started(state: &ClusterState, key: &AppKey) -> bool {
    state.app(key).is_some_and(|app| !app.stopped)
}

fn resume(attempt: &mut Attempt, key: &AppKey) -> Result<(), Error> {
    if !is_started(&attempt.state, key) {
        attempt.set_suspended(key, false)?;
    }
    Ok(())
}
