//! Deleted volumes, which their nodes keep for a week, and the commands that act on them.
//! `apply/trash.rs` has the rules.

use super::{VolumeKey, VolumeRecord};
use crate::ids::AppKey;
use crate::time::Timestamp;
use std::fmt;
use std::time::Duration;

/// A week: a mistake made before a long weekend is still found in time.
pub const RETENTION: Duration = Duration::from_secs(7 * 86_400);

/// Marks a deleted volume in a node's list of volumes to keep. No volume's name can contain `~`, so no
/// instance mounts such a volume.
const DELETED_SUFFIX: &str = "~deleted";
/// Takes the place of [`DELETED_SUFFIX`] for a protected volume.
const PROTECTED_SUFFIX: &str = "~protected";
/// Takes the place of [`DELETED_SUFFIX`] for a replaced volume.
const REPLACED_SUFFIX: &str = "~replaced";
/// Takes the place of the others for the layer of a removed app.
const ORPHANED_SUFFIX: &str = "~orphaned";
/// The start of the year 9999, for clients that expect every volume in the trash to have a date of expiry.
const NEVER_MS: u64 = 253_370_764_800_000;

/// A volume in the trash. Its record is unchanged, so its node recognizes the directory if it is undeleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedVolume {
    pub record: VolumeRecord,
    /// Tells apart deleted volumes of the same name; a later deletion has a higher id.
    pub id: u64,
    pub deleted_at: Timestamp,
    /// It was replaced while its data was out of reach, or is the layer of a paused container, so it may have writes
    /// that exist nowhere else. Neither age nor disk pressure deletes it.
    pub is_protected: bool,
    /// Other data took its place. Disk pressure does not delete it, so that the change can be undone.
    pub is_replaced: bool,
    /// Its data was not on its node's disk.
    pub was_missing: bool,
    /// The time of its last write, if it was lost or stands in for lost data. Otherwise that is `deleted_at`.
    pub written_until: Option<Timestamp>,
    /// Set if it is the writable layer of a container, which can be exported but not undeleted.
    pub layer: Option<super::layer_files::KeptLayer>,
    /// It is the layer of an app that was removed. A later app of that name must not get its files.
    pub is_orphaned: bool,
    /// Set if its tenant was removed: the time at which that was created. Only its node and the inventory then see it.
    pub removed_tenant: Option<Timestamp>,
}

impl DeletedVolume {
    pub(crate) fn new(record: VolumeRecord, id: u64, deleted_at: Timestamp) -> Self {
        Self {
            record,
            id,
            deleted_at,
            is_protected: false,
            is_replaced: false,
            was_missing: false,
            written_until: None,
            layer: None,
            is_orphaned: false,
            removed_tenant: None,
        }
    }

    /// Whether it stays until it expires even if its disk is short of space.
    pub fn is_guaranteed(&self) -> bool {
        self.is_protected || self.is_replaced
    }

    /// The same entry, safe from disk pressure, but not [`Self::is_rejected`].
    pub(crate) fn kept_as_fallback(&self) -> Self {
        let written_until = Some(self.written_until.unwrap_or(self.deleted_at));
        Self { is_replaced: true, written_until, ..self.clone() }
    }

    /// Whether somebody chose other data over it while it could be read.
    pub(crate) fn is_rejected(&self) -> bool {
        self.is_replaced && !self.is_protected && self.written_until.is_none()
    }

    /// Whether it had been created before that time, and was not yet in the trash.
    pub fn was_live_at(&self, at_ms: u64) -> bool {
        self.record.created_at.unix_ms < at_ms && at_ms <= self.deleted_at.unix_ms
    }

    pub fn key(&self) -> (VolumeKey, u64) {
        (self.record.key.clone(), self.id)
    }

    pub fn expires_at(&self) -> Timestamp {
        if self.is_protected {
            return Timestamp::from_unix_ms(NEVER_MS);
        }
        self.deleted_at.saturating_add(RETENTION)
    }

    /// The form in which it is sent to its node; [`unmark`] is the inverse.
    pub(crate) fn marked_record(&self) -> VolumeRecord {
        let mut record = self.record.clone();
        record.key.name.push_str(match (self.is_protected, self.is_guaranteed()) {
            _ if self.is_orphaned => ORPHANED_SUFFIX,
            (true, _) => PROTECTED_SUFFIX,
            (false, true) => REPLACED_SUFFIX,
            (false, false) => DELETED_SUFFIX,
        });
        record
    }
}

/// The original record, if `record` stands for a deleted volume.
pub(crate) fn unmark(record: &VolumeRecord) -> Option<VolumeRecord> {
    without_suffix(record, DELETED_SUFFIX)
        .or_else(|| unmark_protected(record))
        .or_else(|| unmark_replaced(record))
        .or_else(|| unmark_orphaned(record))
}

/// The original record, if `record` stands for the layer of a removed app.
pub(crate) fn unmark_orphaned(record: &VolumeRecord) -> Option<VolumeRecord> {
    without_suffix(record, ORPHANED_SUFFIX)
}

/// The original record, if `record` stands for a replaced volume that expires.
pub(crate) fn unmark_replaced(record: &VolumeRecord) -> Option<VolumeRecord> {
    without_suffix(record, REPLACED_SUFFIX)
}

/// The original record, if `record` stands for a protected volume.
pub(crate) fn unmark_protected(record: &VolumeRecord) -> Option<VolumeRecord> {
    without_suffix(record, PROTECTED_SUFFIX)
}

fn without_suffix(record: &VolumeRecord, suffix: &str) -> Option<VolumeRecord> {
    let name = record.key.name.strip_suffix(suffix)?;
    let mut original = record.clone();
    original.key.name = name.to_owned();
    Some(original)
}

/// The volumes of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    pub app: AppKey,
    pub name: String,
    /// `None` selects every slot.
    pub slot: Option<u32>,
    /// Selects one [`DeletedVolume::id`].
    pub id: Option<u64>,
}

impl Selection {
    pub fn contains(&self, key: &VolumeKey) -> bool {
        key.app == self.app && key.name == self.name && self.slot.is_none_or(|slot| slot == key.slot)
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.app, self.name)?;
        self.slot.map_or(Ok(()), |slot| write!(f, ".{slot}"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeChange {
    /// Deletes unused volumes without moving them to the trash.
    Purge(Selection),
    /// Deletes volumes from the trash.
    PurgeDeleted(Selection),
    /// Removes an app, and then its volumes without moving them to the trash.
    PurgeApp(AppKey),
    /// Brings back each slot's most recently deleted volume. With `replace`, an unused volume that has taken
    /// the name moves to the trash.
    Undelete { selection: Selection, replace: bool },
    /// Replaces volumes whose data is missing with new ones, and restarts their instances.
    Reset(Selection),
    /// Like `Maintenance::BindVolume`, but the replaced data moves to the trash also if it is on another node.
    Overwrite { record: VolumeRecord, app_modified: u64 },
    /// Points volumes at staged backups, moves the data that they replace to the trash, and stops the instances
    /// that use it. Each `modified` is that of the replaced record, or 0 if there is none.
    Restore(Vec<VolumeRecord>),
    /// Points volumes at their copies on another node: all of them, or none. The originals go to the trash.
    Move(Vec<StagedCopy>),
    /// Points the entry of the trash with this id at its copy, whose record differs only in the node.
    MoveDeleted { copy: VolumeRecord, id: u64 },
    /// Records that a node which was short of space has deleted this volume from its trash.
    Evict(VolumeRecord),
    /// Like `Restore`, for the copies of a standby. Refused unless `outage` is still their `ClusterState::loss_of`.
    Promote { records: Vec<VolumeRecord>, outage: Timestamp },
}

/// Data that is staged on `record.node`. `record.modified` and `app_modified` are the versions from before the copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedCopy {
    pub record: VolumeRecord,
    pub app_modified: u64,
}
