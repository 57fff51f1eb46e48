//! Volume content that arrives from elsewhere: an import, a move or a restore.
//!
//! It is first made durable in `.staged/TENANT.APP.NAME.SLOT/CREATED_MS`, where it affects nothing.
//! The cluster then commits a volume record with that creation time, and only such a record installs
//! it. A crash at any point leaves either the old content or the new.
//!
//! A writer locks its copy, so an unlocked partial copy was left by a crash. The lock on `.staged` keeps
//! a sweep from seeing a copy before its writer has locked it. The partial copy of a backup is kept for a while,
//! so that another attempt can continue it.

use super::{CONTENT, DiskSpace, Volumes, folders, remove_all};
use nodectl_base::durable;
use nodectl_base::tree::Reserve;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const STAGED: &str = ".staged";
const PARTIAL: &str = "partial";
const RESUMABLE: &str = "resumable";
/// Long enough for an outage of the backup store to end, or for somebody to notice the failure.
const RESUMABLE_KEPT: Duration = Duration::from_secs(12 * 3600);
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

/// The partial copy of a volume that moves to this node. No sweep deletes it until this is dropped.
pub struct Incoming {
    path: PathBuf,
    area: File,
    _lock: File,
}

impl Incoming {
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Volumes {
    fn staging_area(&self, key: &VolumeKey) -> PathBuf {
        self.root.join(STAGED).join(format!("{}.{}.{}.{}", key.app.tenant, key.app.app, key.name, key.slot))
    }

    /// The directory of the complete copy for `record`.
    pub fn staged(&self, record: &VolumeRecord) -> PathBuf {
        self.staging_area(&record.key).join(record.created_at.unix_ms.to_string())
    }

    /// The space that an import or a move must leave free. It must not cause disk pressure, but may take half of
    /// the free space of a disk that is already close to it.
    pub fn transfer_reserve(&self) -> io::Result<Reserve> {
        let directory = if self.root.exists() { self.root.as_path() } else { self.data_dir() };
        let space = DiskSpace::of(directory)?;
        Ok(Reserve::of(File::open(directory)?)?.at_least(space.low_bytes.min(space.free_bytes / 2)))
    }

    /// Makes [`Volumes::is_receiving`] true until the result is dropped.
    pub fn begin_receiving(&self) -> impl Send + use<> {
        Arc::downgrade(&self.receivers)
    }

    /// Whether a copy is arriving. Complete copies may be waiting to be committed together with it.
    pub fn is_receiving(&self) -> bool {
        Arc::weak_count(&self.receivers) > 0
    }

    /// Has `fill` write the content for `record` into an empty directory, and makes it durable.
    pub fn stage(&self, record: &VolumeRecord, fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let partial = self.staged(record).with_extension(PARTIAL);
        let (area, staging_lock) = self.open_staging_area(&record.key)?;
        fs::create_dir(&partial)?;
        let _copy_lock = lock(&partial)?;
        drop(staging_lock);

        let finished = fill(&partial).and_then(|()| self.complete(&area, &partial, record));
        finished.inspect_err(|_| drop(remove_all(&partial)))
    }

    /// Like [`Volumes::stage`], but the directory has the files of an earlier attempt with the same `source`. It
    /// stays after a failure, unless that is [`io::ErrorKind::InvalidData`] or the disk is short of space.
    pub fn stage_resumable(
        &self,
        record: &VolumeRecord,
        source: &str,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let _receiving = self.begin_receiving();
        let name: String = source.chars().filter(char::is_ascii_alphanumeric).take(64).collect();
        let partial = self.staging_area(&record.key).join(format!("from-{name}.{RESUMABLE}"));
        // The writer of a cancelled attempt may take some seconds to exit.
        drop(lock(&partial));

        let (area, staging_lock) = self.open_staging_area(&record.key)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&partial)?;
        let copy = File::open(&partial)?;
        copy.try_lock().map_err(|_| io::Error::other("another restore of it is running"))?;
        self.remove_resumable(&record.key)?;
        drop(staging_lock);

        let finished = fill(&partial).and_then(|()| self.complete(&area, &partial, record));
        finished.inspect_err(|error| {
            // This sets the time of change, from which the sweep counts.
            let _ = rustix::fs::fchmod(&copy, rustix::fs::Mode::RWXU);
            if error.kind() == io::ErrorKind::InvalidData || is_short_of_space(&partial) {
                let _ = remove_all(&partial);
            }
        })
    }

    /// Creates the partial copy for `record`, or opens the one that an interrupted round has left.
    pub fn open_incoming(&self, record: &VolumeRecord) -> io::Result<Incoming> {
        let path = self.staged(record).with_extension(RESUMABLE);
        let (area, _staging_lock) = self.open_staging_area(&record.key)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let copy_lock = lock(&path)?;
        self.remove_resumable(&record.key)?;
        Ok(Incoming { path, area, _lock: copy_lock })
    }

    /// Makes the copy the durable, staged content of `record`.
    pub fn seal_incoming(&self, incoming: Incoming, record: &VolumeRecord) -> io::Result<()> {
        self.complete(&incoming.area, &incoming.path, record)
    }

    /// Makes a directory on the volumes' file system the durable, staged content of `record`. Can be repeated.
    pub fn stage_directory(&self, directory: &Path, record: &VolumeRecord) -> io::Result<()> {
        record.former_records().try_for_each(|former| self.move_staged(&former, record))?;
        let (area, _staging_lock) = self.open_staging_area(&record.key)?;
        if self.is_staged(record) { area.sync_all() } else { self.complete(&area, directory, record) }
    }

    /// Deletes the copy, sealed or not. The cluster must never commit `record`.
    pub fn discard_incoming(&self, record: &VolumeRecord) -> io::Result<()> {
        self.sweep_staged(&[self.staged(record), self.staged(record).with_extension(RESUMABLE)]).map(drop)
    }

    /// Deletes the staged copy, and any part of a backup that a failed attempt has left for the volume.
    pub fn discard_staged(&self, record: &VolumeRecord) -> io::Result<()> {
        let area = self.staging_area(&record.key);
        let names = folders(&area)?;
        let parts = names.iter().filter(|name| name.starts_with("from-")).map(|name| area.join(name));
        let mut copies: Vec<PathBuf> = parts.filter(|part| has_no_writer(part)).collect();
        copies.push(self.staged(record));
        self.sweep_staged(&copies).map(drop)
    }

    /// Returns the volume's area, and the lock that keeps a sweep from removing it.
    fn open_staging_area(&self, key: &VolumeKey) -> io::Result<(File, File)> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.root.join(STAGED))?;
        let staging_lock = lock(&self.root.join(STAGED))?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.staging_area(key))?;
        Ok((File::open(self.staging_area(key))?, staging_lock))
    }

    fn complete(&self, area: &File, partial: &Path, record: &VolumeRecord) -> io::Result<()> {
        rustix::fs::syncfs(area)?;
        durable::rename(partial, self.staged(record))
    }

    /// Deletes the volume's resumable copies that have no writer.
    fn remove_resumable(&self, key: &VolumeKey) -> io::Result<()> {
        let area = self.staging_area(key);
        let copies = folders(&area)?.into_iter().filter(|name| name.ends_with(RESUMABLE));
        copies
            .map(|name| area.join(name))
            .filter(|copy| has_no_writer(copy))
            .try_for_each(|copy| remove_all(&copy))
    }

    /// Creates a private directory on the volumes' file system. To the sweep it is a partial copy.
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
    pub fn sweep_staged(&self, abandoned: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
        let root = self.root.join(STAGED);
        if !root.exists() {
            return Ok(Vec::new());
        }
        let _staging_lock = lock(&root)?;

        let mut complete = Vec::new();
        for area in folders(&root)?.iter().map(|name| root.join(name)) {
            for copy in folders(&area)?.iter().map(|name| area.join(name)) {
                let is_resumable = copy.extension().is_some_and(|extension| extension == RESUMABLE);
                let is_partial =
                    is_resumable || copy.extension().is_some_and(|extension| extension == PARTIAL);
                let is_kept = is_resumable && is_recent(&copy) && !is_short_of_space(&copy);
                if abandoned.contains(&copy) || is_partial && !is_kept && has_no_writer(&copy) {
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

    pub fn is_staged(&self, record: &VolumeRecord) -> bool {
        self.staged(record).exists()
    }

    /// Moves the staged content of `former`, if any, to the area of `record`.
    pub(super) fn move_staged(&self, former: &VolumeRecord, record: &VolumeRecord) -> io::Result<()> {
        if !self.is_staged(former) {
            return Ok(());
        }
        let (_area, _staging_lock) = self.open_staging_area(&record.key)?;
        durable::rename(self.staged(former), self.staged(record))
    }

    /// Moves staged content, if any, into the volume's prepared directory, and deletes earlier attempts.
    pub(super) fn install_staged(&self, record: &VolumeRecord) -> io::Result<()> {
        if !self.is_staged(record) {
            return Ok(());
        }

        let (dir, area) = (self.folder(&record.key), self.staging_area(&record.key));
        durable::rename(self.staged(record), dir.join(CONTENT))?;

        let is_older = |name: &&String| {
            name.trim_end_matches(".partial").parse().is_ok_and(|ms: u64| ms < record.created_at.unix_ms)
        };
        folders(&area)?.iter().filter(is_older).try_for_each(|name| remove_all(&area.join(name)))
    }

    /// Opens the volume's content, installed, staged or in the trash; `None` if it was never mounted.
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
            None => self.find_in_trash(record)?.map_or(Ok(None), |entry| open(entry.dir.join(CONTENT))),
            staged => Ok(staged),
        }
    }
}

fn has_no_writer(copy: &Path) -> bool {
    File::open(copy).is_ok_and(|copy| copy.try_lock().is_ok())
}

/// With the margin at which pressure ends, because a copy stops just before it would begin.
fn is_short_of_space(path: &Path) -> bool {
    DiskSpace::of(path).is_ok_and(|space| space.is_low(true)) || super::is_low_on_inodes(path, true)
}

/// By the time of the last change, since a restore sets the time of modification.
fn is_recent(copy: &Path) -> bool {
    let now_seconds = nodectl_base::clock::now().unix_ms / 1000;
    let age = |metadata: fs::Metadata| now_seconds.abs_diff(metadata.ctime().unsigned_abs());
    copy.metadata().is_ok_and(|metadata| age(metadata) < RESUMABLE_KEPT.as_secs())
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
            former_apps: Vec::new(),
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
    fn failed_copy_is_continued_only_from_the_same_source() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(directory.path(), NodeId(1));
        // Adds a file, fails, and returns the files that it found.
        let attempt = |source: &str, file: &str, kind: io::ErrorKind| {
            let mut found = 0;
            let fill = |copy: &Path| {
                found = fs::read_dir(copy)?.count();
                fs::write(copy.join(file), "").and(Err(kind.into()))
            };
            volumes.stage_resumable(&record(1), source, fill).unwrap_err();
            assert!(volumes.sweep_staged(&[]).unwrap().is_empty());
            found
        };

        assert_eq!(attempt("aa", "1", io::ErrorKind::TimedOut), 0);
        assert_eq!(attempt("aa", "2", io::ErrorKind::TimedOut), 1);
        assert_eq!(attempt("bb", "3", io::ErrorKind::InvalidData), 0);
        assert!(!volumes.staging_area(&record(1).key).exists());

        attempt("aa", "4", io::ErrorKind::TimedOut);
        volumes.stage_resumable(&record(2), "aa", |_| Ok(())).unwrap();
        assert!(volumes.staged(&record(2)).join("4").exists());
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
