//! Remembers which volumes have held data, so that a missing one is not taken for a new one.
//!
//! The ledger is `DATA/volume-ledger/`, with one file per volume. It lies beside the node's identity and
//! outside `DATA/volumes`, which may be a disk that failed to mount, and it needs no quorum. Start with
//! [`Volumes::presence`].

use super::{CONTENT, Claim, Volumes, read_json, write_json};
use crate::rootfs::mounts::FILLING;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

const LEDGER: &str = "volume-ledger";
const ORIGIN: &str = "origin";
const ENTRY_EXTENSION: &str = "json";

/// Whether a volume's data is on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The directory with its files: in place, staged or in the trash.
    Present(PathBuf),
    /// It has never held data.
    New,
    /// It held data, which is absent.
    Missing,
    /// It is absent, and older than the ledger, so it may have held data.
    Unrecorded,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    claim: Claim,
    /// The content is a file system of its own, which leaves an empty directory when it is not mounted.
    is_mount_point: bool,
}

/// The moment at which the ledger began. An older version of nodectl may have used earlier volumes.
#[derive(Debug, Serialize, Deserialize)]
struct Origin {
    index: u64,
    at_ms: u64,
}

impl Volumes {
    /// Begins the ledger, unless it exists. `acted_index` is the last log index that this node acted on.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn begin_ledger(&self, acted_index: u64, now: Timestamp) -> io::Result<()> {
        let path = self.ledger().join(ORIGIN);
        if path.try_exists()? {
            return Ok(());
        }
        self.write_to_ledger(&path, &Origin { index: acted_index, at_ms: now.unix_ms })
    }

    /// # Errors
    /// Disk I/O fails.
    pub fn presence(&self, record: &VolumeRecord) -> io::Result<Presence> {
        // Oldest first, so that content which follows a rename meanwhile is not missed.
        let mut absence = Presence::New;
        for named in record.former_records().chain([record.clone()]) {
            match self.presence_under_name(&named)? {
                Presence::Present(content) => return Ok(Presence::Present(content)),
                Presence::New => {}
                _ if absence == Presence::Missing => {}
                other => absence = other,
            }
        }
        Ok(absence)
    }

    fn presence_under_name(&self, record: &VolumeRecord) -> io::Result<Presence> {
        let entry: Option<Entry> = read_json(&self.entry_path(&Claim::of(record, 0)))?;
        if let Some(content) = self.find_content(record)? {
            let is_unmounted = entry.is_some_and(|entry| entry.is_mount_point)
                && !is_mount_point(&content)?
                && fs::read_dir(&content)?.next().is_none();
            return Ok(if is_unmounted { Presence::Missing } else { Presence::Present(content) });
        }
        if entry.is_some() {
            return Ok(Presence::Missing);
        }

        let origin: Option<Origin> = read_json(&self.ledger().join(ORIGIN))?;
        let is_older = origin.is_some_and(|origin| {
            record.modified <= origin.index && record.created_at.unix_ms <= origin.at_ms
        });
        let was_being_filled = self.folder(&record.key).join(FILLING).try_exists()?;
        Ok(if is_older && !was_being_filled { Presence::Unrecorded } else { Presence::New })
    }

    /// Enters the volume in the ledger if its data is present, and returns its presence.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn note_presence(&self, record: &VolumeRecord, incarnation: u64) -> io::Result<Presence> {
        let presence = self.presence(record)?;
        if let Presence::Present(content) = &presence {
            let claim = Claim::of(record, incarnation);
            self.put_entry(&Entry { claim, is_mount_point: is_mount_point(content)? })?;
        }
        Ok(presence)
    }

    /// Enters a volume that has data from elsewhere, or should have. `record` need not be committed yet.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn expect_data(&self, record: &VolumeRecord) -> io::Result<()> {
        // No view has incarnation 0, so none can prove that this volume was removed.
        self.put_entry(&Entry { claim: Claim::of(record, 0), is_mount_point: false })
    }

    /// Removes the entries of volumes for which `is_removed` holds.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn prune_ledger(&self, is_removed: impl Fn(&Claim) -> bool) -> io::Result<()> {
        let files = match fs::read_dir(self.ledger()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            files => files?,
        };
        for file in files {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == ENTRY_EXTENSION)
                && let Ok(Some(Entry { claim, .. })) = read_json(&path)
                && is_removed(&claim)
            {
                fs::remove_file(path)?;
            }
        }

        Ok(())
    }

    fn find_content(&self, record: &VolumeRecord) -> io::Result<Option<PathBuf>> {
        let existing = |path: PathBuf| Ok::<_, io::Error>(path.try_exists()?.then_some(path));
        // Files without an ownership record were put back by hand.
        let in_place = || match self.claim(&record.key)? {
            Some(claim) if !claim.is_of(record) => Ok(None),
            _ => existing(self.folder(&record.key).join(CONTENT)),
        };

        // In this order, so that content which is installed, deleted or undeleted meanwhile is not missed.
        if let Some(content) = existing(self.staged(record))? {
            return Ok(Some(content));
        }
        if let Some(content) = in_place()? {
            return Ok(Some(content));
        }
        if let Some(entry) = self.find_in_trash(record)?
            && let Some(content) = existing(entry.dir.join(CONTENT))?
        {
            return Ok(Some(content));
        }
        in_place()
    }

    fn ledger(&self) -> PathBuf {
        self.data_dir().join(LEDGER)
    }

    /// The name has no log index, because staged content has none yet.
    fn entry_path(&self, claim: &Claim) -> PathBuf {
        let Claim { app, name, slot, created_at_ms, .. } = claim;
        self.ledger()
            .join(format!("{}.{}.{name}.{slot}.{created_at_ms}.{ENTRY_EXTENSION}", app.tenant, app.app))
    }

    fn put_entry(&self, entry: &Entry) -> io::Result<()> {
        let path = self.entry_path(&entry.claim);
        if read_json::<Entry>(&path)?.as_ref() == Some(entry) {
            return Ok(());
        }
        self.write_to_ledger(&path, entry)
    }

    fn write_to_ledger(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        // A start and the reconciliation loop may enter a volume at once, through one temporary file.
        let _writing = self.ledger_lock.lock().expect("no panic while it is held");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.ledger())?;
        write_json(path, value)?;
        File::open(self.data_dir())?.sync_all()
    }
}

fn is_mount_point(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.dev() != fs::metadata(path.parent().unwrap_or(path))?.dev())
}
