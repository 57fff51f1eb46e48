//! Feeds a history with the reports of two nodes, each with one instance of an app.

use super::*;
use nodectl_model::app::{App, AppSpec, ProcessSpec};
use nodectl_model::command::Action;
use nodectl_model::resources::Resources;
use nodectl_scheduler::testing::{World, key};

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const MEMORY_BYTES: u64 = 1 << 25;

struct Fixture {
    world: World,
    history: History,
    second: u64,
}

fn web() -> ProcessKey {
    ProcessKey { app: key("shop"), process: ProcessName::new("web").unwrap() }
}

#[test]
fn oom_kill_is_dated_by_the_report_that_first_counts_it() {
    let mut fixture = Fixture::new();
    let instance = fixture.world.state.instances_on(NODES[0]).next().unwrap().clone();
    let ages = [(1, 0), (1, 1), (1, 1), (1, 2), (2, 0)].map(|(attempt, oom_kills)| {
        fixture.second += 1;
        let state = &fixture.world.state;
        fixture.history.tick(state, Duration::from_secs(fixture.second), fixture.world.now);
        let mut report = fixture.report(NODES[0]);
        report.instances[0].attempt = attempt;
        report.instances[0].oom_kills = oom_kills;
        fixture.history.record(state, NODES[0], report);
        fixture.history.time_since_oom_kill(&instance).map(|age| age.as_secs())
    });
    assert_eq!(ages, [None, Some(0), Some(1), Some(0), None]);
}

impl Fixture {
    fn new() -> Self {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        world.add_node("one", "a", capacity);
        world.add_node("two", "b", capacity);

        let process = ProcessSpec { count: 2, port: Some(80), ..ProcessSpec::default() };
        world.deploy(
            "shop",
            AppSpec { processes: [(web().process, process)].into(), ..AppSpec::default() },
            false,
        );

        for _ in 0..4 {
            let plan = world.plan();
            world.apply(&plan);
            world.all_ready();
        }

        let history = History::default();
        history.tick(&world.state, Duration::ZERO, world.now);
        Self { world, history, second: 0 }
    }

    /// Each second, a node sees 10 requests of 5 to 10 ms and 1 error, and uses a quarter of a core.
    fn report(&self, node: NodeId) -> v1::UsageReport {
        let instances = self.world.state.instances_on(node).map(|instance| v1::InstanceSample {
            instance: instance.id.0,
            attempt: 1,
            cpu_us: self.second * 250_000,
            memory_bytes: MEMORY_BYTES,
            requests: Some(self.second * 10),
            in_flight: 3,
            ..Default::default()
        });

        let traffic = [None, Some(1)].map(|release| v1::TrafficSample {
            app: Some((&key("shop")).into()),
            process: "web".into(),
            release,
            counted: Some(v1::Counted { requests: 10, errors: 1, latency: vec![0, 0, 0, 0, 10], waiting: 0 }),
            details: None,
        });
        let clock_ms = self.second * 1000;
        v1::UsageReport {
            clock_ms,
            has_proxy: true,
            instances: instances.collect(),
            traffic: traffic.into(),
            ..Default::default()
        }
    }

    fn run(&mut self, seconds: u64, reporting: &[NodeId]) {
        for _ in 0..seconds {
            self.second += 1;
            self.world.advance(INTERVAL);
            reporting
                .iter()
                .for_each(|node| self.history.record(&self.world.state, *node, self.report(*node)));
            self.history.tick(&self.world.state, Duration::from_secs(self.second), self.world.now);
        }
    }

    fn current(&self) -> v1::CurrentUsageReply {
        let apps = self.world.state.apps.values().map(|app| &**app).collect();
        let query = Query { apps, with_releases: true, wanted: &|_: &App, _: &ProcessName| 2 };
        self.history.current(&self.world.state, &query)
    }

    fn load(&self) -> Load {
        self.history.load(&self.world.state, &web())
    }
}

fn rounded(metrics: Option<v1::UsageFigures>) -> [f64; 6] {
    let metrics = metrics.unwrap();
    let values = [
        metrics.cpu_milli(),
        metrics.memory_bytes() as f64 / MEMORY_BYTES as f64,
        metrics.requests_per_second(),
        metrics.errors_per_second(),
        metrics.latency_p50_ms(),
        metrics.latency_p95_ms(),
    ];
    values.map(|value| (value * 100.0).round() / 100.0)
}

#[test]
fn metrics_are_aggregated_by_app_release_and_node_over_time() {
    let mut fixture = Fixture::new();
    fixture.run(150, &NODES);

    let (current, expected) = (fixture.current(), [500.0, 2.0, 20.0, 2.0, 7.5, 9.75]);
    let app = &current.apps[0];
    for metrics in [app.figures, app.processes[0].figures, app.releases[0].figures] {
        assert_eq!(rounded(metrics), expected);
    }
    assert_eq!(rounded(current.nodes[1].figures)[..3], [250.0, 1.0, 10.0]);

    for (merged, count) in [(1, 8), (4, 2)] {
        let points = fixture.history.points(&key("shop"), Duration::from_secs(120), merged);
        assert_eq!(points.len(), count);
        assert_eq!(u128::from(points[1].at_ms - points[0].at_ms), History::step(merged).as_millis());
        assert!(points.iter().all(|point| rounded(point.figures) == expected), "{points:?}");
    }

    let totals = fixture.history.recent_requests(&key("shop")).totals;
    assert!((2400..=2700).contains(&totals.requests) && totals.errors * 10 == totals.requests, "{totals:?}");
    assert_eq!(fixture.history.recent_requests(&key("other")), RecentRequests::default());
}

#[test]
fn waiting_requests_are_errors_only_while_the_app_answers_nothing() {
    let mut series = Series::default();
    let mut step = 0;
    let errors = [1, 1, 0, 0, 1].map(|requests| {
        step += 1;
        series.add(
            0,
            Timestamp::default(),
            web().process,
            None,
            &Counts { requests, waiting_seconds: 40 * 15, ..Counts::default() },
        );
        series.close_step(step, STEP, None);
        series.recent_requests(Timestamp::default()).totals.errors
    });
    assert_eq!(errors, [0, 0, 0, 40, 0]);
}

#[test]
fn rejections_count_from_five_requests_until_a_good_step_or_two_idle_minutes() {
    let mut series = Series::default();
    let now = Timestamp::default();
    let mut step = 0;
    let shown = [(3, 3), (0, 0), (4, 2), (9, 1), (6, 6)].map(|(requests, bad_requests)| {
        step += 1;
        series.add(0, now, web().process, None, &Counts { requests, bad_requests, ..Counts::default() });
        series.close_step(step, STEP, None);
        series.recent_requests(now).rejections.describe().is_some()
    });
    assert_eq!(shown, [false, false, true, false, true]);

    let text = |ms| series.recent_requests(Timestamp::from_unix_ms(ms)).rejections.describe();
    assert_eq!(text(120_000).unwrap(), "6 of the last 6 requests were rejected with 400, 413 or 429");
    assert_eq!(text(121_000), None);
}

#[test]
fn burst_that_ends_within_one_report_stops_failing() {
    for (requests, is_still_failing) in [(30, true), (60, false)] {
        let mut series = Series::default();
        let counts = Counts { requests, errors: 30, ..Counts::default() };
        series.add(0, Timestamp::default(), web().process, None, &counts);

        let is_failing_at = |ms| series.recent_requests(Timestamp::from_unix_ms(ms)).is_failing(500);
        assert_eq!([1000, 10_000].map(is_failing_at), [true, is_still_failing]);
    }
}

#[test]
fn a_lost_report_does_not_change_the_load() {
    let mut fixture = Fixture::new();
    fixture.run(10, &NODES);
    fixture.run(1, &NODES[..1]);
    fixture.run(1, &NODES);
    let load = fixture.load();
    assert_eq!((load.with_requests, load.cpu_milli, load.is_active), (2, 500, true));
    assert!(load.rate_milli.abs_diff(20_000) < 5 && load.in_flight_milli.abs_diff(6000) < 5, "{load:?}");
}

#[test]
fn sidecars_count_in_the_figures_but_not_in_the_load() {
    let mut fixture = Fixture::new();
    for _ in 0..60 {
        fixture.run(1, &[]);
        let mut report = fixture.report(NODES[0]);
        report.instances[0].sidecar_cpu_us = fixture.second * 200_000;
        report.instances[0].sidecar_memory_bytes = MEMORY_BYTES - 7;
        fixture.history.record(&fixture.world.state, NODES[0], report);
    }

    let load = fixture.load();
    assert_eq!((load.cpu_milli, load.memory_bytes), (50, 7));
    assert_eq!(fixture.current().apps[0].figures.as_ref().unwrap().memory_bytes(), MEMORY_BYTES);
}

#[test]
fn a_silent_node_is_missing_and_not_zero() {
    let mut fixture = Fixture::new();
    fixture.run(10, &NODES);
    assert_eq!(fixture.history.silent_nodes(&fixture.world.state), []);
    fixture.run(5, &NODES[..1]);
    let load = fixture.load();
    assert_eq!((load.ready, load.with_resources, load.with_requests), (2, 1, 1));
    assert_eq!(fixture.history.silent_nodes(&fixture.world.state), [NODES[1]]);
    assert_eq!(fixture.current().nodes[1].figures, Some(v1::UsageFigures::default()));
}

#[test]
fn a_node_cannot_report_on_the_instances_of_another() {
    let mut fixture = Fixture::new();
    for _ in 0..5 {
        fixture.run(1, &[]);
        fixture.history.record(&fixture.world.state, NODES[0], fixture.report(NODES[1]));
    }
    assert_eq!(fixture.load().with_resources, 0);
}

#[test]
fn only_an_hour_of_existing_apps_is_kept() {
    let mut fixture = Fixture::new();
    fixture.run(4000, &NODES);
    {
        let samples = fixture.history.lock();
        let series = &samples.apps[&key("shop")];
        assert_eq!((series.points_since(0, 1).len(), series.recent().count()), (240, 20));
    }

    fixture.world.act(Action::RemoveApp { app: key("shop"), volumes: false });
    for _ in 0..4 {
        let plan = fixture.world.plan();
        fixture.world.apply(&plan);
        fixture.world.all_gone();
    }

    fixture.run(15, &NODES);
    assert!(fixture.history.lock().apps.is_empty());
}

#[test]
fn accounted_rate_needs_no_ready_instance_and_ends_with_the_reports() {
    let state = ClusterState::default();
    let mut node = NodeSamples::default();
    for second in 1..10 {
        let report = v1::UsageReport { clock_ms: second * 1000, has_proxy: true, ..Default::default() };
        node.push(&state, NODES[0], report, [(web(), 7)].into(), Duration::from_secs(second));
    }
    let rates = [9, 20].map(|second| node.rate_milli(&web(), LOAD_WINDOW, Duration::from_secs(second)));
    assert_eq!(rates, [7000, 0]);
}
