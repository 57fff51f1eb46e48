//! Runs at feature level 6 in which the leader drives operations and standbys. Beside the world's usual apps and
//! faults, a second user starts operations, and disturbs them with commands, cordons, quotas and full disks.

use crate::operations::apps::{DATABASE, ORPHAN, SERVICES, SHOP, WIKI};
use crate::operations::commands::Command;
use crate::operations::plans::Kind;
use crate::operations::{Cluster, Fault, Operations};
use crate::operator::app_key;
use crate::sweep::Sweep;
use crate::world::{World, WorldEvent};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::standby::Phase;
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::ids::NodeId;
use nodectl_model::instance::Instance;
use nodectl_model::operation::{Actor, Status};
use nodectl_model::time::Timestamp;
use nodectl_operations::Leader;
use std::ops::Range;

pub const SEEDS: Range<u64> = 2_600_000..2_700_000;
/// Runs whose user only upgrades the database and imports into it. Among other commands, an import rarely falls
/// between an upgrade's copy and its switch.
pub const IMPORT_SEEDS: Range<u64> = 2_699_000..2_699_008;
const DEFAULT_SEEDS: u64 = 48;
/// After the faults, the user cancels the operations that still wait for capacity.
const PATIENCE_MS: u64 = 90_000;

impl World {
    pub fn has_operations(&self) -> bool {
        SEEDS.contains(&self.seed)
    }

    pub fn set_up_operations(&mut self) {
        let mut operations = Operations::default();
        operations.set_up_cluster(self);
        for app in SERVICES.into_iter().chain([ORPHAN, SHOP, WIKI]) {
            operations.install(self, app);
        }
        self.operations = Some(operations);
        self.later(1000, WorldEvent::DriveOperations { leader: None });
        self.later(3000, WorldEvent::DisturbOperations);
    }

    /// `previous` is the term and the life of the process that has the drivers.
    pub fn drive_operations(&mut self, previous: Option<(u64, u64)>) {
        let mut operations = self.operations.take().expect("a run with operations");
        let leader = self.log.leader.map(|node| (self.log.term, self.nodes[node].life));
        if leader != previous {
            operations.forget_drivers();
        }
        operations.write_data(self);

        let mut delay = 500;
        if self.can_commit() {
            let is_faulty = self.faults.is_harsh() && self.rng.chance(20);
            let fault =
                self.rng.pick(&[Fault::LostRequest, Fault::LostReply, Fault::Crash]).filter(|_| is_faulty);
            if operations.advance(self, fault.copied()) {
                delay = self.rng.range(5, 150);
            } else {
                operations.poll(self);
            }
        }
        self.operations = Some(operations);
        self.later(delay, WorldEvent::DriveOperations { leader });
    }

    pub fn disturb_operations(&mut self) {
        let delay = self.rng.range(200, 2500);
        self.later(delay, WorldEvent::DisturbOperations);
        if !self.can_commit() {
            return;
        }

        let mut operations = self.operations.take().expect("a run with operations");
        let node = self.rng.pick(&self.nodes).expect("a node").id;
        if self.faults.is_over {
            operations.disks.full.clear();
            if self.now > self.faults.end_at + PATIENCE_MS {
                operations.send(self, Command::Cancel, &app_key(WIKI), node);
            }
        } else if IMPORT_SEEDS.contains(&self.seed) {
            let is_accepted = operations.send(self, Command::Import, &app_key(DATABASE), node);
            let result = operations.start(self, Kind::Upgrade);
            self.note(|| format!("import: accepted={is_accepted}; upgrade: {result:?}"));
        } else if self.rng.chance(80) {
            operations.disks.full = self.rng.chance(400).then_some(node).into_iter().collect();
        } else if self.rng.chance(400) {
            let kind = self.choose_operation(node);
            let result = operations.start(self, kind);
            self.note(|| format!("start {kind:?}: {result:?}"));
        } else {
            self.send_command(&mut operations, node);
        }
        self.operations = Some(operations);
    }

    fn choose_operation(&mut self, node: NodeId) -> Kind {
        use Kind::*;
        // The simulated log has fixed voters.
        let is_worker = self.node_of(node).is_some_and(|at| self.nodes[at].server.is_none());
        let of_node =
            [Move(node), Move(node), Reboot(node), if is_worker { Leave(node) } else { NodeUpgrade(node) }];
        let of_project = [Deploy, Deploy, Backup, Backup, Restore, RestoreInPlace];
        let of_database = [UpgradeInto, Upgrade, DatabaseRestore, Password, PasswordNow];
        *self.rng.pick(&[&of_node[..], &of_project, &of_database].concat()).expect("a kind")
    }

    fn send_command(&mut self, operations: &mut Operations, node: NodeId) {
        use Command::*;
        let commands = [
            Hotfix, Hotfix, Rollback, SetConfig, Restart, Stop, Start, Start, Import, Import, Import, Remove,
            Cordon, Drain, Uncordon, Uncordon, Uncordon, LowerQuota, LiftQuota, LiftQuota, Cancel,
        ];
        let command = *self.rng.pick(&commands).expect("a command");

        let mut apps = Vec::from_iter(self.log.truth.active_operations().flat_map(|it| it.apps()));
        apps.retain(|app| !self.operator.apps.contains(app) && self.log.truth.app(app).is_some());
        if apps.is_empty() || self.rng.chance(300) {
            apps = SERVICES.into_iter().chain([SHOP, WIKI, DATABASE]).map(app_key).collect();
        }
        let app = self.rng.pick(&apps).expect("an app");
        let is_accepted = operations.send(self, command, app, node);
        self.note(|| format!("{command:?} {app}: accepted={is_accepted}"));
    }

    fn can_commit(&self) -> bool {
        self.log.leader.is_some_and(|leader| self.has_quorum(leader))
    }

    pub fn count_operations(&mut self) {
        for operation in self.log.truth.operations() {
            self.cover(if operation.status == Status::Done {
                operation.plan.kind()
            } else {
                operation.state_name()
            });
        }
        if self.log.truth.volume_standbys().any(|it| matches!(it.phase, Phase::Promoted { .. })) {
            self.cover("a standby took over");
        }
    }
}

impl Cluster for World {
    fn state(&self) -> &ClusterState {
        &self.log.truth
    }

    fn time(&self) -> Timestamp {
        self.cluster_now()
    }

    fn leader(&self) -> Leader {
        Leader { node: self.log.leader.map(|node| self.id_of(node)), term: self.log.term }
    }

    fn apply(&mut self, actor: Actor, action: Action) -> Result<Reply, Rejection> {
        let by = actor.operation.clone().unwrap_or_else(|| "leader".into());
        self.append_as(&by, Some(actor), action).into_result()
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.log.leader.zip(self.node_of(node)).is_some_and(|(leader, node)| self.talks(leader, node))
    }

    fn is_running(&self, instance: &Instance) -> bool {
        let mut containers =
            self.node_of(instance.node).into_iter().flat_map(|at| &self.nodes[at].containers);
        containers.any(|((id, _), container)| *id == instance.id && container.exit.is_none())
    }

    fn boot_id(&self, node: NodeId) -> u64 {
        self.nodes[self.node_of(node).expect("a node of this world")].boot
    }

    fn reboot(&mut self, node: NodeId) {
        let node = self.node_of(node).expect("a node of this world");
        self.cut_power(node);
        self.later(4000, WorldEvent::Boot { node });
    }
}

#[test]
fn operations_keep_the_invariants_and_converge() {
    let sweep = Sweep {
        first_seeds: &[SEEDS.start],
        covering_count: DEFAULT_SEEDS,
        pinned_seeds: &[2_600_013, 2_600_017],
        has_large_worlds: false,
        events: &[
            "project-rollout",
            "project-backup",
            "project-restore",
            "database-upgrade",
            "database-restore",
            "database-password",
            "node-reboot",
            "node-leave",
            "volume-move",
            "undone",
            "a standby took over",
        ],
    };
    sweep.check();
}
