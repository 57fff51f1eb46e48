//! Decides, once, whether a restored cluster takes the backup store from its owner.

use crate::storage::jobs::run_blocking;
use anyhow::bail;
use nodectl_controller::backups::Access;
use nodectl_proto::backup::layout::{PRESENCE_FILE, PRESENCE_INTERVAL, PRESENCE_QUESTION};
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::{self, BackupJobFailure};
use std::time::{Duration, Instant};

/// Lets the owner look twice, in case it elects a leader meanwhile.
const WAIT: Duration = Duration::from_secs(2 * PRESENCE_INTERVAL.as_secs() + 4);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The role that the command line asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreRole {
    /// Production, unless the store's owner is alive.
    Replacement,
    /// `--take-over`: production in any case.
    TakeOver,
    /// `--read-only`: leaves the store, and everything else outside, to the original.
    Rehearsal,
}

/// Returns the failure that kept the owner from being asked, in which case the store must be left alone.
///
/// # Errors
/// The owner is alive, and `role` does not say what to do then.
pub(super) fn check_owner(access: &Access, role: RestoreRole) -> anyhow::Result<Option<BackupJobFailure>> {
    if role != RestoreRole::Replacement {
        return Ok(None);
    }
    match is_owner_alive(access) {
        Ok(false) => Ok(None),
        Ok(true) => bail!(
            "the cluster that owns {} is running, and would no longer be able to back up: add --read-only to try the \
             restore beside it, or --take-over to replace it",
            access.store.url
        ),
        Err(failure) => Ok(Some(failure)),
    }
}

/// Makes `owner` the only cluster that may write to the store. Returns a warning if that fails, or if `obstacle` from
/// [`check_owner`] rules it out.
pub(super) fn take_over(access: &Access, owner: &str, obstacle: Option<BackupJobFailure>) -> Option<String> {
    let mut job = access.unchecked_job(Operation::ClaimStore(v1::ClaimStoreJob { take_over: true }));
    if let Some(store) = &mut job.store {
        store.marker = owner.to_owned();
    }
    if let Some(failure) = obstacle.or_else(|| run_blocking(job).err()) {
        return Some(format!(
            "could not take over the store, so this cluster cannot make backups: {failure}; correct that, then \
             run `nodectl backups set --take-over`"
        ));
    }

    println!("this cluster has taken over the store: no other can write to it");
    println!("to undo: stop this node, and run `nodectl backups set --take-over` on the original cluster");
    None
}

fn is_owner_alive(access: &Access) -> Result<bool, BackupJobFailure> {
    let question = v1::WriteFileJob { path: PRESENCE_FILE.into(), content: PRESENCE_QUESTION.into() };
    run_blocking(access.unchecked_job(Operation::WriteFile(question)))?;
    println!(
        "waiting {} s for a sign of life from the store's owner; --take-over skips this",
        WAIT.as_secs()
    );

    let began = Instant::now();
    while began.elapsed() < WAIT {
        std::thread::sleep(POLL_INTERVAL);
        let read = Operation::ReadFile(v1::ReadFileJob { path: PRESENCE_FILE.into() });
        if run_blocking(access.unchecked_job(read))?.content.is_some_and(|it| it != PRESENCE_QUESTION) {
            return Ok(true);
        }
    }
    Ok(false)
}
