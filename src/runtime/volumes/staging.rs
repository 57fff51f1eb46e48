//! Volume content that arrives from elsewhere: an import, a move or a restore.
//!
//! It is first made durable in `.staged/TENANT.APP.NAME.SLOT/CREATED_MS`, where it affects nothing.
//! The cluster then commits a volume record with that creation time, and only such a record installs
//! it. A crash at any point leaves either the old content or the new.
//!
//! A writer locks its copy, so an unlocked partial copy was left by a crash. The lock on `.staged` keeps
//! a sweep from seeing a copy before its writer has locked it.

use super::{CONTENT, Volumes, folders, remove_all};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const STAGED: &str = ".staged";
const PARTIAL: &str = "partial";
/// No volume's area has this name, since it has no dots.
const SCRATCH: &str = "scratch";

/// A directory that is deleted when this is dropped, or by the sweep after a crash.
pub struct Scratch {
    directory: tempfile::TempDir,
    _lock: File,
}

impl Scratch {
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Volumes {
    fn staging_area(&self, key: &VolumeKey) -> PathBuf {
        self.root.join(STAGED).join(format!("{}.{}.{}.{}", key.app.tenant, key.app.app, key.name, key.slot))
    }

    /// The directory of the complete copy for `record`.
    #[doc(hidden)]
    pub fn staged(&self, record: &VolumeRecord) -> PathBuf {
        self.staging_area(&record.key).join(record.created_at.unix_ms.to_string())
    }

    /// Has `fill` write the content for `record` into an empty directory, and makes it durable.
    #[doc(hidden)]
    pub fn stage(&self, record: &VolumeRecord, fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let (area, staged) = (self.staging_area(&record.key), self.staged(record));
        let partial = staged.with_extension(PARTIAL);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.root.join(STAGED))?;

        let staging_lock = lock(&self.root.join(STAGED))?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&area)?;
        let area = File::open(area)?;
        fs::create_dir(&partial)?;
        let _copy_lock = lock(&partial)?;
        drop(staging_lock);

        let finish = || {
            fill(&partial)?;
            rustix::fs::syncfs(&area)?;
            fs::rename(&partial, staged)?;
            area.sync_all()
        };
        finish().inspect_err(|_| drop(remove_all(&partial)))
    }

    /// Creates a private directory on the volumes' file system. To the sweep it is a partial copy.
    #[doc(hidden)]
    pub fn create_scratch(&self) -> io::Result<Scratch> {
        let area = self.root.join(STAGED).join(SCRATCH);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.root.join(STAGED))?;

        let _staging_lock = lock(&self.root.join(STAGED))?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&area)?;
        let directory =
            tempfile::Builder::new().prefix("work-").suffix(&format!(".{PARTIAL}")).tempdir_in(area)?;
        let copy_lock = lock(directory.path())?;
        Ok(Scratch { directory, _lock: copy_lock })
    }

    /// Deletes partial copies that have no writer, and the complete ones in `abandoned`, which the cluster
    /// must never commit. Returns the other complete copies.
    #[doc(hidden)]
    pub fn sweep_staged(&self, abandoned: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
        let root = self.root.join(STAGED);
        if !root.exists() {
            return Ok(Vec::new());
        }
        let _staging_lock = lock(&root)?;

        let mut complete = Vec::new();
        for area in folders(&root)?.iter().map(|name| root.join(name)) {
            for copy in folders(&area)?.iter().map(|name| area.join(name)) {
                let is_partial = copy.extension().is_some_and(|extension| extension == PARTIAL);
                let has_no_writer = || File::open(&copy).is_ok_and(|copy| copy.try_lock().is_ok());
                if abandoned.contains(&copy) || is_partial && has_no_writer() {
                    remove_all(&copy)?;
                    tracing::info!(path = %copy.display(), "deleted an abandoned copy of a volume");
                } else if !is_partial {
                    complete.push(copy);
                }
            }
            // Fails unless it is empty.
            let _ = fs::remove_dir(area);
        }
        Ok(complete)
    }

    #[doc(hidden)]
    pub fn is_staged(&self, record: &VolumeRecord) -> bool {
        self.staged(record).exists()
    }

    /// Moves staged content, if any, into the volume's prepared directory, and deletes earlier attempts.
    pub(super) fn install_staged(&self, record: &VolumeRecord) -> io::Result<()> {
        if !self.is_staged(record) {
            return Ok(());
        }

        let (dir, area) = (self.folder(&record.key), self.staging_area(&record.key));
        fs::rename(self.staged(record), dir.join(CONTENT))?;
        File::open(dir)?.sync_all()?;

        let is_older = |name: &&String| {
            name.trim_end_matches(".partial").parse().is_ok_and(|ms: u64| ms < record.created_at.unix_ms)
        };
        folders(&area)?.iter().filter(is_older).try_for_each(|name| remove_all(&area.join(name)))
    }

    /// Opens the volume's content, installed or not; `None` if it was never mounted.
    #[doc(hidden)]
    pub fn open_content(&self, record: &VolumeRecord) -> io::Result<Option<File>> {
        let open = |path: PathBuf| match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        };
        // In this order, so that content which is installed meanwhile is not missed.
        match open(self.staged(record))? {
            None if self.claim(&record.key)?.is_some_and(|claim| claim.is_of(record)) => {
                open(self.folder(&record.key).join(CONTENT))
            }
            staged => Ok(staged),
        }
    }
}

/// Locks a directory until the returned file is dropped.
fn lock(directory: &Path) -> io::Result<File> {
    let directory = File::open(directory)?;
    directory.lock()?;
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, NodeId, ProcessName, TenantName};
    use nodectl_model::time::Timestamp;

    fn record(created_ms: u64) -> VolumeRecord {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        VolumeRecord {
            key: VolumeKey { app, name: "data".into(), slot: 1 },
            process: ProcessName::new("db").unwrap(),
            node: NodeId(1),
            created_at: Timestamp::from_unix_ms(created_ms),
            modified: 1,
        }
    }

    #[test]
    fn sweep_spares_a_scratch_directory_that_is_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(directory.path(), NodeId(1));
        let Scratch { directory: scratch, _lock: held } = volumes.create_scratch().unwrap();
        assert!(volumes.sweep_staged(&[]).unwrap().is_empty() && scratch.path().exists());

        held.unlock().unwrap();
        assert!(volumes.sweep_staged(&[]).unwrap().is_empty() && !scratch.path().exists());
    }

    #[test]
    fn sweep_deletes_crashed_and_abandoned_copies_but_none_in_progress() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(directory.path(), NodeId(1));
        let crashed = volumes.staged(&record(1)).with_extension(PARTIAL);
        fs::create_dir_all(crashed.join("private")).unwrap();

        let fill = |copy: &Path| {
            assert!(volumes.sweep_staged(&[])?.is_empty());
            fs::write(copy.join("file"), "x")
        };
        volumes.stage(&record(2), fill).unwrap();
        assert!(!crashed.exists());

        let complete = volumes.sweep_staged(&[]).unwrap();
        assert_eq!(complete, [volumes.staged(&record(2))]);
        assert!(complete[0].join("file").exists());

        assert!(volumes.sweep_staged(&complete).unwrap().is_empty());
        assert!(!volumes.staging_area(&record(2).key).exists());
    }
}
