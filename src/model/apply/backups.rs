//! Replaces volumes with restored backups, in one step, so that a restore has nothing to undo.
//!
//! An instance keeps the directory that it has mounted until it has stopped, and its successor is placed only
//! then. The restored copy therefore has one writer.

use super::Effects;
use super::trash::volume_event;
use crate::app::placement::EXCLUSIVE_DEADLINE;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::cluster::node::NodeStatus;
use crate::command::{Rejection, Reply};
use crate::instance::Desired;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::sync::Arc;

impl ClusterState {
    pub(super) fn restore_volumes(
        &mut self,
        fx: &mut Effects<'_>,
        records: &[VolumeRecord],
        origin: &str,
    ) -> Result<Reply, Rejection> {
        records.iter().try_for_each(|record| self.check_restore(record))?;

        for record in records {
            if let Some(old) = self.volumes.get(&record.key).cloned() {
                self.add_replaced_to_trash(fx, &old);
            } else {
                self.mark_deleted_as_replaced(fx, &record.key);
            }
            self.release_volume(fx, &record.key, origin);
            let new = Arc::new(VolumeRecord { modified: fx.index, ..record.clone() });
            self.volumes.insert(record.key.clone(), new);

            fx.touched.nodes.insert(record.node);
            fx.touch(&record.key.app);
            volume_event(fx, record, &format!("restored from {origin}"));
            self.follow_replaced_volume(fx, &record.key);
        }
        Ok(Reply::Done)
    }

    /// A node that has returned, however briefly, may have writes that the decision did not count.
    pub(super) fn promote_volumes(
        &mut self,
        fx: &mut Effects<'_>,
        records: &[VolumeRecord],
        outage: Timestamp,
    ) -> Result<Reply, Rejection> {
        let live = records.iter().filter_map(|record| self.volumes.get(&record.key));
        let originals: Vec<VolumeRecord> = live.map(|old| VolumeRecord::clone(old)).collect();
        let loss = self.loss_of(&originals).filter(|_| self.protects_replaced_data());
        for VolumeRecord { key, .. } in records {
            if self.volumes.get(key).and_then(|old| self.outage_of(old.node).or(loss)) != Some(outage) {
                return Err(Rejection::Conflict(format!(
                    "volume {key} or its node changed during the failover"
                )));
            }
        }

        let mut users = self.users_of_any(records.iter().map(|record| &record.key));
        users.retain(|user| self.spec_of(user).is_some_and(|spec| spec.placement.exclusive));
        let leased: Vec<_> = users.into_iter().map(|user| user.process_key()).collect();
        self.restore_volumes(fx, records, "its standby")?;

        // Cluster time can jump past the end of a lease. The leader times a fence on its monotonic clock.
        for process in leased {
            self.fences.insert(process, fx.command.at.saturating_add(EXCLUSIVE_DEADLINE));
        }
        Ok(Reply::Done)
    }

    fn check_restore(&self, record: &VolumeRecord) -> Result<(), Rejection> {
        let key = &record.key;
        self.check_no_task_writes(key)?;

        let problem = if self.volumes.get(key).map_or(0, |old| old.modified) != record.modified {
            "it was created, moved, replaced or removed meanwhile"
        } else if self.nodes.get(&record.node).is_none_or(|node| node.status != NodeStatus::Up) {
            "the node with the restored copy is down"
        } else if self.app(&key.app).is_some_and(|app| app.removing) || !self.has_tenant(&key.app.tenant) {
            "its app is being removed"
        } else {
            return Ok(());
        };
        Err(Rejection::Conflict(format!("volume {key} was not restored, because {problem}")))
    }

    /// Stops the instances that use the volume. One whose node is down cannot confirm that, so it is forgotten:
    /// it can never mount the restored copy, and its node stops it on return.
    pub(super) fn release_volume(&mut self, fx: &mut Effects<'_>, key: &VolumeKey, origin: &str) {
        let users: Vec<_> = self.users_of(key).into_iter().cloned().collect();
        let reason = format!("volume {key} was restored from {origin}");

        for user in users {
            if self.nodes.get(&user.node).is_none_or(|node| node.status != NodeStatus::Up) {
                self.forget(fx, user.id, &reason);
            } else if user.desired == Desired::Run {
                self.stop_instance(fx, &user, reason.as_str());
            }
        }
    }
}
