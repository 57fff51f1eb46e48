//! Deleted volumes and the commands that act on them.

use super::{Error, list, ms, required, timestamp};
use crate::v1;
use crate::v1::volume_change::Kind as Wire;
use nodectl_model::app::volume::trash::{DeletedVolume, Selection, StagedCopy, VolumeChange};

impl From<&DeletedVolume> for v1::DeletedVolume {
    fn from(deleted: &DeletedVolume) -> Self {
        Self {
            record: Some((&deleted.record).into()),
            id: deleted.id,
            deleted_at_ms: ms(deleted.deleted_at),
            is_replaced: deleted.is_replaced,
            was_missing: deleted.was_missing,
            written_until_ms: deleted.written_until.map(ms),
            layer: deleted.layer.as_ref().map(Into::into),
            is_protected: deleted.is_protected,
            is_orphaned: deleted.is_orphaned,
            removed_tenant_ms: deleted.removed_tenant.map(ms),
        }
    }
}

impl TryFrom<v1::DeletedVolume> for DeletedVolume {
    type Error = Error;
    fn try_from(deleted: v1::DeletedVolume) -> Result<Self, Error> {
        let record = required(deleted.record, "record")?;
        Ok(Self {
            record,
            id: deleted.id,
            deleted_at: timestamp(deleted.deleted_at_ms),
            is_replaced: deleted.is_replaced,
            was_missing: deleted.was_missing,
            written_until: deleted.written_until_ms.map(timestamp),
            layer: deleted.layer.map(Into::into),
            is_protected: deleted.is_protected,
            is_orphaned: deleted.is_orphaned,
            removed_tenant: deleted.removed_tenant_ms.map(timestamp),
        })
    }
}

impl From<&Selection> for v1::VolumeSelection {
    fn from(Selection { app, name, slot, id }: &Selection) -> Self {
        Self { app: Some(app.into()), name: name.clone(), slot: *slot, id: *id }
    }
}

impl TryFrom<v1::VolumeSelection> for Selection {
    type Error = Error;
    fn try_from(v1::VolumeSelection { app, name, slot, id }: v1::VolumeSelection) -> Result<Self, Error> {
        Ok(Self { app: required(app, "app")?, name, slot, id })
    }
}

impl From<&StagedCopy> for v1::BindVolume {
    fn from(copy: &StagedCopy) -> Self {
        Self { record: Some((&copy.record).into()), app_modified: copy.app_modified }
    }
}

impl TryFrom<v1::BindVolume> for StagedCopy {
    type Error = Error;
    fn try_from(bind: v1::BindVolume) -> Result<Self, Error> {
        Ok(Self { record: required(bind.record, "record")?, app_modified: bind.app_modified })
    }
}

impl From<&VolumeChange> for v1::VolumeChange {
    fn from(change: &VolumeChange) -> Self {
        let kind = match change {
            VolumeChange::Purge(selection) => Wire::Purge(selection.into()),
            VolumeChange::PurgeDeleted(selection) => Wire::PurgeDeleted(selection.into()),
            VolumeChange::PurgeApp(app) => Wire::PurgeApp(app.into()),
            VolumeChange::Undelete { selection, replace: false } => Wire::Undelete(selection.into()),
            VolumeChange::Undelete { selection, replace: true } => Wire::UndeleteReplacing(selection.into()),
            VolumeChange::Reset(selection) => Wire::Reset(selection.into()),
            VolumeChange::MoveDeleted { copy, id } => {
                Wire::MoveDeleted(v1::MoveDeletedVolume { copy: Some(copy.into()), id: *id })
            }
            VolumeChange::Evict(record) => Wire::Evict(record.into()),
            VolumeChange::Move(copies) => {
                Wire::MoveVolumes(v1::MoveVolumes { copies: copies.iter().map(Into::into).collect() })
            }
            VolumeChange::Promote { records, outage } => Wire::Promote(v1::PromoteVolumes {
                records: records.iter().map(Into::into).collect(),
                outage_ms: outage.unix_ms,
            }),
            VolumeChange::Restore(records) => {
                Wire::Restore(v1::RestoreVolumes { records: records.iter().map(Into::into).collect() })
            }
            VolumeChange::Overwrite { record, app_modified } => {
                Wire::Overwrite(v1::BindVolume { record: Some(record.into()), app_modified: *app_modified })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::VolumeChange> for VolumeChange {
    type Error = Error;
    fn try_from(change: v1::VolumeChange) -> Result<Self, Error> {
        Ok(match change.kind.ok_or_else(|| Error::unknown("kind", "is unknown to this version"))? {
            Wire::Purge(selection) => Self::Purge(selection.try_into()?),
            Wire::PurgeDeleted(selection) => Self::PurgeDeleted(selection.try_into()?),
            Wire::PurgeApp(app) => Self::PurgeApp(app.try_into()?),
            Wire::Undelete(selection) => Self::Undelete { selection: selection.try_into()?, replace: false },
            Wire::UndeleteReplacing(selection) => {
                Self::Undelete { selection: selection.try_into()?, replace: true }
            }
            Wire::Reset(selection) => Self::Reset(selection.try_into()?),
            Wire::MoveDeleted(moved) => {
                Self::MoveDeleted { copy: required(moved.copy, "move_deleted.copy")?, id: moved.id }
            }
            Wire::Evict(record) => Self::Evict(record.try_into()?),
            Wire::MoveVolumes(moved) => Self::Move(list(moved.copies, "move_volumes.copies")?),
            Wire::Promote(promote) => Self::Promote {
                records: list(promote.records, "promote.records")?,
                outage: timestamp(promote.outage_ms),
            },
            Wire::Restore(restore) => Self::Restore(list(restore.records, "restore.records")?),
            Wire::Overwrite(bind) => Self::Overwrite {
                record: required(bind.record, "overwrite.record")?,
                app_modified: bind.app_modified,
            },
        })
    }
}
