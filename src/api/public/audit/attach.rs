//! Puts a call's audit entry into the first command that the call proposes, so that a change and its
//! entry are one log entry.

use crate::model::audit::{AuditBatch, AuditEntry};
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
pub(super) async fn offer<F: Future>(entry: AuditEntry, handler: F) -> (F::Output, bool) {
    let pending = Arc::new(Pending { entry, is_stored: AtomicBool::new(false) });
    let output = PENDING.scope(pending.clone(), handler).await;
    (output, pending.is_stored.load(Relaxed))
}

/// Calls `propose` with the entry of the current call, unless there is none or it is stored already.
pub(in crate::api) async fn with_entry<T, E, F>(propose: impl FnOnce(Option<AuditBatch>) -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let pending = PENDING.try_with(Arc::clone).ok().filter(|pending| !pending.is_stored.load(Relaxed));
    let reply = propose(pending.as_ref().map(|it| AuditBatch { entries: vec![it.entry.clone()] })).await?;
    if let Some(pending) = pending {
        pending.is_stored.store(true, Relaxed);
    }
    Ok(reply)
}
