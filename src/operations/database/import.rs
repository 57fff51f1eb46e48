//! Replaces the apps' database with a dump, which a client loads into a second server.
//!
//! ```text
//! create NEW ─► its settings and roles ─► wait for the dump ─► close OLD ─► copy the other databases ─► `swap`
//! ```
//! The database serves until the dump is loaded. The other steps are those of `replacement`.

use super::replacement::copy_settings;
use super::{database_of, swap};
use crate::Error;
use crate::attempt::{Attempt, Progress, waiting};
use crate::effect::Sql;
use nodectl_model::command::Action;
use nodectl_model::database::{Change, imports};
use nodectl_model::operation::{DatabaseImport, DatabaseReplacement, Plan};

/// A client without a session for this long has gone, or its dump has failed.
const ABSENCE_MAX_MS: u64 = 60_000;
/// Bounds the writes to the log during a long load.
const RECORD_INTERVAL_MS: u64 = 10_000;

/// Gives the new server the settings and roles that the dump would find in the old one.
pub(super) fn prepare(attempt: &mut Attempt, plan: DatabaseReplacement) -> Result<Progress, Error> {
    let source = database_of(attempt, &plan.source, &plan.source_id)?;
    let target = database_of(attempt, &plan.target, &plan.target_id)?;
    let progress = copy_settings(attempt, plan)?;
    if progress == Progress::Done {
        attempt.execute(&source, Sql::CopyRoles { to: target.clone() })?;
        attempt.execute(&source, Sql::CopyAppSettings { to: target })?;
    }
    Ok(progress)
}

pub(super) fn await_dump(attempt: &mut Attempt, plan: DatabaseReplacement) -> Result<Progress, Error> {
    let import = plan.import.unwrap_or_default();
    if import.is_loaded {
        return Ok(Progress::Done);
    }

    let target = database_of(attempt, &plan.target, &plan.target_id)?;
    let is_loading: bool = attempt.select(&target, Sql::HasRunningImport)?;
    let seen_at_ms = last_seen(import.seen_at_ms, is_loading, attempt.now().unix_ms)?;

    let import = Some(DatabaseImport { seen_at_ms: Some(seen_at_ms), ..import });
    attempt.save_plan(Plan::DatabaseReplacement(DatabaseReplacement { import, ..plan }))?;
    waiting("loading the dump")
}

/// Starts the previous data, and moves that of older imports to the trash.
pub(super) fn keep_previous(attempt: &mut Attempt, plan: &DatabaseReplacement) -> Result<Progress, Error> {
    let progress = swap::start_previous(attempt, plan)?;
    let Ok(previous) = database_of(attempt, &plan.target, &plan.source_id) else { return Ok(progress) };
    if progress != Progress::Done {
        return Ok(progress);
    }

    let replaced = attempt.operation.app_key(&plan.source);
    attempt.propose(Action::ChangeSettings(vec![imports::record(&previous, &replaced)]))?;
    for copy in attempt.state.surplus_import_copies(&replaced, &previous) {
        let key = &copy.key;
        let removal = Change::Remove.of(key, vec![Action::RemoveApp { app: key.clone(), volumes: true }]);
        // Another operation may hold the copy. The next import tries again.
        let note = match attempt.propose(removal) {
            Ok(()) => format!(
                "removed {key}, which an earlier import left; `nodectl volume ls --deleted` lists its data for a week"
            ),
            Err(error) => format!("warning: could not remove {key}, which an earlier import left: {error}"),
        };
        attempt.operation.note(note);
    }
    Ok(Progress::Done)
}

/// The time to record for the client. Fails if it has gone.
fn last_seen(recorded_ms: Option<u64>, is_loading: bool, now_ms: u64) -> Result<u64, Error> {
    let recorded_ms = recorded_ms.unwrap_or(now_ms);
    match now_ms.saturating_sub(recorded_ms) {
        RECORD_INTERVAL_MS.. if is_loading => Ok(now_ms),
        ABSENCE_MAX_MS.. => Err(Error::Conflict("the client went away before the dump was loaded".into())),
        _ => Ok(recorded_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_waits_for_a_loading_client_but_not_for_a_lost_one() {
        assert_eq!(last_seen(None, false, 500_000).ok(), Some(500_000));
        assert_eq!(last_seen(Some(1000), true, 5000).ok(), Some(1000));
        assert_eq!(last_seen(Some(1000), true, 900_000).ok(), Some(900_000));
        assert_eq!(last_seen(Some(1000), false, 60_999).ok(), Some(1000));
        assert!(last_seen(Some(1000), false, 61_000).is_err());
    }
}
