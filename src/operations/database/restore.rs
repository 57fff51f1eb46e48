//! Restores a database under its own name: the backup becomes a second database, and `swap` exchanges the
//! two. The database serves meanwhile, unless the restore must include its latest commits.

use super::{await_ready, database_of, open};
use crate::attempt::{Attempt, Progress, waiting};
use crate::effect::{DatabaseEffect, NewDatabase, Sql, TemporaryRoles};
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::cluster::records::DATABASE_REGROWTH;
use nodectl_model::command::Action;
use nodectl_model::database::admin::LogicalDatabase;
use nodectl_model::database::manifest::Size;
use nodectl_model::database::members::REGROWTH_PREFIX;
use nodectl_model::database::origin::Point;
use nodectl_model::database::{Database, Origin};
use nodectl_model::operation::DatabaseReplacement;
use std::sync::Arc;

pub(super) fn restore_data(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let Ok(target) = database_of(attempt, &plan.target, &plan.target_id) else {
        return create(attempt, plan);
    };
    if let Some(problem) = target.pending_source().and_then(|source| source.problem.as_ref()) {
        return Err(Error::Conflict(format!(
            "the backup of {} could not be restored: {problem}",
            plan.source
        )));
    }
    let progress = await_ready(attempt, &target)?;
    if progress != Progress::Done {
        return Ok(progress);
    }
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    if let Some(members) = missing_members(&attempt.state, plan, &source, &target) {
        attempt.operation.note(format!(
            "warning: too few nodes can take instances, so {} gets one member and no failover; it returns to \
             {members} members by itself: see `nodectl node ls`",
            plan.source
        ));
    }
    if keep_settings(attempt, plan, &source, &target)? != Progress::Done {
        return waiting("applying the settings");
    }

    // At the restored time, the database may have been closed, or in a change of its password. Only a
    // supervisor before version 0.6 leaves it closed.
    let databases: Vec<LogicalDatabase> = attempt.select(&target, Sql::ListDatabases)?;
    if databases.iter().all(LogicalDatabase::is_closed) {
        open(attempt, &target, &databases)?;
    }
    open(attempt, &target, &plan.databases)?;
    attempt.execute(&target, Sql::DropRoles(TemporaryRoles::All))?;

    let subscriptions: String = attempt.select(&target, Sql::ListSubscriptions)?;
    if !subscriptions.is_empty() {
        attempt.operation.note(format!("warning: these subscriptions are now disabled: {subscriptions}"));
    }
    Ok(Progress::Done)
}

/// Gives the restored data the settings of the database that it replaces, in place of those in the backup. A
/// refusal must not cost the restore.
fn keep_settings(
    attempt: &mut Attempt,
    plan: &DatabaseReplacement,
    source: &Database,
    target: &Arc<Database>,
) -> Result<Progress, Error> {
    // A database that has never run has not reported its settings.
    let wanted = attempt.state.database_parameters(source).filter(|_| source.roles.system_id.is_some());
    let Some((wanted, present)) = wanted.zip(attempt.state.database_parameters(target)) else {
        return Ok(Progress::Done);
    };
    if present.is_changing() {
        return waiting("");
    }
    if wanted.current.values == present.current.values {
        return Ok(Progress::Done);
    }

    if plan.has_sent_settings {
        let cause = present.failure.map(|cause| format!(" ({cause})")).unwrap_or_default();
        attempt.operation.note(format!(
            "warning: {0} has the settings of its backup: see `nodectl db set {0}`{cause}",
            plan.source
        ));
        return Ok(Progress::Done);
    }
    match attempt.perform(Effect::Database(target.clone(), DatabaseEffect::Configure(wanted.current.values)))
    {
        Ok(()) | Err(Error::Invalid(_)) => {}
        Err(error) => return Err(error),
    }
    let sent = DatabaseReplacement { has_sent_settings: true, ..plan.clone() };
    attempt.save_plan(attempt.operation.plan.with_replacement(sent))?;
    waiting("")
}

/// Has the leader add the members that the `restored` database could not get, once there are nodes for them.
pub(super) fn keep_members(
    attempt: &mut Attempt,
    plan: &DatabaseReplacement,
    restored: &Database,
) -> Result<(), Error> {
    let Ok(previous) = database_of(attempt, &plan.target, &plan.source_id) else { return Ok(()) };
    let Some(members) = missing_members(&attempt.state, plan, &previous, restored) else { return Ok(()) };
    let record = DATABASE_REGROWTH.set(format!("{REGROWTH_PREFIX}{}", restored.id), &members);
    attempt.propose(Action::ChangeSettings(vec![record]))
}

/// The number of members of the `replaced` database, if a restore without `--members` has fewer.
fn missing_members(
    state: &ClusterState,
    plan: &DatabaseReplacement,
    replaced: &Database,
    restored: &Database,
) -> Option<u32> {
    let is_default = plan.restore.as_ref()?.members.is_none();
    let members = state.intended_members(replaced);
    (is_default && state.intended_members(restored) < members).then_some(members)
}

fn create(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let restore = plan.restore.as_ref().ok_or_else(|| Error::Internal("the plan names no backup".into()))?;
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let name = &plan.source;
    for warning in &restore.warnings {
        attempt.operation.note(warning);
    }
    if restore.closes_first {
        if let Some(cause) = attempt.flush(&source)? {
            return Err(Error::Conflict(format!("{cause}; choose an earlier time with --at")));
        }
        attempt.announce(format!("restoring {name} with all its commits"))?;
    } else if matches!(restore.backup.point, Point::Fork { .. }) {
        attempt.announce(format!("restoring {name} from a copy of {}", restore.backup.database))?;
    } else {
        attempt.announce(format!("restoring {name} as of {}", format_time(restore.as_of_ms, "UTC")))?;
    }

    let release = attempt.state.app(&source.key).and_then(|app| attempt.state.base_release(app)).cloned();
    let size = release.as_ref().and_then(|release| Size::of(&release.spec));
    let like = match restore.backup.point {
        Point::Fork { .. } => {
            let original = attempt.state.app(&attempt.operation.app_key(&restore.backup.database));
            original.and_then(|app| attempt.state.base_release(app)).cloned()
        }
        Point::Archive { .. } => release.filter(|_| restore.is_of_current_data),
    };
    let new = NewDatabase {
        key: attempt.operation.app_key(&plan.target),
        engine: source.engine,
        members: restore.members,
        image: Some(plan.image.clone()).filter(|image| !image.is_empty()),
        memory_bytes: restore.memory_bytes.or(size.map(|size| size.memory_bytes)),
        cpu_milli: restore.cpu_milli.or(size.map(|size| size.cpu_milli)),
        origin: Origin::Copy(restore.backup.clone()),
        like,
    };
    let create = DatabaseEffect::CreateReplacement {
        new: Box::new(new),
        id: plan.target_id.clone(),
        shares_passwords: true,
    };
    attempt.perform(Effect::Database(source, create)).map_err(Error::permanent)?;
    waiting("")
}
