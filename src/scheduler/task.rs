//! Chooses the node for a task.

use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::placement::{Attribute, Constraint, Placement, Test};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::NodeId;
use nodectl_model::operation::Plan;
use nodectl_model::resources::Bytes;
use nodectl_model::task::State;
use nodectl_model::task::job::ACTIVE_PREFIX;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Keeps a refusal readable in a large cluster.
const REASONS_MAX: usize = 5;

#[derive(Default)]
pub struct Requirements {
    /// Memory that must be unreserved.
    pub memory_bytes: u64,
    /// The pool and constraints of the process or job that a command belongs to.
    pub placement: Option<Placement>,
    /// `os/architecture` of the image, with or without a variant.
    pub platform: Option<String>,
    /// Best first: the server with the build cache, then the one that received the request.
    pub preferred: Vec<NodeId>,
    pub unreachable: Vec<NodeId>,
    /// Chosen only if no other node qualifies.
    pub avoided: Vec<NodeId>,
    pub needs_server: bool,
    /// A cordoned node is a last resort, so that a cluster that keeps apps off its servers can still build.
    pub tolerates_cordon: bool,
    /// The volumes that the task mounts. It runs on their node, even if that is cordoned or draining.
    pub volumes: Vec<Arc<VolumeRecord>>,
}

impl Requirements {
    /// Widens `platform` to every architecture for which the release has an image.
    pub fn with_variants_of(mut self, release: &Release) -> Self {
        let platforms = release.spec.images.keys();
        let architectures: Vec<String> =
            platforms.filter_map(|platform| platform.split('/').nth(1)).map(str::to_owned).collect();

        if let Some(placement) = self.placement.as_mut().filter(|_| architectures.len() > 1) {
            placement
                .constraints
                .push(Constraint { attribute: Attribute::Arch, test: Test::In(architectures) });
            self.platform = None;
        }
        self
    }
}

/// The memory that running tasks and suspended instances hold on each node.
pub(crate) struct Reservations(BTreeMap<NodeId, u64>);

/// Returns the best node, or the reasons why none qualifies.
pub fn place(state: &ClusterState, needs: &Requirements) -> Result<NodeId, String> {
    Reservations::of(state).place(state, needs)
}

impl Reservations {
    pub fn of(state: &ClusterState) -> Self {
        let mut reservations = Self::of_jobs(state);
        for task in state.tasks().iter().filter(|task| task.state == State::Running) {
            reservations.add(task.node(), task.placed_bytes());
        }
        for (_, place) in state.all_kept_places() {
            reservations.add(place.node, place.need().memory_bytes);
        }
        reservations
    }

    /// Leaves out one-off commands, whose records are too many to read in every plan.
    pub fn of_jobs(state: &ClusterState) -> Self {
        let mut reservations = Self(BTreeMap::new());
        for (key, run) in state.all_job_runs(ACTIVE_PREFIX) {
            let bytes =
                state.job_in_release(&key, run.release).map_or(0, |(_, job)| job.process.need().memory_bytes);
            run.running_tasks().for_each(|task| reservations.add(task.node(), bytes));
        }

        reservations
    }

    pub fn by_node(self) -> BTreeMap<NodeId, u64> {
        self.0
    }

    pub fn add(&mut self, node: NodeId, memory_bytes: u64) {
        let reserved = self.0.entry(node).or_default();
        *reserved = reserved.saturating_add(memory_bytes);
    }

    pub fn place(&self, state: &ClusterState, needs: &Requirements) -> Result<NodeId, String> {
        if let Some(volume) = needs.volumes.first() {
            return self.place_with_volume(state, volume, needs);
        }

        let (mut candidates, mut reasons) = (Vec::new(), Vec::new());
        let suspects = state.suspects(state.now);
        let is_eligible = |node: &Node| !node.witness && (node.raft_id.is_some() || !needs.needs_server);
        for node in state.nodes.values().filter(|node| is_eligible(node)) {
            let preference = needs.preferred.iter().rev().rposition(|id| *id == node.id);
            let unreachable = || needs.unreachable.contains(&node.id).then(|| "is unreachable".to_owned());
            match mismatch(node, needs).or_else(unreachable).or_else(|| self.shortage(state, node, needs)) {
                Some(reason) => reasons.push(format!("{} {reason}", node.name)),
                None => {
                    let is_welcome = !node.cordoned && !needs.avoided.contains(&node.id);
                    let is_fit = !suspects.is_unfit(node.id);
                    candidates.push((is_fit, is_welcome, preference, self.free_bytes(state, node), node.id));
                }
            }
        }

        candidates.into_iter().max().map(|(.., id)| id).ok_or_else(|| {
            if reasons.len() > REASONS_MAX {
                let rest = reasons.split_off(REASONS_MAX).len();
                reasons.push(format!("and {rest} more"));
            }
            let kind = if needs.needs_server { "server" } else { "node" };
            format!("no {kind} can run this task: {}", reasons.join("; "))
        })
    }

    fn place_with_volume(
        &self,
        state: &ClusterState,
        volume: &VolumeRecord,
        needs: &Requirements,
    ) -> Result<NodeId, String> {
        let key = &volume.key;
        let Some(node) = state.nodes.get(&volume.node) else {
            return Err(format!(
                "the node of volume {key} has left the cluster: see `nodectl why {}`",
                key.app
            ));
        };

        let obstacle = if node.status != NodeStatus::Up {
            Some("is down".to_owned())
        } else if node.is_handing_over() || (node.cordoned && is_restarting(state, node)) {
            Some("is stopping".to_owned())
        } else if needs.unreachable.contains(&node.id) {
            Some("is unreachable".to_owned())
        } else if needs.volumes.iter().any(|it| it.node != node.id) {
            Some("lacks another volume of the task".to_owned())
        } else if needs.volumes.iter().any(|it| state.is_volume_held(&it.key)) {
            Some("is moving it to another node".to_owned())
        } else {
            self.shortage(state, node, needs)
        };
        match obstacle {
            None => Ok(node.id),
            Some(obstacle) => Err(format!(
                "{}, which has volume {key}, {obstacle}; a task runs on any node with mount_volumes = false, or \
                 `nodectl run --no-volumes`",
                node.name
            )),
        }
    }

    /// Describes a lack of memory on the node.
    pub fn shortage(&self, state: &ClusterState, node: &Node, needs: &Requirements) -> Option<String> {
        let free_bytes = self.free_bytes(state, node);
        (free_bytes < needs.memory_bytes).then(|| {
            format!(
                "has {} of memory free, and the task needs {}",
                Bytes(free_bytes),
                Bytes(needs.memory_bytes)
            )
        })
    }

    fn free_bytes(&self, state: &ClusterState, node: &Node) -> u64 {
        let unreserved = node.capacity.saturating_sub(state.used_on(node.id)).memory_bytes;
        unreserved.saturating_sub(self.0.get(&node.id).copied().unwrap_or(0))
    }
}

/// Whether a reboot or an upgrade has reached the node, and waits for its tasks to end.
fn is_restarting(state: &ClusterState, node: &Node) -> bool {
    state
        .operation_on_node(&node.name)
        .is_some_and(|operation| matches!(operation.plan, Plan::NodeRestart(_)))
}

/// The reason that the node cannot take the task, whatever its load.
pub(crate) fn mismatch(node: &Node, needs: &Requirements) -> Option<String> {
    let allows =
        |rules: &Placement| rules.pool.has(node) && rules.constraints.iter().all(|rule| rule.holds(node));
    let runs = |platform: &String| platform.split('/').take(2).eq(node.platform.split('/').take(2));
    if node.status != NodeStatus::Up {
        Some("is down".into())
    } else if node.draining {
        Some("is draining".into())
    } else if node.is_handing_over() {
        Some("is stopping".into())
    } else if !needs.tolerates_cordon && !node.accepts_instances() {
        Some(if node.cordoned { "is cordoned" } else { "accepts no new work" }.into())
    } else if !needs.platform.as_ref().is_none_or(runs) {
        Some(format!("is {}", node.platform))
    } else if !needs.placement.as_ref().is_none_or(allows) {
        Some("does not match the pool or constraints".into())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, key};
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::cluster::Maintenance;
    use nodectl_model::cluster::condition::{Kind, Observer};
    use nodectl_model::command::Action;
    use nodectl_model::ids::ProcessName;
    use nodectl_model::resources::Resources;

    const CAPACITY: Resources = Resources { cpu_milli: 8000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };

    fn report(world: &mut World, node: NodeId, kind: Kind) {
        let findings = [(kind, "is short".to_owned())].into();
        let action = Maintenance::SetFindings { node, observer: Observer::Node, findings };
        assert_eq!(world.act(Action::Maintain(action)).result, None);
    }

    /// The nodes of a new app with two instances.
    fn deploy(world: &mut World, app: &str) -> Vec<NodeId> {
        let web = ProcessSpec { count: 2, ..ProcessSpec::default() };
        let processes = [(ProcessName::new("web").unwrap(), web)].into();
        world.deploy(app, AppSpec { processes, ..AppSpec::default() }, false);
        for _ in 0..4 {
            let plan = world.plan();
            world.apply(&plan);
            world.all_ready();
        }
        world.state.instances_of(&key(app)).map(|instance| instance.node).collect()
    }

    #[test]
    fn tasks_and_instances_avoid_a_node_under_pressure_while_there_is_another() {
        for kind in [Kind::DiskPressure, Kind::MemoryPressure] {
            let mut world = World::new();
            let (full, other) =
                (world.add_node("full", "a", CAPACITY), world.add_node("other", "b", CAPACITY));
            let build = Requirements { preferred: vec![full], ..Requirements::default() };

            report(&mut world, full, kind);
            assert_eq!(place(&world.state, &build), Ok(other));
            assert_eq!(deploy(&mut world, "shop"), [other, other]);

            report(&mut world, other, kind);
            assert_eq!(place(&world.state, &build), Ok(full));
            assert!(deploy(&mut world, "blog").contains(&full));
        }
    }
}
