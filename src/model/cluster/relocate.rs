//! Moves an instance or a volume to another node.

use crate::app::volume::trash::StagedCopy;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::apply::Effects;
use crate::command::{Change, ChangeKind, Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{InstanceId, NodeId};
use crate::instance::{Desired, Instance};
use crate::reason::{Message, Reason};
use crate::state::ClusterState;
use std::sync::Arc;

impl Instance {
    /// Whether this is the successor of a moved instance.
    pub fn is_rebalancing(&self, old: &Instance) -> bool {
        old.superseded && self.slot == old.slot && self.cause.reason.has(Reason::Rebalanced)
    }
}

impl ClusterState {
    pub(super) fn move_instance(
        &mut self,
        fx: &mut Effects<'_>,
        id: InstanceId,
        to: NodeId,
    ) -> Result<Reply, Rejection> {
        let outdated = || Rejection::Conflict("the cluster changed after this move was planned".into());
        let old = self.instance(id).filter(|old| old.desired == Desired::Run && !old.superseded);
        let old = Instance::clone(old.ok_or_else(outdated)?);
        let app = self.living_app(&old.app)?;
        if app.stopped || app.deployment.is_some() || !self.cloned_node(to)?.accepts_instances() {
            return Err(outdated());
        }

        let kind = ChangeKind::Place {
            app: old.app.clone(),
            process: old.process.clone(),
            slot: old.slot,
            release: old.release,
            generation: old.generation,
            node: to,
            reason: Message::new(
                Reason::Rebalanced,
                format!("rebalanced from {}", self.cloned_node(old.node)?.name),
            ),
        };

        // Superseding it frees its slot for the successor.
        self.put_instance(Instance { superseded: true, modified: fx.index, ..old.clone() });
        self.apply_change(fx, &Change { expects: Vec::new(), kind });
        if fx.refused > 0 {
            self.put_instance(old);
            return Err(outdated());
        }

        Ok(Reply::Done)
    }

    /// Checks that no instance can be writing to the volume.
    pub fn check_volume_unused(&self, record: &VolumeRecord) -> Result<(), Rejection> {
        self.check_no_task_mounts(&record.key)?;
        let users = self.users_of(&record.key);
        // Of several users, name one that has not been told to stop.
        let is_stopping = |user: &&Arc<Instance>| self.app(&user.app).is_some_and(|app| app.stopped);
        let Some(user) = users.into_iter().min_by_key(is_stopping) else { return Ok(()) };
        Err(Rejection::Conflict(format!(
            "volume {} is in use by {}: run `nodectl app stop {}` first, or `nodectl node rm` if its node is gone for good",
            record.key,
            user.name(),
            user.app
        )))
    }

    /// The log index of the last change to an app that mounts the volume.
    pub fn users_modified(&self, key: &VolumeKey) -> u64 {
        let own = self.app(&key.app).map_or(0, |app| app.modified);
        self.sharers_of(key).iter().map(|app| app.modified).fold(own, u64::max)
    }

    pub(crate) fn bind_copies(
        &mut self,
        fx: &mut Effects<'_>,
        copies: &[StagedCopy],
    ) -> Result<Reply, Rejection> {
        for copy in copies {
            self.check_copy_is_current(&copy.record, copy.app_modified)?;
        }
        for copy in copies {
            let original = self.volumes.get(&copy.record.key).cloned();
            self.bind_volume(fx, &copy.record, copy.app_modified)?;
            if let Some(original) = original {
                self.add_to_trash(fx, &original);
            }
        }
        Ok(Reply::Done)
    }

    pub(crate) fn check_copy_is_current(
        &self,
        record: &VolumeRecord,
        app_modified: u64,
    ) -> Result<(), Rejection> {
        let key = &record.key;
        let node = self.cloned_node(record.node)?;
        if self.feature_level >= super::features::LEVEL_7 && node.is_disposable() {
            return Err(Rejection::Conflict(format!(
                "node {} is disposable, so it takes no volumes: choose another node for {key}",
                node.name
            )));
        }
        self.check_volume_unused(record)?;

        let old = self.volumes.get(key);
        // An app that was started and stopped meanwhile may have written data that the copy lacks.
        if old.map_or(0, |old| old.modified) != record.modified || self.users_modified(key) != app_modified {
            return Err(Rejection::Conflict(format!(
                "volume {key} or its app changed during the copy, so the copy was not used: try again"
            )));
        }
        Ok(())
    }

    pub(crate) fn bind_volume(
        &mut self,
        fx: &mut Effects<'_>,
        record: &VolumeRecord,
        app_modified: u64,
    ) -> Result<Reply, Rejection> {
        self.check_copy_is_current(record, app_modified)?;
        let key = &record.key;
        let node = self.cloned_node(record.node)?;

        fx.touched.nodes.extend(self.volumes.get(key).map(|old| old.node));
        fx.touched.nodes.insert(node.id);
        fx.touch(&key.app);

        let message = format!("volume {key} was copied to {}", node.name);
        fx.event(EventKind::VolumeChanged, Some(&key.app), key.to_string(), message).node = Some(node.id);
        let new = Arc::new(VolumeRecord { modified: fx.index, ..record.clone() });
        // An import overwrites the data. A move, which changes the node, leaves only a duplicate behind.
        let is_move = self.volumes.get(key).is_some_and(|old| old.node != node.id);
        match self.volumes.get(key).cloned() {
            None => self.mark_deleted_as_replaced(fx, key),
            Some(_) if is_move => {}
            Some(old) if self.protects_replaced_data() => self.add_replaced_to_trash(fx, &old),
            Some(old) => {
                self.add_to_trash(fx, &old);
            }
        }
        self.volumes.insert(key.clone(), new);
        if !is_move {
            self.follow_replaced_volume(fx, key);
        }

        Ok(Reply::Done)
    }
}
