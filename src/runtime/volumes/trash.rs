//! The directories in `DATA/volumes/.trash`. A volume enters and leaves it by one rename.
//!
//! `held-MS-NUMBER` is a whole volume with its ownership record, retained since that time. `gone-…` is being
//! deleted and may be partial, so it is never brought back.
//!
//! `held-MS-NUMBER-protected` is a volume that nobody has deleted. No function here deletes it. The mark is part of
//! the name so that it can be set on a full disk.

use super::{CONTENT, Claim, RECORD, Volumes, folders, read_json, remove_all, write_json};
use nodectl_base::durable;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::time::Timestamp;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};

const TRASH: &str = ".trash";
const GONE: &str = "gone";
const HELD: &str = "held";
const PROTECTED: &str = "-protected";

/// A volume that is retained in the trash.
#[derive(Clone, Debug)]
pub struct TrashEntry {
    pub claim: Claim,
    pub held_since: Timestamp,
    /// [`Volumes::purge`] leaves it alone.
    pub is_protected: bool,
    pub(super) dir: PathBuf,
}

impl TrashEntry {
    pub fn usage(&self) -> super::Usage {
        super::Usage::of(&self.dir)
    }
}

impl Volumes {
    /// Atomically moves a volume to the trash; with `is_held` it is retained for a while. The volume must not
    /// be mounted.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn set_aside(&self, key: &VolumeKey, is_held: bool, now: Timestamp) -> io::Result<()> {
        self.move_to_trash(key, if is_held { HELD } else { GONE }, "", now)
    }

    /// Like [`Volumes::set_aside`], but the volume stays until [`Volumes::set_protected`] releases it.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn set_aside_protected(&self, key: &VolumeKey, now: Timestamp) -> io::Result<()> {
        self.move_to_trash(key, HELD, PROTECTED, now)
    }

    fn move_to_trash(&self, key: &VolumeKey, kind: &str, suffix: &str, now: Timestamp) -> io::Result<()> {
        let trash = self.root.join(TRASH);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&trash)?;

        let dir = self.folder(key);
        // The inode number makes the name unique within the trash.
        let number = fs::metadata(&dir)?.ino();
        durable::rename(&dir, trash.join(format!("{kind}-{}-{number}{suffix}", now.unix_ms)))?;
        let app = dir.parent().expect("it has an app");
        File::open(app)?.sync_all()?;

        // Remove the app and tenant directories if they are now empty.
        if fs::remove_dir(app).is_ok() {
            let _ = app.parent().map(fs::remove_dir);
        }
        Ok(())
    }

    /// Deletes volumes that are not retained, and those held since before `held_until` unless they are protected.
    ///
    /// # Errors
    /// Disk I/O fails; the remaining entries are still attempted.
    pub fn empty_trash(&self, held_until: Timestamp) -> io::Result<()> {
        let trash = self.root.join(TRASH);
        let mut result = Ok(());
        for name in folders(&trash)? {
            let deleted = match parse_name(&name) {
                Some((GONE, _)) => remove_all(&trash.join(name)),
                Some((HELD, since)) if since < held_until => self.delete_held(&name),
                _ => Ok(()),
            };
            result = result.and(deleted);
        }

        result
    }
}

impl Volumes {
    /// The retained volumes that have a readable ownership record, oldest first.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn list_trash(&self) -> io::Result<Vec<TrashEntry>> {
        let trash = self.root.join(TRASH);
        let read = |name: &String| {
            let (HELD, held_since) = parse_name(name)? else { return None };
            let dir = trash.join(name);
            Some(TrashEntry {
                claim: read_json(&dir.join(RECORD)).ok()??,
                held_since,
                is_protected: name.ends_with(PROTECTED),
                dir,
            })
        };

        let mut entries: Vec<_> = folders(&trash)?.iter().filter_map(read).collect();
        entries.sort_by_key(|entry| entry.held_since);
        Ok(entries)
    }

    /// Makes a directory on the volumes' file system the content of a protected entry. Can be repeated.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn add_to_trash(
        &self,
        content: &Path,
        record: &VolumeRecord,
        incarnation: u64,
        now: Timestamp,
    ) -> io::Result<()> {
        let trash = self.root.join(TRASH);
        let dir = match self.find_in_trash(record)? {
            Some(entry) => entry.dir,
            None => trash.join(format!("{HELD}-{}-{}{PROTECTED}", now.unix_ms, fs::metadata(content)?.ino())),
        };
        if !dir.join(CONTENT).try_exists()? {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            write_json(&dir.join(RECORD), &Claim::of(record, incarnation))?;
            File::open(&trash)?.sync_all()?;
            File::open(&self.root)?.sync_all()?;
            durable::rename(content, dir.join(CONTENT))?;
        }
        self.note_presence(record, incarnation).map(drop)
    }

    /// Moves the volume back from the trash, if it is there. No other volume may be in its place.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn undelete(&self, record: &VolumeRecord) -> io::Result<()> {
        let directory = self.folder(&record.key);
        if self.claim(&record.key)?.is_some() {
            return Ok(());
        }
        let Some(entry) = self.find_in_trash(record)? else { return Ok(()) };

        if entry.claim.key() != record.key {
            let renamed =
                Claim { app: record.key.app.clone(), made_at: record.modified, ..entry.claim.clone() };
            write_json(&entry.dir.join(RECORD), &renamed)?;
        }

        let app = directory.parent().expect("it has an app");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(app)?;
        durable::rename(&entry.dir, &directory)?;
        for dir in [app.parent().expect("it has a tenant"), &self.root, &self.root.join(TRASH)] {
            File::open(dir)?.sync_all()?;
        }
        Ok(())
    }

    /// Takes the volume away from a former name of its app. [`Volumes::undelete`] then puts it under the present one.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn leave_name(&self, former: &VolumeRecord, record: &VolumeRecord, now: Timestamp) -> io::Result<()> {
        if self.claim(&former.key)?.is_some_and(|claim| claim.is_of(former)) {
            self.set_aside_protected(&former.key, now)?;
        }
        self.move_staged(former, record)
    }

    /// Like [`Volumes::vouch`], for a volume in the trash.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn vouch_in_trash(&self, entry: &TrashEntry, incarnation: u64) -> io::Result<()> {
        self.vouch_at(&entry.dir, &entry.claim, incarnation)
    }

    /// Protects or releases a retained volume, and returns its new entry.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn set_protected(&self, entry: &TrashEntry, is_protected: bool) -> io::Result<TrashEntry> {
        let name = entry.dir.file_name().unwrap_or_default().to_string_lossy();
        let suffix = if is_protected { PROTECTED } else { "" };
        let dir = entry.dir.with_file_name(format!("{}{suffix}", name.trim_end_matches(PROTECTED)));

        if dir != entry.dir {
            durable::rename(&entry.dir, &dir)?;
        }
        Ok(TrashEntry { is_protected, dir, ..entry.clone() })
    }

    /// Deletes a retained volume, unless it is protected.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn purge(&self, entry: &TrashEntry) -> io::Result<()> {
        self.delete_held(&entry.dir.file_name().unwrap_or_default().to_string_lossy())
    }

    /// The volumes that were deleted from the trash to free space, and that the cluster has yet to be told of.
    pub fn evicted(&self) -> MutexGuard<'_, Vec<VolumeRecord>> {
        self.evicted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn find_in_trash(&self, record: &VolumeRecord) -> io::Result<Option<TrashEntry>> {
        Ok(self.list_trash()?.into_iter().rfind(|entry| entry.claim.is_of(record)))
    }

    /// Renames the directory first, so that a half-deleted volume cannot be undeleted.
    fn delete_held(&self, name: &str) -> io::Result<()> {
        if name.ends_with(PROTECTED) {
            return Ok(());
        }

        let trash = self.root.join(TRASH);
        let gone = trash.join(name.replacen(HELD, GONE, 1));
        durable::rename(trash.join(name), &gone)?;
        remove_all(&gone)
    }
}

/// The kind and time in the name of a trash directory.
fn parse_name(name: &str) -> Option<(&str, Timestamp)> {
    let mut parts = name.split('-');
    Some((parts.next()?, Timestamp::from_unix_ms(parts.next()?.parse().ok()?)))
}
