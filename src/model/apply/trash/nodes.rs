//! The changes to the trash that follow from its nodes: an entry moves off one that leaves, or gives way on one that is
//! short of space. Since level 9.

use super::{Effects, volume_event};
use crate::app::volume::VolumeRecord;
use crate::app::volume::trash::DeletedVolume;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::state::ClusterState;

impl ClusterState {
    /// The entry keeps its id and its expiry.
    pub(super) fn move_deleted(
        &mut self,
        fx: &mut Effects<'_>,
        copy: &VolumeRecord,
        id: u64,
    ) -> Result<Reply, Rejection> {
        let key = &copy.key;
        let entry = self.trash.get(&(key.clone(), id));
        let entry =
            entry.filter(|it| VolumeRecord { node: copy.node, ..it.record.clone() } == *copy).cloned();
        let Some(deleted) = entry else {
            return Err(Rejection::NotFound(format!("volume {key} has left the trash")));
        };
        let Some(node) = self.nodes.get(&copy.node) else {
            return Err(Rejection::Conflict(format!("the node with the copy of {key} has left")));
        };

        if deleted.removed_tenant.is_none() {
            volume_event(fx, copy, &format!("moved to the trash of {}", node.name));
        }
        fx.touched.nodes.insert(deleted.record.node);
        self.insert_into_trash(fx, DeletedVolume { record: copy.clone(), ..DeletedVolume::clone(&deleted) });
        Ok(Reply::Done)
    }

    /// The data is gone, so the trash must not go on listing it.
    pub(super) fn note_evicted(&mut self, fx: &mut Effects<'_>, record: &VolumeRecord) -> Reply {
        let Some(deleted) = self.trash.values().find(|deleted| deleted.record == *record).cloned() else {
            return Reply::Unchanged;
        };

        self.remove_from_trash(fx, &deleted);
        let outcome = "was deleted from the trash early, because its node was short of disk space";
        if deleted.removed_tenant.is_none() {
            volume_event(fx, record, outcome);
        } else {
            let name = record.key.app.qualified();
            let text = format!("a volume of {name}, whose tenant was removed, {outcome}");
            fx.event(EventKind::VolumeChanged, None, name, text).node = Some(record.node);
        }
        Reply::Done
    }
}
