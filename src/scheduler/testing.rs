//! An in-memory test cluster with a manual clock: the real `apply` and `plan`, and agents whose reports the
//! test controls.

use crate::plan::{Plan, plan};
use crate::work_queue::WorkQueue;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::cluster::features;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Command, NodeFacts, Outcome, Report, Touched};
use nodectl_model::ids::{AppKey, AppName, Digest, InstanceId, NodeId, TenantName, Zone};
use nodectl_model::instance::{Desired, Exit, Instance, Observed, Phase};
use nodectl_model::reason::{Message, Topic};
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub struct World {
    pub state: ClusterState,
    pub now: Timestamp,
    /// Whether each command is followed by a check of the indexes.
    checked: bool,
    /// Maintained in the same way as the controller's work queue.
    pub agenda: WorkQueue,
    /// Everything touched since a test last took this value.
    pub touched: Touched,
    /// All instance reports so far, for replaying late.
    pub reports: Vec<(NodeId, Report)>,
}

pub fn key(app: &str) -> AppKey {
    AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).expect("an app's name") }
}

impl Default for World {
    fn default() -> Self {
        Self::new()
    }
}

impl World {
    pub fn new() -> Self {
        Self::at_level(features::NEWEST)
    }

    /// For tests of how `apply` replays the log of an earlier release.
    pub fn at_level(level: u32) -> Self {
        let mut world = World {
            state: ClusterState::default(),
            now: Timestamp::from_unix_ms(1_000_000_000),
            checked: true,
            agenda: WorkQueue::full(),
            touched: Touched::default(),
            reports: Vec::new(),
        };
        world.act(Action::InitCluster { cluster_id: 1, timing: Default::default() });
        world.act(Action::RaiseFeatureLevel { level });
        world
    }

    /// For benchmarks, where the index checks would dominate the measurement.
    pub fn unchecked() -> Self {
        World { checked: false, ..Self::new() }
    }

    pub fn act(&mut self, action: Action) -> Outcome {
        let command = Command::new(self.now, "test", action);
        let index = self.state.index + 1;
        let (outcome, _) = self.state.apply(index, &command);

        if self.checked
            && let Err(index) = self.state.check_indexes()
        {
            panic!("after {command:?} the index {index} is wrong");
        }

        self.agenda.touch(&self.state, &outcome.touched);
        self.touched.merge(outcome.touched.clone());
        outcome
    }

    pub fn advance(&mut self, by: Duration) {
        self.now = self.now.saturating_add(by);
    }

    /// Nodes get the ids 1, 2, 3 …
    pub fn add_node(&mut self, name: &str, zone: &str, capacity: Resources) -> NodeId {
        self.join(name, zone, capacity, BTreeMap::new(), "", false)
    }

    pub fn join(
        &mut self,
        name: &str,
        zone: &str,
        capacity: Resources,
        labels: BTreeMap<String, String>,
        pool: &str,
        witness: bool,
    ) -> NodeId {
        let known = self.state.nodes.values().find(|n| n.name.as_str() == name).map(|n| n.id);
        let id = known.unwrap_or(NodeId(self.state.nodes.len() as u128 + 1));
        self.act(Action::RegisterNode(NodeFacts {
            zone: Zone::new(zone).expect("a zone's name"),
            pool: pool.to_owned(),
            labels,
            capacity,
            platform: "linux/amd64".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            witness,
            ..NodeFacts::plain(id, name)
        }));

        id
    }

    /// Different specs create different releases.
    pub fn deploy(&mut self, app: &str, spec: AppSpec, force: bool) -> Outcome {
        let image = Digest::new(&format!("sha256:{}", "a".repeat(64))).expect("a digest");
        let hash = format!("{spec:?}");
        let image_name = "image".to_owned();
        let spec = Arc::new(spec);

        self.act(Action::Deploy {
            app: key(app),
            image,
            image_name,
            spec,
            hash,
            force,
            reset_scale: false,
            reads: Default::default(),
        })
    }

    pub fn plan(&self) -> Plan {
        plan(&self.state, None, self.now)
    }

    pub fn apply(&mut self, plan: &Plan) -> Outcome {
        self.act(Action::Apply { term: 1, changes: plan.changes.clone() })
    }

    /// Sends the instance's next report: the previous one with its step advanced and `change` applied.
    pub fn report(&mut self, id: InstanceId, change: impl FnOnce(&mut Observed)) {
        let Some(instance) = self.state.instance(id).cloned() else { return };
        let mut observed = instance.observed.clone();
        change(&mut observed);
        observed.step += 1;
        let report = Report { instance: id, observed };
        self.reports.push((instance.node, report.clone()));
        self.act(Action::Observe { node: instance.node, reports: vec![report] });
    }

    pub fn make_ready(&mut self, id: InstanceId) {
        let now = self.now;
        if self.state.instance(id).is_some_and(|instance| self.runs_once(instance)) {
            return self.report(id, |seen| {
                (seen.attempt, seen.phase, seen.ready) = (seen.attempt.max(1), Phase::Stopped, false);
                seen.last_exit = Some(Exit::Code(0));
            });
        }

        self.report(id, |seen| {
            seen.attempt = seen.attempt.max(1);
            seen.phase = Phase::Running;
            seen.ready = true;
            seen.started_at = Some(now);
            seen.failures = 0;
        });
    }

    pub fn make_unready(&mut self, id: InstanceId, reason: &str) {
        self.report(id, |seen| {
            seen.attempt = seen.attempt.max(1);
            seen.phase = Phase::Running;
            seen.ready = false;
            seen.message = Message::decode(Topic::Health, reason);
        });
    }

    pub fn crash(&mut self, id: InstanceId, exit: Exit, lines: &[String]) {
        let now = self.now;
        self.report(id, |seen| {
            seen.attempt += 1;
            seen.step = 0;
            seen.phase = Phase::Backoff;
            seen.ready = false;
            seen.failures += 1;
            seen.last_exit = Some(exit);
            seen.log_tail = lines.to_vec();
            seen.retry_at = Some(now.saturating_add(Duration::from_secs(1 << seen.failures.min(5))));
        });
    }

    pub fn make_gone(&mut self, id: InstanceId) {
        self.report(id, |seen| {
            seen.phase = Phase::Stopped;
            seen.ready = false;
        });
    }

    fn runs_once(&self, instance: &Instance) -> bool {
        let release = self.state.release(&instance.app, instance.release);
        let process = release.and_then(|release| release.spec.processes.get(&instance.process));
        process.is_some_and(|process| process.once)
    }

    fn instances(&self) -> Vec<Arc<Instance>> {
        self.state.instances().cloned().collect()
    }

    fn is_reachable(&self, instance: &Instance) -> bool {
        self.state.nodes.get(&instance.node).is_some_and(|n| n.status == NodeStatus::Up)
    }

    /// Reports as ready every running instance on a reachable node that has not failed.
    pub fn all_ready(&mut self) -> bool {
        let coming = |i: &Instance| {
            i.desired == Desired::Run
                && i.observed.phase != Phase::Stopped
                && !i.observed.ready
                && i.observed.failures == 0
        };
        let chosen: Vec<_> =
            self.instances().into_iter().filter(|i| coming(i) && self.is_reachable(i)).collect();
        chosen.iter().for_each(|i| self.make_ready(i.id));
        !chosen.is_empty()
    }

    /// Reports as stopped every stopping instance on a reachable node.
    pub fn all_gone(&mut self) -> bool {
        let chosen: Vec<_> = self
            .instances()
            .into_iter()
            .filter(|i| i.desired == Desired::Stop && self.is_reachable(i))
            .collect();
        chosen.iter().for_each(|i| self.make_gone(i.id));
        !chosen.is_empty()
    }
}
