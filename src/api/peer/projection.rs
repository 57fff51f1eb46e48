//! Streams a worker's assignments, routing table and server addresses: a full copy, then deltas.
//!
//! ```text
//!   view ─► Projections::at ─► Arc<Common>            once per view, by the first stream
//!                                 │ LastSent::part ─► Projection    for each stream
//! ```
//! A stream reads the newest view whenever it can send, so a slow stream skips intermediate views.

use super::edge_feed::EdgeFeed;
use crate::{Fault, Watch};
use futures_util::Stream;
use nodectl_controller::vault::{BoxTo, Opened, Vault};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretId;
use nodectl_model::ids::{NodeId, ViewVersion};
use nodectl_model::project::shared::Shared;
use nodectl_model::project::{Assignments, view_version};
use nodectl_proto::difference::projection::Baseline;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The shared projection from which all of this server's streams compute their deltas.
#[derive(Clone, Default)]
pub(crate) struct Projections(Arc<Mutex<Arc<Common>>>);

#[derive(Clone, Default)]
struct Common {
    shared: Shared,
    servers: Arc<Vec<v1::ServerHint>>,
}

impl Projections {
    /// Returns the projection of `state`, or of a newer state that another stream has seen. Computed lazily,
    /// so it costs nothing without streams.
    fn at(&self, state: &ClusterState) -> Arc<Common> {
        let mut newest = self.0.lock().expect("no panic while it is locked");
        if view_version(state) > newest.shared.version() {
            let is_same_nodes = newest.shared.state().nodes.ptr_eq(&state.nodes);
            let mut next = Common::clone(&newest);
            next.shared.follow(state);
            if !is_same_nodes {
                let servers = crate::public::cluster::members::servers(state);
                if servers != *next.servers {
                    next.servers = Arc::new(servers);
                }
            }
            *newest = Arc::new(next);
        }

        newest.clone()
    }
}

/// The pause after a change, which batches a burst; a worker's state may lag by this much. Every node processes every
/// batch, so the pause grows with the cluster.
fn gather_time(nodes: usize) -> Duration {
    Duration::from_millis((3 * nodes as u64).clamp(20, 300))
}

/// Streams the projection for `node` until it leaves the cluster or the store is closed.
pub fn stream(
    node: NodeId,
    watch: Box<dyn Watch>,
    projections: Projections,
    boxes: Option<Boxes>,
) -> impl Stream<Item = Result<v1::Projection, Fault>> {
    let last_sent = LastSent { node, last: None, boxes, boxed: None };
    futures_util::stream::unfold(Some((last_sent, Baseline::default(), watch, projections)), next)
}

type Following = (LastSent, Baseline, Box<dyn Watch>, Projections);

/// Waits for a view with changes that affect the node, and returns those changes.
async fn next(following: Option<Following>) -> Option<(Result<v1::Projection, Fault>, Option<Following>)> {
    let (mut last_sent, mut baseline, mut watch, projections) = following?;
    loop {
        if let Some((common, _)) = &last_sent.last {
            tokio::time::sleep(gather_time(common.shared.state().nodes.len())).await;
        }

        let state = watch.changed().await?.state;
        let common = projections.at(&state);
        drop(state);
        if !common.shared.table().has_node(last_sent.node) {
            if last_sent.last.is_none() {
                continue;
            }
            tracing::info!(node = %last_sent.node, "ending the projection of a removed node");
            let gone = Fault::Denied("this node is no longer a member of the cluster".into());
            return Some((Err(gone), None));
        }
        if let Some(mut part) = last_sent.part(common) {
            baseline.pack(&mut part);
            return Some((Ok(part), Some((last_sent, baseline, watch, projections))));
        }
    }
}

/// The keys for sending secrets to a worker.
pub(crate) struct Boxes {
    pub vault: Vault,
    /// The sealing key from the worker's request.
    pub key: [u8; 32],
    pub edge: EdgeFeed,
}

/// The projection that a worker was sent last.
struct LastSent {
    node: NodeId,
    boxes: Option<Boxes>,
    /// The secret versions that were sent last.
    boxed: Option<BTreeSet<(SecretId, u64)>>,
    last: Option<(Arc<Common>, ViewVersion)>,
}

impl LastSent {
    /// Returns the changes since the last message and records them as sent. Performs no IO.
    fn part(&mut self, now: Arc<Common>) -> Option<v1::Projection> {
        use v1::projection::Routes;

        let version = now.shared.version();
        let mut part = v1::Projection { version: Some(version.into()), ..Default::default() };
        self.add_edge(&mut part, now.shared.state());
        let has_moved =
            |(before, _): &(Arc<Common>, _)| before.shared.version().incarnation != version.incarnation;

        // A delta is against the last table sent, not the last one examined.
        let mut table_sent = version;
        match self.last.take_if(|last| !has_moved(last)) {
            None => {
                part.assignments = Some(self.assigned(&now));
                part.feature_level = now.shared.state().feature_level;
                part.routes = Some(Routes::Table((&now.shared.table().table(self.node, version)).into()));
                part.servers = Some(hints(&now));
            }
            Some((before, base)) => {
                let assigned = |common: &Common| common.shared.assigned(self.node).cloned();
                let level = now.shared.state().feature_level;
                // A worker starts to encrypt its copy with the level.
                if !is_same(assigned(&before).as_deref(), assigned(&now).as_deref())
                    || before.shared.state().feature_level != level
                {
                    part.assignments = Some(self.assigned(&now));
                    part.feature_level = level;
                }
                if !Arc::ptr_eq(&before.servers, &now.servers) {
                    part.servers = Some(hints(&now));
                }

                let table = before.shared.table();
                match table.difference(now.shared.table(), self.node, base, version) {
                    Some(delta) => part.routes = Some(Routes::Delta((&delta).into())),
                    None => table_sent = base,
                }
            }
        }

        self.last = Some((now, table_sent));
        let state = self.last.as_ref().map(|(now, _)| now.clone()).expect("just set");
        part.secrets = self.secrets(&state);

        let has_changed = part.assignments.is_some()
            || part.routes.is_some()
            || part.servers.is_some()
            || part.edge.is_some()
            || part.certificate_changes.is_some()
            || part.secrets.is_some();
        has_changed.then_some(part)
    }

    /// Adds the changes to the node's edge configuration and certificates since the last view.
    fn add_edge(&mut self, part: &mut v1::Projection, state: &ClusterState) {
        let Some(boxes) = &mut self.boxes else { return };
        let previous = self.last.as_ref().map(|(before, _)| before.shared.state());
        let to = BoxTo { key: boxes.key, cluster: state.cluster_id, node: self.node };
        boxes.edge.fill(part, &boxes.vault, to, previous, state);
    }

    /// Seals the secrets that the node's instances need, if that set has changed. Comparing versions is
    /// enough, because the value of a version never changes.
    fn secrets(&mut self, now: &Common) -> Option<v1::SealedSecrets> {
        let boxes = self.boxes.as_ref()?;
        let wanted = now.shared.assigned(self.node).map(|assigned| assigned.secrets()).unwrap_or_default();
        if self.boxed.as_ref() == Some(&wanted) {
            return None;
        }

        let state = now.shared.state();
        let mut values = Opened::new();
        for (id, version) in &wanted {
            match boxes.vault.open(state, id, *version) {
                Ok(value) => drop(values.insert((id.clone(), *version), value)),
                // Instances that need the secret do not start, and report why.
                Err(error) => tracing::warn!(%error, "could not send a secret to a worker"),
            }
        }

        let to = BoxTo { key: boxes.key, cluster: state.cluster_id, node: self.node };
        self.boxed = Some(wanted);
        to.seal(&values).map_err(|error| tracing::warn!(%error, "a worker has no key for secrets")).ok()
    }

    fn assigned(&self, common: &Common) -> v1::AssignmentList {
        common.shared.assigned(self.node).map(|assigned| (&**assigned).into()).unwrap_or_default()
    }
}

fn hints(common: &Common) -> v1::ServerHints {
    v1::ServerHints { servers: Vec::clone(&common.servers) }
}

/// Compares assignments, ignoring the version, which only records when they changed.
fn is_same(one: Option<&Assignments>, other: Option<&Assignments>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => {
            std::ptr::eq(one, other) || (one.instances == other.instances && one.volumes == other.volumes)
        }
        (one, other) => one.is_none() && other.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::ids::ProcessName;
    use nodectl_model::instance::Phase;
    use nodectl_model::resources::Resources;
    use nodectl_scheduler::testing::World;
    use std::collections::BTreeMap;
    use v1::projection::Routes;

    /// Two nodes, and an instance on one of them.
    fn world() -> (World, NodeId, NodeId) {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        let nodes = ["one", "two"].map(|name| world.add_node(name, "a", capacity));
        let web = ProcessSpec { count: 1, port: Some(8080), ..ProcessSpec::default() };
        let processes = BTreeMap::from([(ProcessName::new("web").unwrap(), web)]);
        world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);
        let plan = world.plan();
        world.apply(&plan);

        let on = world.state.instances().next().expect("placed").node;
        let other = *nodes.iter().find(|node| **node != on).expect("there are two");
        (world, on, other)
    }

    #[test]
    fn routing_delta_is_based_on_the_table_last_sent_to_that_worker() {
        let (mut world, node, other) = world();
        let id = world.state.instances().next().expect("placed").id;
        let projections = Projections::default();
        let [mut last_sent, mut last_sent_other] =
            [node, other].map(|node| LastSent { node, last: None, boxes: None, boxed: None });
        let mut project = |world: &World| {
            let common = projections.at(&world.state);
            (last_sent.part(common.clone()), last_sent_other.part(common))
        };

        let (first, _) = project(&world);
        let first = first.expect("all that there is");
        assert!(matches!(first.routes, Some(Routes::Table(_))));
        assert_eq!(first.assignments.expect("its own").assignments.len(), 1);
        assert_eq!(project(&world), (None, None), "it is known");

        // This changes the node's assignments, but not the routing table.
        world.report(id, |seen| seen.phase = Phase::Preparing);
        let (own, others) = project(&world);
        assert!(own.is_some_and(|part| part.routes.is_none() && part.assignments.is_some()));
        assert_eq!(others, None);

        world.make_ready(id);
        world.report(id, |seen| seen.address = Some(([10, 0, 0, 1], 8080).into()));

        let (own, others) = project(&world);
        for part in [own, others] {
            let Some(Routes::Delta(delta)) = part.expect("a backend").routes else { panic!("no difference") };
            assert_eq!(delta.base, first.version);
            assert_eq!(delta.changed.len(), 1);
        }
    }

    #[test]
    fn worker_receives_only_the_secrets_of_its_instances() {
        use nodectl_controller::vault::NodeKey;
        use nodectl_model::app::secret::{SecretRef, SecretValue};
        use nodectl_model::command::Action;
        use nodectl_model::ids::{SecretName, TenantName};
        use nodectl_pki::ClusterKey;

        let (vault, own_key) = (Vault::new(ClusterKey([7; 32])), NodeKey::from_bytes(&[9; 32]));
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        let nodes = ["one", "two"].map(|name| world.add_node(name, "a", capacity));
        let key = vault.new_data_key(1, world.now);
        world.act(Action::AddDataKey { key: key.clone(), replaces: 0 });

        let id = |name: &str| SecretId {
            tenant: TenantName::default_tenant(),
            name: SecretName::new(name).unwrap(),
        };

        let set = |world: &mut World, name: &str, version, value: &str| {
            let value = SecretValue::new(value.into());
            let sealed = vault.seal(1, &key, &id(name), version, &value).unwrap();
            world.act(Action::SetSecret { id: id(name), version, sealed });
        };
        set(&mut world, "db", 1, "hunter2");
        set(&mut world, "unused", 1, "not for you");

        let with = |secret: Option<&str>| {
            let env = secret
                .map(|name| ("A".to_owned(), SecretRef { version: 1, ..SecretRef::newest(id(name).name) }));
            let web = ProcessSpec { secrets: env.into_iter().collect(), ..ProcessSpec::default() };
            let processes = BTreeMap::from([(ProcessName::new("web").unwrap(), web)]);
            AppSpec { processes, ..AppSpec::default() }
        };
        world.deploy("shop", with(Some("db")), false);

        let plan = world.plan();
        world.apply(&plan);
        let on = world.state.instances().next().expect("placed").node;
        let other = *nodes.iter().find(|node| **node != on).expect("there are two");
        let projections = Projections::default();
        let last_sent = |node| {
            let boxes = Boxes {
                vault: vault.clone(),
                key: own_key.public(),
                edge: EdgeFeed::new(Default::default()),
            };
            LastSent { node, last: None, boxes: Some(boxes), boxed: None }
        };

        let (mut own, mut others) = (last_sent(on), last_sent(other));
        let open = |part: Option<v1::Projection>, node| {
            let sealed = part.expect("something").secrets.expect("a box");
            own_key.open(1, node, &sealed).expect("sealed to it")
        };
        let first = projections.at(&world.state);
        let given = open(own.part(first.clone()), on);
        assert_eq!(given.len(), 1);
        assert_eq!(given[&(id("db"), 1)].expose(), b"hunter2");
        assert!(open(others.part(first), other).is_empty());

        // Neither a new secret version nor the node's own reports cause a resend.
        set(&mut world, "db", 2, "hunter3");
        let instance = world.state.instances().next().unwrap().id;
        world.make_ready(instance);
        let part = own.part(projections.at(&world.state)).expect("its own report");
        assert!(part.assignments.is_some() && part.secrets.is_none());

        // Secrets of removed instances are withdrawn.
        world.state.remove_instance(instance);
        world.act(Action::SetNodeMode {
            node: on,
            cordoned: Some(true),
            draining: None,
            drain_deadline: None,
            drain_parallel: None,
        });

        let mut later = last_sent(on);
        assert!(open(later.part(projections.at(&world.state)), on).is_empty());
    }

    #[test]
    fn a_worker_without_a_key_is_given_no_secrets() {
        let (world, node, _) = world();
        let mut last_sent = LastSent { node, last: None, boxes: None, boxed: None };
        assert!(last_sent.part(Projections::default().at(&world.state)).expect("all").secrets.is_none());
    }

    #[test]
    fn projection_cache_is_shared_and_never_regresses() {
        let (mut world, node, _) = world();
        let old = world.state.clone();
        world.act(nodectl_model::command::Action::SetNodeStatus {
            node,
            status: nodectl_model::cluster::node::NodeStatus::Down,
        });

        let projections = Projections::default();
        let newest = projections.at(&world.state);
        assert!(Arc::ptr_eq(&projections.at(&old), &newest), "a view that is older is not gone back to");
        assert!(Arc::ptr_eq(&projections.at(&world.state), &newest), "once a view");
    }
}
