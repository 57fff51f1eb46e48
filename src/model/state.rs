//! ClusterState: everything that the cluster agrees on, as one value. Cloning is cheap
//! (persistent maps), so the scheduler, the API and the projections each read a snapshot
//! that does not change under them.
//!
//! The state consists of many small records, with the tenant in every key. The indexes (`by_app`, `by_node`,
//! `used`) are derived from `instances` and maintained by the functions at the end of this file. Tests verify
//! them with `check_indexes`.

use super::app::config::{ConfigKey, ConfigRecord};
use super::app::secret::{DataKey, Secret, SecretId};
use super::app::volume::trash::DeletedVolume;
use super::app::volume::{VolumeKey, VolumeRecord};
use super::app::{App, Deployment, Release};
use super::audit::AuditLog;
use super::cluster::members::{Operator, Timing, Token};
use super::cluster::node::{Node, NodeStatus};
use super::cluster::settings::Setting;
use super::command::ImageRecord;
use super::database::Database;
use super::idempotency::Caller;
use super::ids::{AppKey, DeploymentId, Digest, InstanceId, NodeId, ProcessKey, ReleaseNumber, TenantName};
use super::instance::{Desired, Instance, Phase};
use super::planted::{Bug, is_planted};
use super::resources::Resources;
use super::time::Timestamp;
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterState {
    /// Log index of the last applied command.
    pub index: u64,
    /// Zero until the cluster is initialized.
    pub cluster_id: u128,
    /// Raised by `restore`: orders views across a restored cluster.
    pub incarnation: u64,
    /// The level that every server supports; gates changes to the behaviour of `apply`.
    pub feature_level: u32,
    /// Cluster time. Only `Maintenance::RewindTime` sets it back.
    pub now: Timestamp,
    pub next_instance: u64,
    pub next_deployment: u64,
    /// The highest Raft id ever assigned; at least that of any node.
    pub last_raft_id: u64,
    /// The timing profile of the cluster's network, which sets the members' timeouts.
    pub timing: Timing,
    /// The public key that backups are encrypted to.
    pub recovery_key: Option<[u8; 32]>,

    pub nodes: OrdMap<NodeId, Arc<Node>>,
    pub apps: OrdMap<AppKey, Arc<App>>,
    pub releases: OrdMap<(AppKey, ReleaseNumber), Arc<Release>>,
    pub deployments: OrdMap<(AppKey, DeploymentId), Arc<Deployment>>,
    /// A removed node is notified and stops. A server that is neither here nor in `nodes` joined after this
    /// copy of the state, so a lagging server must accept it in order to catch up.
    pub removed_nodes: OrdSet<NodeId>,
    /// By id.
    pub tokens: OrdMap<String, Arc<Token>>,
    pub operators: OrdMap<u128, Arc<Operator>>,
    /// App configs and shared config sets.
    pub configs: OrdMap<ConfigKey, Arc<ConfigRecord>>,
    /// The values are encrypted.
    pub secrets: OrdMap<SecretId, Arc<Secret>>,
    /// The wrapped keys that encrypt the secrets, by id.
    pub data_keys: OrdMap<u64, Arc<DataKey>>,
    /// The id of the key for new values; 0 until there is a secret.
    pub data_key: u64,
    /// The highest version of any removed secret; later secrets continue from it.
    pub secret_floor: u64,
    /// Cluster-wide records by key; see `cluster/settings/mod.rs`.
    pub settings: OrdMap<String, Arc<Setting>>,
    pub images: OrdMap<(TenantName, String), Arc<ImageRecord>>,
    /// Nodes that hold an image durably; see `apply/holders.rs`. No entry is empty.
    pub holders: OrdMap<Digest, OrdSet<NodeId>>,
    /// The location of each slot's data.
    pub volumes: OrdMap<VolumeKey, Arc<VolumeRecord>>,
    /// Deleted volumes, by key and id; see `apply/trash.rs`.
    pub trash: OrdMap<(VolumeKey, u64), Arc<DeletedVolume>>,
    /// Managed databases, by the key of their app.
    pub databases: OrdMap<AppKey, Arc<Database>>,
    /// The time until which a lost copy of an exclusive process may still be running.
    pub fences: OrdMap<ProcessKey, Timestamp>,
    /// Recent callers and their outcomes; see `idempotency.rs`.
    pub callers: OrdMap<u64, Caller>,
    pub audit: AuditLog,

    // Written through `put_instance` and `remove_instance` only.
    instances: OrdMap<InstanceId, Arc<Instance>>,
    by_app: OrdMap<AppKey, OrdSet<InstanceId>>,
    by_node: OrdMap<NodeId, OrdSet<InstanceId>>,
    used: OrdMap<NodeId, Resources>,
}

impl ClusterState {
    pub fn app(&self, key: &AppKey) -> Option<&Arc<App>> {
        self.apps.get(key)
    }

    pub fn release(&self, app: &AppKey, number: ReleaseNumber) -> Option<&Arc<Release>> {
        self.releases.get(&(app.clone(), number))
    }

    /// The target and serving releases, where set. They may be the same release.
    pub fn current_releases<'a>(&'a self, app: &'a App) -> impl Iterator<Item = &'a Arc<Release>> {
        [app.target, app.serving].into_iter().flatten().filter_map(|number| self.release(&app.key, number))
    }

    /// Oldest first.
    pub fn releases_of<'a>(&'a self, app: &'a AppKey) -> impl Iterator<Item = &'a Arc<Release>> {
        self.releases
            .range((app.clone(), ReleaseNumber(0))..=(app.clone(), ReleaseNumber(u64::MAX)))
            .map(|(_, release)| release)
    }

    /// Oldest first.
    pub fn deployments_of<'a>(&'a self, app: &'a AppKey) -> impl Iterator<Item = &'a Arc<Deployment>> {
        self.deployments
            .range((app.clone(), DeploymentId(0))..=(app.clone(), DeploymentId(u64::MAX)))
            .map(|(_, deployment)| deployment)
    }

    pub fn instance(&self, id: InstanceId) -> Option<&Arc<Instance>> {
        self.instances.get(&id)
    }

    pub fn instances(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.instances.values()
    }

    /// Whether the instance is ready and its node is up.
    pub fn serves(&self, instance: &Instance) -> bool {
        instance.is_ready()
            && self.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up)
    }

    /// Whether reports count the instance as ready: it [serves](Self::serves), or is a worker between two runs.
    pub fn counts_as_ready(&self, instance: &Instance) -> bool {
        let process = || self.release(&instance.app, instance.release)?.spec.processes.get(&instance.process);
        let is_between_runs = instance.desired == Desired::Run
            && instance.observed.is_between_runs()
            && process().is_some_and(|process| process.port.is_none())
            && self.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up);
        is_between_runs || self.serves(instance)
    }

    /// The instances that differ between the two states. A changed instance yields both versions.
    pub fn instances_differing<'a>(
        &'a self,
        newer: &'a ClusterState,
    ) -> impl Iterator<Item = &'a Arc<Instance>> {
        super::project::common::differing(&self.instances, &newer.instances).map(|(_, instance)| instance)
    }

    /// In the order of their ids.
    pub fn instances_of<'a>(&'a self, app: &AppKey) -> impl Iterator<Item = &'a Arc<Instance>> + use<'a> {
        self.by_app.get(app).into_iter().flatten().filter_map(|id| self.instances.get(id))
    }

    /// In the order of their ids.
    pub fn instances_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Instance>> {
        self.by_node.get(&node).into_iter().flatten().filter_map(|id| self.instances.get(id))
    }

    /// The total resources reserved by the instances on `node`.
    pub fn used_on(&self, node: NodeId) -> Resources {
        self.used.get(&node).copied().unwrap_or_default()
    }

    /// The resources that an instance reserves on its node; zero once it has stopped.
    pub fn need_of(&self, instance: &Instance) -> Resources {
        if instance.observed.phase == Phase::Stopped {
            return Resources::default();
        }
        self.release(&instance.app, instance.release)
            .and_then(|release| release.spec.processes.get(&instance.process))
            .map(|process| process.need())
            .unwrap_or_default()
    }

    /// Adds or replaces an instance. Its release must be in the state.
    pub fn put_instance(&mut self, instance: Instance) {
        let id = instance.id;
        if let Some(old) = self.instances.get(&id).cloned() {
            let freed = self.need_of(&old);
            let used = self.used_on(old.node).saturating_sub(freed);
            self.set_used(old.node, used);
        } else {
            self.by_app.entry(instance.app.clone()).or_default().insert(id);
            self.by_node.entry(instance.node).or_default().insert(id);
        }

        let used = self.used_on(instance.node).saturating_add(self.need_of(&instance));
        self.set_used(instance.node, used);
        self.instances.insert(id, Arc::new(instance));
    }

    pub fn remove_instance(&mut self, id: InstanceId) -> Option<Arc<Instance>> {
        let old = self.instances.get(&id).cloned()?;
        let used = self.used_on(old.node).saturating_sub(self.need_of(&old));
        self.instances.remove(&id);
        self.set_used(old.node, used);
        remove_from_index(&mut self.by_app, &old.app, id);
        if !is_planted(Bug::ForgetsAnIndex) {
            remove_from_index(&mut self.by_node, &old.node, id);
        }
        Some(old)
    }

    /// Stores zero usage as no entry, so that a rebuilt state equals the original.
    fn set_used(&mut self, node: NodeId, used: Resources) {
        if used == Resources::default() {
            self.used.remove(&node);
        } else {
            self.used.insert(node, used);
        }
    }

    /// Whether the derived indexes equal what a full recount gives; the difference if not.
    ///
    /// # Errors
    /// Names the index that disagrees.
    pub fn check_indexes(&self) -> Result<(), String> {
        let mut full = ClusterState { releases: self.releases.clone(), ..ClusterState::default() };
        for instance in self.instances.values() {
            full.put_instance(Instance::clone(instance));
        }

        let strip = |used: &OrdMap<NodeId, Resources>| -> Vec<(NodeId, Resources)> {
            used.iter().filter(|(_, r)| **r != Resources::default()).map(|(n, r)| (*n, *r)).collect()
        };
        if full.by_app != self.by_app {
            return Err("by_app".into());
        }
        if full.by_node != self.by_node {
            return Err("by_node".into());
        }
        if strip(&full.used) != strip(&self.used) {
            return Err(format!("used: {:?} but counted {:?}", strip(&self.used), strip(&full.used)));
        }

        Ok(())
    }
}

fn remove_from_index<K: Ord + Clone>(index: &mut OrdMap<K, OrdSet<InstanceId>>, key: &K, id: InstanceId) {
    if let Some(set) = index.get_mut(key) {
        set.remove(&id);
        if set.is_empty() {
            index.remove(key);
        }
    }
}
