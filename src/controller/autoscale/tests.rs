//! Runs the autoscaler with the real state machine, scheduler and usage history, one simulated
//! second at a time. Agents, proxies and load are simulated.

use super::*;
use crate::usage::{History, INTERVAL};
use nodectl_model::app::autoscale::{AutoscaleSpec, CommandReading, ScalingCommand};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::command::{Action, Command, Reply};
use nodectl_model::ids::{InstanceId, NodeId, ProcessName};
use nodectl_model::instance::Desired;
use nodectl_model::project::routing_table;
use nodectl_model::resources::Resources;
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::quota::Quota;
use nodectl_proto::v1;
use nodectl_scheduler::testing::{World, key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TARGET_RATE: u64 = 10;
const WINDOW_SECONDS: usize = 30;

struct Simulation {
    world: World,
    history: History,
    autoscaler: Autoscaler,
    policy: AutoscaleSpec,
    second: u64,
    /// The offered requests per second, and the CPU that the process uses in total.
    rate: u64,
    cpu_milli: u64,
    /// The result of the autoscaling command on each node.
    readings: BTreeMap<NodeId, CommandReading>,
    start_seconds: u64,
    /// Each instance uses a core for this long after it is ready.
    busy_seconds: u64,
    /// A node that sends no reports.
    silent: Option<NodeId>,
    /// Cumulative thousandths of requests, and microseconds of CPU.
    counters: BTreeMap<InstanceId, (u64, u64)>,
    /// The rate served in each second; `None` if some of it was not reported.
    served: Vec<Option<u64>>,
    /// The autoscaler's and the proxies' decisions that were applied.
    changes: Vec<(u32, u32)>,
}

fn web() -> ProcessKey {
    ProcessKey { app: key("shop"), process: ProcessName::new("web").unwrap() }
}

impl Simulation {
    fn new(min: u32) -> Self {
        let mut world = World::new();
        for (name, zone) in [("one", "a"), ("two", "b"), ("three", "c")] {
            world.add_node(name, zone, Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 });
        }

        let window = Duration::from_secs(WINDOW_SECONDS as u64);
        let policy = AutoscaleSpec {
            min,
            max: 8,
            cpu_percent: Some(50),
            rate_milli: Some(TARGET_RATE * 1000),
            down_after: window,
            idle_after: window,
            ..AutoscaleSpec::default()
        };

        let mut simulation = Self {
            world,
            history: History::default(),
            autoscaler: Autoscaler::default(),
            policy,
            second: 0,
            rate: 0,
            cpu_milli: 10,
            readings: BTreeMap::new(),
            start_seconds: 1,
            busy_seconds: 0,
            silent: None,
            counters: BTreeMap::new(),
            served: Vec::new(),
            changes: Vec::new(),
        };

        simulation.deploy();
        simulation.run(5);
        simulation
    }

    fn deploy(&mut self) {
        let process =
            ProcessSpec { port: Some(80), autoscale: Some(self.policy.clone()), ..Default::default() };
        self.deploy_process(process);
    }

    /// Deploys a command with a target of 25.
    fn deploy_command(&mut self, program: &str) {
        self.policy.command = Some(ScalingCommand {
            words: vec![program.into()],
            target_milli: 25_000,
            interval: ScalingCommand::DEFAULT_INTERVAL,
            timeout: ScalingCommand::DEFAULT_TIMEOUT,
        });
        self.deploy();
    }

    fn print_everywhere(&mut self, reading: CommandReading) {
        self.readings = NODES.map(|node| (node, reading.clone())).into();
    }

    fn deploy_process(&mut self, process: ProcessSpec) {
        let env = [("DEPLOYED".into(), self.second.to_string())].into();
        let spec = AppSpec { processes: [(web().process, process)].into(), env, ..AppSpec::default() };
        self.world.deploy("shop", spec, true).into_result().unwrap();
    }

    fn scale(&mut self, count: u32) {
        self.world.act(Action::Scale { app: key("shop"), counts: [(web().process, count)].into() });
    }

    fn resume(&mut self) {
        self.world.act(Action::ResumeAutoscaling { app: key("shop"), processes: vec![web().process] });
    }

    fn process(&self) -> AutoscaledProcess<'_> {
        self.world.state.autoscaled_process(&web()).unwrap()
    }

    fn ready(&self) -> Vec<(InstanceId, NodeId)> {
        self.world.state.instances().filter(|i| i.is_ready()).map(|i| (i.id, i.node)).collect()
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            self.world.advance(INTERVAL);
            self.serve();
            self.report();
            self.autoscale();
            self.reconcile();
        }
    }

    /// Spreads the load over the ready instances, or asks for one as a proxy does.
    fn serve(&mut self) {
        let ready = self.ready();
        for (id, _) in &ready {
            let (requests, cpu_us) = self.counters.entry(*id).or_default();
            *requests += self.rate * 1000 / ready.len() as u64;
            *cpu_us += self.cpu_milli * 1000 / ready.len() as u64;

            let ready_at = self.world.state.instance(*id).unwrap().observed.started_at.unwrap();
            if self.world.now.since(ready_at).as_secs() < self.busy_seconds {
                *cpu_us += 1_000_000;
            }
        }

        let is_reported = ready.iter().all(|(_, node)| Some(*node) != self.silent);
        self.served.push(is_reported.then_some(if ready.is_empty() { 0 } else { self.rate }));
        if let Some(decision) = self.world.state.plan_wake(&web()) {
            let service = &routing_table(&self.world.state, NODES[0]).services[&web()];
            assert!(service.on_demand && service.expected, "requests would not wait: {service:?}");
            if self.rate > 0 {
                self.commit(decision);
            }
        }
    }

    fn report(&mut self) {
        for node in NODES.into_iter().filter(|node| Some(*node) != self.silent) {
            let instances = self.world.state.instances_on(node).map(|instance| {
                let (requests, cpu_us) = self.counters.get(&instance.id).copied().unwrap_or_default();
                v1::InstanceSample {
                    instance: instance.id.0,
                    attempt: 1,
                    cpu_us: cpu_us + 1,
                    memory_bytes: 1 << 20,
                    requests: instance.is_ready().then_some(requests / 1000),
                    ..Default::default()
                }
            });

            let (clock_ms, instances) = (self.second * 1000, instances.collect());
            let mut report = v1::UsageReport { clock_ms, has_proxy: true, instances, ..Default::default() };
            if let Some(reading) = self.readings.get(&node) {
                let instances = self.world.state.instances_on(node);
                report.command_readings = instances.map(|it| (it.id.0, reading.clone().into())).collect();
            }
            self.history.record(&self.world.state, node, report);
        }
        self.history.tick(&self.world.state, Duration::from_secs(self.second), self.world.now);
    }

    fn autoscale(&mut self) {
        let (state, history) = (&self.world.state, &self.history);
        let measurements = Measurements {
            load: &|key: &ProcessKey| history.load(state, key),
            can_wake: history.silent_nodes(state).is_empty(),
            now: Duration::from_secs(self.second),
        };
        for decision in self.autoscaler.step(state, &measurements) {
            if decision.to < decision.from {
                self.check_scale_down(decision.to);
            }
            self.commit(decision);
        }
    }

    fn commit(&mut self, decision: ScalingDecision) {
        assert!((self.policy.min..=self.policy.max).contains(&decision.to), "{decision:?}");
        self.changes.push((decision.from, decision.to));
        let outcome = self.world.act(Action::Autoscale(vec![decision.clone()]));
        assert_eq!((outcome.into_result(), self.process().count()), (Ok(Reply::Done), decision.to));
    }

    fn check_scale_down(&self, to: u32) {
        let window = &self.served[self.served.len() - WINDOW_SECONDS..];
        assert!(self.process().app.deployment.is_none(), "scaled down during a deployment");
        // Shorter spells can hide in the averages.
        for spell in window.windows(WINDOW_SECONDS / 2) {
            assert!(spell.iter().any(Option::is_some), "scaled down without metrics: {window:?}");
            let is_too_high =
                |rate: &Option<u64>| rate.is_some_and(|rate| rate > u64::from(to) * TARGET_RATE + 2);
            assert!(!spell.iter().all(is_too_high), "scaled down to {to} under load: {window:?}");
        }
    }

    fn reconcile(&mut self) {
        let was_deploying = self.process().app.deployment.is_some();
        let plan = self.world.plan();
        self.world.apply(&plan);

        let process = self.process();
        if was_deploying && process.app.deployment.is_none() && process.is_enabled() {
            assert!(!self.ready().is_empty(), "a deployment ended without a health check");
        }
        self.world.all_gone();

        let starting = self.world.state.instances().filter(|i| i.desired == Desired::Run && !i.is_ready());
        let started = starting.filter(|i| self.world.now.since(i.created_at).as_secs() >= self.start_seconds);
        for id in started.map(|instance| instance.id).collect::<Vec<_>>() {
            self.world.make_ready(id);
        }
    }
}

#[test]
fn load_spike_scales_up_in_ten_seconds_and_down_after_the_window() {
    let mut simulation = Simulation::new(1);
    simulation.rate = TARGET_RATE;
    simulation.run(60);
    assert_eq!(simulation.changes, []);

    simulation.rate = 5 * TARGET_RATE;
    simulation.run(10);
    assert_eq!(simulation.process().count(), 5);

    simulation.run(60);
    simulation.rate = TARGET_RATE - 1;
    simulation.run(WINDOW_SECONDS as u64);
    assert_eq!(simulation.process().count(), 5, "{:?}", simulation.changes);

    simulation.run(15);
    assert_eq!(simulation.ready().len(), 1);
}

#[test]
fn count_follows_a_command_and_stays_while_it_fails() {
    let failure = CommandReading::Failed("it exited with status 1".into());
    let mut simulation = Simulation::new(1);
    simulation.deploy_command("count");
    simulation.run(10);

    simulation.print_everywhere(CommandReading::Number(110_000));
    simulation.run(60);
    assert_eq!(simulation.changes, [(1, 5)], "the nodes' numbers are not added up");
    let reason = &simulation.process().app.autoscaled[&web().process].reason;
    assert_eq!(reason, "its command prints 110, for a target of 25 each");

    simulation.print_everywhere(failure.clone());
    simulation.run(200);
    simulation.readings.clear();
    simulation.run(200);
    assert_eq!(simulation.changes, [(1, 5)]);

    simulation.print_everywhere(CommandReading::Number(0));
    simulation.readings.insert(NODES[0], failure);
    simulation.run(WINDOW_SECONDS as u64 + 5);
    assert_eq!(simulation.changes, [(1, 5), (5, 1)], "one node's number is enough");
}

#[test]
fn number_of_another_releases_command_is_ignored() {
    let mut simulation = Simulation::new(1);
    simulation.deploy_command("jobs");
    simulation.run(10);
    let old = simulation.ready()[0].0;
    simulation.deploy_command("bytes");
    simulation.reconcile();
    let new = simulation.world.state.instances().find(|it| it.id != old).unwrap().clone();
    simulation.world.make_ready(new.id);

    let command_readings = [(new.id.0, CommandReading::Number(900_000).into())].into();
    let report = v1::UsageReport { command_readings, ..Default::default() };
    simulation.history.record(&simulation.world.state, new.node, report);

    assert_eq!(simulation.history.load(&simulation.world.state, &web()).command_milli, None);
}

#[test]
fn start_up_cpu_does_not_scale_an_idle_process_to_its_maximum() {
    for (busy_seconds, warm_up, rate, expected) in [
        (12, None, 0, vec![]),
        (22, None, 1, vec![]),
        (120, None, 0, vec![(1, 2), (2, 1)]),
        (200, Some(210), 1, vec![]),
    ] {
        let mut simulation = Simulation::new(1);
        (simulation.busy_seconds, simulation.rate) = (busy_seconds, rate);
        simulation.policy.warm_up = warm_up.map(Duration::from_secs);
        simulation.deploy();

        simulation.run(400);

        assert_eq!(simulation.changes, expected, "busy for {busy_seconds} s");
    }
}

#[test]
fn start_up_of_added_instances_adds_no_more() {
    for busy_seconds in [12, 120] {
        let mut simulation = Simulation::new(1);
        simulation.run(130);
        (simulation.busy_seconds, simulation.rate, simulation.cpu_milli) = (busy_seconds, 3, 140);

        simulation.run(300);

        let highest = simulation.changes.iter().map(|(_, to)| *to).max();
        assert_eq!((highest, simulation.process().count()), (Some(3), 3), "{:?}", simulation.changes);
    }
}

#[test]
fn cpu_load_from_the_start_scales_up_after_the_warm_up() {
    for (rate, warm_up, seconds) in [(3, None, 40), (0, None, 220), (0, Some(5), 25)] {
        let mut simulation = Simulation::new(1);
        simulation.policy.warm_up = warm_up.map(Duration::from_secs);
        simulation.deploy();
        (simulation.rate, simulation.cpu_milli) = (rate, 190);

        simulation.run(seconds);

        assert_eq!(simulation.process().count(), 4, "{rate} requests a second, {warm_up:?}");
    }
}

#[test]
fn wake_timeout_reaches_the_routing_table() {
    let mut simulation = Simulation::new(0);
    simulation.policy.wake_timeout = Some(Duration::from_secs(90));
    simulation.deploy();
    simulation.run(10);

    let service = &routing_table(&simulation.world.state, NODES[0]).services[&web()];
    assert_eq!(service.wake_timeout_ms, Some(90_000));
}

#[test]
fn scaling_stops_at_the_quota_and_continues_when_it_is_raised() {
    let mut simulation = Simulation::new(1);
    simulation.rate = 8 * TARGET_RATE;
    for limit in [3, 5] {
        let quota = Quota { instances: Some(limit), ..Quota::default() };
        simulation
            .world
            .act(Action::ChangeTenant(TenantChange::SetQuota { tenant: web().app.tenant, quota }));
        simulation.run(30);
        assert_eq!(u64::from(simulation.process().count()), limit);
    }

    let reason = &simulation.process().app.autoscaled[&web().process].reason;
    assert!(reason.ends_with("limited by the tenant's quota"), "{reason}");
}

#[test]
fn explanation_names_the_quota_that_limits_a_process() {
    let mut simulation = Simulation::new(1);
    let memory_bytes = Some(simulation.process().spec.memory_bytes * 2);
    let cpu_milli = Some(simulation.process().spec.cpu_milli * 2);
    for (quota, name) in [
        (Quota { instances: Some(2), ..Quota::default() }, "instance"),
        (Quota { memory_bytes, ..Quota::default() }, "memory"),
        (Quota { cpu_milli, ..Quota::default() }, "CPU"),
    ] {
        simulation
            .world
            .act(Action::ChangeTenant(TenantChange::SetQuota { tenant: web().app.tenant, quota }));
        let explain = |wanted| simulation.world.state.explain_quota_limit(&simulation.process(), wanted);
        assert_eq!(explain(2), None);

        let text = explain(8).unwrap();
        let expected = format!("is limited to 2 by the quota of tenant default: the {name} quota is");
        assert!(text.starts_with(&expected), "{text}");
    }
}

#[test]
fn one_metric_scales_up_and_only_all_of_them_scale_down() {
    let mut simulation = Simulation::new(0);
    (simulation.rate, simulation.cpu_milli) = (58, 140);
    simulation.run(30);
    assert_eq!(simulation.process().count(), 6);

    simulation.rate = 0;
    simulation.run(100);
    assert_eq!(simulation.process().count(), 3, "the CPU still needs three");

    simulation.cpu_milli = 10;
    simulation.run(60);
    assert!(simulation.process().is_asleep());
}

#[test]
fn missing_metrics_allow_scaling_up_but_never_down() {
    let mut simulation = Simulation::new(1);
    simulation.rate = 28;
    simulation.run(20);
    (simulation.silent, simulation.rate) = (Some(NODES[0]), 0);
    simulation.run(200);
    assert_eq!(simulation.process().count(), 3);
    simulation.rate = 200;
    simulation.run(15);
    assert_eq!(simulation.process().count(), 8);
}

#[test]
fn scale_to_zero_requires_every_node_to_be_reporting() {
    let mut simulation = Simulation::new(0);
    let host = simulation.ready()[0].1;
    simulation.silent = NODES.into_iter().find(|node| *node != host);
    simulation.run(100);
    assert_eq!(simulation.changes, []);

    simulation.silent = None;
    simulation.run(35);
    simulation.rate = 1;
    simulation.run(1);
    assert_eq!(simulation.changes, [(1, 0), (0, 1)]);
}

#[test]
fn deploy_at_zero_replicas_waits_for_a_slow_starting_instance() {
    let mut simulation = Simulation::new(0);
    simulation.run(40);
    assert!(simulation.process().is_asleep());
    simulation.start_seconds = 100;
    simulation.deploy();
    simulation.run(90);
    assert!(simulation.process().app.deployment.is_some());
    simulation.run(60);
    assert_eq!(simulation.changes, [(1, 0), (1, 0)]);
}

#[test]
fn manual_scale_and_stop_suspend_the_autoscaler() {
    let mut simulation = Simulation::new(0);
    simulation.rate = 35;
    simulation.scale(0);
    simulation.run(20);
    assert_eq!((simulation.process().count(), &simulation.changes[..]), (0, &[][..]));

    simulation.scale(7);
    simulation.run(60);
    simulation.resume();
    simulation.run(20);
    assert_eq!(simulation.process().count(), 7);

    simulation.run(20);
    simulation.world.act(Action::SetStopped { app: key("shop"), stopped: true });
    simulation.run(60);
    assert!(simulation.ready().is_empty());

    simulation.world.act(Action::SetStopped { app: key("shop"), stopped: false });
    simulation.run(60);
    assert_eq!((simulation.ready().len(), &simulation.changes[..]), (4, &[(7, 4)][..]));
}

#[test]
fn adding_a_policy_keeps_the_current_replica_count() {
    let mut simulation = Simulation::new(1);
    let fixed = ProcessSpec { port: Some(80), count: 6, ..Default::default() };
    simulation.deploy_process(fixed);

    for _ in 0..20 {
        let plan = simulation.world.plan();
        simulation.world.apply(&plan);
        simulation.world.all_ready();
        simulation.world.all_gone();
    }

    assert!(simulation.world.state.autoscaled_process(&web()).is_none());
    simulation.deploy();
    let app = simulation.world.state.app(&key("shop")).unwrap();
    let release = simulation.world.state.release(&app.key, app.target.unwrap()).unwrap();
    assert_eq!(app.count(&web().process, &release.spec.processes[&web().process]), 6);
}

#[test]
fn scaling_decision_emits_an_event_unless_stale() {
    let mut simulation = Simulation::new(0);
    let apply = |simulation: &mut Simulation, from, to| {
        let decision = ScalingDecision { process: web(), from, to, reason: "load".into() };
        let command = Command::new(simulation.world.now, "test", Action::Autoscale(vec![decision]));
        let index = simulation.world.state.index + 1;
        let (_, events) = simulation.world.state.apply(index, &command);
        events.into_iter().map(|event| event.message).collect::<Vec<_>>().join("\n")
    };
    assert_eq!(apply(&mut simulation, 1, 3), "autoscaled from 1 to 3: load");
    assert_eq!(apply(&mut simulation, 0, 1), "", "a late wake-up");
    assert_eq!(apply(&mut simulation, 3, 9), "", "above max");

    simulation.deploy();
    assert_eq!(apply(&mut simulation, 3, 0), "", "a deployment began");
    simulation.scale(3);
    assert_eq!(apply(&mut simulation, 3, 4), "", "scale holds the count");
}

#[test]
fn random_load_and_faults_keep_invariants_and_converge() {
    let mut changes = Vec::new();
    for seed in 0..12 {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let mut simulation = Simulation::new(random.random_range(0..3));
        for _ in 0..40 {
            match random.random_range(0..14) {
                0..3 => simulation.rate = random.random_range(0..120),
                3..5 => simulation.rate = 0,
                5 => simulation.silent = Some(NODES[random.random_range(0..NODES.len())]),
                6 | 7 => simulation.silent = None,
                8 => simulation.autoscaler = Autoscaler::default(),
                9 => simulation.deploy(),
                10 => simulation.scale(random.random_range(0..10)),
                11 => simulation.start_seconds = random.random_range(0..8),
                _ => simulation.resume(),
            }
            simulation.run(random.random_range(1..45));
        }

        simulation.silent = None;
        simulation.resume();

        let steady: u64 = random.random_range(20..70);
        let mut run_steadily = |simulation: &mut Simulation| {
            for _ in 0..200 {
                simulation.rate = steady + random.random_range(0..3);
                simulation.run(1);
            }
        };
        run_steadily(&mut simulation);

        let settled = simulation.changes.len();
        run_steadily(&mut simulation);
        assert_eq!(simulation.changes[settled..], [], "at {steady} requests a second");

        let count = simulation.ready().len() as u64;
        assert!(count.abs_diff(steady.div_ceil(TARGET_RATE)) <= 1, "{count} for {steady} a second");
        changes.append(&mut simulation.changes);
    }

    let count = |is_kind: fn(&&(u32, u32)) -> bool| changes.iter().filter(is_kind).count();
    let kinds = [count(|(from, to)| to > from), count(|(from, to)| to < from), count(|(_, to)| *to == 0)];
    assert!(kinds.iter().all(|count| *count >= 3), "too few ups, downs or sleeps: {kinds:?}");
}
