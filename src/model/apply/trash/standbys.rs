//! Moves a standby to the trash when it may be the last copy of a volume that is replaced or removed.
//!
//! The entries exist at once. The leader then has the standby's node move the copies to its trash, or purges
//! the entries if the volumes' own node turns out to have the data.

use super::{Effects, volume_event};
use crate::app::volume::VolumeRecord;
use crate::app::volume::standby::{Phase, Standby};
use crate::app::volume::trash::DeletedVolume;
use crate::command::Rejection;
use crate::state::ClusterState;
use std::sync::Arc;

impl ClusterState {
    /// Takes all volumes of the standby, since they are of one moment. Call while `record` is live.
    pub(crate) fn add_standby_to_trash(&mut self, fx: &mut Effects<'_>, record: &VolumeRecord) {
        if !self.protects_replaced_data() {
            return;
        }
        let Some(standby) = self.standby_of(record) else { return };
        let Some(sealed) = standby.sealed.filter(|_| self.nodes.contains_key(&standby.node)) else { return };

        let at = match standby.phase {
            // Its node may have staged the copies already.
            Phase::Promoting { at } => at,
            _ => record.created_at,
        };
        let originals = standby.originals(self);
        // The id of this command is for the volume itself.
        let is_free = |id: &u64| self.trash.keys().all(|(_, taken)| taken != id);
        let id = (0..fx.index).rev().find(is_free).unwrap_or(0);

        let node = standby.node;
        let change = Standby { phase: Phase::Trashed { at }, problem: None, ..standby }.write(self);
        if self.change_settings(&[change]).is_err() {
            return;
        }
        for original in originals {
            let record = VolumeRecord {
                node,
                created_at: at,
                modified: fx.index,
                former_apps: Vec::new(),
                ..original
            };
            volume_event(fx, &record, "has its standby in the trash");
            let deleted = DeletedVolume {
                is_protected: true,
                written_until: Some(sealed.at),
                ..DeletedVolume::new(record, id, self.now)
            };
            self.trash.insert(deleted.key(), Arc::new(deleted));
        }
        fx.touched.nodes.insert(node);
    }

    /// An instance would find a standby's volume empty until its node has moved it.
    pub(super) fn check_arrived(&self, record: &VolumeRecord) -> Result<(), Rejection> {
        let Some(standby) = self.volume_standbys().find(|it| it.is_trashed_as(record)) else { return Ok(()) };
        Err(Rejection::Conflict(format!(
            "the standby of {} is still moving to the trash: {}",
            record.key,
            standby.problem.as_deref().unwrap_or("try again in a few seconds")
        )))
    }
}
