//! Jobs with `after` and cleanups, through the same faults. Actions also fail, and an operator pauses jobs,
//! stops runs, and retries or skips whatever has failed.

use super::*;
use crate::testing::key;
use nodectl_model::app::job::CatchUp;
use nodectl_model::ids::ProcessName;
use nodectl_model::task::job::{ACTIVE_PREFIX, HISTORY_PREFIX};

/// The name and keys of each job. `all` lets every due time run in the end.
const JOBS: [(&str, &str); 4] = [
    ("fast", "schedule = '@every 5s'\ncatch_up = 'all'\njitter = '1s'"),
    ("slow", "schedule = '@every 15s'\ncatch_up = 'all'"),
    ("next", "after = 'fast'"),
    ("join", "schedule = '@every 10s'\ncatch_up = 'all'\nafter = ['next', 'slow']"),
];
const PARTS: &str = "overlap = 'allow'\nhistory = 1000\ncleanup = 'x'\n\
                     action = [{ name = 'a', command = 'x' }, { name = 'b', command = 'x', requires = 'a' }]";
/// A multiple of every period, from which each job has all its upstream runs.
const WARM_UP_MS: u64 = 30_000;

#[test]
fn every_due_time_succeeds_once_and_after_its_upstream_jobs() {
    (1..=rounds(3)).for_each(|seed| simulate_workflow(seed.into(), 240_000));
}

#[test]
#[ignore = "long: just test-full"]
fn workflows_hold_for_many_seeds() {
    (4..=40).for_each(|seed| simulate_workflow(seed, 600_000));
}

fn simulate_workflow(seed: u64, duration_ms: u64) {
    let tables = JOBS.map(|(name, keys)| format!("[[job]]\nname = '{name}'\n{keys}\n{PARTS}\n"));
    let mut simulation = Simulation::with_jobs(seed, &tables.concat());
    let start_ms = simulation.cluster.world.now.unix_ms;

    simulation.failure_percent = 15;
    for _ in 0..duration_ms / TICK_MS {
        simulation.tick(true);
        if simulation.chance(2) {
            simulation.change_leader();
        }
        if simulation.chance(10) {
            let (name, _) = JOBS[simulation.below(JOBS.len() as u64) as usize];
            simulation.interfere(&job(name));
        }
    }

    let end_ms = simulation.cluster.world.now.unix_ms;
    simulation.failure_percent = 0;
    for tick in 0..90_000 / TICK_MS {
        simulation.tick(false);
        if tick % 20 == 0 {
            JOBS.iter().for_each(|(name, _)| simulation.repair(&job(name), false));
        }
    }

    simulation.check_workflow(start_ms + WARM_UP_MS, end_ms, seed);
}

fn job(name: &str) -> JobKey {
    JobKey { app: key("shop"), name: ProcessName::new(name).unwrap() }
}

impl Simulation {
    fn interfere(&mut self, key: &JobKey) {
        let active = self.cluster.world.state.job_runs(ACTIVE_PREFIX, key);
        let number = active.first().map(|run| run.request.number);
        match self.below(10) {
            0 => self.edit(key, |draft| drop(draft.pause("ann", ""))),
            1 if number.is_some() => self.edit(key, |draft| drop(draft.cancel(number, "stopped"))),
            choice => self.repair(key, choice == 2),
        }
    }

    /// Resumes the job, and continues each of its runs that has not succeeded.
    fn repair(&mut self, key: &JobKey, skips: bool) {
        self.edit(key, |draft| drop(draft.resume("ann", Some(CatchUp::All))));

        let mut runs = self.cluster.world.state.job_runs(HISTORY_PREFIX, key);
        runs.retain(|run| run.state != State::Succeeded);
        for number in runs.iter().map(|run| run.request.number) {
            // A refusal, as for a run that was skipped for its upstream job, changes nothing.
            self.edit(key, |draft| {
                if !skips || draft.skip(number, Some("a"), "ann").is_err() {
                    drop(
                        draft
                            .retry(number, None, "ann")
                            .or_else(|_| draft.retry(number, Some("cleanup"), "ann")),
                    );
                }
            });
        }
    }

    fn edit(&mut self, key: &JobKey, change: impl FnOnce(&mut Draft<'_>)) {
        let world = &mut self.cluster.world;
        let mut draft = Draft::load(&world.state, key, world.now);
        change(&mut draft);
        if let Some(action) = draft.into_action(usize::MAX) {
            world.act(action).into_result().unwrap();
        }
    }

    fn check_workflow(&self, first_ms: u64, last_ms: u64, seed: u64) {
        let state = &self.cluster.world.state;
        let schedule = |key: &JobKey| Schedule::of(&state.scheduled_job(key).unwrap()).unwrap();
        let histories =
            BTreeMap::from(JOBS.map(|(name, _)| (job(name), state.job_runs(HISTORY_PREFIX, &job(name)))));
        let only_run = |key: &JobKey, due_ms: u64| -> Run {
            let runs: Vec<&Run> = histories[key].iter().filter(|run| run.request.due_ms == due_ms).collect();
            assert!(
                matches!(runs[..], [run] if run.state == State::Succeeded),
                "seed {seed}: {key} {due_ms}: {runs:?}"
            );
            runs[0].clone()
        };

        let (mut continued, mut revived) = (0, 0);
        for (key, spec) in state.jobs_of(&key("shop")) {
            for due_ms in schedule(&key).between(first_ms, last_ms) {
                let run = only_run(&key, due_ms);
                let executed = self.executions.get(&(key.clone(), due_ms)).cloned().unwrap_or_default();
                let recorded = run.tasks.iter().filter(|task| !task.id.is_empty()).count();
                assert!(executed.len() <= recorded, "seed {seed}: {executed:?} {run:?}");
                assert_eq!(executed.last().map(String::as_str), Some("cleanup"), "seed {seed}: {run:?}");

                for action in ["a", "b"] {
                    let successes =
                        run.tasks.iter().filter(|it| it.action == action && it.state == State::Succeeded);
                    let least = usize::from(!run.skipped_actions.contains_key(action));
                    assert!((least..=1).contains(&successes.count()), "seed {seed}: {run:?}");
                }
                for upstream in spec.after.iter().map(|entry| key.upstream(entry)) {
                    let earlier = only_run(&upstream, schedule(&upstream).at_or_before(due_ms).unwrap());
                    assert!(earlier.finished_at_ms <= run.started_at_ms, "seed {seed}: {earlier:?} {run:?}");
                }
                continued += usize::from(run.continued_at_ms.is_some());
            }
            revived += state.job_state(&key).totals.runs.get("skipped").copied().unwrap_or(0);
        }

        assert!(continued > 10 && revived > 10, "seed {seed}: {continued} continued, {revived} revived");
    }
}
