//! Handles shutdown signals.

use nodectl_base::background;
use std::time::Duration;
use tokio::sync::watch;

/// Listens for SIGINT and SIGTERM. The first starts a graceful shutdown; the second exits immediately.
pub(super) struct StopSignal(watch::Receiver<Option<Stop>>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Interrupt,
    Terminate,
}

/// The exit status that a shell reports after Ctrl-C.
const INTERRUPTED: i32 = 130;
/// A shutdown that takes longer than this prints a notice.
const QUIET: Duration = Duration::from_secs(1);

impl StopSignal {
    pub(super) fn listen() -> anyhow::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};

        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let (came, first) = watch::channel(None);
        background::spawn(async move {
            let mut next = async || {
                tokio::select! {
                    _ = interrupt.recv() => Stop::Interrupt,
                    _ = terminate.recv() => Stop::Terminate,
                }
            };
            came.send_replace(Some(next().await));
            if tokio::time::timeout(QUIET, next()).await.is_err() {
                if !nodectl_base::telemetry::journal::is_connected() {
                    eprintln!("stopping; press Ctrl-C again to exit immediately");
                }
                next().await;
            }

            eprintln!(
                "exited immediately: remaining containers keep running and are adopted on the next start"
            );

            // Equivalent to a kill, which is safe at any time: containers and the proxy are separate
            // processes, and the store is synced.
            nodectl_runtime::end_at_once(INTERRUPTED);
        });

        Ok(Self(first))
    }

    pub(super) async fn wait(&mut self) {
        // The sender lives until the process exits, so this cannot fail.
        let _ = self.0.wait_for(Option::is_some).await;
    }

    /// The first signal received, if any.
    pub(super) fn came(&self) -> Option<Stop> {
        *self.0.borrow()
    }
}
