//! The writable layers of containers that have ended. `agent::layers` decides which to keep, and for how long.
//!
//! ```text
//!  DATA/scratch/CONTAINER/upper/   the layer of a container that runs
//!                         origin   its `Origin`, once it is ready
//!                         paused   exists from a pause at the disk floor until there is space
//!  DATA/trash/MS/files/            a kept layer, with unshifted ids
//!                record            its `Kept`
//! ```
//! A layer enters the trash by a rename, and so needs no space. All operations block.

mod tree;

pub(crate) use tree::remove_whiteouts;

use crate::rootfs::layer_files::path_in_root;
use crate::rootfs::mounts::{CONTENT, INHERITED};
use crate::rootfs::remove::remove_all;
use crate::{Container, Mount};
use nodectl_model::app::volume::layer_files::{KeptLayer, LayerFiles, is_within};
use nodectl_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const TRASH: &str = "trash";
const FILES: &str = "files";
const RECORD: &str = "record";
const ORIGIN: &str = "origin";
const PAUSED: &str = "paused";

/// The facts about a container that are needed to judge its layer, even after a reboot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Origin {
    pub instance: u64,
    pub attempt: u32,
    pub ready_at: Timestamp,
    pub id_base: Option<u32>,
    pub working_dir: PathBuf,
    pub image_layers: Vec<PathBuf>,
    /// The process's `disposable` paths.
    pub disposable: Vec<String>,
    /// The paths of the image's `VOLUME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_volumes: Vec<String>,
    /// The writable `files` of the release: each path in the container, with the one that layers have for it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mounted_files: BTreeMap<PathBuf, PathBuf>,
}

impl Origin {
    /// `None` if the container of the writable layer was never ready, or the record is damaged.
    pub fn of(layer: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(layer.with_file_name(ORIGIN)).ok()?).ok()
    }

    /// Records the origin of the container's layer, unless it has one.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn record(container: &Container, ready_at: Timestamp, disposable: &[String]) -> io::Result<()> {
        let layer = container.writable_layer();
        let config = container.config();
        let is_seed = |mount: &Mount| config.mounts.iter().filter(|it| it.path == mount.path).count() > 1;
        let mut mounted_files = BTreeMap::new();
        for mount in config.mounts.iter().filter(|mount| !mount.read_only && !is_seed(mount)) {
            if let Some(stored) = path_in_root(mount, &config.layers) {
                mounted_files.insert(PathBuf::from(&mount.path), Path::new("/").join(stored));
            }
        }

        // The records of earlier versions lack these fields.
        let recorded = Self::of(&layer);
        let is_complete = |it: &Self| it.image_volumes == config.volumes && it.mounted_files == mounted_files;
        if !layer.exists() || recorded.as_ref().is_some_and(is_complete) {
            return Ok(());
        }

        let origin = Self {
            instance: config.instance,
            attempt: config.attempt,
            ready_at: recorded.map_or(ready_at, |it| it.ready_at),
            id_base: config.id_base,
            working_dir: PathBuf::from(&config.cwd),
            image_layers: config.layers.clone(),
            disposable: disposable.to_vec(),
            image_volumes: config.volumes.clone(),
            mounted_files,
        };
        let path = layer.with_file_name(ORIGIN);
        let temporary = path.with_extension("new");
        fs::write(&temporary, serde_json::to_vec(&origin)?)?;
        fs::rename(temporary, path)
    }

    /// The path that layers have for `path` of the container.
    pub fn stored_path(&self, path: &Path) -> PathBuf {
        let innermost = self.mounted_files.iter().rev().find_map(|(mounted, stored)| {
            Some(stored.components().chain(path.strip_prefix(mounted).ok()?.components()).collect())
        });
        innermost.unwrap_or_else(|| path.to_owned())
    }

    /// Moves the writes to the release's `files` to their paths in the container, where an export or a new volume
    /// finds them. Call once the container has ended.
    pub fn unmount_files(&self, layer: &Path) {
        for (mounted, stored) in &self.mounted_files {
            if let Err(error) = tree::move_within(layer, stored, mounted) {
                tracing::warn!(%error, path = %mounted.display(), "could not move mounted files in a layer");
            }
        }
    }
}

/// Whether the writable layer has the mark of [`set_paused`], which outlasts its container and a reboot.
pub fn was_paused(layer: &Path) -> bool {
    layer.with_file_name(PAUSED).exists()
}

/// # Errors
/// Disk I/O fails.
pub fn set_paused(layer: &Path, is_paused: bool) -> io::Result<()> {
    let mark = layer.with_file_name(PAUSED);
    if is_paused { fs::write(mark, "") } else { remove_all(&mark) }
}

/// A layer in the trash.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Kept {
    /// The instance that reports it: its own, or the last one whose volume took files from it.
    pub instance: u64,
    pub layer: KeptLayer,
}

/// The kept layers of one data directory.
pub struct LayerTrash {
    root: PathBuf,
    index: Mutex<BTreeMap<Timestamp, Kept>>,
    /// Held while directories change. The index stays readable meanwhile.
    changing: Mutex<()>,
}

impl LayerTrash {
    pub fn open(data_dir: &Path) -> Self {
        let root = data_dir.join(TRASH);
        let read = |entry: fs::DirEntry| {
            let kept: Kept = serde_json::from_slice(&fs::read(entry.path().join(RECORD)).ok()?).ok()?;
            entry.path().join(FILES).exists().then_some((kept.layer.kept_at, kept))
        };
        let index = fs::read_dir(&root).into_iter().flatten().flatten().filter_map(read).collect();
        Self { root, index: Mutex::new(index), changing: Mutex::default() }
    }

    /// The directory with the files of a kept layer.
    pub fn files(data_dir: &Path, kept_at: Timestamp) -> PathBuf {
        data_dir.join(TRASH).join(kept_at.unix_ms.to_string()).join(FILES)
    }

    pub fn data_dir(&self) -> &Path {
        self.root.parent().expect("it was joined to the data directory")
    }

    /// Oldest first.
    pub fn list(&self) -> Vec<Kept> {
        lock(&self.index).values().cloned().collect()
    }

    /// Moves the writable layer of a container that has ended to the trash.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn add(&self, layer: &Path, origin: &Origin, files: LayerFiles, now: Timestamp) -> io::Result<()> {
        tree::prepare(layer, origin.id_base);

        let _changing = lock(&self.changing);
        let last = lock(&self.index).keys().next_back().copied().unwrap_or_default();
        let kept_at = now.max(last.saturating_add(Duration::from_millis(1)));
        let kept = Kept { instance: origin.instance, layer: KeptLayer { kept_at, files } };

        let directory = self.directory(kept_at);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        self.write_record(&kept)?;
        fs::rename(layer, directory.join(FILES))?;
        lock(&self.index).insert(kept_at, kept);
        Ok(())
    }

    /// Moves `path` of a kept layer into the directory of a volume of `heir`, unless that has content. The first
    /// mount adds the image's files. Returns whether it moved anything.
    ///
    /// # Errors
    /// Disk I/O fails. The files are then in the layer or in the volume, and the call can be repeated.
    pub fn move_to_volume(
        &self,
        kept_at: Timestamp,
        path: &str,
        volume: &Path,
        heir: u64,
    ) -> io::Result<bool> {
        let _changing = lock(&self.changing);
        let Some(mut kept) = lock(&self.index).get(&kept_at).cloned() else { return Ok(false) };
        if volume.join(CONTENT).try_exists()?
            || volume.join(INHERITED).try_exists()?
            || !tree::move_directory(&self.directory(kept_at).join(FILES), path, &volume.join(INHERITED))?
        {
            return Ok(false);
        }

        kept.instance = heir;
        let files = &mut kept.layer.files;
        files.paths.retain(|it| !is_within(&it.path, &[path]));
        files.is_used &= !files.paths.is_empty();
        lock(&self.index).insert(kept_at, kept.clone());
        self.write_record(&kept).map(|()| true)
    }

    /// Deletes the layers for which `is_unwanted` holds, and the remains of interrupted changes.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn remove(&self, is_unwanted: impl Fn(&Kept) -> bool) -> io::Result<()> {
        let mut unlisted = Vec::new();
        {
            let _changing = lock(&self.changing);
            let mut index = lock(&self.index);
            index.retain(|_, kept| !is_unwanted(kept));
            for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
                if index.keys().all(|kept_at| self.directory(*kept_at) != entry.path()) {
                    unlisted.push(entry.path());
                }
            }
        }

        // The record goes first, so that a partly deleted layer is never listed again.
        unlisted.iter().try_for_each(|directory| {
            remove_all(&directory.join(RECORD)).and_then(|()| remove_all(directory))
        })
    }

    fn directory(&self, kept_at: Timestamp) -> PathBuf {
        self.root.join(kept_at.unix_ms.to_string())
    }

    /// Not synced: neither are the files of a layer.
    fn write_record(&self, kept: &Kept) -> io::Result<()> {
        let record = self.directory(kept.layer.kept_at).join(RECORD);
        let partial = record.with_extension("new");
        fs::write(&partial, serde_json::to_vec(kept)?)?;
        fs::rename(partial, record)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::volume::layer_files::DataPath;

    const NOW: Timestamp = Timestamp::from_unix_ms(5000);

    /// Keeps a layer with `/app/uploads/a`, `/app/big.log` and a link `/app/link` to `outside`.
    fn keep(data_dir: &Path) -> LayerTrash {
        let layer = data_dir.join("upper");
        fs::create_dir_all(layer.join("app/uploads")).unwrap();
        fs::create_dir_all(data_dir.join("outside/inner")).unwrap();
        fs::create_dir_all(data_dir.join("volume")).unwrap();
        fs::write(layer.join("app/uploads/a"), "photo").unwrap();
        fs::write(layer.join("app/big.log"), "lines").unwrap();
        std::os::unix::fs::symlink(data_dir.join("outside"), layer.join("app/link")).unwrap();

        let paths = vec![DataPath { path: "/app/uploads".into(), directory: None }];
        let files = LayerFiles { paths, bytes: 5, is_used: true, ..LayerFiles::default() };
        LayerTrash::open(data_dir).add(&layer, &Origin::default(), files, NOW).unwrap();
        LayerTrash::open(data_dir)
    }

    #[test]
    fn directory_moves_to_a_volume_once_and_never_through_a_link() {
        let data_dir = tempfile::tempdir().unwrap();
        let trash = keep(data_dir.path());
        let volume = data_dir.path().join("volume");
        let moved = ["/app/link", "/app/link/inner", "/app/big.log", "/absent/x", "/app/uploads", "/app"]
            .map(|path| trash.move_to_volume(NOW, path, &volume, 7).unwrap());

        assert_eq!(moved, [false, false, false, false, true, false]);
        assert_eq!(fs::read_to_string(volume.join("inherited/a")).unwrap(), "photo");
        let [kept] = &LayerTrash::open(data_dir.path()).list()[..] else { panic!("one layer") };
        assert_eq!((kept.instance, kept.layer.files.paths.len()), (7, 0));
    }

    #[test]
    fn layer_is_deleted_without_following_its_links() {
        let data_dir = tempfile::tempdir().unwrap();
        let trash = keep(data_dir.path());
        let files = data_dir.path().join("trash/5000/files/app");

        trash.remove(|_| false).unwrap();
        assert!(files.exists());
        trash.remove(|_| true).unwrap();
        assert_eq!(fs::read_dir(data_dir.path().join("trash")).unwrap().count(), 0);
        assert!(data_dir.path().join("outside/inner").exists());
    }
}
