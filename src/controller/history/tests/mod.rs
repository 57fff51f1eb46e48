//! Runs a store beside a simulated cluster with one instance of an app.

mod account;
mod causes;
mod changes;

use super::incidents::Timeline;
use super::*;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::{InstanceId, ProcessName};
use nodectl_model::instance::Exit;
use nodectl_model::resources::Resources;
use nodectl_scheduler::testing::{World, key};
use std::time::Duration;

const NODE: NodeId = NodeId(1);
/// A multiple of both steps.
const START_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Latency buckets: 5 to 10 ms, 0.5 to 1 s, and 2.5 to 10 s.
const FAST: usize = 4;
const SLUGGISH: usize = 10;
const SLOW: usize = 12;

struct Server {
    dir: tempfile::TempDir,
    world: World,
    store: Store,
}

/// One second's requests, as a node of version 0.5 reports them.
fn traffic(requests: u64, errors: u64, bucket: usize) -> v1::TrafficSample {
    let mut latency = vec![0; bucket];
    latency.push(requests);
    let counted = Some(v1::Counted { requests, errors, latency, waiting: 0 });
    v1::TrafficSample {
        app: Some((&key("shop")).into()),
        process: "web".into(),
        release: None,
        counted,
        details: None,
    }
}

impl Server {
    fn new() -> Self {
        Self::with_port(Some(80))
    }

    fn with_port(port: Option<u16>) -> Self {
        let mut world = World::new();
        world.add_node("one", "a", Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 });
        let process = ProcessSpec { count: 1, port, ..ProcessSpec::default() };
        let processes = [(ProcessName::new("web").unwrap(), process)].into();
        world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);
        for _ in 0..4 {
            let plan = world.plan();
            world.apply(&plan);
            world.all_ready();
            world.advance(Duration::from_secs(20));
        }
        world.now = Timestamp::from_unix_ms(START_MS);

        let dir = tempfile::tempdir().unwrap();
        let mut server = Self { store: Store::new(dir.path().into()), dir, world };
        server.restart_after(0);
        server
    }

    fn restart_after(&mut self, downtime_ms: u64) {
        self.store.flush().unwrap();
        self.world.advance(Duration::from_millis(downtime_ms));
        self.store = Store::new(self.dir.path().into());
        self.store.tick(&self.world.state, &EventRing::default(), self.world.now);
    }

    fn instance(&self) -> InstanceId {
        self.world.state.instances().next().unwrap().id
    }

    /// The instance uses a quarter of a core and 32 MiB.
    fn run(&mut self, seconds: u64, traffic: v1::TrafficSample) {
        for _ in 0..seconds {
            let sample = v1::InstanceSample {
                instance: self.instance().0,
                attempt: 1,
                cpu_us: self.world.now.unix_ms * 250,
                memory_bytes: 32 << 20,
                ..Default::default()
            };
            let report = v1::UsageReport {
                instances: vec![sample],
                traffic: vec![traffic.clone()],
                ..Default::default()
            };
            self.store.record(&self.world.state, NODE, &report);
            self.world.advance(Duration::from_secs(1));
            if self.store.tick(&self.world.state, &EventRing::default(), self.world.now) {
                self.store.flush().unwrap();
            }
        }
    }

    fn read(&self, resolution: Resolution) -> Excerpt {
        let subject = Subject::of(self.world.state.app(&key("shop")).unwrap());
        let until_ms = self.world.now.unix_ms;
        self.store
            .read(&Query {
                subject,
                from_ms: START_MS,
                until_ms,
                resolution: Some(resolution),
                has_entries: true,
            })
            .unwrap()
    }

    fn report(&self, resolution: Resolution) -> v1::IncidentsReply {
        let excerpt = self.read(resolution);
        let range = v1::TimePeriod { from_ms: START_MS, until_ms: self.world.now.unix_ms };
        let marks = marks::of_app(&excerpt.entries);
        Timeline {
            range,
            step_ms: resolution.step_ms(),
            points: &excerpt.points,
            earlier_points: &BTreeMap::new(),
            marks: &marks,
        }
        .report()
    }

    /// Each as `FROM-UNTIL SYMPTOMS: KINDS`, in seconds from the start.
    fn incidents(&self, resolution: Resolution) -> Vec<String> {
        let describe = |incident: &v1::Incident| {
            let period = incident.period.unwrap();
            let [from, until] = [period.from_ms, period.until_ms].map(|ms| (ms - START_MS) / 1000);
            let kinds: Vec<&str> = incident.coincided.iter().map(|mark| mark.kind.as_str()).collect();
            format!("{from}-{until} {}: {}", incident.symptoms.join(" "), kinds.join(" "))
        };
        self.report(resolution).incidents.iter().map(describe).collect()
    }
}

#[test]
fn metrics_survive_a_restart_within_a_step() {
    let mut server = Server::new();
    server.run(37, traffic(10, 1, FAST));
    server.restart_after(0);
    server.run(10, traffic(10, 1, FAST));

    assert_eq!(server.read(Resolution::Coarse).total().requests(), 470);
    let metrics = server.read(Resolution::Fine).chart(15_000)[1].figures.unwrap();
    assert_eq!(metrics.requests_per_second, Some(10.0));
    assert_eq!(metrics.errors_per_second, Some(1.0));
    assert_eq!(metrics.latency_p50_ms, Some(7.5));
    assert_eq!(metrics.cpu_milli, Some(250.0));
    assert_eq!(metrics.memory_bytes, Some(32 << 20));
}

#[test]
fn each_incident_has_its_own_time_and_events() {
    let mut server = Server::new();
    let calm = || traffic(10, 0, FAST);
    server.run(300, calm());
    assert_eq!(server.incidents(Resolution::Fine), [""; 0]);

    server.run(30, traffic(50, 0, SLUGGISH));
    server.run(270, calm());
    server.world.crash(server.instance(), Exit::OutOfMemory { limit_bytes: 1 << 25 }, &[]);
    server.run(15, traffic(10, 10, FAST));
    server.world.make_ready(server.instance());
    server.run(285, calm());
    server.run(15, traffic(1, 0, SLOW));
    server.run(285, calm());
    server.world.act(Action::SetNodeStatus { node: NODE, status: NodeStatus::Down });
    server.run(30, traffic(0, 0, FAST));

    let expected = [
        "300-330 slow: traffic",
        "600-615 down failing crashed: oom-kill",
        "900-915 slow: ",
        "1200-1230 down: node-lost",
    ];
    assert_eq!(server.incidents(Resolution::Fine), expected);
}

#[test]
fn short_incident_is_found_after_weeks_and_downtime_is_not_called_calm() {
    let mut server = Server::new();
    server.run(1, traffic(10, 5, FAST));
    server.run(299, traffic(10, 0, FAST));
    server.restart_after(29 * DAY_MS);

    assert_eq!(server.incidents(Resolution::Coarse), ["0-300 failing: "]);
    let gap = v1::TimePeriod { from_ms: START_MS + 300_000, until_ms: START_MS + 300_000 + 29 * DAY_MS };
    assert_eq!(server.report(Resolution::Coarse).unmeasured, [gap]);
}

#[test]
fn series_stays_below_two_megabytes_and_forgets_earlier_rounds() {
    let dir = tempfile::tempdir().unwrap();
    let point = Point { restarts: 1, ..Point::default() };
    for hour in 0..90 * 24 {
        series::add(dir.path(), START_MS + hour * HOUR_MS, &point).unwrap();
    }

    let restarts = |from_day: u64, until_day: u64| {
        let points = series::read(
            dir.path(),
            Resolution::Coarse,
            START_MS + from_day * DAY_MS,
            START_MS + until_day * DAY_MS,
        );
        Point::sum(points.unwrap().values()).restarts
    };
    assert_eq!([restarts(60, 90), restarts(0, 30), restarts(90, 120)], [720, 0, 0]);
    assert!(fs::metadata(dir.path().join("series")).unwrap().len() < 2_000_000);
}

#[test]
fn crash_loop_does_not_evict_a_deploy() {
    let dir = tempfile::tempdir().unwrap();
    let entry = |at_ms: u64, kind: &str| Entry::observation(at_ms, kind, "shop".into(), "x".repeat(1000));
    fs::write(dir.path().join("changes.jsonl"), "{\"cut short").unwrap();
    journal::append(dir.path(), &[entry(1, "deployed")]).unwrap();
    journal::append(dir.path(), &(2..2000).map(|at_ms| entry(at_ms, "crash")).collect::<Vec<_>>()).unwrap();

    let (entries, truncated_ms) = journal::read(dir.path()).unwrap();
    assert_eq!(entries[0], entry(1, "deployed"));
    assert!((200..500).contains(&entries.len()), "{}", entries.len());
    assert_eq!(truncated_ms, Some(entries[1].at_ms - 1));
}

#[test]
fn stopped_app_has_idle_steps_but_no_series_of_its_own() {
    let mut server = Server::new();
    server.world.act(nodectl_model::command::Action::SetStopped { app: key("shop"), stopped: true });
    for _ in 0..3 {
        server.world.apply(&server.world.plan());
        server.world.all_gone();
    }
    let subject = Subject::of(server.world.state.app(&key("shop")).unwrap());
    server.store.flush().unwrap();
    std::fs::remove_dir_all(server.dir.path().join(subject.directory())).unwrap();

    for _ in 0..45 {
        server.world.advance(Duration::from_secs(1));
        if server.store.tick(&server.world.state, &EventRing::default(), server.world.now) {
            server.store.flush().unwrap();
        }
    }
    assert!(!server.dir.path().join(subject.directory()).exists());
    let observed: Vec<u32> = server.read(Resolution::Fine).points.values().map(|it| it.observed_ms).collect();
    assert_eq!(observed, [15_000; 3]);
}

#[test]
fn only_the_files_of_removed_apps_are_deleted() {
    let mut server = Server::new();
    server.run(15, traffic(10, 0, FAST));
    server.store.remove_orphans(&ClusterState::default()).unwrap();
    server.store.remove_orphans(&server.world.state).unwrap();
    assert_eq!(server.read(Resolution::Fine).total().requests(), 150);

    let mut state = server.world.state.clone();
    state.apps.clear();
    server.store.remove_orphans(&state).unwrap();
    assert_eq!(server.read(Resolution::Fine).total().requests(), 0);
}

#[test]
fn shrinking_frees_the_space_of_old_points_and_keeps_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let subject = dir.path().join("cluster");
    std::fs::create_dir(&subject).unwrap();
    std::fs::write(dir.path().join("position.json"), "").unwrap();
    for hour in 1..=720 {
        series::add(&subject, hour * HOUR_MS, &Point::default()).unwrap();
    }
    let blocks = || std::os::unix::fs::MetadataExt::blocks(&subject.join("series").metadata().unwrap());
    let before = blocks();

    let now = Timestamp::from_unix_ms(720 * HOUR_MS);
    Store::new(dir.path().into()).keep_last(168 * HOUR_MS, now).unwrap();
    let count = |resolution| series::read(&subject, resolution, 0, now.unix_ms).unwrap().len();
    assert_eq!([Resolution::Fine, Resolution::Coarse].map(count), [26, 169]);
    assert!(blocks() < before / 2, "{} of {before}", blocks());
}

#[test]
fn node_uses_no_more_cpu_than_its_four_cores() {
    for (cpu_us, expected) in [(1_500_000, 1500.0), (9_000_000, 4000.0)] {
        let server = Server::new();
        let mut recorder = crate::history::recorder::Recorder::default();
        recorder.tick(&server.world.state, &EventRing::default(), START_MS);
        for (clock_ms, cpu_us) in [(1000, 0), (2000, cpu_us)] {
            let machine = Some(v1::MachineSample { cpu_us, ..Default::default() });
            let report = v1::UsageReport { clock_ms, machine, ..Default::default() };
            recorder.record(&server.world.state, NODE, &report);
        }

        let (points, _) = recorder.unwritten_of(Subject::Node(NODE.0));
        assert_eq!(points[&START_MS].metrics().cpu_milli, Some(expected));
    }
}

#[test]
fn small_new_incident_is_kept_beside_the_worst() {
    let mut server = Server::new();
    for errors in (1..=22).rev() {
        server.run(1, traffic(30, errors, FAST));
        server.run(14, traffic(0, 0, FAST));
        server.run(60, traffic(1, 0, FAST));
    }

    let report = server.report(Resolution::Fine);
    let errors: Vec<u64> = report.incidents.iter().map(|incident| incident.errors).collect();
    assert_eq!(errors, [22, 21, 20, 19, 18, 17, 16, 15, 14, 13, 12, 11, 10, 9, 8, 5, 4, 3, 2, 1]);
    assert_eq!(report.omitted, 2);
}

#[test]
fn events_follow_renames_that_happen_before_the_next_tick() {
    use nodectl_model::event::{Event, EventKind, Fact};

    let server = Server::new();
    let mut events = EventRing::default();
    for (index, sub, app, kind, message) in [
        (1, 0, "first", EventKind::Deployed, "v1"),
        (2, 0, "shop", EventKind::ConfigChanged, "app shop renamed to other"),
        (2, 1, "other", EventKind::ConfigChanged, "app shop renamed to other"),
        (3, 0, "first", EventKind::ConfigChanged, "app first renamed to second"),
        (3, 1, "second", EventKind::ConfigChanged, "app first renamed to second"),
        (4, 0, "first", EventKind::Deployed, "v1 of a later app"),
        (5, 0, "shop", EventKind::Deployed, "v1 of an app that is then removed"),
        (6, 0, "second", EventKind::ConfigChanged, "app second renamed to shop"),
        (6, 1, "shop", EventKind::ConfigChanged, "app second renamed to shop"),
    ] {
        events.push(Event {
            index,
            sub,
            at: server.world.now,
            kind,
            app: Some(key(app)),
            instance: None,
            target: app.into(),
            node: None,
            message: message.into(),
            tenant: None,
            fact: (kind == EventKind::ConfigChanged).then_some(Fact::Renamed),
        });
    }

    let mut recorder = crate::history::recorder::Recorder::default();
    recorder.tick(&server.world.state, &events, START_MS);

    let (_, entries) = recorder.unwritten_of(Subject::of(server.world.state.app(&key("shop")).unwrap()));
    let messages = Vec::from_iter(entries.iter().map(|entry| entry.message.as_str()));
    assert_eq!(messages, ["v1", "app first renamed to second", "app second renamed to shop"]);
}
