//! Puts a call's audit entry into the command that the call proposes, so that a change and its
//! entry are one log entry.

use nodectl_model::audit::{AuditBatch, AuditEntry};
use nodectl_model::command::{Action, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

tokio::task_local! {
    static PENDING: Arc<Pending>;
}

struct Pending {
    entry: AuditEntry,
    is_stored: AtomicBool,
}

/// Runs `handler`, and also returns whether one of its commands stored `entry`. Commands of the tasks
/// that it spawns do not.
pub async fn offer<F: Future>(entry: AuditEntry, handler: F) -> (F::Output, bool) {
    let pending = Arc::new(Pending { entry, is_stored: AtomicBool::new(false) });
    let output = PENDING.scope(pending.clone(), handler).await;
    (output, pending.is_stored.load(Relaxed))
}

/// Calls `propose` with `command`, which carries the current call's entry if that is not stored yet.
pub async fn with_entry<T, E, F>(command: Command, propose: impl FnOnce(Command) -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let pending = PENDING.try_with(Arc::clone).ok().filter(|pending| {
        !pending.is_stored.load(Relaxed) && !is_preparation(&pending.entry.method, &command.action)
    });
    let audit = pending.as_ref().map(|pending| AuditBatch { entries: vec![pending.entry.clone()] });
    let reply = propose(Command { audit, ..command }).await?;
    if let Some(pending) = pending {
        pending.is_stored.store(true, Relaxed);
    }
    Ok(reply)
}

/// With one of these, the entry would report a change that a crash could still prevent.
fn is_preparation(method: &str, action: &Action) -> bool {
    match action {
        Action::Deploy { .. } => false,
        Action::AddDataKey { .. } => method != "Secrets/RotateKey",
        _ => method == "Apps/Deploy",
    }
}
