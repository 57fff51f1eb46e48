//! Volume content that arrives from elsewhere: an import, a move or a restore.
//!
//! It is first made durable in `.staged/TENANT.APP.NAME.SLOT/CREATED_MS`, where it affects nothing.
//! The cluster then commits a volume record with that creation time, and only such a record installs
//! it. A crash at any point leaves either the old content or the new.

use super::{CONTENT, Volumes, folders, remove_all};
use crate::model::app::volume::{VolumeKey, VolumeRecord};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

impl Volumes {
    fn staging_area(&self, key: &VolumeKey) -> PathBuf {
        self.root
            .join(".staged")
            .join(format!("{}.{}.{}.{}", key.app.tenant, key.app.app, key.name, key.slot))
    }

    fn staged(&self, record: &VolumeRecord) -> PathBuf {
        self.staging_area(&record.key).join(record.created_at.unix_ms.to_string())
    }

    /// Has `fill` write the content for `record` into an empty directory, and makes it durable.
    #[doc(hidden)]
    pub fn stage(&self, record: &VolumeRecord, fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let (area, staged) = (self.staging_area(&record.key), self.staged(record));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&area)?;
        let (area, partial) = (File::open(area)?, staged.with_extension("partial"));
        fs::create_dir(&partial)?;
        let finish = || {
            fill(&partial)?;
            rustix::fs::syncfs(&area)?;
            fs::rename(&partial, staged)?;
            area.sync_all()
        };
        finish().inspect_err(|_| drop(remove_all(&partial)))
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
        let (folder, area) = (self.folder(&record.key), self.staging_area(&record.key));
        fs::rename(self.staged(record), folder.join(CONTENT))?;
        File::open(folder)?.sync_all()?;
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
