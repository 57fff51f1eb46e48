//! The invariant `kept`: no copy in the inventory ends before its expiry, unless a consent has named it.

use super::{Operations, Proposer};
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::inventory::{Data, DataCopy, Kind, Removal};

impl Operations {
    /// Describes a copy that the command has ended without the right to.
    pub(super) fn find_ended_copy(
        &self,
        before: &ClusterState,
        after: &ClusterState,
        by: &Proposer,
        action: &Action,
    ) -> Option<String> {
        let removes_node = after.nodes.len() < before.nodes.len();
        if before.trash.ptr_eq(&after.trash) && !removes_node {
            return None;
        }

        // The user accepts every finding of a removal, and nothing else has a consent.
        let consented = match (by, action) {
            (Proposer::User, Action::RemoveNode { node, .. }) => {
                before.losses(&Removal::Node(*node), after.now)
            }
            (_, Action::Reincarnate { .. }) => return None,
            _ => Vec::new(),
        };

        let remaining = after.inventory(after.now);
        let ended = before.inventory(after.now).into_iter().find(|copy| {
            let is_unexpired = copy.expires_at.is_none_or(|expiry| after.now < expiry);
            is_unexpired
                && (copy.is_guaranteed || removes_node)
                && self.has_ended(copy, &remaining, after)
                && consented.iter().all(|finding| finding.subject != copy.data.qualified())
        })?;
        Some(format!("{by:?} has ended a copy of {} early: {:?}", ended.data, ended.kind))
    }

    /// The other invariants watch live volumes and standbys.
    fn has_ended(&self, copy: &DataCopy, remaining: &[DataCopy], after: &ClusterState) -> bool {
        let mut kinds = remaining.iter().map(|other| &other.kind);
        match &copy.kind {
            Kind::Backup(backup) => !kinds.any(|kind| matches!(kind, Kind::Backup(it) if it.id == backup.id)),
            Kind::Trash(deleted) => {
                // An entry may have moved, been renamed or become a live volume again.
                let is_listed = kinds.any(|kind| match kind {
                    Kind::Trash(it) => it.id == deleted.id,
                    Kind::Volume(it) => {
                        it.created_at == deleted.record.created_at && it.node == deleted.record.node
                    }
                    _ => false,
                });
                let lives_on = matches!(copy.data, Data::Database(_))
                    || self.disks.has_copy(after, self.disks.read(&deleted.record));
                !is_listed && (copy.is_guaranteed || !lives_on)
            }
            Kind::Volume(_) | Kind::Standby | Kind::Archive { .. } | Kind::RestorePoint { .. } => false,
        }
    }
}
