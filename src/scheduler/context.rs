//! Shared inputs of a plan: the snapshot, the time, simultaneous node failures and drain progress.
//! Computed lazily, once per plan.

use nodectl_model::ClusterState;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::placement::{EXCLUSIVE_DEADLINE, Extent, RESCHEDULE_DELAY};
use nodectl_model::cluster::node::quarantine::Suspects;
use nodectl_model::cluster::node::{DRAIN_PARALLEL, Node, NodeStatus};
use nodectl_model::ids::{AppKey, InstanceId, NodeId};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::operation::{NodeRestart, Plan, Step};
use nodectl_model::time::Timestamp;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) struct Context<'a> {
    pub state: &'a ClusterState,
    pub now: Timestamp,
    /// The sorted times at which the down nodes went down.
    lost: OnceCell<Vec<u64>>,
    /// The number of further instances that may leave each draining node.
    leaves: RefCell<BTreeMap<NodeId, u32>>,
    suspects: OnceCell<Suspects>,
    /// The cluster upgrade, while it restarts a node.
    upgrade: OnceCell<Option<NodeRestart>>,
    slots: RefCell<BTreeMap<AppKey, BySlot>>,
}

type BySlot = BTreeMap<u32, Vec<InstanceId>>;

/// If more than a third of the nodes fail at once, a partition is the likelier cause.
const MANY_OF: u64 = 3;

impl<'a> Context<'a> {
    pub fn new(state: &'a ClusterState, now: Timestamp) -> Self {
        Self {
            state,
            now,
            lost: OnceCell::new(),
            leaves: RefCell::default(),
            suspects: OnceCell::new(),
            upgrade: OnceCell::new(),
            slots: RefCell::default(),
        }
    }

    pub fn suspects(&self) -> &Suspects {
        self.suspects.get_or_init(|| self.state.suspects(self.now))
    }

    pub fn node_of(&self, instance: &Instance) -> Option<&'a Node> {
        self.state.nodes.get(&instance.node).map(|node| &**node)
    }

    /// The app's instances of any process that have this slot number.
    pub fn instances_in_slot(&self, app: &AppKey, slot: u32) -> Vec<&'a Instance> {
        let mut apps = self.slots.borrow_mut();
        let slots = apps.entry(app.clone()).or_insert_with(|| {
            let mut slots = BySlot::new();
            self.state
                .instances_of(app)
                .for_each(|instance| slots.entry(instance.slot).or_default().push(instance.id));
            slots
        });
        let ids = slots.get(&slot).into_iter().flatten();
        ids.filter_map(|id| self.state.instance(*id)).map(|instance| &**instance).collect()
    }

    /// When to replace the instances on `node`, which is down. If more than a third of the nodes went down
    /// within one delay of each other, the delay grows in proportion, because they will probably return.
    /// Otherwise a stateless process does not wait for a node that is gone.
    pub fn due(&self, node: &Node, spec: &ProcessSpec) -> Timestamp {
        let since = node.down_since.unwrap_or_default();
        let delay = spec.placement.reschedule;
        let window = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);

        let lost = self.lost.get_or_init(|| {
            let down = self.state.nodes.values().filter(|n| n.status == NodeStatus::Down);
            let mut times: Vec<u64> = down.map(|n| n.down_since.unwrap_or_default().unix_ms).collect();
            times.sort_unstable();
            times
        });

        let from =
            lost.partition_point(|at| at.saturating_add(window) <= since.unix_ms && *at < since.unix_ms);
        let to = lost.partition_point(|at| *at < since.unix_ms.saturating_add(window.max(1)));
        let together = (to.saturating_sub(from)) as u64;

        let all = self.state.nodes.len() as u64;
        let stretched = if together > 1 && together * MANY_OF > all {
            let ms = u128::from(window) * u128::from(together * MANY_OF) / u128::from(all.max(1));
            Duration::from_millis(u64::try_from(ms).unwrap_or(u64::MAX))
        } else if node.is_gone() && spec.is_replaced_when_gone() {
            Duration::ZERO
        } else {
            delay
        };
        let due = since.saturating_add(stretched);
        // An exclusive process stops without its node process, so it does not wait for an upgrade.
        if spec.placement.exclusive {
            return due.max(since.saturating_add(EXCLUSIVE_DEADLINE));
        }
        self.upgrade_wait(node).map_or(due, |until| due.max(until))
    }

    /// The time until which to wait for a node that is restarting on another binary. Its containers keep running.
    fn upgrade_wait(&self, node: &Node) -> Option<Timestamp> {
        let upgrade = self.upgrade.get_or_init(|| {
            self.state.active_operations().find_map(|operation| {
                let is_restarting = operation.is_advancing() && operation.step() == Some(Step::Restart);
                match operation.plan {
                    Plan::NodeRestart(restart) if is_restarting && restart.sha256.is_some() => Some(restart),
                    _ => None,
                }
            })
        });
        let upgrade = upgrade.as_ref()?;
        if upgrade.node() != node.name.as_str() || node.is_gone() {
            return None;
        }

        // The end of an operation does not wake the scheduler, so the wait is extended in short steps.
        let deadline = node.down_since?.saturating_add(upgrade.timeout);
        Some(deadline.min(self.now.saturating_add(RESCHEDULE_DELAY)))
    }

    /// How many more instances may be moved off a drained node now.
    pub fn may_leave(&self, node: &Node) -> u32 {
        // The node stops soon, whether or not they have moved.
        if node.is_handing_over() {
            return u32::MAX;
        }
        *self.leaves.borrow_mut().entry(node.id).or_insert_with(|| {
            let under_way = self.state.instances_on(node.id).filter(|i| self.is_under_way(i)).count();
            node.drain_parallel.unwrap_or(DRAIN_PARALLEL).max(1).saturating_sub(under_way as u32)
        })
    }

    /// Records that one more instance is leaving the node.
    pub fn leaves(&self, node: &Node) {
        let left = self.may_leave(node).saturating_sub(1);
        self.leaves.borrow_mut().insert(node.id, left);
    }

    /// Whether the instance is being moved: it is stopping or has a replacement, and has not yet stopped.
    fn is_under_way(&self, instance: &Instance) -> bool {
        if instance.observed.phase == Phase::Stopped || self.is_everywhere(instance) {
            return false;
        }

        instance.desired == Desired::Stop
            || self.state.instances_of(&instance.app).any(|other| {
                other.process == instance.process
                    && other.slot == instance.slot
                    && other.id > instance.id
                    && other.desired == Desired::Run
                    && self.node_of(other).is_some_and(|n| n.status == NodeStatus::Up && !n.draining)
            })
    }

    /// Whether this is a per-node instance, which a draining node keeps until last.
    pub fn is_everywhere(&self, instance: &Instance) -> bool {
        self.state
            .release(&instance.app, instance.release)
            .and_then(|release| release.spec.processes.get(&instance.process))
            .is_some_and(|spec| spec.placement.extent == Extent::Everywhere)
    }

    /// Whether the node's drain deadline has passed.
    pub fn is_overdue(&self, node: &Node) -> bool {
        node.draining && node.drain_deadline.is_some_and(|deadline| deadline <= self.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;
    use nodectl_model::app::AppSpec;
    use nodectl_model::command::{Action, ChangeKind};
    use nodectl_model::ids::ProcessName;
    use nodectl_model::operation::{Author, Operation};
    use nodectl_model::resources::Resources;
    use nodectl_model::tenant::credential::Credential;
    use nodectl_model::tenant::rights::Rights;

    /// Two nodes with an instance each. Node 2 is down, and an operation on `subject` is at `step`.
    fn restarting(subject: NodeId, sha256: Option<&str>, step: Step) -> World {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        world.add_node("node-1", "a", capacity);
        world.add_node("node-2", "b", capacity);

        let web = ProcessSpec { count: 2, ..ProcessSpec::default() };
        let processes = [(ProcessName::new("web").unwrap(), web)].into();
        world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);
        for _ in 0..3 {
            let plan = world.plan();
            world.apply(&plan);
            world.all_ready();
            world.advance(Duration::from_secs(30));
        }

        let plan = Plan::NodeRestart(NodeRestart {
            nodes: vec![world.state.nodes[&subject].name.clone()],
            sha256: sha256.map(str::to_owned),
            timeout: Duration::from_secs(900),
            ..NodeRestart::default()
        });
        let author =
            Author { name: "ann".into(), credential: Credential::Login(1), rights: Rights::Administrator };
        let operation = Operation::new("ab".into(), None, plan, vec![step], author, 1, world.now);
        let changes = operation.write(&world.state);
        world.act(Action::ChangeSettings(changes)).into_result().unwrap();
        world.act(Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down });
        world
    }

    #[test]
    fn instances_are_not_replaced_while_their_node_restarts_for_an_upgrade() {
        for (case, subject, sha256, step, seconds, expected) in [
            ("slow restart", 2, Some("ab"), Step::Restart, 11, false),
            ("before the time limit", 2, Some("ab"), Step::Restart, 899, false),
            ("at the time limit", 2, Some("ab"), Step::Restart, 900, true),
            ("before the restart", 2, Some("ab"), Step::AwaitJobs, 11, true),
            ("another node's turn", 1, Some("ab"), Step::Restart, 11, true),
            ("reboot", 2, None, Step::Restart, 11, true),
        ] {
            let mut world = restarting(NodeId(subject), sha256, step);
            world.advance(Duration::from_secs(seconds));

            let plan = world.plan();
            let is_replaced =
                plan.changes.iter().any(|change| matches!(change.kind, ChangeKind::Place { .. }));
            assert_eq!(is_replaced, expected, "{case}");
        }
    }
}
