//! Copies a Postgres server into a new database, with its roles and settings, and moves the apps there.
//!
//! ```text
//! create NEW ─► its settings ─► close OLD ─► copy and compare ─► move the attachments ─► roll the apps out
//! ```
//! Until the attachments move, a failure opens OLD again and removes NEW. An upgrade that keeps the name
//! ends with the steps of `swap` instead of moving the apps.

use super::roll_out::Urgency;
use super::{await_ready, database_of, import, open, primary_of, restore, roll_out, swap};
use crate::attempt::{Attempt, Progress, unknown_step, waiting};
use crate::effect::{DatabaseEffect, NewDatabase, Sql};
use crate::kinds::{Declaration, LONG_TIMEOUT, STEP_TIMEOUT, Undo};
use crate::{Effect, Error, start};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::command::Action;
use nodectl_model::database::admin::LogicalDatabase;
use nodectl_model::database::manifest::Size;
use nodectl_model::database::{Change, Database, Origin};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{CopyProgress, DatabaseReplacement, Operation, Plan, Step};
use std::sync::Arc;
use std::time::Duration;

/// The apps cannot connect meanwhile, so the copy waits for a primary only as long as a failover takes.
const PRIMARY_WAIT: Duration = Duration::from_secs(30);

pub(crate) const STEPS: &[Declaration] = &[
    (Step::CreateDatabase, Undo::Steps(&[Step::RemoveCopy]), STEP_TIMEOUT),
    (Step::CopySettings, Undo::Nothing, STEP_TIMEOUT),
    (Step::CloseDatabase, Undo::Steps(&[Step::ReopenDatabase]), STEP_TIMEOUT),
    (Step::CopyData, Undo::Nothing, LONG_TIMEOUT),
    (Step::RestoreData, Undo::Steps(&[Step::RemoveCopy]), LONG_TIMEOUT),
    (Step::MoveAttachments, Undo::Impossible, STEP_TIMEOUT),
    (Step::RollOutApps, Undo::Impossible, LONG_TIMEOUT),
    (Step::StopDatabases, Undo::Steps(&[Step::RestartDatabase]), STEP_TIMEOUT),
    (Step::SwapData, Undo::Impossible, STEP_TIMEOUT),
    (Step::StartDatabase, Undo::Impossible, STEP_TIMEOUT),
    (Step::StartPrevious, Undo::Impossible, STEP_TIMEOUT),
    (Step::RestartDatabase, Undo::Impossible, STEP_TIMEOUT),
    (Step::ReopenDatabase, Undo::Impossible, STEP_TIMEOUT),
    (Step::RemoveCopy, Undo::Impossible, STEP_TIMEOUT),
];

pub(crate) fn steps(plan: &DatabaseReplacement) -> Vec<Step> {
    use Step::*;
    let mut steps = match &plan.restore {
        None if plan.import.is_some() => {
            vec![CreateDatabase, CopySettings, RestoreData, CloseDatabase, CopyData]
        }
        None => vec![CreateDatabase, CopySettings, CloseDatabase, CopyData],
        Some(restore) if restore.closes_first => vec![CloseDatabase, RestoreData],
        Some(_) => vec![RestoreData],
    };
    if plan.keeps_name {
        steps.extend([StopDatabases, SwapData, StartDatabase, StartPrevious]);
    } else {
        steps.extend([MoveAttachments, RollOutApps]);
    }
    steps
}

pub(crate) fn next(attempt: &mut Attempt, plan: DatabaseReplacement, step: Step) -> Result<Progress, Error> {
    match step {
        Step::CreateDatabase => create(attempt, &plan),
        Step::CopySettings if plan.import.is_some() => import::prepare(attempt, plan),
        Step::CopySettings => copy_settings(attempt, plan),
        Step::CloseDatabase => close(attempt, plan),
        Step::CopyData => copy(attempt, plan),
        Step::MoveAttachments => {
            database_of(attempt, &plan.target, &plan.target_id)?;
            for action in moves(&attempt.operation, &plan) {
                attempt.propose(action)?;
            }
            Ok(Progress::Done)
        }
        Step::RollOutApps => {
            let apps: Vec<AppKey> =
                plan.attachments.keys().map(|app| attempt.operation.app_key(app)).collect();
            roll_out::next(attempt, &apps, Urgency::OldUrlIsDead)
        }
        Step::RestoreData if plan.import.is_some() => import::await_dump(attempt, plan),
        Step::RestoreData => restore::restore_data(attempt, &plan),
        Step::StopDatabases => swap::stop(attempt, &plan),
        Step::SwapData => swap::swap(attempt, &plan),
        Step::StartDatabase => swap::start(attempt, &plan),
        Step::StartPrevious if plan.import.is_some() => import::keep_previous(attempt, &plan),
        Step::StartPrevious => swap::start_previous(attempt, &plan),
        Step::RestartDatabase => swap::restart(attempt, &plan),
        Step::ReopenDatabase => reopen(attempt, &plan),
        Step::RemoveCopy => remove_copy(attempt, &plan),
        _ => unknown_step(step),
    }
}

pub fn check_movable(state: &ClusterState, source: &Database) -> Result<(), Error> {
    let name = &source.key;
    if !source.own.is_empty() || !source.masks.is_empty() {
        return Err(Error::Conflict(format!(
            "{name} has masks or apps' own databases, which belong to its name: use --keep-name"
        )));
    }

    let apps = Vec::from_iter(named_by(state, name).iter().map(|key| key.app.to_string())).join(", ");
    if apps.is_empty() {
        return Ok(());
    }
    Err(Error::Conflict(format!(
        "the manifest of {apps} names {name}, so it cannot be moved to a new database: use --keep-name"
    )))
}

fn create(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    if let Ok(target) = database_of(attempt, &plan.target, &plan.target_id) {
        return await_ready(attempt, &target);
    }

    let name = if plan.keeps_name { "the new server" } else { plan.target.as_str() };
    attempt.announce(format!("creating {name}"))?;
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let release = attempt.state.app(&source.key).and_then(|app| attempt.state.base_release(app));
    let size = release.and_then(|release| Size::of(&release.spec));
    let new = NewDatabase {
        key: attempt.operation.app_key(&plan.target),
        engine: source.engine,
        members: Some(source.wanted_members()),
        image: plan.import.is_none().then(|| plan.image.clone()),
        memory_bytes: size.map(|size| size.memory_bytes),
        cpu_milli: size.map(|size| size.cpu_milli),
        origin: Origin::Empty,
        like: release.filter(|_| plan.import.is_some()).cloned(),
    };
    let create = DatabaseEffect::CreateReplacement {
        new: Box::new(new),
        id: plan.target_id.clone(),
        shares_passwords: plan.keeps_name,
    };
    // An unreachable registry is a failure, as for `db add`.
    attempt.perform(Effect::Database(source, create)).map_err(Error::permanent)?;
    waiting("")
}

pub(super) fn copy_settings(attempt: &mut Attempt, mut plan: DatabaseReplacement) -> Result<Progress, Error> {
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let target = database_of(attempt, &plan.target, &plan.target_id)?;
    let parameters = |database: &Database| {
        let found = attempt.state.database_parameters(database);
        found.ok_or_else(|| Error::Internal(format!("the settings of {} are unreadable", database.key)))
    };

    let set = parameters(&source)?.current.values;
    if !plan.has_sent_settings && !set.is_empty() {
        attempt.perform(Effect::Database(target, DatabaseEffect::Configure(set)))?;
        plan.has_sent_settings = true;
        attempt.save_plan(Plan::DatabaseReplacement(plan))?;
        return waiting("");
    }
    if let Some(cause) = parameters(&target)?.failure {
        return Err(Error::Conflict(format!(
            "{} refuses the settings of {}: {cause}",
            plan.target, plan.source
        )));
    }
    await_ready(attempt, &target)
}

fn close(attempt: &mut Attempt, mut plan: DatabaseReplacement) -> Result<Progress, Error> {
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    if let waiting @ Progress::Waiting(_) = await_imports(attempt, &source)? {
        return Ok(waiting);
    }
    if plan.databases.is_empty() {
        plan_moves(attempt, &mut plan)?;
        plan.databases = attempt.select(&source, Sql::ListDatabases)?;
        let stored = Plan::DatabaseReplacement(plan.clone());
        start::check_size(&attempt.state, &stored, plan.attachments.len())?;
        attempt.operation.note(format!("closing {} to its apps", plan.source));
        attempt.save_plan(stored)?;
    }

    attempt.execute(&source, Sql::Close(plan.databases))?;
    // An import has several sessions, and the first check may have fallen between two.
    await_imports(attempt, &source)
}

/// Waits for imports that began before the hold. They run as a superuser, so closing does not end them.
fn await_imports(attempt: &mut Attempt, database: &Arc<Database>) -> Result<Progress, Error> {
    let is_importing: bool = attempt.select(database, Sql::HasRunningImport)?;
    if is_importing { waiting("an import is running") } else { Ok(Progress::Done) }
}

/// A dump cannot be continued, and the apps are waiting. An interrupted copy is therefore undone, not repeated.
fn copy(attempt: &mut Attempt, mut plan: DatabaseReplacement) -> Result<Progress, Error> {
    if plan.copy == CopyProgress::Started {
        return Err(Error::Conflict("the copy was interrupted by a change or restart of the leader".into()));
    }
    if plan.copy == CopyProgress::Pending {
        let source = database_of(attempt, &plan.source, &plan.source_id)?;
        let target = database_of(attempt, &plan.target, &plan.target_id)?;
        let expire = |error: Error| if attempt.elapsed() > PRIMARY_WAIT { error.permanent() } else { error };
        primary_of(&attempt.state, &source).map_err(expire)?;
        primary_of(&attempt.state, &target).map_err(expire)?;

        plan.copy = CopyProgress::Started;
        attempt.save_plan(Plan::DatabaseReplacement(plan.clone()))?;
        copy_server(attempt, &source, &target, &plan).map_err(Error::permanent)?;
        plan.copy = CopyProgress::Verified;
        attempt.save_plan(Plan::DatabaseReplacement(plan.clone()))?;
    }

    // Apps may have been deployed during the copy.
    attempt.refresh()?;
    plan_moves(attempt, &mut plan)?;
    attempt.operation.plan = Plan::DatabaseReplacement(plan);
    Ok(Progress::Done)
}

fn copy_server(
    attempt: &mut Attempt,
    old: &Arc<Database>,
    new: &Arc<Database>,
    plan: &DatabaseReplacement,
) -> Result<(), Error> {
    let databases = &plan.databases;
    attempt.execute(old, Sql::CopyRoles { to: new.clone() })?;

    let existing: Vec<LogicalDatabase> = attempt.select(new, Sql::ListDatabases)?;
    let is_imported =
        |database: &LogicalDatabase| plan.import.is_some() && database.is_replaced_in(&existing);
    for database in databases.iter().filter(|database| !is_imported(database)) {
        attempt.announce(format!("copying database {}", database.name))?;
        let copy =
            Sql::CopyDatabase { to: new.clone(), database: database.clone(), existing: existing.clone() };
        attempt.unless_cancelled::<()>(Effect::Database(old.clone(), DatabaseEffect::Sql(copy)))?;
    }

    let present: Vec<LogicalDatabase> = attempt.select(old, Sql::ListDatabases)?;
    if let Some(added) = present.iter().find(|it| databases.iter().all(|copied| copied.name != it.name)) {
        return Err(Error::Conflict(format!("database {} was created during the copy", added.name)));
    }

    attempt.execute(old, Sql::CopyRoleSettings { to: new.clone() })?;
    let subscriptions: String = attempt.select(new, Sql::ListSubscriptions)?;
    if !subscriptions.is_empty() {
        attempt
            .operation
            .note(format!("warning: these subscriptions are disabled in the copy: {subscriptions}"));
    }
    attempt.execute(new, Sql::Open(databases.clone()))
}

/// Lists the attachments, and checks that they can move while the upgrade can still be undone.
fn plan_moves(attempt: &Attempt, plan: &mut DatabaseReplacement) -> Result<(), Error> {
    if plan.keeps_name {
        return Ok(());
    }
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    check_movable(&attempt.state, &source)?;
    plan.attachments = attempt.state.users_of_database(&source);

    attempt.rehearse(moves(&attempt.operation, plan))
}

fn moves(operation: &Operation, plan: &DatabaseReplacement) -> Vec<Action> {
    let source = operation.app_key(&plan.source);
    let target = operation.app_key(&plan.target);
    let mut actions = Vec::new();
    for (app, variable) in plan.attachments.clone() {
        actions.push(Change::Detach { app: app.clone() }.of(&source, Vec::new()));
        actions.push(Change::Attach { app, variable, own: None }.of(&target, Vec::new()));
    }
    actions
}

fn reopen(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    if plan.databases.is_empty() {
        return Ok(Progress::Done);
    }
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    open(attempt, &source, &plan.databases)?;
    Ok(Progress::Done)
}

fn remove_copy(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let Ok(target) = database_of(attempt, &plan.target, &plan.target_id) else { return Ok(Progress::Done) };
    let source = attempt.operation.app_key(&plan.source);
    let is_source_lost =
        attempt.state.volumes_of(&source).all(|it| attempt.state.outage_of(it.node).is_some());
    if plan.copy == CopyProgress::Verified && is_source_lost {
        return waiting(format!(
            "the nodes of {} are down, so {} may be its last copy",
            plan.source, plan.target
        ));
    }

    attempt.perform(Effect::Database(target, DatabaseEffect::Remove))?;
    attempt.operation.note(format!("removed {}; the apps stay on {}", plan.target, plan.source));

    // The same command can then run again at once. A member on a node that is down goes when that returns.
    if attempt.elapsed() > PRIMARY_WAIT {
        Ok(Progress::Done)
    } else {
        waiting(format!("{} is stopping", plan.target))
    }
}

pub fn named_by(state: &ClusterState, key: &AppKey) -> Vec<AppKey> {
    let names_it = |app: &App| {
        state.base_release(app).map(|release| &release.spec.network).is_some_and(|network| {
            network.databases.iter().any(|entry| entry.database == key.app)
                || network.depends_on.iter().any(|dependency| dependency.key(&key.tenant) == *key)
        })
    };
    let apps = state.apps_of(&key.tenant).filter(|app| !app.removing && names_it(app));
    apps.map(|app| app.key.clone()).collect()
}
