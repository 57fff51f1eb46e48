//! The containers that run beside a process's own, in its instance's network. Start at [`Sidecar`].
//!
//! A sidecar's settings are a [`ProcessSpec`], so [`AppSpec::all_processes`] brings them under every rule about
//! variables, secrets and files.

use super::variants::without_cpu_variant;
use super::{AppSpec, ProcessSpec};
use crate::command::ImageRecord;
use crate::ids::{Digest, ProcessName};
use crate::instance::{Exit, Phase};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time that a step with `once` may take, unless it has a `timeout`. A rollout's default deadline is as long.
pub const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sidecar {
    pub name: ProcessName,
    /// `None` is the release's own image. The sidecar then gets the app's variables too.
    pub image: Option<SidecarImage>,
    /// With `once`, it is a step that must succeed before each start. It has no mounts or sidecars of its own.
    pub process: ProcessSpec,
    pub mounts: Vec<SharedMount>,
    /// The names of the app's variables that it gets although it has an image of its own.
    pub inherited: Vec<String>,
    /// Whether it also runs beside jobs, release commands and one-off commands.
    pub joins_tasks: bool,
    /// Only of a step; `None` is [`DEFAULT_STEP_TIMEOUT`].
    pub timeout: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SidecarImage {
    /// As the manifest has it.
    pub name: String,
    /// `None` until a deploy has pinned it.
    pub digest: Option<Digest>,
    /// The image's manifest for each platform that it runs on.
    pub platforms: BTreeMap<String, Digest>,
}

/// A mount of the process that a sidecar has too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedMount {
    /// In the process's container.
    pub source: String,
    /// In the sidecar's container.
    pub path: String,
    pub read_only: bool,
}

/// The agent's report on one sidecar of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SidecarStatus {
    pub name: ProcessName,
    /// A step that has run is `Stopped`.
    pub phase: Phase,
    pub ready: bool,
    /// The times that it has ended by itself or was killed, after it had been ready.
    pub restarts: u32,
    /// Its exits in a row, without a healthy period between them.
    pub failures: u32,
    pub started_at: Option<Timestamp>,
    pub last_exit: Option<Exit>,
    /// The result of a failing health check, or empty.
    pub message: String,
}

impl Sidecar {
    /// Whether it gets this variable of the app.
    pub fn inherits(&self, variable: &str) -> bool {
        self.image.is_none() || self.inherited.iter().any(|name| name == variable)
    }
}

impl SidecarImage {
    pub fn named(name: String) -> Self {
        Self { name, digest: None, platforms: BTreeMap::new() }
    }

    /// The variant for `platform`, or else the image's own manifest.
    pub fn digest_for(&self, platform: &str) -> Option<&Digest> {
        self.platforms.get(without_cpu_variant(platform)).or(self.digest.as_ref())
    }

    /// The name without its tag and digest.
    pub fn repository(&self) -> &str {
        let name = self.name.split_once('@').map_or(self.name.as_str(), |(name, _)| name);
        match name.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => repository,
            _ => name,
        }
    }
}

impl ProcessSpec {
    pub fn sidecar(&self, name: &str) -> Option<&Sidecar> {
        self.sidecars.iter().find(|sidecar| sidecar.name.as_str() == name)
    }

    /// The process itself, and then each of its sidecars.
    pub fn containers(&self) -> impl Iterator<Item = &ProcessSpec> {
        std::iter::once(self).chain(self.sidecars.iter().map(|sidecar| &sidecar.process))
    }

    /// The CPU that one instance reserves, with its sidecars.
    pub fn total_cpu_milli(&self) -> u64 {
        self.peak(|it| it.cpu_milli)
    }

    /// The memory limit of one instance, with its sidecars.
    pub fn total_memory_bytes(&self) -> u64 {
        self.peak(|it| it.memory_bytes)
    }

    /// The most that an instance has of an amount at one time. Steps run one by one, and never beside the process.
    pub(super) fn peak(&self, amount: fn(&ProcessSpec) -> u64) -> u64 {
        let mut largest = amount(self);
        let mut lasting = 0u64;
        for Sidecar { process, .. } in &self.sidecars {
            if process.once {
                largest = largest.max(amount(process));
            } else {
                lasting = lasting.saturating_add(amount(process));
            }
        }
        largest.saturating_add(lasting)
    }

    /// Leaves only the sidecars that join a task.
    pub fn keep_task_sidecars(&mut self) {
        self.sidecars.retain(|sidecar| sidecar.joins_tasks);
    }
}

impl AppSpec {
    /// The images of all sidecars, with repetitions.
    pub fn sidecar_images(&self) -> impl Iterator<Item = &SidecarImage> {
        let sidecars = self.all_processes().flat_map(|process| &process.sidecars);
        sidecars.filter_map(|sidecar| sidecar.image.as_ref())
    }

    /// Every manifest of [`Self::sidecar_images`].
    pub fn sidecar_digests(&self) -> impl Iterator<Item = &Digest> {
        self.sidecar_images().flat_map(|image| {
            let variants = image.platforms.values().filter(|variant| Some(*variant) != image.digest.as_ref());
            image.digest.iter().chain(variants)
        })
    }

    /// The names of the sidecar images that have no digest yet.
    pub fn unpinned_sidecar_images(&self) -> BTreeSet<String> {
        self.sidecar_images().filter(|image| image.digest.is_none()).map(|image| image.name.clone()).collect()
    }

    pub fn pin_sidecar_image(&mut self, name: &str, record: &ImageRecord) {
        for image in self.unpinned_images_mut().filter(|image| image.name == name) {
            image.digest = Some(record.digest.clone());
            image.platforms = record.by_platform();
        }
    }

    /// Gives each unpinned sidecar image the digest that its name has in `other`.
    pub fn keep_sidecar_images(&mut self, other: &AppSpec) {
        for image in self.unpinned_images_mut() {
            if let Some(known) = other.sidecar_images().find(|known| known.name == image.name) {
                image.clone_from(known);
            }
        }
    }

    /// Visits the settings of every process, job and sidecar.
    pub fn for_each_process(&mut self, mut visit: impl FnMut(&mut ProcessSpec)) {
        let jobs = self.jobs.iter_mut().map(|job| &mut job.process);
        for process in self.processes.values_mut().chain(jobs) {
            visit(process);
            for sidecar in &mut process.sidecars {
                visit(&mut sidecar.process);
            }
        }
    }

    fn unpinned_images_mut(&mut self) -> impl Iterator<Item = &mut SidecarImage> {
        let jobs = self.jobs.iter_mut().map(|job| &mut job.process);
        let sidecars = self.processes.values_mut().chain(jobs).flat_map(|process| &mut process.sidecars);
        sidecars.filter_map(|sidecar| sidecar.image.as_mut()).filter(|image| image.digest.is_none())
    }
}

impl SidecarStatus {
    pub fn pending(name: ProcessName) -> Self {
        Self {
            name,
            phase: Phase::Pending,
            ready: false,
            restarts: 0,
            failures: 0,
            started_at: None,
            last_exit: None,
            message: String::new(),
        }
    }

    /// Also true of a step that runs.
    pub fn is_starting(&self) -> bool {
        !self.ready && matches!(self.phase, Phase::Preparing | Phase::Starting | Phase::Running)
    }

    /// One or two words, such as `ready`.
    pub fn state(&self) -> &'static str {
        match self.phase {
            _ if self.ready => "ready",
            Phase::Pending => "waiting",
            Phase::Preparing | Phase::Starting => "starting",
            Phase::Running if self.message.is_empty() => "running",
            Phase::Running => "not ready",
            Phase::Backoff => "restarting",
            Phase::Stopping => "stopping",
            Phase::Stopped if self.last_exit == Some(Exit::Code(0)) => "done",
            Phase::Stopped => "failed",
        }
    }

    /// The reason that it is not ready, if there is one.
    pub fn problem(&self) -> Option<String> {
        if self.ready || self.state() == "done" {
            None
        } else if self.message.is_empty() {
            self.last_exit.as_ref().map(ToString::to_string)
        } else {
            Some(self.message.clone())
        }
    }
}

/// The name under which a container's lines are logged: `web`, or `web.pool` for a sidecar.
pub fn log_name(process: &str, sidecar: Option<&str>) -> String {
    match sidecar {
        Some(sidecar) => format!("{process}.{sidecar}"),
        None => process.to_owned(),
    }
}

/// The process and the sidecar in a [`log_name`].
pub fn split_log_name(name: &str) -> (&str, Option<&str>) {
    match name.split_once('.') {
        Some((process, sidecar)) => (process, Some(sidecar)),
        None => (name, None),
    }
}
