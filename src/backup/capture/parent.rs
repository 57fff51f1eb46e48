//! The snapshot that a backup builds on, and the test whether the volume is still as that has it.

use crate::check::TreeChecker;
use crate::error::{Error, Result};
use crate::repository::Session;
use crate::snapshot::{LISTING_TAG, Snapshot};
use crate::walk::{Found, fingerprint};
use rustic_core::TreeId;
use rustic_core::repofile::{SnapshotFile, SnapshotId, SnapshotSummary};
use std::collections::BTreeSet;

pub(super) struct Parent(SnapshotFile);

impl Parent {
    /// The newest snapshot with its directories, if its stamps can be trusted. It must be whole, because rustic_core
    /// reuses its directories without looking for them.
    pub fn find(session: &Session) -> Result<Option<(Self, BTreeSet<TreeId>)>> {
        let snapshots = match session.repository().snapshot_files() {
            Err(Error::Unavailable { .. }) => return Ok(None),
            files => files?.readable,
        };
        let Some(newest) = snapshots.into_iter().rfind(|file| Snapshot::of(file).consistency.is_some())
        else {
            return Ok(None);
        };

        let indexed = session.run(session.open()?.to_indexed())?;
        let mut checker = TreeChecker::new(session, &indexed);
        let is_whole = checker.find_damage(newest.tree)?.is_none();
        Ok(is_whole.then(|| (Self(newest), checker.into_whole())))
    }

    pub fn id(&self) -> SnapshotId {
        self.0.id
    }

    /// Set only if all its files were settled, so that any later change shows in a stamp.
    pub fn listing(&self) -> Option<&str> {
        self.0.tags.iter().find_map(|tag| tag.strip_prefix(LISTING_TAG)?.strip_prefix('='))
    }

    /// Whether these are its entries. If so, the volume was as it has it when the walk began.
    pub fn has_listing(&self, entries: impl Iterator<Item = Result<Found>>) -> Result<bool> {
        let Some(listing) = self.listing() else { return Ok(false) };
        let taken_at = self.0.time.timestamp().as_nanosecond();

        let mut digest = blake3::Hasher::new();
        for found in entries {
            let entry = found?.entry;
            // Spares a changed volume the rest of the walk.
            if entry.stamp.changed > taken_at {
                return Ok(false);
            }
            digest.update(&fingerprint(&entry));
        }
        Ok(name_listing(&digest) == listing)
    }

    /// A snapshot with the same files, which adds nothing to the repository.
    pub fn into_repetition(mut self) -> SnapshotFile {
        self.0.summary = self.0.summary.take().map(|earlier| {
            let mut summary = SnapshotSummary::default();
            summary.total_files_processed = earlier.total_files_processed;
            summary.total_bytes_processed = earlier.total_bytes_processed;
            summary.files_unmodified = earlier.total_files_processed;
            summary
        });
        self.0
    }
}

/// `digest` is that of the entries' fingerprints. The name includes the version, since a later one may record more.
pub(super) fn name_listing(digest: &blake3::Hasher) -> String {
    let hash = digest.clone().update(env!("CARGO_PKG_VERSION").as_bytes()).finalize();
    data_encoding::HEXLOWER.encode(&hash.as_bytes()[..16])
}
