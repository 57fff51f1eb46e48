//! Keeps volumes still for the last step of a backup, and remembers the pauses for health checks.

use super::{Host, is_at};
use crate::redact::hide;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::ids::InstanceId;
use nodectl_runtime::pause::Paused;
use nodectl_runtime::{Container, State};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Longer than any health check.
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);
/// A container whose image is unpacked starts well within this.
const START_PATIENCE: Duration = Duration::from_secs(3);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Pauses {
    /// One pause at a time, so that none thaws the container of another.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
    /// The end of each instance's latest pause, which is in the future while it lasts.
    ends: Mutex<BTreeMap<InstanceId, Instant>>,
    /// Counts the volumes that starts have claimed.
    mounts: AtomicU64,
}

impl Pauses {
    /// Call after the volume is reserved, and before its container starts.
    pub(super) fn note_mount(&self) {
        self.mounts.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn end(&self, instance: InstanceId) -> Option<Instant> {
        self.ends.lock().expect("no panic while it is held").get(&instance).copied()
    }

    fn set_end(&self, instance: InstanceId, end: Instant) {
        let mut ends = self.ends.lock().expect("no panic while it is held");
        ends.retain(|_, end| end.elapsed() < REMEMBERED_FOR);
        ends.insert(instance, end);
    }
}

/// A time in which nothing should write to some volumes. Dropping it ends the pause.
pub struct VolumePause {
    /// The containers that have the volumes.
    frozen: Vec<(Container, Paused)>,
    /// Another container can mount them beside those.
    is_shared: bool,
    pauses: Arc<Pauses>,
    mounts_before: u64,
    _turn: Option<tokio::sync::OwnedMutexGuard<()>>,
}

impl VolumePause {
    /// The frozen processes, and the time that freezing them took; `None` if no container has the volumes.
    pub fn frozen(&self) -> Option<(Vec<i32>, Duration)> {
        let paused = || self.frozen.iter().map(|(_, paused)| paused);
        let elapsed: Duration = paused().map(|paused| paused.elapsed).sum();
        (!self.frozen.is_empty()).then(|| (paused().flat_map(Paused::pids).collect(), elapsed))
    }

    /// Ends the pause. Returns whether nothing could write to the volumes during it.
    pub async fn resume(mut self) -> bool {
        let has_one_writer = !self.frozen.is_empty() && !self.is_shared;
        let mut was_still = has_one_writer || self.pauses.mounts.load(Ordering::SeqCst) == self.mounts_before;

        for (container, paused) in std::mem::take(&mut self.frozen) {
            let was_frozen = paused.resume().await;
            self.pauses.set_end(container.instance(), Instant::now());
            // Once it has ended, a successor may have the volumes.
            was_still &= was_frozen && container.state() == State::Running;
        }
        was_still
    }
}

impl Host {
    /// The instances that mount one of the volumes, without a release command.
    pub fn volume_users(&self, keys: &[VolumeKey]) -> Vec<Container> {
        let mut users = self.volume_writers(keys);
        users.retain(|container| !container.is_guest() && !is_sidecar(container));
        users
    }

    /// The instances, guests and sidecars that mount one of the volumes.
    pub fn volume_writers(&self, keys: &[VolumeKey]) -> Vec<Container> {
        let dirs: Vec<_> = keys.iter().map(|key| self.volumes.folder(key)).collect();
        let mut writers = self.guests.lock().expect("no panic while it is held").clone();
        writers.extend(self.all_groups().iter().flat_map(|group| group.containers()));
        let running = self.running.lock().expect("no panic while it is held");
        writers.extend(running.values().map(|watched| watched.container.clone()));
        writers.retain(|container| dirs.iter().any(|dir| has_mounted(container, dir)));
        writers
    }

    /// Freezes the containers that mount the volumes, each for at most `limit`.
    ///
    /// # Errors
    /// A user-facing reason.
    pub async fn pause_volumes(&self, keys: &[VolumeKey], limit: Duration) -> Result<VolumePause, String> {
        let turn = self.pauses.turn.clone().lock_owned().await;
        // No guest starts now, but a job may be due at the same time as the backup.
        let deadline = Instant::now() + START_PATIENCE;
        while self.is_mounting(keys) && Instant::now() < deadline {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }

        let mounts_before = self.pauses.mounts.load(Ordering::SeqCst);
        let is_shared = keys.iter().any(|key| self.volumes.is_shared(key));
        let mut pause = VolumePause {
            frozen: Vec::new(),
            is_shared,
            pauses: self.pauses.clone(),
            mounts_before,
            _turn: None,
        };

        // In this order: a start adds its container to `running` before it releases its reservation.
        if self.is_mounting(keys) {
            return Err("it is starting".into());
        }
        let users = self.volume_writers(keys);
        if users.iter().any(|user| self.is_writer_paused(user.instance())) {
            return Err("it is paused, because it was filling the disk".into());
        }
        // The volumes of a project have several users, and those of a stopped service can get one at any time.
        let counts: Vec<usize> =
            keys.iter().map(|key| self.volume_users(std::slice::from_ref(key)).len()).collect();
        pause.is_shared |= counts.contains(&0);
        if counts.iter().any(|count| *count > 1) && !is_shared {
            return Err("several instances use the volumes".into());
        }

        pause._turn = (!users.is_empty()).then_some(turn);
        for container in users {
            let instance = container.instance();
            self.pauses.set_end(instance, Instant::now() + limit);
            let paused = match container.pause(limit).await {
                Err(_) if (container.is_guest() || is_sidecar(&container)) && container.pids().is_empty() => {
                    continue;
                }
                paused => paused.map_err(|error| error.to_string())?,
            };
            self.pauses.set_end(instance, Instant::now() + limit);
            pause.frozen.push((container, paused));
        }

        Ok(pause)
    }

    /// Removes the instance's secrets from its output; returns nothing if they cannot be determined.
    pub fn hide_secrets(&self, instance: InstanceId, lines: Vec<String>) -> Vec<String> {
        match &self.secrets {
            Some(secrets) => secrets.of(instance).map(|given| hide(lines, &given)).unwrap_or_default(),
            None => lines,
        }
    }

    fn is_mounting(&self, keys: &[VolumeKey]) -> bool {
        // A task keeps its reservation while its container runs.
        let guests = self.guests.lock().expect("no panic while it is held");
        let mounting = self.mounting.lock().expect("no panic while it is held");
        keys.iter().map(|key| self.volumes.folder(key)).any(|dir| {
            let started = guests.iter().filter(|guest| has_mounted(guest, &dir)).count();
            mounting.iter().filter(|reserved| **reserved == dir).count() > started
        })
    }
}

fn is_sidecar(container: &Container) -> bool {
    container.attempt() >= nodectl_runtime::group::FIRST_SIDECAR_ATTEMPT
}

fn has_mounted(container: &Container, dir: &Path) -> bool {
    container.mounts().iter().any(|mount| is_at(mount, dir))
}
