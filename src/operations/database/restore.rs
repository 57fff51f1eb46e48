//! Restores a database under its own name: the backup becomes a second database, and `swap` exchanges the
//! two. The database serves meanwhile, unless the restore must include its latest commits.

use super::{await_ready, database_of, open};
use crate::attempt::{Attempt, Progress, waiting};
use crate::effect::{DatabaseEffect, NewDatabase, Sql, TemporaryRoles};
use crate::{Effect, Error};
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::database::Origin;
use nodectl_model::database::admin::LogicalDatabase;
use nodectl_model::database::manifest::Size;
use nodectl_model::operation::DatabaseReplacement;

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

fn create(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let restore = plan.restore.as_ref().ok_or_else(|| Error::Internal("the plan names no backup".into()))?;
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let name = &plan.source;
    if restore.closes_first {
        if let Some(cause) = attempt.flush(&source)? {
            return Err(Error::Conflict(format!("{cause}; choose an earlier time with --at")));
        }
        attempt.announce(format!("restoring {name} with all its commits"))?;
    } else {
        for warning in &restore.warnings {
            attempt.operation.note(warning);
        }
        attempt.announce(format!("restoring {name} as of {}", format_time(restore.as_of_ms, "UTC")))?;
    }

    let release = attempt.state.app(&source.key).and_then(|app| attempt.state.base_release(app)).cloned();
    let size = release.as_ref().and_then(|release| Size::of(&release.spec));
    let new = NewDatabase {
        key: attempt.operation.app_key(&plan.target),
        engine: source.engine,
        members: restore.members,
        image: Some(plan.image.clone()).filter(|image| !image.is_empty()),
        memory_bytes: restore.memory_bytes.or(size.map(|size| size.memory_bytes)),
        cpu_milli: restore.cpu_milli.or(size.map(|size| size.cpu_milli)),
        origin: Origin::Copy(restore.backup.clone()),
        like: release.filter(|_| restore.is_of_current_data),
    };
    let create = DatabaseEffect::CreateReplacement {
        new: Box::new(new),
        id: plan.target_id.clone(),
        shares_passwords: true,
    };
    attempt.perform(Effect::Database(source, create)).map_err(Error::permanent)?;
    waiting("")
}
