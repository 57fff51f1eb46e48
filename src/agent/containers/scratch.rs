//! Runs the scratch instance of a restore drill, with its health check and uptests, and loads its dumps.
//!
//! The container has only loopback, and at most a private network with its `companions`; probes
//! use a socket inside its namespace. It holds a lease, so its shim kills it if this process dies.

use super::probe::probe_from_inside;
use super::tasks::TASK_BIT;
use super::{Given, Host, LAST_WORDS, OnFailure, exit_of, remove, start_failure, with_secrets};
use crate::Answer;
use crate::redact::hide;
use nodectl_base::clock;
use nodectl_model::app::{Check, ProcessSpec};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_model::syntax::quantity::Span;
use nodectl_runtime::launch::OWN_ADDRESS;
use nodectl_runtime::{BootTime, Container, ExecSpec, Launch, Mount};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;

const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// An open port says little: a database opens it first, and then finds its files damaged.
const SETTLE_TIME: Duration = Duration::from_secs(5);

const LOAD_SCRIPT: &str = include_str!("load_dump.sh");
/// The script's status for a dump that does not load.
const FAULTY_DUMP: i32 = 65;
/// A dump that takes longer counts as not loaded.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3600);
const LOAD_OUTPUT_BYTES_MAX: u64 = 4096;

/// A container of a drill.
pub(crate) struct Scratch {
    /// It opens this container's secrets.
    pub host: Host,
    pub name: String,
    pub assignment: Assignment,
    pub volumes: Vec<Mount>,
    pub dumps: Vec<Dump>,
    pub secrets: Given,
    pub port: Option<nodectl_runtime::network::private::Port>,
    /// The names of the containers on its private network.
    pub peers: Vec<(IpAddr, String)>,
}

/// A restored dump.
pub(crate) struct Dump {
    pub volume: String,
    /// In the container.
    pub path: String,
    /// The command that wrote it, on one line.
    pub command: String,
}

/// The result of running a scratch instance.
#[derive(Debug, Default)]
pub struct ScratchOutcome {
    /// `None` if it passed.
    pub failure: Option<String>,
    /// The last output of the instance or of the failed uptest, with secrets redacted.
    pub output: String,
    /// The time until the health check passed.
    pub start_time: Duration,
    pub uptests_passed: u32,
    /// The names of the volumes whose dumps were loaded.
    pub loaded_dumps: Vec<String>,
}

impl ScratchOutcome {
    fn failed(failure: String) -> Self {
        Self { failure: Some(failure), ..Self::default() }
    }
}

/// Why a scratch instance has no outcome. None of these says anything about the backup.
#[derive(Debug, thiserror::Error)]
pub enum ScratchError {
    #[error("its process is not defined in its release")]
    UndefinedProcess,
    #[error("{0}")]
    Prepare(String),
    #[error("could not {operation}")]
    Io { operation: &'static str, source: std::io::Error },
    #[error("it was cancelled")]
    Cancelled,
    #[error("the node is stopping")]
    NodeStopping,
    #[error("the node stalled")]
    NodeStalled,
}

#[derive(Debug, thiserror::Error)]
#[error("it was not healthy within {} (health.grace): {reason}", Span(self.grace))]
struct Unhealthy {
    grace: Duration,
    reason: String,
}

impl Host {
    /// Starts the instance with its volumes, checks it and removes it. A companion has `is_healthy`, which is set once
    /// its check passes, and keeps running after that.
    ///
    /// # Errors
    /// The node interrupted the run, which therefore says nothing about the instance.
    ///
    /// # Cancel safety
    /// Must be polled to completion. Use `cancel` to end it early.
    pub(crate) async fn run_scratch(
        &self,
        scratch: &Scratch,
        is_healthy: Option<&AtomicBool>,
        cancel: &CancellationToken,
    ) -> Result<ScratchOutcome, ScratchError> {
        let Scratch { name, assignment, volumes, dumps, secrets, port, peers, .. } = scratch;
        let began = Instant::now();
        let process = &with_secret_check(assignment, secrets)?;
        let mut launch = self.prepare_task(assignment).await.map_err(ScratchError::Prepare)?;
        launch.mounts.extend(volumes.iter().cloned());
        launch.hosts.push((OWN_ADDRESS, launch.hostname.clone()));
        for (address, _) in launch.hosts.iter_mut().filter(|(address, _)| *address == OWN_ADDRESS) {
            *address = port.as_ref().map_or(Ipv4Addr::LOCALHOST, |port| port.address()).into();
        }
        launch.hosts.extend(peers.iter().cloned());

        let is_closed = self.is_closed.clone().read_owned().await;
        if *is_closed {
            return Err(ScratchError::NodeStopping);
        }
        let launch = Launch {
            instance: InstanceId(clock::random_u64() | TASK_BIT),
            name: name.clone(),
            lease: Some(BootTime::now()),
            ..launch
        };
        let container = match self.runtime.start_private(launch, port.clone()).await {
            Ok(container) => container,
            Err(error) => {
                return Ok(ScratchOutcome::failed(format!("it could not start: {}", start_failure(error))));
            }
        };

        let address = port.as_ref().map_or(Ipv4Addr::LOCALHOST, |port| port.address());
        let checks = async {
            if let Some(is_healthy) = is_healthy {
                is_healthy
                    .store(wait_until_healthy(&container, process, address).await.is_ok(), Ordering::Relaxed);
                std::future::pending::<()>().await;
            }
            let mut outcome = self.check_scratch(&container, assignment, process, address, began).await;
            load_dumps(&container, dumps, secrets, &mut outcome).await;
            outcome
        };
        let result = tokio::select! {
            biased;
            () = cancel.cancelled() => Err(ScratchError::Cancelled),
            () = self.closing.cancelled() => Err(ScratchError::NodeStopping),
            exit = hold_lease(&container) => match exit {
                nodectl_runtime::Exit::Unconfirmed => Err(ScratchError::NodeStalled),
                exit => Ok(ScratchOutcome::failed(format!("it did not keep running: {}", exit_of(exit)))),
            },
            outcome = checks => Ok(outcome),
        };

        let log_dir = self.runtime.log_dir(name).unwrap_or_default();
        let log_tail = nodectl_runtime::logs::reader::last_words(&log_dir, container.key(), LAST_WORDS);
        remove(&container).await;
        let _ = tokio::fs::remove_dir_all(&log_dir).await;

        let mut outcome = result?;
        outcome.failure = outcome.failure.map(|failure| hide(vec![failure], secrets).concat());
        if outcome.failure.is_some() && outcome.output.is_empty() {
            outcome.output = hide(log_tail, secrets).join("\n");
        }
        Ok(outcome)
    }

    async fn check_scratch(
        &self,
        container: &Container,
        assignment: &Assignment,
        process: &ProcessSpec,
        address: Ipv4Addr,
        began: Instant,
    ) -> ScratchOutcome {
        if let Err(failure) = wait_until_healthy(container, process, address).await {
            return ScratchOutcome::failed(failure.to_string());
        }
        let mut outcome = ScratchOutcome { start_time: began.elapsed(), ..ScratchOutcome::default() };
        if process.health.check == Check::Tcp {
            tokio::time::sleep(SETTLE_TIME).await;
        }
        if process.uptests.is_none() {
            return outcome;
        }

        let Some(results) = self.run_uptests_against(container.clone(), assignment, OnFailure::Stop).await
        else {
            // The instance or the node has stopped, which the caller sees too.
            return std::future::pending().await;
        };
        for result in results {
            match result.summary() {
                Some(summary) => (outcome.failure, outcome.output) = (Some(summary), result.output),
                None => outcome.uptests_passed += 1,
            }
        }

        outcome
    }
}

/// The process, with the secrets in the arguments of its health check.
fn with_secret_check(assignment: &Assignment, secrets: &Given) -> Result<ProcessSpec, ScratchError> {
    let mut process = assignment.process().ok_or(ScratchError::UndefinedProcess)?.clone();
    if let Check::Command { command } = &mut process.health.check {
        *command = with_secrets(command, secrets);
    }
    Ok(process)
}

/// Comes after the checks of the files, since it replaces their data.
async fn load_dumps(container: &Container, dumps: &[Dump], secrets: &Given, outcome: &mut ScratchOutcome) {
    for dump in dumps {
        if outcome.failure.is_some() {
            return;
        }
        match tokio::time::timeout(LOAD_TIMEOUT, load_dump(container, dump)).await {
            Ok(Some((0, _))) => outcome.loaded_dumps.push(dump.volume.clone()),
            Ok(Some((FAULTY_DUMP, output))) => {
                outcome.failure = Some(format!("the dump of volume {} does not load", dump.volume));
                outcome.output = hide(output.lines().map(str::to_owned).collect(), secrets).join("\n");
            }
            _ => {}
        }
    }
}

/// Returns the script's status and output; `None` if the image has no shell.
async fn load_dump(container: &Container, dump: &Dump) -> Option<(i32, String)> {
    let script = format!("exec 2>/dev/null\n{LOAD_SCRIPT}");
    let command = ["/bin/sh", "-c", &script, "sh", &dump.path, &dump.command].map(str::to_owned).into();
    let mut session = container.exec(ExecSpec { command, ..ExecSpec::default() }).await.ok()?;
    drop(session.take_stdin());

    let (mut stdout, mut output) = (session.take_stdout()?, Vec::new());
    (&mut stdout).take(LOAD_OUTPUT_BYTES_MAX).read_to_end(&mut output).await.ok()?;
    tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await.ok()?;
    Some((session.wait().await, String::from_utf8_lossy(&output).into_owned()))
}

/// Renews the container's lease until it exits.
pub(super) async fn hold_lease(container: &Container) -> nodectl_runtime::Exit {
    loop {
        let _ = container.renew(BootTime::now()).await;
        if let Ok(exit) = tokio::time::timeout(RENEW_INTERVAL, container.wait()).await {
            return exit;
        }
    }
}

async fn wait_until_healthy(
    container: &Container,
    process: &ProcessSpec,
    address: Ipv4Addr,
) -> Result<(), Unhealthy> {
    let health = &process.health;
    let began = Instant::now();
    loop {
        let reason = match probe_from_inside(container, process, address).await {
            Answer::Well | Answer::Degraded(_) => return Ok(()),
            Answer::Maintenance(reason)
            | Answer::Unwell(reason)
            | Answer::Failed(reason)
            | Answer::Timeout(reason)
            | Answer::Busy(reason) => reason,
        };
        if began.elapsed() >= health.start_time_limit() {
            return Err(Unhealthy { grace: health.start_time_limit(), reason: reason.text });
        }

        // Often at first, so that a quick start is timed well.
        tokio::time::sleep((began.elapsed() / 10).min(health.interval).max(PROBE_INTERVAL)).await;
    }
}
