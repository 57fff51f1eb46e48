//! Executes one command in a fresh container, under the limits of its task.
//!
//! The container's first process only idles and reaps. The command is started with exec, which gives
//! it standard input and a terminal, and keeps its raw output out of the runtime's log files.

use super::command_line::CommandLine;
use super::redact::Redactor;
use super::{Input, Runner, Session, blocking, memory};
use crate::containers::{Group, Host};
use futures_util::StreamExt;
use nodectl_build::executor::{Failure, Result, fail};
use nodectl_build::layer::disk_usage;
use nodectl_model::app::secret::SecretValue;
use nodectl_proto::v1::exec_input::Input as Message;
use nodectl_proto::v1::task_event::Event;
use nodectl_runtime::exec::client::Output;
use nodectl_runtime::{Container, ExecSession, ExecSpec, Launch, MountSource, Stop};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const KILLED_STATUS: i32 = 128 + libc::SIGKILL;
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Free space kept for the Raft log and the apps.
const DISK_RESERVE_BYTES: u64 = 1_000_000_000;

pub(super) struct Sandbox<'a> {
    pub runner: &'a Runner,
    /// It opens the task's secrets.
    pub containers: &'a Host,
    pub session: &'a Session,
    /// Rows and columns.
    pub terminal: Option<(u16, u16)>,
    pub is_offline: bool,
    pub disk_bytes: u64,
    /// At most the task's limit.
    pub memory_bytes: u64,
    /// Values to mask in the output.
    pub secrets: &'a [SecretValue],
    /// Receives the writable layer if the command succeeds.
    pub keep_layer: Option<&'a Path>,
    /// A user has typed the command, so a single argument may be a command line.
    pub accepts_command_line: bool,
    /// Of the task's sidecars.
    pub group: Option<&'a Arc<Group>>,
}

pub(super) struct Exit {
    pub status: i32,
    /// The cause, where the status alone does not tell it.
    pub reason: Option<String>,
    /// The host id of the container's root.
    pub id_base: u32,
}

impl Sandbox<'_> {
    /// Runs the command of `launch` and removes the container.
    ///
    /// # Cancel safety
    /// Must be polled to completion. Cancel the session to end it early.
    pub async fn execute(&self, mut launch: Launch, input: &mut Input) -> Result<Exit> {
        let command = nodectl_runtime::launch::args(&launch.image, launch.command.as_deref())
            .map_err(|error| Failure::of(&error))?;
        let line = CommandLine::of(&launch).filter(|_| self.accepts_command_line);
        let (limits, stop) = (self.session.limits, launch.stop);
        launch.resources.memory_bytes = Some(self.memory_bytes);
        launch.resources.cpu_max_milli = limits.cpu_max_milli.and_then(|milli| milli.try_into().ok());
        // Ends the container even if this process is killed and never restarts.
        launch.options.idle_for = Some(limits.timeout + stop.grace);

        let containers = self.containers;
        if let Some(group) = self.group {
            self.session.interruptible(containers.start_sidecars(group)).await?.map_err(Failure)?;
        }
        let started = containers.start_task(launch, self.group.map(|group| &**group)).await;
        let (container, _delays_shutdown) =
            started.map_err(|cause| Failure(cause).at("could not start the container"))?;
        let command = match line {
            Some(line) => line.resolve(&container).await.unwrap_or(command),
            None => command,
        };
        let exit = self.execute_in(&container, command, stop, input).await;
        containers.remove_task(&container).await;

        exit
    }

    async fn execute_in(
        &self,
        container: &Container,
        command: Vec<String>,
        stop: Stop,
        input: &mut Input,
    ) -> Result<Exit> {
        let id_base = container.id_base().unwrap_or(0);
        if self.is_offline {
            container.disconnect().await.map_err(Failure)?;
        }
        let quota = DiskQuota::new(container, self.disk_bytes).await?;

        let mut process = match container
            .exec(ExecSpec { command, terminal: self.terminal, ..ExecSpec::default() })
            .await
        {
            Err(nodectl_runtime::Error::Command { why: cause, exit_status, .. }) => {
                return Ok(Exit {
                    status: exit_status.into(),
                    reason: Some(format!("the image {cause}")),
                    id_base,
                });
            }
            other => other.map_err(|error| Failure::of(&error))?,
        };

        let stdout = self.copy_output(process.take_stdout(), Event::Stdout);
        let stderr = self.copy_output(process.take_stderr(), Event::Stderr);
        let supervise = async {
            let registration = self.runner.memory_guard.register(container);
            let mut is_host_exhausted = false;
            let status = tokio::select! {
                status = self.session.interruptible(forward_input(&mut process, input)) => status,
                Err(failure) = quota.watch(&self.runner.images) => Err(failure),
                () = registration.chosen() => {
                    is_host_exhausted = true;
                    Ok(KILLED_STATUS)
                }
            };
            if status.is_err() && self.session.interruption().is_some() {
                let _ = process.signal(stop.signal.unwrap_or(libc::SIGTERM)).await;
                let _ = tokio::time::timeout(stop.grace, process.wait()).await;
            }

            let had_oom_kill = container.stats().oom_kills > 0;
            let reached_limit = !is_host_exhausted && container.reached_memory_limit().unwrap_or(true);
            // Ends background processes, which closes the output pipes.
            let was_oom_killed = matches!(container.kill().await, nodectl_runtime::Exit::OutOfMemory { .. });
            if is_host_exhausted {
                tracing::warn!(container = container.name(), "killed a command: the host is out of memory");
            }

            let limit_bytes = self.session.limits.memory_bytes;
            let oom_reason = (was_oom_killed || had_oom_kill || is_host_exhausted)
                .then(|| memory::explain_kill(limit_bytes, self.memory_bytes, reached_limit));
            (status, oom_reason)
        };

        let ((status, oom_reason), (), ()) = tokio::join!(supervise, stdout, stderr);
        let status = status?;
        if let Some(layer) = self.keep_layer.filter(|_| status == 0) {
            quota.check().await?;
            std::fs::rename(container.writable_layer(), layer)?;
        }

        Ok(Exit { status, reason: oom_reason.filter(|_| status != 0), id_base })
    }

    async fn copy_output(&self, pipe: Option<Output>, stream: fn(bytes::Bytes) -> Event) {
        let Some(mut pipe) = pipe else { return };
        let mut redactor = Redactor::new(self.secrets);
        let mut buffer = vec![0; 32 << 10];
        loop {
            let count = pipe.read(&mut buffer).await.unwrap_or(0);
            let safe = redactor.push(&buffer[..count]);
            if !safe.is_empty() {
                self.session.write(safe.into(), stream).await;
            }
            if count == 0 {
                return;
            }
        }
    }
}

/// Passes the client's input to the process until it exits, and returns its status.
async fn forward_input(process: &mut ExecSession, input: &mut Input) -> i32 {
    let mut stdin = process.take_stdin();
    loop {
        let message = tokio::select! {
            status = process.wait() => return status,
            message = input.next() => message,
        };
        match (message, &mut stdin) {
            (Some(Message::Stdin(data)), Some(pipe)) => tokio::select! {
                status = process.wait() => return status,
                _ = pipe.write_all(&data) => {}
            },
            (Some(Message::Eof(_)), _) => stdin = None,
            (Some(Message::Signal(number @ 1..=64)), _) => _ = process.signal(number).await,
            (Some(Message::Resize(size)), _) => _ = process.resize(size.rows as u16, size.columns as u16),
            (Some(_), _) => {}
            (None, _) => {
                drop(stdin);
                return process.wait().await;
            }
        }
    }
}

/// Limits disk use by polling, since project quotas need a specially prepared file system.
struct DiskQuota {
    directories: Vec<PathBuf>,
    max_bytes: u64,
    reserve_bytes: u64,
    free_inodes_at_start: u64,
}

impl DiskQuota {
    async fn new(container: &Container, allowed_bytes: u64) -> Result<Self> {
        // The growth of a guest's volumes may be their instance's.
        let volumes = container.mounts().iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { folder: dir } if !container.is_guest() => Some(dir.clone()),
            _ => None,
        });
        let directories: Vec<_> = volumes.chain([container.writable_layer()]).collect();
        // On a disk that is already nearly full, a task may use half of the remainder.
        let reserve_bytes = DISK_RESERVE_BYTES.min(free_bytes(&directories[0])? / 2);
        let max_bytes = used_bytes(directories.clone()).await?.saturating_add(allowed_bytes);
        let free_inodes_at_start =
            rustix::fs::statvfs(&directories[0]).map_err(std::io::Error::from)?.f_favail;
        Ok(Self { directories, max_bytes, reserve_bytes, free_inodes_at_start })
    }

    /// Returns only when a limit is exceeded.
    async fn watch(&self, images: &nodectl_images::Store) -> Result<()> {
        let mut next_scan = Instant::now();
        loop {
            tokio::time::sleep(DISK_CHECK_INTERVAL).await;
            if free_bytes(&self.directories[0])? < self.reserve_bytes {
                let images = images.clone();
                let bytes = self.reserve_bytes;
                tokio::task::spawn_blocking(move || images.make_room(bytes))
                    .await
                    .map_err(|error| Failure::of(&error))?;
            }
            if free_bytes(&self.directories[0])? < self.reserve_bytes {
                fail!("the node's disk is almost full; `nodectl node show` lists what uses it");
            }
            if crate::disk::lacks_inodes(&self.directories[0], self.free_inodes_at_start)? {
                fail!("the node's disk is almost out of inodes; create fewer files");
            }

            let now = Instant::now();
            if now >= next_scan {
                self.check().await?;
                // Keeps scans of large trees to a twentieth of one core.
                next_scan = now + now.elapsed() * 20;
            }
        }
    }

    async fn check(&self) -> Result<()> {
        if used_bytes(self.directories.clone()).await? > self.max_bytes {
            fail!("the command exceeded the disk limit; raise it with --disk");
        }
        Ok(())
    }
}

async fn used_bytes(directories: Vec<PathBuf>) -> Result<u64> {
    blocking(move || Ok(directories.iter().map(|path| disk_usage(path)).fold(0, u64::saturating_add))).await
}

fn free_bytes(path: &Path) -> std::io::Result<u64> {
    let stats = rustix::fs::statvfs(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// The space that a build may fill on the file system of `path`.
pub(super) fn usable_bytes(path: &Path, reclaimable_bytes: u64) -> Result<u64> {
    let free = free_bytes(path)?.saturating_add(reclaimable_bytes);
    Ok(free - DISK_RESERVE_BYTES.min(free / 2))
}
