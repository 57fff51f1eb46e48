//! Cleanups, retries and skips of single actions, and pauses.

use super::*;

/// The job `j` with these keys, and the actions `a`, `b` and `c`, each of which requires the one before.
fn pipeline(keys: &str) -> Cluster {
    let actions = [("a", "[]"), ("b", "'a'"), ("c", "'b'")].map(|(name, requires)| {
        format!("[[job.action]]\nname = '{name}'\ncommand = 'x'\nrequires = {requires}\n")
    });
    let mut cluster = Cluster::with_job(&format!("{keys}\n{}", actions.concat()));
    cluster.request();
    cluster
}

impl Cluster {
    fn retry(&mut self, number: u64, action: Option<&str>) {
        self.change(|draft| drop(draft.retry(number, action, "ann").unwrap()));
    }

    fn skip(&mut self, number: u64, action: &str) {
        self.change(|draft| drop(draft.skip(number, Some(action), "ann").unwrap()));
    }

    fn pause(&mut self) {
        self.change(|draft| assert_eq!(draft.pause("ann", "migration"), Ok(true)));
    }

    /// The outcome that the running cleanup is told.
    fn cleanup_outcome(&self) -> Option<State> {
        let mut cleanups =
            self.planner.assigned().filter(|it| it.task.action == "cleanup" && !it.is_cancelled);
        cleanups.next()?.outcome
    }
}

#[test]
fn cleanup_follows_every_outcome_and_is_told_it() {
    for outcome in [State::Succeeded, State::Failed, State::TimedOut, State::Cancelled, State::Lost] {
        let mut cluster = Cluster::with_job("timeout = '1m'\ncleanup = 'x'");
        cluster.request();
        match outcome {
            State::TimedOut => cluster.wait(60),
            State::Cancelled => cluster.act(Action::SetStopped { app: key("shop"), stopped: true }),
            State::Lost => {
                let node = cluster.runs()[0].tasks[0].node();
                cluster.act(Action::SetNodeStatus { node, status: NodeStatus::Down });
                cluster.wait(LOST_AFTER_MS / 1000 + 1);
            }
            _ => cluster.end("j", outcome),
        }
        if matches!(outcome, State::TimedOut | State::Cancelled) {
            cluster.end("j", State::Cancelled);
        }

        cluster.outage(120);
        assert_eq!(cluster.cleanup_outcome(), Some(outcome));
        cluster.end("cleanup", State::Succeeded);
        assert_eq!(cluster.runs()[0].state, outcome);
    }
}

#[test]
fn failed_cleanup_fails_the_run_and_is_retried_alone() {
    let mut cluster = Cluster::with_job("cleanup = { command = 'x', timeout = '10s' }");
    cluster.request();
    cluster.end("j", State::Succeeded);
    cluster.wait(10);
    cluster.end("cleanup", State::Cancelled);
    let expected = "run 1 failed: only the cleanup failed: the cleanup exceeded its timeout of 10s";
    assert_eq!(cluster.problems(), [(false, expected.to_owned())]);

    cluster.retry(1, None);
    assert_eq!((cluster.running(), cluster.cleanup_outcome()), (vec!["cleanup"], Some(State::Succeeded)));
    cluster.end("cleanup", State::Succeeded);
    assert_eq!((cluster.summary().as_str(), cluster.problems()), ("0 succeeded", vec![]));

    let totals = cluster.world.state.job_state(&job()).totals;
    assert_eq!((totals.failed_cleanups, totals.runs["failed"], totals.runs["succeeded"]), (1, 1, 1));
}

#[test]
fn retried_action_lets_its_dependents_go_on_with_the_serving_release() {
    let mut cluster = pipeline("cleanup = 'x'\ntimeout = '1m'");
    cluster.end("a", State::Succeeded);
    cluster.end("b", State::Failed);
    cluster.end("cleanup", State::Succeeded);
    cluster.wait(3600);

    cluster.retry(1, Some("b"));
    ["b", "c"].into_iter().for_each(|action| cluster.end(action, State::Succeeded));
    assert_eq!(cluster.cleanup_outcome(), Some(State::Succeeded));
    cluster.end("cleanup", State::Failed);

    cluster.deploy("shop", "[[job]]\nname = 'j'\ncommand = 'x'\ncleanup = 'fixed'");
    cluster.retry(1, Some("cleanup"));
    assert_eq!(cluster.planner.assigned().map(|it| it.release).collect::<Vec<_>>(), [2]);
    cluster.end("cleanup", State::Succeeded);
    assert_eq!(cluster.summary(), "0 succeeded");
}

#[test]
fn skipped_action_is_cancelled_and_keeps_the_order_of_the_others() {
    let mut cluster = pipeline("retries = 3");
    cluster.skip(1, "b");
    assert_eq!(cluster.running(), ["a"]);

    cluster.skip(1, "a");
    assert!(cluster.running() == ["a"] && cluster.planner.assigned().all(|it| it.is_cancelled));
    cluster.end("a", State::Cancelled);
    cluster.end("c", State::Succeeded);
    assert_eq!(cluster.summary(), "0 succeeded");
    assert_eq!(cluster.runs()[0].message, "a was skipped by ann; b was skipped by ann");
}

#[test]
fn continued_run_waits_for_its_turn_and_does_not_hide_a_newer_failure() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'");
    cluster.wait(60);
    cluster.end("j", State::Failed);
    cluster.wait(60);

    cluster.retry(1, None);
    assert_eq!(cluster.summary(), "60 queued, 120 running");
    cluster.end("j", State::Failed);
    cluster.wait(60);
    assert_eq!(cluster.summary(), "60 running, 120 failed, 180 queued");

    cluster.end("j", State::Succeeded);
    assert!(matches!(&cluster.problems()[..], [(false, text)] if text.starts_with("run 2 failed")));
}

#[test]
fn retry_and_skip_refuse_with_the_reason() {
    let mut cluster = pipeline("cleanup = 'x'");
    cluster.end("a", State::Succeeded);
    cluster.request();

    let job = job();
    let mut draft = Draft::load(&cluster.world.state, &job, cluster.world.now);
    for (result, reason) in [
        (draft.retry(1, Some("a"), "ann"), "it has succeeded"),
        (draft.retry(1, Some("b"), "ann"), "it is running"),
        (draft.retry(1, Some("c"), "ann"), "it has not started"),
        (draft.retry(1, None, "ann"), "no action of run 1 has failed"),
        (draft.retry(1, Some("unknown"), "ann"), "choose from a, b, c, cleanup"),
        (draft.retry(2, None, "ann"), "has not started"),
        (draft.retry(3, None, "ann"), "not in the history"),
        (draft.skip(1, Some("a"), "ann"), "it has succeeded"),
        (draft.skip(1, Some("cleanup"), "ann"), "has not started"),
        (draft.skip(1, None, "ann"), "name the action"),
    ] {
        assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{result:?}");
    }
}

#[test]
fn resume_applies_the_policy_to_the_due_times_of_the_pause() {
    for (keys, policy, expected) in [
        ("", None, "60 skipped"),
        ("", Some(CatchUp::Once), "60 skipped, 180 running"),
        ("", Some(CatchUp::All), "60 running, 120 queued, 180 queued"),
        ("catch_up = 'all'", None, "60 running, 120 queued, 180 queued"),
        ("catch_up = 'all'", Some(CatchUp::None), "60 skipped"),
    ] {
        let mut cluster = Cluster::with_job(&format!("schedule = '* * * * *'\n{keys}"));
        cluster.pause();
        let index = cluster.world.state.index;
        cluster.wait(200);
        assert_eq!(cluster.world.state.index, index);

        cluster.change(|draft| drop(draft.resume("ann", policy).unwrap()));
        assert_eq!((cluster.summary().as_str(), cluster.problems()), (expected, vec![]), "{keys} {policy:?}");
        assert_eq!(cluster.world.state.job_state(&job()).next_due_ms, Some(START_MS + 240_000));
    }
}

#[test]
fn catching_up_after_a_pause_does_not_suppress_the_schedule() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'");
    cluster.pause();
    cluster.wait(130);

    cluster.change(|draft| drop(draft.resume("ann", Some(CatchUp::All)).unwrap()));
    cluster.wait(50);
    assert_eq!(cluster.summary(), "60 running, 120 queued, 180 queued");
}

#[test]
fn pause_holds_the_queue_and_alerts_but_not_manual_runs() {
    let mut cluster = Cluster::with_job("schedule = '* * * * *'\noverlap = 'queue'");
    cluster.wait(120);
    cluster.pause();
    cluster.end("j", State::Failed);
    cluster.wait(600);
    assert_eq!((cluster.summary().as_str(), cluster.problems()), ("60 failed, 120 queued", vec![]));

    cluster.request();
    cluster.change(|draft| drop(draft.resume("ann", None).unwrap()));
    assert_eq!(cluster.summary(), "60 failed, 120 queued, 720 running, 180 skipped");
    assert!(matches!(&cluster.problems()[..], [(false, text)] if text.starts_with("run 1 failed")));
}

#[test]
fn pause_outlasts_a_release_without_the_job_but_not_the_app() {
    let (scheduled, other) = ("name = 'j'\nschedule = '* * * * *'", "name = 'other'");
    let manifest = |keys: &str| format!("[[job]]\ncommand = 'x'\n{keys}");
    let mut cluster = Cluster::new(&manifest(scheduled));
    cluster.pause();

    for keys in [other, scheduled, other] {
        cluster.deploy("shop", &manifest(keys));
        cluster.wait(120);
        assert_eq!(cluster.summary(), "");
    }

    cluster.act(Action::RemoveApp { app: key("shop"), volumes: false });
    assert_eq!(cluster.world.state.settings_under("job/").count(), 0);
}

#[test]
fn cleanup_timeout_starts_with_its_first_task() {
    let mut cluster = Cluster::with_job("cleanup = { command = 'x', timeout = '10s' }");
    let limit = |instances| {
        let quota = Quota { instances, ..Quota::default() };
        Action::ChangeTenant(TenantChange::SetQuota { tenant: TenantName::default_tenant(), quota })
    };
    cluster.request();
    cluster.act(limit(Some(0)));
    cluster.end("j", State::Succeeded);
    cluster.wait(60);
    assert!(cluster.runs()[0].message.starts_with("cleanup is waiting"));

    cluster.act(limit(None));
    cluster.wait(9);
    assert_eq!(cluster.cleanup_outcome(), Some(State::Succeeded));
    cluster.wait(3);
    assert_eq!(cluster.cleanup_outcome(), None);
}

#[test]
fn continued_run_for_every_node_follows_the_present_placement_rules() {
    let manifest = |keys: &str| format!("[[job]]\nname = 'j'\ncommand = 'x'\n{keys}");
    let mut cluster = Cluster::new(&manifest("everywhere = true"));
    cluster.request();
    cluster.end("j", State::Failed);

    cluster.deploy("shop", &manifest(""));
    let job = job();
    let refusal = Draft::load(&cluster.world.state, &job, cluster.world.now).retry(1, None, "ann");
    assert!(refusal.is_err_and(|reason| reason.contains("everywhere")));

    cluster.deploy("shop", &manifest("everywhere = true\nwhere.zone = ['one', 'two']"));
    cluster.retry(1, None);
    assert_eq!(cluster.running(), ["j", "j"]);
    cluster.end("j", State::Succeeded);
    assert!(cluster.runs()[0].message.contains("three: the node does not match"));
}
