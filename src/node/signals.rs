//! Handles shutdown signals.

use std::time::Duration;
use tokio::sync::watch;

/// SIGINT and SIGTERM: the first is waited for, the second ends the process wherever it is.
pub(super) struct StopSignal(watch::Receiver<Option<Stop>>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Interrupt,
    Terminate,
}

/// What a shell reports for a program that Ctrl-C ended.
const INTERRUPTED: i32 = 130;
/// A stop that takes longer is worth a word.
const QUIET: Duration = Duration::from_secs(1);

impl StopSignal {
    pub(super) fn listen() -> anyhow::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let (came, first) = watch::channel(None);
        tokio::spawn(async move {
            let mut next = async || {
                tokio::select! {
                    _ = interrupt.recv() => Stop::Interrupt,
                    _ = terminate.recv() => Stop::Terminate,
                }
            };
            came.send_replace(Some(next().await));
            if tokio::time::timeout(QUIET, next()).await.is_err() {
                eprintln!("stopping; press Ctrl-C again to exit immediately");
                next().await;
            }
            eprintln!(
                "exited immediately: remaining containers keep running and are adopted on the next start"
            );
            // As if it were killed, which it survives at any moment: containers and the proxy have
            // processes of their own, and the store is synced.
            crate::runtime::end_at_once(INTERRUPTED);
        });
        Ok(Self(first))
    }

    pub(super) async fn wait(&mut self) {
        // The task ends with the process only.
        let _ = self.0.wait_for(Option::is_some).await;
    }

    /// The first that came.
    pub(super) fn came(&self) -> Option<Stop> {
        *self.0.borrow()
    }
}
