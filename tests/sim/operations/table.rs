//! Runs every command against every step of every operation, and interrupts every effect.
//!
//! Each operation first runs undisturbed, and once more with a late cancel for the steps of its undo. Every cell
//! continues from a copy of the cluster at one moment of those runs, until the cluster is at rest.

use super::apps::{DATABASE, ORPHAN, SERVICES, SHOP, WIKI};
use super::commands::{Command, actions};
use super::plans::Kind;
use super::{Cluster, Fault, Operations, Proposer, Violation};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::NEWEST;
use nodectl_model::command::{self, Action, NodeFacts, Rejection, Reply, Report};
use nodectl_model::ids::{AppKey, NodeId, RaftId};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::operation::{Actor, Operation, Status};
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use nodectl_operations::Leader;
use nodectl_scheduler::testing::key;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

/// All apps start on this node.
const HOME: NodeId = NodeId(2);
const SERVER: NodeId = NodeId(1);
const SECOND: Duration = Duration::from_secs(1);
/// Idle time passes ever faster, so this outlasts every timeout.
const TICKS_MAX: u32 = 150;

const KINDS: [Kind; 15] = {
    use Kind::*;
    [
        Deploy,
        Backup,
        LiveBackup,
        Restore,
        RestoreInPlace,
        RestoreOfLevel5,
        UpgradeInto,
        Upgrade,
        DatabaseRestore,
        Password,
        PasswordNow,
        Reboot(HOME),
        NodeUpgrade(HOME),
        Leave(HOME),
        Move(SERVER),
    ]
};
/// To save time, commands that do not hide each other's effects share a cell.
const APP_COMMANDS: [&[Command]; 8] = {
    use Command::*;
    [
        &[Hotfix],
        &[Rollback],
        &[SetSecret, SetConfig, Scale, Restart],
        &[Stop],
        &[Remove],
        &[Rename, Detach, RemoveVolume],
        &[Start, SteerDeployment, CancelDeployment],
        &[Import],
    ]
};
const CLUSTER_COMMANDS: [&[Command]; 6] = {
    use Command::*;
    [
        &[Housekeeping, Uncordon, Cordon, LowerQuota],
        &[Drain],
        &[FillDisks],
        &[Cancel],
        &[LoseNode],
        &[RecoverCluster],
    ]
};

static MOMENTS: LazyLock<Vec<Run>> = LazyLock::new(|| KINDS.into_iter().flat_map(moments).collect());

#[test]
fn every_command_at_every_step_keeps_the_invariants() {
    if !crate::skipped::runs_slow_tests() {
        return;
    }

    let mut rows = moments_of_distinct_steps();
    rows.dedup_by_key(|run| (run.kind, run.step()));
    check_rows(rows, Run::try_commands);
}

#[test]
fn every_step_survives_a_crash_after_each_of_its_effects() {
    if !crate::skipped::runs_slow_tests() {
        return;
    }

    check_rows(moments_of_distinct_steps(), |run| run.try_fault(Fault::Crash));
}

#[test]
#[ignore = "long: just test-full"]
fn every_effect_survives_a_lost_request_or_reply() {
    check_rows(moments_of_distinct_steps(), |run| {
        [Fault::LostRequest, Fault::LostReply].map(|fault| run.try_fault(fault)).concat()
    });
}

#[test]
fn new_leader_does_not_take_a_config_change_for_the_deploy_of_a_service() {
    for moment in MOMENTS.iter().filter(|run| run.step() == "project-rollout running deploy-services") {
        let mut run = moment.clone();
        run.operations.forget_drivers();
        assert!(run.send(Command::SetConfig, SERVICES[1]));
        run.finish().unwrap();
    }
}

#[test]
#[cfg(debug_assertions)]
fn table_notices_planted_bugs() {
    use nodectl_model::planted::{Bug, plant};
    for (bug, kind, command, invariant) in [
        (Bug::ReplacesHotfix, Kind::Deploy, Command::Hotfix, "lasts"),
        (Bug::AcceptsImport, Kind::Upgrade, Command::Import, "lasts"),
        (Bug::SuspendsLikeStop, Kind::Backup, Command::LowerQuota, "resumes"),
    ] {
        let mut rows = MOMENTS.iter().filter(|run| run.kind == kind);
        plant(Some(bug));
        let violation = rows.find_map(|run| {
            let mut run = run.clone();
            run.send(command, run.targets().last().unwrap());
            run.finish().err()
        });
        plant(None);
        assert_eq!(violation.map(|it| it.invariant), Some(invariant), "{bug:?}");
    }
}

#[test]
#[cfg(debug_assertions)]
fn leave_keeps_the_trash_and_the_inventory_notices_one_that_does_not() {
    use nodectl_model::planted::{Bug, plant};
    let mut run = Run::new(Kind::Backup);
    for command in [Command::Stop, Command::RemoveVolume] {
        run.finish().unwrap();
        assert!(run.send(command, SERVICES[1]), "{command:?}");
    }

    for (bug, expected) in [(None, None), (Some(Bug::LeavesWithTrash), Some("kept"))] {
        let mut run = run.clone();
        plant(bug);
        run.operations.start(&mut run.cluster, Kind::Leave(HOME)).unwrap();
        let violation = run.finish().err();
        plant(None);
        assert_eq!(violation.as_ref().map(|it| it.invariant), expected, "{violation:?}");
        assert!(!run.cluster.state.nodes.contains_key(&HOME));
    }
}

#[test]
fn table_has_every_step_and_every_action() {
    let steps = MOMENTS.iter().filter_map(|run| run.record().step());
    assert_eq!(
        missing_variants(include_str!("../../../src/model/operation/step.rs"), "Step", steps),
        [""; 0]
    );

    let state = &MOMENTS[0].cluster.state;
    let commands = APP_COMMANDS.into_iter().chain(CLUSTER_COMMANDS).flatten().copied();
    let mut sent: Vec<Action> =
        commands.flat_map(|it| actions(state, it, &key(SERVICES[1]), HOME, 1)).collect();
    for action in sent.clone() {
        if let Action::Transaction { steps, .. } = action {
            sent.extend(steps);
        }
    }
    assert_eq!(missing_variants(include_str!("../../../src/model/command.rs"), "Action", sent), [""; 0]);
}

/// The variants of the enum `name` in `source` that are not among `values`.
fn missing_variants(
    source: &str,
    name: &str,
    values: impl IntoIterator<Item: std::fmt::Debug>,
) -> Vec<String> {
    let first_word = |text: &str| text.chars().take_while(char::is_ascii_alphanumeric).collect::<String>();
    let used: BTreeSet<String> = values.into_iter().map(|value| first_word(&format!("{value:?}"))).collect();
    let (_, body) = source.split_once(&format!("pub enum {name} {{")).unwrap();
    let lines = body.lines().take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    "));
    lines.map(first_word).filter(|variant| !variant.is_empty() && !used.contains(variant)).collect()
}

fn check_rows(rows: Vec<&Run>, failures_of: fn(&Run) -> Vec<String>) {
    let failures = crate::map_in_parallel(&rows, |run| failures_of(run)).concat();
    assert!(
        failures.is_empty(),
        "{} cells of {} rows failed:\n{}",
        failures.len(),
        rows.len(),
        failures.join("\n")
    );
}

/// Variants of one kind of operation share most steps. This keeps each step of the first variant that has it.
fn moments_of_distinct_steps() -> Vec<&'static Run> {
    let mut owners = BTreeMap::new();
    MOMENTS.iter().filter(|run| *owners.entry(run.step()).or_insert(run.kind) == run.kind).collect()
}

/// The cluster before each effect of the operation, and of its undo.
fn moments(kind: Kind) -> Vec<Run> {
    let mut run = Run::new(kind);
    let mut moments = run.record_moments(Status::Done);

    for moment in moments.clone().into_iter().rev().filter(|run| run.record().can_undo()) {
        let mut run = moment;
        run.send(Command::Cancel, WIKI);
        let mut trial = run.clone();
        trial.finish().unwrap();
        if trial.record().status == Status::Undone {
            let undo = run.record_moments(Status::Undone);
            moments.extend(undo.into_iter().filter(|run| run.record().status == Status::Undoing));
            break;
        }
    }
    moments
}

#[derive(Clone)]
struct Run {
    kind: Kind,
    id: String,
    cluster: Faultless,
    operations: Operations,
}

impl Run {
    fn new(kind: Kind) -> Self {
        let mut run = Self {
            kind,
            id: String::new(),
            cluster: Faultless::default(),
            operations: Operations::default(),
        };
        run.cluster.now = Timestamp::from_unix_ms(crate::world::EPOCH_MS);
        run.commit(Action::InitCluster { cluster_id: 1, timing: Default::default() });
        run.commit(Action::RaiseFeatureLevel { level: NEWEST });
        run.operations.set_up_cluster(&mut run.cluster);

        run.add_node(HOME);
        let apps = match run.targets()[0] {
            SHOP => vec![SHOP],
            WIKI => vec![WIKI],
            _ if kind == Kind::Deploy => vec![SERVICES[0], SERVICES[1], ORPHAN],
            _ => SERVICES.to_vec(),
        };
        for app in apps {
            run.operations.install(&mut run.cluster, app);
        }
        run.finish().unwrap();
        run.add_node(SERVER);

        if matches!(kind, Kind::Restore | Kind::RestoreInPlace | Kind::RestoreOfLevel5) {
            run.operations.start(&mut run.cluster, Kind::LiveBackup).unwrap();
        }
        run.finish().unwrap();
        // A rollback and a restore need something to take back.
        run.send(Command::Hotfix, run.targets()[0]);
        run.finish().unwrap();

        run.id = run.operations.start(&mut run.cluster, kind).unwrap();
        run
    }

    fn add_node(&mut self, id: NodeId) {
        self.commit(Action::RegisterNode(NodeFacts {
            capacity: Resources { cpu_milli: 4000, memory_bytes: 4 << 30, disk_bytes: 64 << 30 },
            platform: "linux/amd64".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            raft_id: (id == SERVER).then_some(RaftId(1)),
            ..NodeFacts::plain(id, &format!("node-{}", id.0))
        }));
    }

    /// The apps that the commands go to.
    fn targets(&self) -> &'static [&'static str] {
        use Kind::*;
        match self.kind {
            Deploy | Backup | LiveBackup | Restore | RestoreInPlace | RestoreOfLevel5 => &[SERVICES[1]],
            UpgradeInto | Upgrade | DatabaseRestore | Password | PasswordNow => &[SHOP, DATABASE],
            Reboot(_) | NodeUpgrade(_) | Leave(_) | Move(_) => &[WIKI],
        }
    }

    fn record(&self) -> Operation {
        self.cluster.state.operation(&self.id).unwrap()
    }

    /// Such as `project-backup undoing start-services`.
    fn step(&self) -> String {
        let record = self.record();
        format!("{} {} {}", record.plan.kind(), record.state_name(), record.step().unwrap())
    }

    fn record_moments(&mut self, expected: Status) -> Vec<Run> {
        let mut moments = Vec::new();
        self.finish_with(|run| moments.push(run.clone()))
            .unwrap_or_else(|it| panic!("{:?}: {it:?}", self.kind));
        assert_eq!(self.record().status, expected, "{:?}", self.record());
        moments.retain(|run| run.record().is_advancing());
        moments
    }

    /// Returns a description of each failure.
    fn try_commands(&self) -> Vec<String> {
        let of_apps = self.targets().iter().flat_map(|app| APP_COMMANDS.map(|commands| (commands, *app)));
        let mut failures = Vec::new();
        for (commands, app) in of_apps.chain(CLUSTER_COMMANDS.map(|commands| (commands, self.targets()[0]))) {
            let mut run = self.clone();
            let mut accepted = commands.to_vec();
            accepted.retain(|command| run.send(*command, app));
            if !accepted.is_empty()
                && let Err(violation) = run.finish()
            {
                failures.push(self.describe(&format!("{accepted:?} {app}"), &violation));
            }
        }
        failures
    }

    fn try_fault(&self, fault: Fault) -> Vec<String> {
        let mut run = self.clone();
        run.operations.advance(&mut run.cluster, Some(fault));
        Vec::from_iter(run.finish().err().map(|violation| self.describe(&format!("{fault:?}"), &violation)))
    }

    fn describe(&self, event: &str, Violation { invariant, message }: &Violation) -> String {
        let index = self.cluster.state.index;
        format!("{:?}; {event}; {}; index {index}: {invariant}: {message}", self.kind, self.step())
    }

    fn send(&mut self, command: Command, app: &str) -> bool {
        self.operations.send(&mut self.cluster, command, &key(app), HOME)
    }

    fn commit(&mut self, action: Action) {
        self.operations.commit(&mut self.cluster, &Proposer::Cluster, action).unwrap();
    }

    fn finish(&mut self) -> Result<(), Violation> {
        self.finish_with(|_| {})
    }

    /// Runs until nothing is left to do. Calls `visit` before each effect.
    fn finish_with(&mut self, mut visit: impl FnMut(&Run)) -> Result<(), Violation> {
        let mut pause = SECOND;
        for _ in 0..TICKS_MAX {
            let index = self.cluster.state.index;
            self.operations.poll(&mut self.cluster);
            visit(self);
            for _ in 0..TICKS_MAX {
                if !self.operations.advance(&mut self.cluster, None) {
                    break;
                }
                self.operations.write_data(&self.cluster);
                visit(self);
            }
            self.run_instances();
            self.operations.write_data(&self.cluster);
            if let Some(violation) = self.operations.checks.violation.take() {
                return Err(violation);
            }

            let state = &self.cluster.state;
            let is_idle = state.index == index;
            if is_idle
                && state.apps.values().all(|app| app.deployment.is_none())
                && !state.active_operations().any(|it| it.is_advancing())
            {
                break;
            }
            pause = if is_idle { (pause * 4).min(Duration::from_hours(24)) } else { SECOND };
            self.cluster.now = self.cluster.now.saturating_add(pause);
        }
        self.operations.unfinished(&self.cluster.state).map_or(Ok(()), Err)
    }

    /// Runs the scheduler, and agents that start and stop every instance at once.
    fn run_instances(&mut self) {
        for _ in 0..TICKS_MAX {
            let mut apps = std::mem::take(&mut self.cluster.touched);
            let state = &self.cluster.state;
            apps.extend(
                state.apps.values().filter(|app| app.deployment.is_some()).map(|app| app.key.clone()),
            );
            if apps.is_empty() {
                return;
            }
            let changes = nodectl_scheduler::plan(state, Some(&apps), self.cluster.now).changes;
            if !changes.is_empty() {
                self.commit(Action::Apply { term: 1, changes });
            }
            for report in
                Vec::from_iter(self.cluster.state.instances().filter_map(|it| report(it, self.cluster.now)))
            {
                self.commit(report);
            }
            if self.cluster.touched.is_empty() {
                return;
            }
        }
        panic!(
            "{:?}: the scheduler does not come to rest: {:?}",
            self.kind,
            nodectl_scheduler::plan(&self.cluster.state, None, self.cluster.now).changes
        );
    }
}

fn report(instance: &Instance, now: Timestamp) -> Option<Action> {
    let phase = if instance.desired == Desired::Run { Phase::Running } else { Phase::Stopped };
    if instance.observed.phase == phase {
        return None;
    }
    let mut observed = instance.observed.clone();
    observed.attempt = 1;
    observed.step += 1;
    observed.phase = phase;
    observed.ready = phase == Phase::Running;
    observed.started_at = Some(now);
    Some(Action::Observe { node: instance.node, reports: vec![Report { instance: instance.id, observed }] })
}

/// A cluster whose log and machines always work.
#[derive(Clone, Default)]
struct Faultless {
    state: ClusterState,
    now: Timestamp,
    /// The apps that the scheduler has yet to plan.
    touched: BTreeSet<AppKey>,
    reboots: u64,
}

impl Cluster for Faultless {
    fn state(&self) -> &ClusterState {
        &self.state
    }

    fn time(&self) -> Timestamp {
        self.now
    }

    fn leader(&self) -> Leader {
        Leader { node: Some(SERVER), term: 1 }
    }

    fn apply(&mut self, actor: Actor, action: Action) -> Result<Reply, Rejection> {
        let changes_nodes = matches!(action, Action::SetNodeMode { .. } | Action::RemoveNode { .. });
        let command =
            command::Command { actor: Some(actor), ..command::Command::new(self.now, "test", action) };
        let (mut outcome, _) = self.state.apply(self.state.index + 1, &command);
        self.touched.append(&mut outcome.touched.apps);
        if changes_nodes {
            self.touched.extend(self.state.apps.keys().cloned());
        }
        outcome.into_result()
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.state.outage_of(node).is_none()
    }

    fn is_running(&self, instance: &Instance) -> bool {
        instance.observed.phase == Phase::Running
    }

    fn boot_id(&self, _: NodeId) -> u64 {
        self.reboots
    }

    fn reboot(&mut self, _: NodeId) {
        self.reboots += 1;
        assert_eq!(self.reboots, 1, "the node was rebooted twice");
    }
}
