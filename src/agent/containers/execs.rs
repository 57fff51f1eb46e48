//! Follows the commands that users run in a container. They postpone a restart for a hang, and learn why the
//! container has ended.

use super::{Host, WatchedContainer, exit_of};
use crate::Activity;
use crate::disk::writers::written_by;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::Desired;
use nodectl_runtime::Container;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The status of a command whose container has ended: the kernel sends it SIGKILL.
const KILLED: i32 = 128 + libc::SIGKILL;
/// The container's exit is reported just after the command's.
const EXIT_DELAY_MAX: Duration = Duration::from_secs(2);

/// The commands of one container.
#[derive(Default)]
pub(super) struct Execs {
    running: AtomicUsize,
    ended: AtomicU64,
    /// Completes the sentence "the instance …".
    end_reason: OnceLock<String>,
}

impl Execs {
    /// Call before the node ends the container. The first reason counts.
    pub fn explain_end(&self, reason: String) {
        _ = self.end_reason.set(reason);
    }
}

/// A user's command. It counts as running until this is dropped.
pub struct Exec {
    container: Container,
    execs: Arc<Execs>,
}

impl Exec {
    pub fn container(&self) -> &Container {
        &self.container
    }

    /// The message for a command that has ended with `status` because its instance did.
    pub async fn interruption(&self, status: i32) -> Option<String> {
        let reason = match self.execs.end_reason.get() {
            Some(reason) if status != 0 => reason.clone(),
            _ if status == KILLED => {
                let exit = tokio::time::timeout(EXIT_DELAY_MAX, self.container.wait()).await.ok()?;
                format!("has ended ({})", exit_of(exit))
            }
            _ => return None,
        };
        Some(format!("the command was interrupted, because {} {reason}", self.container.name()))
    }
}

impl Drop for Exec {
    fn drop(&mut self) {
        self.execs.running.fetch_sub(1, Ordering::Relaxed);
        self.execs.ended.fetch_add(1, Ordering::Relaxed);
    }
}

impl Host {
    /// `None` if the instance, or its `sidecar`, does not run.
    pub fn begin_exec(&self, instance: InstanceId, sidecar: Option<&str>) -> Option<Exec> {
        let (container, execs) = match sidecar {
            Some(name) => (self.group(instance)?.container_of(name)?, Arc::<Execs>::default()),
            None => self.newest(instance).map(|watched| (watched.container, watched.execs))?,
        };
        execs.running.fetch_add(1, Ordering::Relaxed);
        Some(Exec { container, execs })
    }

    /// A number that changes when the instance writes to a disk or restarts, and with each command, whose counters
    /// end with it.
    pub(crate) fn write_mark(&self, instance: InstanceId) -> u64 {
        self.newest(instance).map_or(0, |WatchedContainer { container, execs, .. }| {
            written_by(&container).disk_bytes
                + self.sidecars_of(instance).iter().map(|it| written_by(it).disk_bytes).sum::<u64>()
                + execs.ended.load(Ordering::Relaxed)
                + u64::from(container.attempt())
        })
    }

    pub(super) fn activity_of(&self, watched: &WatchedContainer) -> Activity {
        let container = &watched.container;
        let written = written_by(container);
        let log_dir = self.runtime.log_dir(container.name());
        Activity {
            has_exec: watched.execs.running.load(Ordering::Relaxed) > 0,
            cpu: Duration::from_micros(container.cpu_us().unwrap_or(0)),
            output_bytes: written.output_bytes,
            disk_bytes: written.disk_bytes,
            logged_at: log_dir
                .and_then(|dir| nodectl_runtime::logs::reader::last_write(&dir, container.key())),
        }
    }

    /// The cluster's reason for a planned stop.
    pub(super) fn describe_stop(&self, id: InstanceId) -> String {
        let cause = self.views.get().and_then(|views| {
            let view = views.borrow();
            let instance = &view.instances.iter().find(|it| it.instance.id == id)?.instance;
            (instance.desired == Desired::Stop).then(|| format!(" ({})", instance.cause.reason))
        });
        format!("was stopped{}", cause.unwrap_or_default())
    }
}
