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
    /// With `is_dev`, a closed terminal counts as Ctrl-C.
    pub(super) fn listen(is_dev: bool) -> anyhow::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};

        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        // Only the containers of a real cluster should outlive a terminal.
        let ends_with_terminal = (is_dev || nodectl_base::trial::is_enabled()) && !ignores_hangup()?;
        let mut hangup = ends_with_terminal.then(|| signal(SignalKind::hangup())).transpose()?;
        let (came, first) = watch::channel(None);
        background::spawn(async move {
            let mut next = async || {
                tokio::select! {
                    _ = interrupt.recv() => Stop::Interrupt,
                    _ = terminate.recv() => Stop::Terminate,
                }
            };
            // Both the shell and the kernel send SIGHUP, so it never counts as the second signal.
            let stop = tokio::select! {
                stop = next() => stop,
                Some(()) = async { hangup.as_mut()?.recv().await } => {
                    // There is nowhere to report a failure.
                    _ = discard_output();
                    Stop::Interrupt
                }
            };
            came.send_replace(Some(stop));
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

/// Replaces a closed terminal, on which the next printed line would panic.
fn discard_output() -> std::io::Result<()> {
    let null = std::fs::File::options().write(true).open("/dev/null")?;
    nix::unistd::dup2_stdout(&null)?;
    Ok(nix::unistd::dup2_stderr(&null)?)
}

/// Whether the process was started with SIGHUP ignored, as by `nohup`. It is the mask's lowest bit.
fn ignores_hangup() -> anyhow::Result<bool> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap_or("0");
    Ok(u64::from_str_radix(mask.trim(), 16)? & 1 != 0)
}
