//! Runs a container's `pre_stop` command, at most once.
//!
//! The command is stored in the container's run directory, because a host that shuts down and a node whose
//! instance was replaced have no assignment for it. A marker beside it outlives the node process.

use super::{Host, WatchedContainer, with_secrets};
use nodectl_model::app::PreStop;
use nodectl_model::syntax::quantity::Span;
use nodectl_runtime::{Container, ExecSpec, State};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

const COMMAND_FILE: &str = "pre-stop.json";
/// Empty while the command runs; then `ok` or the failure.
const OUTCOME_FILE: &str = "pre-stop.outcome";
const SUCCEEDED: &str = "ok";
/// The output is stored in the cluster state.
const OUTPUT_CHARS_MAX: usize = 300;
/// The status of a command that the end of its container has killed.
const KILLED: i32 = 128 + libc::SIGKILL;
/// The time for the shim to report that end.
const EXIT_DELAY: Duration = Duration::from_secs(1);
/// The time for the last output to arrive after the exit status.
const OUTPUT_DELAY: Duration = Duration::from_millis(200);

impl Host {
    /// Keeps the command for the container's stop, with its secrets. The directory is on a tmpfs.
    pub(super) fn store_pre_stop(&self, container: &Container, hook: &PreStop) {
        let secrets = self.secrets.as_ref().and_then(|secrets| secrets.of(container.instance()));
        let command = with_secrets(&hook.command, &secrets.unwrap_or_default());
        let json = serde_json::to_vec(&PreStop { command, timeout: hook.timeout })
            .expect("a command serializes to JSON");

        let path = container.run_file(COMMAND_FILE);
        let file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
        if let Err(error) = file.and_then(|mut file| file.write_all(&json)) {
            tracing::warn!(%error, container = container.key(), "could not store a pre_stop command");
        }
    }

    /// Runs the container's command, or waits for the run that has begun. Returns its failure.
    pub(super) async fn run_pre_stop(
        &self,
        watched: &WatchedContainer,
        assigned: Option<&PreStop>,
    ) -> Option<String> {
        let container = &watched.container;
        let stored =
            || serde_json::from_slice::<PreStop>(&std::fs::read(container.run_file(COMMAND_FILE)).ok()?).ok();
        let needs_secret = |hook: &PreStop| hook.command.iter().any(|word| word.starts_with("${secret:"));
        let hook = assigned
            .filter(|hook| !needs_secret(hook))
            .cloned()
            .or_else(stored)
            .or_else(|| assigned.cloned())?;
        watched.pre_stop.get_or_init(|| Box::pin(self.run_once(container, hook))).await.clone()
    }

    async fn run_once(&self, container: &Container, hook: PreStop) -> Option<String> {
        let marker = container.run_file(OUTCOME_FILE);
        let is_repeated =
            std::fs::File::create_new(&marker).is_err_and(|error| error.kind() == ErrorKind::AlreadyExists);
        if is_repeated {
            return match std::fs::read_to_string(&marker).unwrap_or_default().as_str() {
                SUCCEEDED => None,
                "" => {
                    Some("pre_stop was interrupted by a restart of its node, and was not repeated".to_owned())
                }
                failure => Some(failure.to_owned()),
            };
        }

        // Dropping the session kills the command.
        let failure = match tokio::time::timeout(hook.timeout, self.execute(container, hook.command)).await {
            Ok(failure) => failure,
            Err(_) => {
                Some(format!("pre_stop was killed after {} (stop.pre_stop_timeout)", Span(hook.timeout)))
            }
        };
        if failure.is_some() {
            tracing::warn!(container = container.name(), "a pre_stop command failed; stopping the container");
        }

        let _ = std::fs::write(marker, failure.as_deref().unwrap_or(SUCCEEDED));
        failure
    }

    async fn execute(&self, container: &Container, command: Vec<String>) -> Option<String> {
        let mut session = match container.exec_probe(ExecSpec { command, ..ExecSpec::default() }).await {
            Ok(session) => session,
            Err(_) if container.state() != State::Running => return None,
            Err(error) => return Some(format!("pre_stop could not start: {error}")),
        };
        drop(session.take_stdin());

        let pipes = (session.take_stdout(), session.take_stderr());
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let status = {
            let mut reading = std::pin::pin!(futures_util::future::join(
                drain(pipes.0, &mut stdout),
                drain(pipes.1, &mut stderr)
            ));
            // A process that the command left in the background may keep the pipes open.
            tokio::select! {
                _ = &mut reading => session.wait().await,
                status = session.wait() => {
                    let _ = tokio::time::timeout(OUTPUT_DELAY, reading).await;
                    status
                }
            }
        };

        // A command may ask the app to quit.
        if status == 0
            || (status == KILLED && tokio::time::timeout(EXIT_DELAY, container.wait()).await.is_ok())
        {
            return None;
        }

        let output = String::from_utf8_lossy(&[stderr, stdout].concat()).into_owned();
        let lines = self.hide_secrets(container.instance(), output.lines().map(str::to_owned).collect());
        let shown = lines
            .join(" ")
            .trim()
            .chars()
            .filter(|c| !c.is_control())
            .take(OUTPUT_CHARS_MAX)
            .collect::<String>();

        let separator = if shown.is_empty() { "" } else { ": " };
        Some(format!("pre_stop exited with status {status}{separator}{shown}"))
    }
}

/// Reads to the end, so that the command never blocks. `start` has the first bytes even if this is cancelled.
async fn drain(pipe: Option<impl AsyncRead + Unpin>, start: &mut Vec<u8>) {
    let Some(mut pipe) = pipe else { return };
    let _ = (&mut pipe).take(4096).read_to_end(start).await;
    let _ = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
}
