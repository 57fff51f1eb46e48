//! Prepares a container's volumes and the files of its release.

use super::{Host, WithheldVolumes};
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::files::DIRECTORY;
use nodectl_model::app::volume::{Source, VolumeRecord};
use nodectl_model::ids::Digest;
use nodectl_model::project::Assignment;
use nodectl_runtime::{Mount, MountSource};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Docker's default: writable by any user in the container.
const TMPFS_MODE: u32 = 0o1777;

impl Host {
    /// Prepares an instance's mounts. Its volume directories are not removed while the guard lives.
    pub(super) fn claim_volumes(
        &self,
        assignment: &Assignment,
    ) -> Result<(Vec<Mount>, MountReservation), String> {
        let mut guard = MountReservation::new(&self.mounting);
        let mut mounts = Vec::new();
        let process = assignment.process().ok_or("its process is not defined in its release")?;
        if process.has_volumes() {
            crate::volumes::check_present(&self.volumes, assignment)?;
        }

        for mount in &process.mounts {
            let source = match &mount.source {
                Source::Host { path } => MountSource::Host { path: path.into() },
                Source::Tmpfs { size_bytes } => {
                    MountSource::Tmpfs { size_bytes: *size_bytes, mode: TMPFS_MODE }
                }
                Source::Volume { name, .. } | Source::Shared { name, .. } => {
                    let record = assignment.volumes.iter().find(|record| record.key.name == *name);
                    // The record is created with the instance, so it is missing only if the volume was
                    // removed.
                    let record = record.ok_or_else(|| format!("its volume {name} was removed"))?;
                    guard.add(self.volumes.folder(&record.key));
                    self.pauses.note_mount();
                    let folder = match process.container.guest {
                        // Only the volume's instances decide whether it is shared.
                        Some(_) => crate::volumes::prepare(&self.volumes, record, assignment.incarnation)?,
                        None => self.prepare_volume(record, assignment.incarnation, mount.is_shared())?,
                    };
                    MountSource::Volume { folder }
                }
            };

            mounts.push(Mount { path: mount.path.clone(), read_only: mount.read_only, source });
        }

        if let Some(guest) = &process.container.guest {
            if guest.is_refused() {
                return Err(guest.refusal.clone());
            }
            guard.withheld = WithheldVolumes::create(self.volumes.data_dir(), guest, &mut mounts)
                .map_err(|error| format!("could not create the stand-in for a volume: {error}"))?;
        }

        Ok((mounts, guard))
    }

    /// Returns the directory to mount. A volume changes between one writer and several only while it is unused.
    fn prepare_volume(
        &self,
        record: &VolumeRecord,
        incarnation: u64,
        is_shared: bool,
    ) -> Result<PathBuf, String> {
        let key = &record.key;
        let _one_at_a_time = is_shared.then(|| self.sharing.lock().expect("no panic while it is held"));
        if self.volumes.is_shared(key) != is_shared
            && let Some(user) = self.volume_users(std::slice::from_ref(key)).pop()
        {
            return Err(format!(
                "its volume {key} is still mounted by {}, and only one of the two shares it; it can start once \
                 that container has stopped",
                user.name()
            ));
        }

        let dir = crate::volumes::prepare(&self.volumes, record, incarnation)?;
        let marked = self.volumes.set_shared(key, is_shared);
        marked.map(|()| dir).map_err(|error| format!("its volume {key} cannot be used: {error}"))
    }

    /// Fetches the image unless this node has it. The pin keeps a fetched one.
    pub(super) async fn bring_image(&self, digest: &Digest) -> Result<Option<nodectl_images::Pin>, String> {
        match &self.source {
            Some(source) if !self.images.contains(digest) => tokio::select! {
                brought = source.bring(digest) => brought.map(Some),
                () = self.closing.cancelled() => Err("its node is stopping".into()),
            },
            _ => Ok(None),
        }
    }

    /// Returns the layer with the release's files, and a pin that keeps it; `None` if the process mounts none.
    pub(super) async fn unpack_files(
        &self,
        assignment: &Assignment,
        process: &ProcessSpec,
    ) -> Result<Option<(PathBuf, nodectl_images::Pin)>, String> {
        if process.container.files.is_empty() {
            return Ok(None);
        }
        let digest = assignment.release.spec.stored_files.clone().ok_or("its release has no stored files")?;
        let unavailable = |cause: String| format!("its files are unavailable: {cause}");
        let _fetched = self.bring_image(&digest).await.map_err(unavailable)?;

        let images = self.images.clone();
        let unpacked = tokio::task::spawn_blocking(move || {
            let pin = images.pin(&digest)?;
            Ok::<_, nodectl_images::Error>((images.unpack(&digest)?, pin))
        });
        let unpacked = unpacked.await.map_err(|error| error.to_string())?;
        let (layers, pin) = unpacked.map_err(|error| unavailable(error.to_string()))?;

        let layer = layers.into_iter().next().ok_or("its stored files are empty")?;
        Ok(Some((layer, pin)))
    }
}

/// The mounts of the process's files, which are in `layer`.
pub(super) fn file_mounts(process: &ProcessSpec, layer: &Path) -> Vec<Mount> {
    let is_seed = |path: &str| process.mounts.iter().any(|mount| mount.path == path);
    let mounts = process.container.files.iter().map(|file| Mount {
        path: file.path.clone(),
        // The runtime keeps a volume in sync with a seed that is read-only.
        read_only: if is_seed(&file.path) { file.sync } else { file.read_only },
        source: MountSource::Host { path: layer.join(DIRECTORY).join(file.entry_name()) },
    });
    mounts.collect()
}

pub(super) fn is_at(mount: &Mount, dir: &Path) -> bool {
    matches!(&mount.source, MountSource::Volume { folder: of } if of == dir)
}

/// Volumes that a start is about to mount.
pub(super) struct MountReservation {
    pub dirs: Vec<PathBuf>,
    pub mounting: Arc<Mutex<Vec<PathBuf>>>,
    /// Keeps the release's files for a task, since no instance on this node may need them.
    pub files: Option<nodectl_images::Pin>,
    pub withheld: WithheldVolumes,
}

impl MountReservation {
    pub fn new(mounting: &Arc<Mutex<Vec<PathBuf>>>) -> Self {
        Self {
            dirs: Vec::new(),
            mounting: mounting.clone(),
            files: None,
            withheld: WithheldVolumes::default(),
        }
    }

    pub fn add(&mut self, dir: PathBuf) {
        self.mounting.lock().expect("no panic while it is held").push(dir.clone());
        self.dirs.push(dir);
    }
}

impl Drop for MountReservation {
    fn drop(&mut self) {
        drop(self.files.take());
        let mut mounting = self.mounting.lock().expect("no panic while it is held");
        for dir in &self.dirs {
            if let Some(at) = mounting.iter().position(|of| of == dir) {
                mounting.swap_remove(at);
            }
        }
    }
}
