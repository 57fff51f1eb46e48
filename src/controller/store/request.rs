//! Tracks whether an API call has begun to write, and puts its request id into its first command.

use nodectl_model::command::{Action, Command};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

tokio::task_local! {
    static CURRENT: Arc<Progress>;
}

/// The progress of one call. Commands of the tasks that it spawns do not count.
#[derive(Default)]
pub struct Progress {
    request_key: OnceLock<String>,
    has_proposed: AtomicBool,
    has_committed: AtomicBool,
}

impl Progress {
    pub fn track<F: Future>(self: Arc<Self>, call: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, call)
    }

    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Sets the key that the call's first command records; see `model::cluster::requests`.
    pub fn set_request_key(&self, key: String) {
        self.request_key.get_or_init(|| key);
    }

    pub fn has_proposed(&self) -> bool {
        self.has_proposed.load(Relaxed)
    }

    pub fn has_committed(&self) -> bool {
        self.has_committed.load(Relaxed)
    }
}

/// Calls `propose` with `command`, which carries the call's request key until one command is accepted.
pub(super) async fn with_key<T, E, F>(command: Command, propose: impl FnOnce(Command) -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let progress = Progress::current().filter(|it| !it.has_committed() && !is_preparation(&command.action));
    let request_key = progress.as_ref().and_then(|progress| progress.request_key.get().cloned());
    if let Some(progress) = &progress {
        progress.has_proposed.store(true, Relaxed);
    }

    let reply = propose(Command { request_key, ..command }).await?;
    if let Some(progress) = &progress {
        progress.has_committed.store(true, Relaxed);
    }
    Ok(reply)
}

/// These precede a call's change, as the pull precedes a deploy, and are safe to repeat.
fn is_preparation(action: &Action) -> bool {
    match action {
        Action::AddDataKey { .. } | Action::SetImage { .. } | Action::SetHolders { .. } => true,
        Action::Transaction { steps, .. } => steps.iter().all(is_preparation),
        _ => false,
    }
}
