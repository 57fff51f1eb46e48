//! Named local volumes: mounts and the location of each slot's data. A slot with a volume stays on
//! its node: the record is made when the slot is first placed, outlives its instances, and is
//! removed only by name.

pub mod copies;
pub mod layer_files;
pub(crate) mod separate_volumes;
pub(super) mod shared_volumes;
pub mod standby;
pub mod trash;

use crate::ids::{AppKey, AppName, NodeId, ProcessName};
use crate::instance::{Exit, Instance, Phase};
use crate::time::Timestamp;
use std::fmt;

/// The slot in the key of a shared volume.
pub const SHARED_SLOT: u32 = 1;

/// Something that is mounted into the instances of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// Inside the container, absolute.
    pub path: String,
    pub read_only: bool,
    pub source: Source,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A persistent directory on the node's disk, one per slot.
    Volume {
        name: String,
        /// The disk space reserved on the node; `None` reserves nothing.
        size_bytes: Option<u64>,
        /// The manifest has `shared = false`, which allows several instances behind an HTTP route.
        is_separate: bool,
    },
    /// A persistent directory that all slots, and all processes that ask for it, mount together.
    Shared {
        name: String,
        /// The app in the volume's key; `None` is this app. A deploy fills it in.
        owner: Option<AppName>,
    },
    /// Backed by the instance's memory, and lost when it stops.
    Tmpfs { size_bytes: u64 },
    /// A path on the node, which must be on that node's allow-list.
    Host { path: String },
}

impl Mount {
    /// The volume's name, if the mount is a persistent volume with one writer.
    pub fn volume(&self) -> Option<&str> {
        match &self.source {
            Source::Volume { name, .. } => Some(name),
            Source::Shared { .. } | Source::Tmpfs { .. } | Source::Host { .. } => None,
        }
    }
}

impl Mount {
    /// The volume's name, if the mount is a persistent volume, shared or not.
    pub fn volume_name(&self) -> Option<&str> {
        match &self.source {
            Source::Volume { name, .. } | Source::Shared { name, .. } => Some(name),
            Source::Tmpfs { .. } | Source::Host { .. } => None,
        }
    }

    pub fn is_shared(&self) -> bool {
        matches!(self.source, Source::Shared { .. })
    }

    /// The volume that an instance in `slot` of `app` mounts here.
    pub fn volume_key(&self, app: &AppKey, slot: u32) -> Option<VolumeKey> {
        let (owner, name, slot) = self.locate(app, slot)?;
        let app = AppKey { tenant: app.tenant.clone(), app: owner.clone() };
        Some(VolumeKey { app, name: name.to_owned(), slot })
    }

    /// Whether [`Self::volume_key`] is `key`.
    pub fn is_of(&self, app: &AppKey, slot: u32, key: &VolumeKey) -> bool {
        app.tenant == key.app.tenant
            && self.locate(app, slot) == Some((&key.app.app, key.name.as_str(), key.slot))
    }

    fn locate<'a>(&'a self, app: &'a AppKey, slot: u32) -> Option<(&'a AppName, &'a str, u32)> {
        match &self.source {
            Source::Volume { name, .. } => Some((&app.app, name.as_str(), slot)),
            Source::Shared { name, owner } => {
                Some((owner.as_ref().unwrap_or(&app.app), name.as_str(), SHARED_SLOT))
            }
            Source::Tmpfs { .. } | Source::Host { .. } => None,
        }
    }
}

/// Whether copies of a volume keep this extended attribute. The others, such as `security.selinux` and
/// `trusted.*`, belong to the host, and no container can set them.
pub fn is_copied_attribute(name: &[u8]) -> bool {
    name.starts_with(b"user.")
        || matches!(name, b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default")
}

/// A volume's name in the cluster: within an app, a name belongs to one process unless it is shared.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct VolumeKey {
    pub app: AppKey,
    pub name: String,
    pub slot: u32,
}

impl fmt::Display for VolumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}.{}", self.app, self.name, self.slot)
    }
}

/// The location of a volume's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeRecord {
    pub key: VolumeKey,
    pub process: ProcessName,
    pub node: NodeId,
    pub created_at: Timestamp,
    pub modified: u64,
    /// The earlier names of its app, oldest first, each with the record's `modified` under that name.
    pub former_apps: Vec<(AppName, u64)>,
}

impl VolumeRecord {
    /// The record as it was before each rename of its app, oldest first. Its node may still have it so.
    pub fn former_records(&self) -> impl Iterator<Item = VolumeRecord> {
        self.former_apps.iter().map(|(app, modified)| {
            let mut record = VolumeRecord { modified: *modified, former_apps: Vec::new(), ..self.clone() };
            record.key.app.app = app.clone();
            record
        })
    }

    /// Whether the volume was created for `instance`, which has not started yet, so that it has no data.
    pub fn awaits_first_start(&self, instance: &Instance) -> bool {
        let observed = &instance.observed;
        instance.created_at == self.created_at
            && observed.last_exit.is_none()
            && matches!(observed.phase, Phase::Pending | Phase::Preparing)
    }

    /// Whether `instance` reports that it cannot start because this volume's data is absent.
    pub fn is_reported_missing(&self, instance: &Instance) -> bool {
        start_failure(instance).is_some_and(|reason| reason.contains(&missing_message(&self.key)))
    }
}

/// Part of the start failure of an instance whose volume is missing. Servers derive the `volume-missing`
/// condition from it, which therefore needs no feature level. Keep the wording.
pub fn missing_message(key: &VolumeKey) -> String {
    format!("volume {key} is missing from its node's disk")
}

/// The reason that an instance is waiting for another attempt, if it could not start.
pub(crate) fn start_failure(instance: &Instance) -> Option<&str> {
    match (&instance.observed.last_exit, instance.observed.phase) {
        (Some(Exit::StartFailed(reason)), Phase::Backoff | Phase::Preparing) => Some(reason),
        _ => None,
    }
}
