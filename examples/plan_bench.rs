//! The scheduler alone: `cargo run --release --example plan_bench [NODES] [APPS] [EACH]`, by
//! default 1,000 apps of 100 instances on 5,000 nodes in three zones. Prints placements for each
//! second of processor time (other programs share the machine), what one changed app costs to
//! plan anew in that state, and the memory. No container is started and no disk is touched:
//! `plan` decides, `apply` makes it so, in memory. `bench/plan.py` judges the figures.

use nix::time::{ClockId, clock_gettime};
use nodectl_model::ClusterState;
use nodectl_model::app::placement::{Attribute, Constraint, Pattern, Placement, Preference, Test};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Command, NodeFacts, Outcome, Report};
use nodectl_model::ids::{AppKey, AppName, Digest, NodeId, NodeName, ProcessName, TenantName, Zone};
use nodectl_model::instance::Phase;
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::{WorkQueue, plan, simulate};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

struct Bench {
    state: ClusterState,
    agenda: WorkQueue,
    now: Timestamp,
    planning: Duration,
    applying: Duration,
}

fn main() -> anyhow::Result<()> {
    let mut numbers = std::env::args().skip(1).map(|text| text.parse::<usize>());
    let mut next = |default| numbers.next().unwrap_or(Ok(default));
    let (nodes, apps, each) = (next(5000)?, next(1000)?, next(100)?);
    for (what, kinds) in [
        ("no constraints", &[0][..]),
        ("constraints", &[1, 2][..]),
        ("constraints and preferences", &[0, 1, 2, 3][..]),
    ] {
        let mut bench = Bench::new(nodes)?;
        for app in 0..apps {
            bench.deploy(app, each as u32, kinds[app % kinds.len()], 0)?;
        }
        let placed = bench.settle();
        println!(
            "{what}: {placed} placements, {:.0}/s planned, {:.0}/s planned and applied",
            rate(placed, bench.planning),
            rate(placed, bench.planning + bench.applying)
        );
        if kinds.len() == 4 {
            bench.replans(apps, each as u32)?;
        }
    }
    println!("memory: {}", memory());
    Ok(())
}

fn rate(count: usize, spent: Duration) -> f64 {
    count as f64 / spent.as_secs_f64().max(1e-9)
}

fn cpu_time() -> anyhow::Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?.into())
}

fn timed<T>(spent: &mut Duration, work: impl FnOnce() -> T) -> T {
    let start = cpu_time().unwrap_or_default();
    let result = work();
    *spent += cpu_time().unwrap_or_default().saturating_sub(start);
    result
}

/// Resident now, and at most so far.
fn memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = |name: &str| {
        let line = status.lines().find(|line| line.starts_with(name)).unwrap_or_default();
        line.split_whitespace().nth(1).and_then(|kb| kb.parse::<u64>().ok()).unwrap_or(0) / 1024
    };
    format!("{} MiB resident, {} MiB at most", line("VmRSS:"), line("VmHWM:"))
}

/// Four kinds of apps: plain; one label and a limit; a pattern and zones; a preference.
fn spec(count: u32, kind: usize, version: u32) -> anyhow::Result<AppSpec> {
    let disk = |test| Constraint { attribute: Attribute::Label("disk".into()), test };
    let mut placement = Placement::default();
    match kind {
        1 => {
            placement.constraints.push(disk(Test::Equals("ssd".into())));
            placement.max_per.insert(Attribute::Node, 1);
        }
        2 => {
            let pattern = Pattern::new("r[0-9]*[02468]").map_err(anyhow::Error::msg)?;
            let attribute = Attribute::Label("rack".into());
            placement.constraints.push(Constraint { attribute, test: Test::Like(pattern) });
            let attribute = Attribute::Label("disk".into());
            placement.constraints.push(Constraint { attribute, test: Test::Exists(true) });
        }
        3 => {
            placement.constraints.push(disk(Test::In(vec!["ssd".into(), "hdd".into()])));
            placement.prefer.push(Preference { constraint: disk(Test::Equals("ssd".into())), weight: 50 });
        }
        _ => {}
    }
    let process = ProcessSpec { count, placement, ..ProcessSpec::default() };
    let env = BTreeMap::from([("VERSION".to_owned(), version.to_string())]);
    Ok(AppSpec {
        processes: BTreeMap::from([(ProcessName::new("web")?, process)]),
        env,
        ..AppSpec::default()
    })
}

fn key(app: usize) -> anyhow::Result<AppKey> {
    Ok(AppKey { tenant: TenantName::default_tenant(), app: AppName::new(&format!("app-{app}"))? })
}

impl Bench {
    fn new(nodes: usize) -> anyhow::Result<Self> {
        let now = Timestamp::from_unix_ms(1_700_000_000_000);
        let mut bench = Bench {
            state: ClusterState::default(),
            agenda: WorkQueue::full(),
            now,
            planning: Duration::ZERO,
            applying: Duration::ZERO,
        };
        bench.act(Action::InitCluster { cluster_id: 1, timing: Default::default() });
        for node in 0..nodes {
            let mut labels = BTreeMap::from([("rack".to_owned(), format!("r{}", node / 40))]);
            labels.insert("disk".to_owned(), if node % 2 == 0 { "ssd" } else { "hdd" }.to_owned());
            bench.act(Action::RegisterNode(NodeFacts {
                // Spread over the ids, as random ones are.
                id: NodeId((node as u128 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835)),
                name: NodeName::new(&format!("node-{node}"))?,
                zone: Zone::new(["a", "b", "c"][node % 3])?,
                pool: String::new(),
                labels,
                capacity: Resources { cpu_milli: 16_000, memory_bytes: 64_000_000_000, disk_bytes: 0 },
                platform: "linux/amd64".into(),
                version: "0.1.0".into(),
                addresses: Vec::new(),
                hops: Vec::new(),
                witness: false,
                raft_id: None,
            }));
        }
        Ok(bench)
    }

    fn act(&mut self, action: Action) -> Outcome {
        let command = Command::new(self.now, "bench", action);
        let index = self.state.index + 1;
        let (outcome, _) = self.state.apply(index, &command);
        self.agenda.touch(&self.state, &outcome.touched);
        outcome
    }

    fn deploy(&mut self, app: usize, count: u32, kind: usize, version: u32) -> anyhow::Result<()> {
        let spec = spec(count, kind, version)?;
        self.act(Action::Deploy {
            app: key(app)?,
            image: Digest::new(&format!("sha256:{:064x}", app))?,
            image_name: "image".into(),
            hash: format!("{app} {version}"),
            spec: Arc::new(spec),
            force: true,
            reset_scale: false,
            reads: Default::default(),
        });
        Ok(())
    }

    /// Plans and applies until nothing is left; the placements made.
    fn settle(&mut self) -> usize {
        let mut placed = 0;
        loop {
            let (state, agenda, now) = (&self.state, &self.agenda, self.now);
            let planned = timed(&mut self.planning, || plan(state, agenda.dirty(), now));
            self.agenda.planned(&self.state, &planned);
            if planned.changes.is_empty() {
                assert!(planned.report.is_empty(), "{:?}", planned.report.first());
                return placed;
            }
            placed += planned.changes.len();
            let action = Action::Apply { term: 1, changes: planned.changes };
            let command = Command::new(now, "bench", action);
            let index = self.state.index + 1;
            let state = &mut self.state;
            let (outcome, _) = timed(&mut self.applying, || state.apply(index, &command));
            assert_eq!(outcome.refused, 0);
            self.agenda.touch(&self.state, &outcome.touched);
        }
    }

    fn all_ready(&mut self) {
        let coming: Vec<_> = self.state.instances().filter(|i| !i.observed.ready).cloned().collect();
        for instance in coming {
            let mut observed = instance.observed.clone();
            (observed.attempt, observed.step) = (1, observed.step + 1);
            (observed.phase, observed.ready) = (Phase::Running, true);
            let reports = vec![Report { instance: instance.id, observed }];
            self.act(Action::Observe { node: instance.node, reports });
        }
    }

    fn replans(&mut self, apps: usize, each: u32) -> anyhow::Result<()> {
        self.all_ready();
        self.settle();
        let mut whole = Duration::ZERO;
        let full = timed(&mut whole, || plan(&self.state, None, self.now));
        println!("all of it looked at, nothing to do: {} changes, {}", full.changes.len(), ms(whole));
        for (kind, name) in [(0, "plain"), (1, "constraints"), (3, "preferences")] {
            let app = (0..apps).filter(|app| app % 4 == kind).nth(apps / 8).unwrap_or(kind);
            self.deploy(app, each + each / 2, kind, 1)?;
            self.replan(&format!("one app changed ({name})"), BTreeSet::from([key(app)?]));
        }
        let Some(node) = self.state.nodes.values().nth(7).map(|node| node.id) else { return Ok(()) };
        self.act(Action::SetNodeStatus { node, status: NodeStatus::Down });
        self.now = self.now.saturating_add(Duration::from_secs(20));
        let lost: BTreeSet<AppKey> = self.state.instances_on(node).map(|i| i.app.clone()).collect();
        self.replan(&format!("one node lost, with {} apps", lost.len()), lost);
        let mut spent = Duration::ZERO;
        let zone = Zone::new("b")?;
        let told = timed(&mut spent, || simulate::simulate(&self.state, &[simulate::What::LoseZone(zone)]));
        println!("what if a zone were lost: {} would move, {}", told.moves.len(), ms(spent));
        Ok(())
    }

    fn replan(&self, what: &str, dirty: BTreeSet<AppKey>) {
        // The first touches what the caches have forgotten: the worst of five is told.
        let mut worst = Duration::ZERO;
        let mut changes = 0;
        for _ in 0..5 {
            let mut spent = Duration::ZERO;
            changes = timed(&mut spent, || plan(&self.state, Some(&dirty), self.now)).changes.len();
            worst = worst.max(spent);
        }
        println!("{what}: {changes} changes, {}", ms(worst));
    }
}

fn ms(spent: Duration) -> String {
    format!("{:.2} ms", spent.as_secs_f64() * 1e3)
}
