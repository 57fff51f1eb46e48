//! A seeded simulation of jobs through leader changes, on the real planner and state machine.
//!
//! A deposed leader keeps planning from a frozen view. Proposals are dropped, delayed and repeated.
//! The nodes execute each task id once, as the executor does, and count the executions of each due time.

mod workflow;

use super::tests::Cluster;
use super::*;
use crate::tests::skipped::rounds;
use nodectl_model::app::job::schedule::Schedule;
use nodectl_model::task::State;
use std::time::Duration;

const TICK_MS: u64 = 250;
const HISTORY_LENGTH: usize = 5;

#[test]
fn every_due_time_runs_once_through_leader_changes() {
    for seed in 1..=rounds(3) {
        simulate(seed.into(), 1000, 20);
    }
}

#[test]
#[ignore = "long: just test-full"]
fn a_hundred_thousand_due_times_run_once_through_a_thousand_leader_changes() {
    simulate(4, 100_000, 1000);
}

fn simulate(seed: u64, fires: usize, leader_changes: usize) {
    let mut simulation = Simulation::new(seed);
    let start_ms = simulation.cluster.world.now.unix_ms;
    let mut changes = 0;
    while simulation.executions.len() < fires || changes < leader_changes {
        simulation.tick(true);
        if simulation.executions.len() * leader_changes > changes * fires && simulation.chance(20) {
            simulation.change_leader();
            changes += 1;
        }
    }
    let end_ms = simulation.cluster.world.now.unix_ms;
    (0..60_000 / TICK_MS).for_each(|_| simulation.tick(false));

    let state = &simulation.cluster.world.state;
    let (mut due_times, mut lost, mut doubled, mut job_count) = (0, 0, 0, 0);
    for (key, spec) in state.apps.keys().flat_map(|app| state.jobs_of(app)) {
        for due_ms in Schedule::of(spec).unwrap().between(start_ms + 1, end_ms) {
            let executions = simulation.executions.get(&(key.clone(), due_ms)).cloned().unwrap_or_default();
            let actions: Vec<&str> = spec.actions.iter().map(|action| action.name.as_str()).collect();
            due_times += 1;
            lost += usize::from(executions.len() < actions.len());
            doubled += usize::from(executions.len() > actions.len());
            assert!(
                executions.len() != actions.len() || executions == actions,
                "seed {seed}: {executions:?}"
            );
        }
        job_count += 1;
    }
    let conflicts = simulation.conflicts;
    println!(
        "seed {seed}: {due_times} due times, {changes} leader changes, {conflicts} stale proposals, {doubled} doubled, {lost} lost"
    );
    assert_eq!((doubled, lost), (0, 0), "seed {seed}");
    assert!(due_times >= fires && conflicts > leader_changes, "seed {seed}");
    let history = state.settings_under(nodectl_model::task::job::HISTORY_PREFIX).count();
    assert_eq!(history, job_count * HISTORY_LENGTH);
}

struct Simulation {
    random: u64,
    cluster: Cluster,
    /// The previous leader and its last view.
    deposed: Option<(Planner, ClusterState)>,
    /// Proposals and their arrival times.
    in_flight: Vec<(u64, Action)>,
    /// The end time and result of each task that a node has started.
    started: BTreeMap<String, (u64, State)>,
    failure_percent: u64,
    /// The actions that were executed for each due time, in order.
    executions: BTreeMap<(JobKey, u64), Vec<String>>,
    conflicts: usize,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let actions =
            "action = [{ name = 'a', command = 'x' }, { name = 'b', command = 'x', requires = 'a' }]";
        let kinds = [
            "schedule = '* * * * * *'\noverlap = 'allow'\ncommand = 'x'",
            "schedule = '*/2 * * * * *'\ntimezone = 'Asia/Kolkata'\njitter = '2s'\noverlap = 'allow'\ncommand = 'x'",
            "schedule = '@every 7s'\noverlap = 'queue'\ncommand = 'x'",
            &format!("schedule = '@every 3s'\noverlap = 'allow'\n{actions}"),
        ];
        let job = |n: usize| {
            format!("[[job]]\nname = 'j{n}'\nhistory = {HISTORY_LENGTH}\n{}\n", kinds[n % kinds.len()])
        };
        Self::with_jobs(seed, &(0..8).map(job).collect::<String>())
    }

    fn with_jobs(seed: u64, jobs: &str) -> Self {
        Self {
            random: seed,
            cluster: Cluster::new(jobs),
            failure_percent: 0,
            deposed: None,
            in_flight: Vec::new(),
            started: BTreeMap::new(),
            executions: BTreeMap::new(),
            conflicts: 0,
        }
    }

    fn change_leader(&mut self) {
        let planner = std::mem::take(&mut self.cluster.planner);
        self.deposed = Some((planner, self.cluster.world.state.clone()));
        let election = Duration::from_millis(self.below(4000));
        self.cluster.world.advance(election);
    }

    fn tick(&mut self, has_faults: bool) {
        self.cluster.world.advance(Duration::from_millis(TICK_MS));
        let now = self.cluster.world.now;
        let mut decisions = Vec::new();
        if let Some((planner, view)) = &mut self.deposed {
            decisions = planner.step(view, now);
        }
        if self.chance(25) {
            self.deposed = None;
        }
        decisions.extend(self.cluster.planner.step(&self.cluster.world.state, now));

        for Decision { action, .. } in decisions {
            if has_faults && self.chance(10) {
                let delay = self.below(3000);
                self.in_flight.push((now.unix_ms + delay, action.clone()));
            }
            if !has_faults || self.chance(90) {
                self.in_flight.push((now.unix_ms, action));
            }
        }

        let arrived: Vec<_> = self.in_flight.extract_if(.., |(at, _)| *at <= now.unix_ms).collect();
        for (_, action) in arrived {
            self.conflicts += usize::from(self.cluster.world.act(action).result.is_some());
        }
        self.follow_tasks(now.unix_ms);
    }

    fn follow_tasks(&mut self, now_ms: u64) {
        let deposed = self.deposed.iter().flat_map(|(planner, _)| planner.assigned());
        let tasks: Vec<Assigned> = deposed.chain(self.cluster.planner.assigned()).cloned().collect();
        for Assigned { job, request, task, is_cancelled, .. } in tasks {
            let duration_ms = self.below(1500);
            let fails = self.failure_percent > 0 && self.chance(self.failure_percent);
            let (end_ms, result) = *self.started.entry(task.id.clone()).or_insert_with(|| {
                self.executions.entry((job.clone(), request.due_ms)).or_default().push(task.action);
                (now_ms + duration_ms, if fails { State::Failed } else { State::Succeeded })
            });
            if end_ms <= now_ms || is_cancelled {
                let outcome = Outcome::new(if end_ms <= now_ms { result } else { State::Cancelled }, "");
                if let Some((planner, _)) = &mut self.deposed {
                    planner.handle_outcome(job.clone(), task.id.clone(), outcome.clone());
                }
                self.cluster.planner.handle_outcome(job, task.id, outcome);
            }
        }
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// A linear congruential generator, with the constants of Knuth's MMIX.
    fn below(&mut self, limit: u64) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }
}
