//! Applies volume changes and fences for exclusive processes.

use super::Effects;
use super::trash::{Disposal, volume_event};
use crate::app::placement::{EXCLUSIVE_DEADLINE, Extent};
use crate::app::volume::{SHARED_SLOT, VolumeKey, VolumeRecord};
use crate::app::{App, ProcessSpec, Release};
use crate::cluster::features::LEVEL_3;
use crate::cluster::node::NodeStatus;
use crate::command::{Rejection, Reply};
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, NodeId, ProcessKey, ProcessName};
use crate::instance::{Desired, Instance, Phase};
use crate::planted::{Bug, is_planted};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::sync::Arc;

impl ClusterState {
    pub fn volume(&self, app: &AppKey, name: &str, slot: u32) -> Option<&Arc<VolumeRecord>> {
        self.volumes.get(&VolumeKey { app: app.clone(), name: name.to_owned(), slot })
    }

    /// In the order of their names and slots.
    pub fn volumes_of<'a>(&'a self, app: &'a AppKey) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        let first = VolumeKey { app: app.clone(), name: String::new(), slot: 0 };
        self.volumes.range(first..).take_while(move |(key, _)| key.app == *app).map(|(_, record)| record)
    }

    /// The volumes on a node, without those in the trash.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        self.volumes.values().filter(move |record| record.node == node)
    }

    /// The volumes whose data a node must keep: the live ones, then those in the trash.
    pub fn volumes_kept_on(&self, node: NodeId) -> impl Iterator<Item = &VolumeRecord> {
        let live = self.volumes.values().map(|record| &**record);
        let deleted = self.trash.values().map(|deleted| &deleted.record);
        live.chain(deleted).filter(move |record| record.node == node)
    }

    /// An instance that uses the volume and has not stopped. Only a shared volume has several, apart from
    /// a release command.
    pub fn user_of(&self, record: &VolumeRecord) -> Option<&Arc<Instance>> {
        let key = &record.key;
        let own = self.instances_of(&key.app).find(|instance| self.may_have_mounted(instance, key));
        own.or_else(|| self.users_of(key).into_iter().next())
    }

    /// The instances that use the volume and have not stopped, those of its own app first.
    pub fn users_of(&self, key: &VolumeKey) -> Vec<&Arc<Instance>> {
        let record = self.volumes.get(key).filter(|_| key.slot == SHARED_SLOT);
        let nearby = record.into_iter().flat_map(|record| self.instances_on(record.node));
        let guests =
            nearby.filter(|instance| instance.app.tenant == key.app.tenant && instance.app != key.app);
        self.instances_of(&key.app)
            .chain(guests)
            .filter(|instance| self.may_have_mounted(instance, key))
            .collect()
    }

    /// The instance's process in its release.
    pub fn spec_of(&self, instance: &Instance) -> Option<&ProcessSpec> {
        self.release(&instance.app, instance.release)?.spec.processes.get(&instance.process)
    }

    /// The names of the volumes that the instance has for itself.
    pub fn volume_names<'a>(&'a self, instance: &Instance) -> impl Iterator<Item = &'a str> + use<'a> {
        self.spec_of(instance).into_iter().flat_map(ProcessSpec::volumes)
    }

    /// Whether `instance` may have mounted a volume that `process` needs in `slot`. A volume has one writer
    /// unless both share it, so the slot cannot be placed until then. After a rename, the instance is of another
    /// process of the same app.
    pub fn holds_volume_of(
        &self,
        instance: &Instance,
        process: &ProcessName,
        spec: &ProcessSpec,
        slot: u32,
    ) -> bool {
        let is_overlooked = is_planted(Bug::IgnoresOtherProcesses) && instance.process != *process;
        if is_overlooked || instance.observed.phase == Phase::Stopped {
            return false;
        }
        // Volumes in different slots are the same only if one of them is shared.
        if instance.slot != slot && instance.slot != SHARED_SLOT && slot != SHARED_SLOT {
            return false;
        }

        let (app, Some(held)) = (&instance.app, self.spec_of(instance)) else { return false };
        spec.volume_keys(app, slot).iter().any(|key| {
            held.mounts_volume(app, instance.slot, key)
                && !(held.shares_volume(app, key) && spec.shares_volume(app, key))
        })
    }

    fn may_have_mounted(&self, instance: &Instance, key: &VolumeKey) -> bool {
        let is_own = |spec: &ProcessSpec| spec.mounts_volume(&instance.app, instance.slot, key);
        let is_guest = || self.instance_access(instance).is_some_and(|access| access.keys().contains(key));
        instance.observed.phase != Phase::Stopped
            && (self.spec_of(instance).is_some_and(is_own) || is_guest())
    }

    /// Whether `instance` of an exclusive process is certainly gone at `at`: it was reported stopped, or its
    /// node has been down for longer than the shim lets it run.
    pub fn is_surely_gone(&self, instance: &Instance, at: Timestamp) -> bool {
        if instance.observed.phase == Phase::Stopped {
            return true;
        }
        self.nodes.get(&instance.node).is_some_and(|node| {
            node.status == NodeStatus::Down
                && node.down_since.is_some_and(|since| since.saturating_add(EXCLUSIVE_DEADLINE) <= at)
        })
    }

    /// Whether the placement is allowed: volumes pin a slot to their node and have one writer, and an
    /// exclusive process must have no other copy.
    pub(crate) fn may_place(
        &self,
        app: &AppKey,
        process: &ProcessName,
        spec: &ProcessSpec,
        slot: u32,
        node: NodeId,
        at: Timestamp,
    ) -> bool {
        let keys = spec.volume_keys(app, slot);
        let bound_elsewhere =
            keys.iter().filter_map(|key| self.volumes.get(key)).any(|record| record.node != node);

        // A plan that is applied late or twice may not have seen the current writer.
        let is_in_use = self.feature_level >= LEVEL_3
            && keys.iter().any(|key| self.volumes.contains_key(key))
            && self.instances_of(app).any(|instance| self.holds_volume_of(instance, process, spec, slot));
        if bound_elsewhere || is_in_use || keys.iter().any(|key| self.is_volume_held(key)) {
            return false;
        }
        if !spec.placement.exclusive {
            return true;
        }

        let key = ProcessKey { app: app.clone(), process: process.clone() };
        self.fences.get(&key).is_none_or(|until| *until <= at)
            && self.instances_of(app).filter(|i| i.process == *process).all(|i| {
                // The instance must be marked to stop, in case its node comes back.
                self.is_surely_gone(i, at)
                    && (i.desired == Desired::Stop || i.observed.phase == Phase::Stopped)
            })
    }

    /// Whether the volumes that the release's command mounts, if any, allow it to start on the node.
    pub(crate) fn may_place_command(&self, release: &Release, node: NodeId) -> bool {
        let keys = self.release_command_access(release).map(|access| access.keys()).unwrap_or_default();
        keys.iter()
            .all(|key| !self.is_volume_held(key) && self.volumes.get(key).is_none_or(|it| it.node == node))
    }

    /// Records the location of a newly placed slot's volumes.
    pub(crate) fn bind_volumes(&mut self, fx: &mut Effects<'_>, spec: &ProcessSpec, instance: &Instance) {
        let key = ProcessKey { app: instance.app.clone(), process: instance.process.clone() };
        self.fences.remove(&key);
        // A release command creates the volumes of the process that it derives from.
        let (process, keys): (ProcessName, Vec<VolumeKey>) = match self.instance_access(instance) {
            Some(access) => (access.owner.clone(), access.keys().into_iter().collect()),
            None => {
                let keys =
                    spec.mounts.iter().filter_map(|mount| mount.volume_key(&instance.app, instance.slot));
                (instance.process.clone(), keys.collect())
            }
        };
        for key in keys {
            if self.volumes.contains_key(&key) {
                continue;
            }

            let node = self.nodes.get(&instance.node).map(|n| n.name.to_string()).unwrap_or_default();
            fx.event(
                EventKind::VolumeChanged,
                Some(&instance.app),
                instance.name(),
                format!("volume {key} is on {node}"),
            )
            .stating(Fact::VolumeCreated)
            .node = Some(instance.node);

            let record = VolumeRecord {
                key: key.clone(),
                process: process.clone(),
                node: instance.node,
                created_at: fx.command.at,
                modified: fx.index,
                former_apps: Vec::new(),
            };
            self.note_empty_start(&record);
            self.volumes.insert(key, Arc::new(record));
        }
    }

    /// Call before removing an instance: an exclusive one that is not known to be gone may run until its
    /// shim's deadline, so its process is fenced.
    pub(crate) fn fence(&mut self, fx: &Effects<'_>, instance: &Instance) {
        let at = fx.command.at;
        let exclusive = self
            .release(&instance.app, instance.release)
            .and_then(|release| release.spec.processes.get(&instance.process))
            .is_some_and(|spec| spec.placement.exclusive);
        if exclusive && !self.is_surely_gone(instance, at) {
            let key = ProcessKey { app: instance.app.clone(), process: instance.process.clone() };
            self.fences.insert(key, at.saturating_add(EXCLUSIVE_DEADLINE));
        }
    }

    pub(crate) fn remove_volumes(
        &mut self,
        fx: &mut Effects<'_>,
        app: &AppKey,
        name: &str,
        slot: Option<u32>,
        disposal: Disposal,
    ) -> Result<Reply, Rejection> {
        let chosen: Vec<_> = self
            .volumes_of(app)
            .filter(|record| record.key.name == name && slot.is_none_or(|slot| slot == record.key.slot))
            .cloned()
            .collect();
        if chosen.is_empty() {
            let slot = slot.map(|slot| format!(".{slot}")).unwrap_or_default();
            return Err(Rejection::NotFound(format!(
                "app {app} has no volume {name}{slot}: see `nodectl volume ls`"
            )));
        }
        if let Some((record, user)) = chosen.iter().find_map(|record| Some((record, self.user_of(record)?))) {
            return Err(Rejection::Conflict(format!(
                "volume {} is in use by {}: stop it first, with `nodectl app stop {}` or `nodectl scale`",
                record.key,
                user.name(),
                user.app
            )));
        }

        for record in &chosen {
            self.check_no_task_mounts(&record.key)?;
            self.check_no_app_mounts(&record.key)?;
        }

        for record in chosen {
            self.drop_volume(fx, &record, disposal);
        }

        // Its slots may be placed anywhere now.
        fx.touch(app);
        Ok(Reply::Done)
    }

    pub(crate) fn drop_volume(&mut self, fx: &mut Effects<'_>, record: &VolumeRecord, disposal: Disposal) {
        if disposal == Disposal::Trash && self.is_volume_lost(record) {
            self.add_standby_to_trash(fx, record);
        }
        self.volumes.remove(&record.key);
        fx.touched.nodes.insert(record.node);
        let is_in_trash = disposal == Disposal::Trash && self.add_to_trash(fx, record);
        volume_event(fx, record, if is_in_trash { "removed to the trash" } else { "removed" });
    }

    /// Removes a deleted app's expired fences and, if requested, its volumes.
    pub(crate) fn forget_volumes(&mut self, fx: &mut Effects<'_>, app: &App) {
        let fences: Vec<_> = self.fences.keys().filter(|key| key.app == app.key).cloned().collect();
        // A fence outlives its app: one deployed again under the name must wait as well.
        for key in fences {
            if self.fences.get(&key).is_some_and(|until| *until <= fx.command.at) {
                self.fences.remove(&key);
            }
        }

        self.orphan_layers(fx, &app.key);
        if app.discard {
            let disposal = self.take_disposal(&app.key);
            for record in self.volumes_going_with(app) {
                self.drop_volume(fx, &record, disposal);
            }
        }
    }

    /// The volumes that `app rm --volumes` deletes. A shared volume goes with its last user, whoever owns it.
    pub fn volumes_removed_with(&self, app: &AppKey) -> Vec<Arc<VolumeRecord>> {
        self.app(app).map(|app| self.volumes_going_with(app)).unwrap_or_default()
    }

    /// `removed` need not be in the state any more.
    fn volumes_going_with(&self, removed: &App) -> Vec<Arc<VolumeRecord>> {
        // An app that shared a volume only in an earlier release is not its user.
        let app = &removed.key;
        let releases = self.current_releases(removed).chain(self.base_release(removed));
        let shared: std::collections::BTreeSet<VolumeKey> =
            releases.flat_map(|release| release.spec.shared_volumes(app)).collect();
        let orphaned = shared.iter().filter(|key| key.app != *app && self.app(&key.app).is_none());
        let records = self.volumes_of(app).chain(orphaned.filter_map(|key| self.volumes.get(key)));

        let is_needed = |key: &VolumeKey| {
            self.sharers_of(key).iter().any(|other| other.key != *app)
                || self.users_of(key).iter().any(|user| user.app != *app)
        };
        records.filter(|record| !is_needed(&record.key)).cloned().collect()
    }

    /// Checks that the process can be scaled to `count`.
    pub(crate) fn check_scale(&self, app: &App, process: &ProcessName, count: u32) -> Result<(), Rejection> {
        let release = app.target.and_then(|n| self.release(&app.key, n));
        let Some(spec) = release.and_then(|release| release.spec.processes.get(process)) else {
            return Ok(());
        };

        match spec.placement.extent {
            _ if spec.once => Err(Rejection::Invalid(format!(
                "{}/{process} runs once with each deploy: it has no count",
                app.key
            ))),
            Extent::Everywhere => Err(Rejection::Invalid(format!(
                "{}/{process} runs everywhere, once on each node: it has no count",
                app.key
            ))),
            Extent::PerZone(n) => Err(Rejection::Invalid(format!(
                "{}/{process} runs {n} in each zone: change per_zone in its manifest and deploy it",
                app.key
            ))),
            Extent::Count if spec.placement.exclusive && count > 1 => Err(Rejection::Invalid(format!(
                "{}/{process} is exclusive: it can have at most one instance",
                app.key
            ))),
            Extent::Count => Ok(()),
        }
    }
}
