//! The policies of jobs, on the real state machine and under virtual time.

mod control;
mod preemption;
mod upstream;

use super::due::OUTAGE_MS;
use super::runs::LOST_AFTER_MS;
use super::*;
use crate::testing::{World, key};
use nodectl_model::app::job::CatchUp;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::ids::ProcessName;
use nodectl_model::manifest;
use nodectl_model::resources::Resources;
use nodectl_model::task::State;
use nodectl_model::task::job::{ACTIVE_PREFIX, HISTORY_PREFIX, Trigger};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::quota::Quota;
use std::time::Duration;

/// 2026-01-01.
const START_MS: u64 = 1_767_225_600_000;

pub(super) struct Cluster {
    pub world: World,
    pub planner: Planner,
}

impl Cluster {
    /// Three nodes, and the app `shop` with these `[[job]]` tables.
    pub fn new(jobs: &str) -> Self {
        let mut cluster = Self { world: World::unchecked(), planner: Planner::default() };
        cluster.world.now = Timestamp::from_unix_ms(START_MS);
        for name in ["one", "two", "three"] {
            cluster.world.add_node(
                name,
                name,
                Resources { cpu_milli: 4000, memory_bytes: 64 << 30, disk_bytes: 0 },
            );
        }

        cluster.deploy("shop", jobs);
        cluster
    }

    /// The job `j` with these keys.
    fn with_job(keys: &str) -> Self {
        let command = if keys.contains("job.action") { "" } else { "command = 'x'" };
        Self::new(&format!("[[job]]\nname = 'j'\n{command}\n{keys}"))
    }

    fn deploy(&mut self, app: &str, jobs: &str) {
        let spec = manifest::parse("test", &format!("app = '{app}'\n{jobs}")).unwrap().spec;
        self.world.deploy(app, spec, false);
        let plan = crate::plan(&self.world.state, None, self.world.now);
        self.world.apply(&plan);
        assert_eq!(self.world.state.apps[&key(app)].deployment, None, "a deploy of jobs ends at once");
        self.settle();
    }

    fn settle(&mut self) {
        for _ in 0..100 {
            let decisions = self.planner.step(&self.world.state, self.world.now);
            if decisions.is_empty() {
                return;
            }
            for decision in decisions {
                self.world.act(decision.action).into_result().unwrap();
            }
        }
        panic!("the planner keeps making changes");
    }

    /// Passes time with a leader, which wakes only when it asks to.
    fn wait(&mut self, seconds: u64) {
        let end = self.world.now.saturating_add(Duration::from_secs(seconds));
        while self.world.now < end {
            self.world.now = self.planner.wake_at().map_or(end, |at| at.min(end));
            self.settle();
        }
    }

    fn outage(&mut self, seconds: u64) {
        self.world.advance(Duration::from_secs(seconds));
        self.planner = Planner::default();
        self.settle();
    }

    fn change(&mut self, change: impl FnOnce(&mut Draft<'_>)) {
        self.change_job("j", change);
    }

    fn change_job(&mut self, name: &str, change: impl FnOnce(&mut Draft<'_>)) {
        let job = JobKey { name: ProcessName::new(name).unwrap(), ..job() };
        let mut draft = Draft::load(&self.world.state, &job, self.world.now);
        change(&mut draft);
        let action = draft.into_action(usize::MAX).unwrap();
        self.world.act(action).into_result().unwrap();
        self.settle();
    }

    fn request(&mut self) {
        let now_ms = self.world.now.unix_ms;
        self.change(|draft| drop(draft.request(Trigger::Manual, &[now_ms], "ann").unwrap()));
    }

    fn act(&mut self, action: Action) {
        self.world.act(action).into_result().unwrap();
        self.settle();
    }

    /// Ends the running tasks of an action.
    fn end(&mut self, action: &str, state: State) {
        let tasks: Vec<_> =
            self.planner.assigned().filter(|one| one.task.action == action).cloned().collect();
        assert!(!tasks.is_empty(), "{action} is not running");
        for Assigned { job, task, .. } in tasks {
            self.planner.handle_outcome(job, task.id, Outcome::new(state, state.name()));
        }
        self.settle();
    }

    fn running(&self) -> Vec<&str> {
        self.planner.assigned().map(|assigned| assigned.task.action.as_str()).collect()
    }

    fn runs(&self) -> Vec<Run> {
        let state = &self.world.state;
        let mut runs = [HISTORY_PREFIX, ACTIVE_PREFIX].map(|prefix| state.job_runs(prefix, &job())).concat();
        runs.extend(state.job_state(&job()).unstarted().cloned().map(Run::queued));
        runs.sort_by_key(|run| run.request.number);
        runs
    }

    /// Each run as its due time in seconds and its state.
    fn summary(&self) -> String {
        let show = |run: &Run| format!("{} {}", (run.request.due_ms - START_MS) / 1000, run.state.name());
        self.runs().iter().map(show).collect::<Vec<_>>().join(", ")
    }

    fn problems(&self) -> Vec<(bool, String)> {
        let problems = self.world.state.job_problems(self.world.now);
        problems.into_iter().map(|problem| (problem.is_late, problem.message)).collect()
    }
}

fn job() -> JobKey {
    JobKey { app: key("shop"), name: ProcessName::new("j").unwrap() }
}

#[test]
fn the_overlap_policy_decides_about_a_due_time_during_a_run() {
    for (policy, during, after) in [
        ("skip", "60 running, 120 skipped", "60 succeeded, 120 skipped"),
        ("queue", "60 running, 120 queued", "60 succeeded, 120 running"),
        ("allow", "60 running, 120 running", "60 succeeded, 120 succeeded"),
    ] {
        let mut cluster = Cluster::with_job(&format!("schedule = '* * * * *'\noverlap = '{policy}'"));
        cluster.wait(125);
        assert_eq!(cluster.summary(), during);
        cluster.end("j", State::Succeeded);
        assert_eq!(cluster.summary(), after);
    }
}

#[test]
fn schedule_resumes_after_a_large_rewind_and_repeats_nothing_after_a_small_one() {
    for (ahead_hours, next_due_minutes) in [(48, 60), (2, 180)] {
        let mut cluster = Cluster::with_job("schedule = '0 * * * *'\ncatch_up = 'none'");
        cluster.outage(ahead_hours * 3600 + 600);

        let from = std::mem::replace(&mut cluster.world.now, Timestamp::from_unix_ms(START_MS + 1000));
        cluster.planner = Planner::default();
        cluster.act(Action::Maintain(nodectl_model::cluster::Maintenance::RewindTime { from }));
        let next_due_ms = cluster.world.state.job_state(&job()).next_due_ms;
        assert_eq!(next_due_ms, Some(START_MS + next_due_minutes * 60_000), "{ahead_hours} h");
    }
}

#[test]
fn the_catch_up_policy_decides_about_due_times_in_an_outage() {
    let late = OUTAGE_MS / 1000 + 1;
    for (policy, seconds, expected) in [
        ("", 180 + late, "60 skipped, 180 running"),
        ("", 60 + late, "60 running"),
        ("catch_up = 'all'", 180 + late, "60 running, 120 queued, 180 queued"),
        ("catch_up = 'none'", 180 + late, "60 skipped"),
        ("catch_up = 'none'", 181, "60 skipped, 180 running"),
        ("catch_up = 'none'", 65, "60 running"),
        ("", 365 * 86_400, "60 skipped, 31536000 running"),
    ] {
        let mut cluster = Cluster::with_job(&format!("schedule = '* * * * *'\n{policy}"));
        cluster.outage(seconds);
        assert_eq!(cluster.summary(), expected, "{policy} {seconds}");
        let next = cluster.world.state.job_state(&job()).next_due_ms;
        assert_eq!(next, Some(START_MS + (seconds / 60 + 1) * 60_000));
    }
}

#[test]
fn jitter_delays_runs_by_different_amounts_within_its_limit() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'\njitter = '50s'\noverlap = 'allow'");
    cluster.wait(655);
    let delays: BTreeSet<u64> =
        cluster.runs().iter().map(|run| run.started_at_ms.unwrap() - run.request.due_ms).collect();
    assert!(delays.len() == 10 && delays.last() <= Some(&50_000), "{delays:?}");
}

#[test]
fn a_failed_action_is_retried_and_blocks_only_its_dependents() {
    let action = |name: &str, keys: &str| format!("[[job.action]]\nname = '{name}'\ncommand = 'x'\n{keys}\n");
    let actions = [
        action("d", "requires = ['b', 'c']"),
        action("b", "requires = 'a'\nretries = 2"),
        action("c", "requires = 'a'"),
        action("a", ""),
    ];
    let mut cluster = Cluster::with_job(&format!("retry_delay = '10s'\n{}", actions.concat()));
    cluster.request();
    assert_eq!(cluster.running(), ["a"]);
    cluster.end("a", State::Succeeded);
    for delay in [10, 20] {
        cluster.end("b", State::Failed);
        cluster.wait(delay - 1);
        assert_eq!(cluster.running(), ["c"]);
        cluster.wait(1);
        assert_eq!(cluster.running(), ["c", "b"]);
    }
    let nodes: Vec<u128> =
        cluster.runs()[0].tasks.iter().filter(|task| task.action == "b").map(|task| task.node).collect();
    assert!(nodes[0] != nodes[1] && nodes[1] != nodes[2], "{nodes:?}");
    cluster.end("b", State::Failed);
    assert_eq!(cluster.summary(), "0 running");
    cluster.end("c", State::Succeeded);
    assert!(
        matches!(&cluster.problems()[..], [(false, text)] if text.starts_with("run 1 failed: b on ") && text.ends_with("1 not started"))
    );

    cluster.request();
    ["a", "c", "b", "d"].into_iter().for_each(|action| cluster.end(action, State::Succeeded));
    assert_eq!((cluster.summary().as_str(), cluster.problems()), ("0 failed, 30 succeeded", vec![]));
}

#[test]
fn a_task_on_a_lost_node_is_retried_only_by_policy() {
    for (retries, expected) in [(0, "0 lost"), (1, "0 running")] {
        let mut cluster = Cluster::with_job(&format!("retries = {retries}"));
        cluster.request();
        let node = cluster.runs()[0].tasks[0].node();
        cluster.act(Action::SetNodeStatus { node, status: NodeStatus::Down });
        cluster.wait(LOST_AFTER_MS / 1000 - 1);
        assert_eq!(cluster.runs()[0].tasks[0].state, State::Running);
        cluster.wait(2);
        let tasks = cluster.runs().remove(0).tasks;
        assert_eq!((cluster.summary().as_str(), tasks[0].state), (expected, State::Lost));
        assert_eq!(tasks.iter().filter(|task| task.node() != node).count(), retries);
    }
}

#[test]
fn a_job_for_every_node_makes_one_run_with_a_task_on_each() {
    let mut cluster = Cluster::with_job("everywhere = true\nwhere = { zone = ['one', 'two'] }");
    cluster.request();
    let nodes: Vec<u128> = cluster.runs()[0].tasks.iter().map(|task| task.node).collect();
    assert_eq!(nodes, [1, 2]);
    cluster.end("j", State::Succeeded);
    assert_eq!(cluster.summary(), "0 succeeded");
}

#[test]
fn timeouts_and_stops_cancel_tasks_without_a_retry() {
    let mut cluster = Cluster::with_job("timeout = '1m'\nexpected_runtime = '30s'\nretries = 3");
    cluster.request();
    cluster.request();
    assert_eq!(cluster.problems(), []);

    cluster.wait(30);
    assert!(matches!(&cluster.problems()[..], [(true, text)] if text.contains("expected runtime")));
    cluster.wait(30);
    assert!(cluster.planner.assigned().all(|assigned| assigned.is_cancelled));

    cluster.end("j", State::Cancelled);
    cluster.request();
    cluster.change(|draft| assert_eq!(draft.cancel(None, "stopped").len(), 2));
    cluster.end("j", State::Cancelled);
    assert_eq!(cluster.summary(), "0 timed_out, 0 cancelled, 60 cancelled");
}

#[test]
fn unschedulable_run_waits_without_writes_and_is_reported_late() {
    let mut cluster = Cluster::with_job("memory = '1TB'");
    cluster.request();
    let index = cluster.world.state.index;
    cluster.wait(60);
    assert_eq!(cluster.world.state.index, index);
    assert!(
        matches!(&cluster.problems()[..], [(true, text)] if text.contains("needs 1 TB")),
        "{:?}",
        cluster.problems()
    );

    cluster.world.add_node("big", "one", Resources { cpu_milli: 1, memory_bytes: 2 << 40, disk_bytes: 0 });
    cluster.wait(1);
    assert_eq!((cluster.summary().as_str(), cluster.problems()), ("0 running", vec![]));
}

#[test]
fn a_stopped_app_does_not_catch_up_and_a_removed_job_leaves_no_records() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'");
    cluster.wait(60);
    cluster.act(Action::SetStopped { app: key("shop"), stopped: true });
    cluster.end("j", State::Cancelled);
    cluster.wait(590);
    cluster.act(Action::SetStopped { app: key("shop"), stopped: false });
    cluster.wait(10);
    assert_eq!(cluster.summary(), "60 cancelled, 660 running");

    cluster.deploy("shop", "[[job]]\nname = 'other'\ncommand = 'x'");
    assert!(cluster.planner.assigned().all(|assigned| !assigned.is_cancelled));
    cluster.end("j", State::Failed);
    assert_eq!(cluster.world.state.settings_under("job/").count(), 0);
}

#[test]
fn history_keeps_the_runs_that_ended_last() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'\nhistory = 3");
    cluster.wait(600);
    cluster.end("j", State::Succeeded);
    assert_eq!(cluster.summary(), "60 succeeded, 540 skipped, 600 skipped");
}

#[test]
fn a_backfill_runs_in_order_and_does_not_suppress_the_schedule() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'");
    for (times, count) in [([1000, 2000], 2), ([2000, 3000], 1)] {
        let times = times.map(|ms| START_MS + ms);
        cluster.change(|draft| {
            assert_eq!(draft.request(Trigger::Backfill, &times, "ann").unwrap().len(), count)
        });
    }

    cluster.wait(60);
    assert_eq!(cluster.summary(), "1 running, 2 queued, 3 queued, 60 queued");

    let times: Vec<u64> = (0..QUEUE_MAX as u64 - 3).map(|index| START_MS - index - 1).collect();
    cluster.change(|draft| {
        draft.request(Trigger::Backfill, &times, &"x".repeat(200)).unwrap();
        assert!(draft.request(Trigger::Manual, &[0], "ann").is_err());
    });
}

impl Cluster {
    /// Runs a backfill for these seconds, one after the other.
    fn backfill(&mut self, runs: &[(u64, State)]) {
        let times: Vec<u64> = runs.iter().map(|(second, _)| START_MS + second * 1000).collect();
        self.change(|draft| drop(draft.request(Trigger::Backfill, &times, "ann").unwrap()));
        runs.iter().for_each(|(_, state)| self.end("j", *state));
    }
}

#[test]
fn failed_backfill_time_is_reported_and_kept_until_it_succeeds_or_is_dismissed() {
    let mut cluster = Cluster::with_job("history = 2");
    let (good, bad) = (State::Succeeded, State::Failed);
    cluster.backfill(&[(1, bad), (2, bad), (3, good), (4, good), (5, good)]);
    cluster.act(Action::SetStopped { app: key("shop"), stopped: true });
    cluster.act(Action::SetStopped { app: key("shop"), stopped: false });

    assert_eq!(cluster.summary(), "1 failed, 2 failed, 5 succeeded");
    let listed = "2026-01-01T00:00:01Z (run 1), 2026-01-01T00:00:02Z (run 2)";
    assert!(matches!(&cluster.problems()[..], [(false, text)] if text.contains(listed)));

    cluster.backfill(&[(1, good)]);
    assert!(matches!(&cluster.problems()[..], [(false, text)] if !text.contains("(run 1)")));

    cluster.change(|draft| {
        assert_eq!(draft.dismiss(1, "ann"), None);
        assert_eq!(draft.dismiss(2, "ann").map(|run| run.state), Some(bad));
    });
    assert_eq!(cluster.problems(), []);
}

#[test]
fn backfill_resolves_a_scheduled_failure_only_from_its_due_time_on() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'");
    cluster.wait(60);
    cluster.end("j", State::Failed);

    cluster.backfill(&[(0, State::Succeeded)]);
    assert_eq!(cluster.problems().len(), 1);

    cluster.backfill(&[(60, State::Succeeded)]);
    assert_eq!(cluster.problems(), []);
}

#[test]
fn run_that_causes_skips_is_late_unless_it_is_expected_to_take_that_long() {
    for (keys, is_late) in [("", true), ("expected_runtime = '1h'", false)] {
        let mut cluster = Cluster::with_job(&format!("schedule = '@every 10s'\n{keys}"));
        cluster.wait(79);
        assert_eq!(cluster.problems(), []);

        cluster.wait(1);
        let is_reported =
            matches!(&cluster.problems()[..], [(true, text)] if text.starts_with("run 1 has not ended"));
        assert_eq!(is_reported, is_late, "{keys}");

        cluster.end("j", State::Succeeded);
        assert_eq!(cluster.problems(), []);
    }
}

#[test]
fn skips_and_successes_do_not_displace_a_hung_run_or_earlier_runs() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'\nhistory = 4");
    cluster.wait(60);
    cluster.end("j", State::Succeeded);
    cluster.wait(540);
    assert_eq!(cluster.summary(), "60 succeeded, 120 running, 480 skipped, 540 skipped, 600 skipped");

    for _ in 0..6 {
        cluster.end("j", State::Succeeded);
        cluster.wait(60);
    }
    assert_eq!(cluster.summary(), "120 succeeded, 780 succeeded, 840 succeeded, 900 succeeded, 960 running");
    assert_eq!(cluster.runs()[0].message, "8 due times were skipped while it ran");
}

#[test]
fn a_step_reads_only_the_jobs_that_changed() {
    let jobs: String =
        (0..100).map(|n| format!("[[job]]\nname = 'j{n}'\ncommand = 'x'\nschedule = '@daily'\n")).collect();
    let mut cluster = Cluster::new(&jobs);
    cluster.deploy("other", "[[job]]\nname = 'j'\ncommand = 'x'\nschedule = '@every 1s'");
    cluster.world.advance(Duration::from_secs(1));

    for decision in cluster.planner.step(&cluster.world.state, cluster.world.now) {
        cluster.world.act(decision.action);
    }

    cluster.planner.observe(&cluster.world.state);
    assert_eq!(cluster.planner.dirty.iter().map(ToString::to_string).collect::<Vec<_>>(), ["other/j"]);
    assert_eq!(cluster.planner.job_count, 101);
}

#[test]
fn tasks_wait_for_room_in_the_quota() {
    let mut cluster = Cluster::with_job("everywhere = true");
    let quota = Quota { instances: Some(2), ..Quota::default() };
    cluster.act(Action::ChangeTenant(TenantChange::SetQuota { tenant: TenantName::default_tenant(), quota }));
    cluster.request();
    assert_eq!(cluster.running(), ["j", "j"]);
    assert!(cluster.runs()[0].message.contains("the instance quota is 2"));
    cluster.end("j", State::Succeeded);
    cluster.wait(2);
    assert_eq!(cluster.running(), ["j"]);
}

#[test]
fn a_job_whose_record_is_unreadable_does_not_run_and_keeps_the_record() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'");
    let key = job().setting(STATE_PREFIX);
    cluster.act(Action::ChangeSettings(vec![SettingChange::set(&key, r#"{"pause":1}"#)]));
    cluster.outage(120);
    cluster.wait(120);
    assert!(cluster.runs().is_empty());
    assert_eq!(cluster.world.state.setting(&key).unwrap().value, r#"{"pause":1}"#);
}
