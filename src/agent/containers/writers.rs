//! Pauses and stops the containers that are filling the disk. `crate::disk` decides which.

use super::{Host, WatchedContainer};
use crate::Containers;
use crate::disk::{SharedStatus, Status};
use nodectl_base::background;
use nodectl_model::ids::InstanceId;
use nodectl_runtime::Container;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Covers the draining of requests and the usual grace period.
const STOP_TIME_MAX: Duration = Duration::from_secs(120);
const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);

/// The measures that the disk floor has taken against one container.
#[derive(Default)]
pub(super) struct Restraint(Mutex<Restrained>);

#[derive(Default)]
pub(super) struct Restrained {
    /// Replaces the results of health checks during the pause.
    pub pause_reason: Option<String>,
    /// Replaces the container's exit status.
    pub stop_reason: Option<String>,
    /// The end of its last pause at the floor.
    resumed_at: Option<Instant>,
}

impl Restraint {
    pub fn lock(&self) -> MutexGuard<'_, Restrained> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn resume(&self, container: &Container) {
        container.release();
        let mut restrained = self.lock();
        if restrained.pause_reason.take().is_some() {
            restrained.resumed_at = Some(Instant::now());
        }
    }

    /// Whether the floor stopped the container, or held it until its stop began.
    pub fn has_filled_disk(&self) -> bool {
        let restrained = self.lock();
        restrained.stop_reason.is_some()
            || restrained.resumed_at.is_some_and(|at| at.elapsed() < STOP_TIME_MAX)
    }
}

impl Host {
    pub fn disk_status(&self) -> Status {
        self.disk.lock().clone()
    }

    /// The last known size of an instance's writable layer and volumes.
    pub fn disk_bytes(&self, instance: InstanceId) -> Option<u64> {
        self.disk.lock().charges.get(&instance).map(|charge| charge.layer_bytes + charge.volume_bytes)
    }

    pub(crate) fn disk(&self) -> &SharedStatus {
        &self.disk
    }

    /// Deletes the images and caches that the node's disk budget allows.
    pub(crate) async fn reclaim_disk_space(&self) {
        let images = self.images.clone();
        _ = tokio::task::spawn_blocking(move || images.make_room(0)).await;
    }

    /// The pause outlasts the node process, since the writer would otherwise fill the disk during a restart.
    pub(crate) async fn pause_writer(&self, container: &Container) -> io::Result<()> {
        let _turn = tokio::time::timeout(FREEZE_TIMEOUT, self.pauses.turn.lock()).await?;
        let mut all = self.sidecars_of(container.instance());
        all.push(container.clone());
        tokio::task::spawn_blocking(move || all.iter().try_for_each(|it| it.hold(FREEZE_TIMEOUT))).await?
    }

    pub(crate) fn explain_pause(&self, instance: InstanceId, reason: String) {
        if let Some(watched) = self.newest(instance) {
            watched.restraint.lock().pause_reason = Some(reason);
        }
    }

    pub(crate) fn is_writer_paused(&self, instance: InstanceId) -> bool {
        self.running(instance).is_some_and(|container| container.is_held())
    }

    /// Whether a container that the floor has stopped has yet to be removed.
    pub(crate) fn is_writer_stopping(&self, instance: InstanceId) -> bool {
        self.newest(instance).is_some_and(|watched| watched.restraint.lock().stop_reason.is_some())
    }

    pub(super) fn pause_reason(&self, instance: InstanceId) -> Option<String> {
        self.newest(instance)?.restraint.lock().pause_reason.clone()
    }

    pub(crate) fn resume_writer(&self, instance: InstanceId) {
        self.sidecars_of(instance).iter().for_each(Container::release);
        if let Some(watched) = self.newest(instance) {
            watched.restraint.resume(&watched.container);
        }
    }

    /// Stops the sidecars of an instance that is between two attempts.
    pub(crate) fn stop_writing_sidecars(&self, instance: InstanceId) {
        let host = self.clone();
        background::spawn(async move { host.stop_sidecars(instance).await });
    }

    /// Does not wait for the stop, because another writer may be next.
    pub(crate) fn stop_writer(&self, instance: InstanceId, reason: String, grace: Duration) {
        let Some(watched) = self.newest(instance) else { return };
        watched.execs.explain_end(format!("was stopped ({reason})"));
        watched.restraint.lock().stop_reason = Some(reason);
        background::spawn(async move { watched.stop(None, Some(grace)).await });
    }

    pub(super) fn newest(&self, instance: InstanceId) -> Option<WatchedContainer> {
        self.get(instance, self.running(instance)?.attempt())
    }
}
