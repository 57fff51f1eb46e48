//! Jobs that come `after` others. The job `j` is always the one that waits.

use super::*;

const MINUTELY: &str = "schedule = '* * * * *'";

fn table(name: &str, keys: &str) -> String {
    format!("[[job]]\nname = '{name}'\ncommand = 'x'\n{keys}\n")
}

/// `j` after `up`, which has these keys.
fn chain(keys: &str) -> Cluster {
    Cluster::new(&(table("up", keys) + &table("j", "after = 'up'")))
}

impl Cluster {
    fn request_of(&mut self, name: &str, trigger: Trigger, second: u64) {
        let times = [START_MS + second * 1000];
        self.change_job(name, |draft| drop(draft.request(trigger, &times, "ann").unwrap()));
    }
}

#[test]
fn job_starts_once_after_its_upstream_job_has_succeeded() {
    let mut cluster = chain(&format!("{MINUTELY}\njitter = '20s'"));
    cluster.wait(85);
    assert_eq!((cluster.running(), cluster.summary().as_str()), (vec!["up"], "60 queued"));

    let upstreams = Upstreams::load(&cluster.world.state, &job(), cluster.world.now.unix_ms);
    assert_eq!(upstreams.describe(START_MS + 60_000), "run 1 of up, for 2026-01-01T00:01:00Z, has not ended");

    cluster.end("up", State::Succeeded);
    cluster.end("j", State::Succeeded);
    for (trigger, second) in [(Trigger::Manual, 85), (Trigger::Backfill, 60)] {
        cluster.request_of("up", trigger, second);
        cluster.end("up", State::Succeeded);
    }
    assert_eq!(cluster.summary(), "60 succeeded");
    assert_eq!(cluster.runs()[0].request.trigger, Trigger::Upstream);
}

#[test]
fn run_that_was_skipped_for_a_failure_starts_when_that_is_made_up_for() {
    for remedy in ["retry", "skip", "backfill", "run"] {
        let mut cluster = chain(MINUTELY);
        cluster.wait(60);
        cluster.end("up", State::Failed);
        assert_eq!(cluster.summary(), "60 skipped");
        assert!(cluster.runs()[0].message.starts_with("run 1 of up, for 2026-01-01T00:01:00Z, failed"));

        cluster.outage(10);
        match remedy {
            "retry" => cluster.change_job("up", |draft| drop(draft.retry(1, None, "ann").unwrap())),
            "skip" => cluster.change_job("up", |draft| drop(draft.skip(1, None, "ann").unwrap())),
            "backfill" => cluster.request_of("up", Trigger::Backfill, 60),
            _ => cluster.request_of("up", Trigger::Manual, 70),
        }
        if remedy != "skip" {
            cluster.end("up", State::Succeeded);
        }
        assert_eq!((cluster.summary().as_str(), cluster.problems()), ("60 running", vec![]), "{remedy}");
    }
}

#[test]
fn failure_holds_up_only_its_own_due_time_even_after_the_history_is_trimmed() {
    let jobs = table("up", &format!("{MINUTELY}\nhistory = 1")) + &table("j", "after = 'up'\nhistory = 1");
    let mut cluster = Cluster::new(&jobs);
    cluster.wait(60);
    cluster.end("up", State::Failed);
    for _ in 0..3 {
        cluster.wait(60);
        ["up", "j"].into_iter().for_each(|name| cluster.end(name, State::Succeeded));
    }

    cluster.request_of("up", Trigger::Backfill, 60);
    cluster.end("up", State::Succeeded);
    assert_eq!(cluster.summary(), "60 running, 240 succeeded");

    cluster.end("j", State::Succeeded);
    cluster.request_of("j", Trigger::Backfill, 120);
    assert_eq!(cluster.running(), ["j"]);
}

#[test]
fn job_with_a_schedule_waits_for_the_latest_due_time_of_each_upstream_job() {
    let own = "schedule = '30 */2 * * * *'\nafter = ['fast', 'slow']";
    let jobs = [table("fast", MINUTELY), table("slow", "schedule = '2 * * * *'"), table("j", own)];
    let mut cluster = Cluster::new(&jobs.concat());
    for _ in 0..2 {
        cluster.wait(60);
        cluster.end("fast", State::Succeeded);
    }
    cluster.wait(30);
    assert_eq!(cluster.summary(), "30 skipped, 150 queued");

    cluster.end("slow", State::Succeeded);
    cluster.end("j", State::Succeeded);
    cluster.wait(30);
    cluster.end("fast", State::Succeeded);
    cluster.wait(90);
    assert_eq!((cluster.running(), cluster.problems()), (vec!["fast"], vec![]));

    cluster.end("fast", State::Succeeded);
    assert_eq!(cluster.summary(), "30 skipped, 150 succeeded, 270 running");
}

#[test]
fn success_under_an_old_schedule_does_not_cover_the_due_times_of_a_new_one() {
    let mut cluster = chain("schedule = '1 * * * *'");
    cluster.wait(60);
    ["up", "j"].into_iter().for_each(|name| cluster.end(name, State::Succeeded));

    cluster.deploy("shop", &(table("up", MINUTELY) + &table("j", "after = 'up'")));
    cluster.change_job("up", |draft| assert_eq!(draft.pause("ann", ""), Ok(true)));
    cluster.wait(60);
    assert_eq!(cluster.summary(), "60 succeeded, 120 skipped");
    assert!(cluster.runs()[1].message.starts_with("up is paused"));

    cluster.change_job("up", |draft| drop(draft.resume("ann", Some(CatchUp::All)).unwrap()));
    cluster.end("up", State::Succeeded);
    assert_eq!(cluster.summary(), "60 succeeded, 120 running");
}

#[test]
fn removing_the_upstream_schedule_neither_repeats_a_run_nor_covers_later_requests() {
    let mut cluster = chain("schedule = '1 * * * *'");
    let on_request = table("up", "") + &table("j", "after = 'up'");
    cluster.wait(60);
    cluster.end("up", State::Succeeded);
    cluster.deploy("shop", &on_request);
    cluster.end("j", State::Succeeded);

    cluster.wait(5);
    cluster.request_of("up", Trigger::Manual, 65);
    assert_eq!(cluster.summary(), "60 succeeded, 65 queued");
}

#[test]
fn request_passes_through_a_diamond_of_jobs_without_schedules() {
    let after_root = "after = 'root'";
    let jobs =
        [table("root", ""), table("a", after_root), table("z", after_root), table("j", "after = ['a', 'z']")];
    let mut cluster = Cluster::new(&jobs.concat());
    for second in [0, 5] {
        cluster.request_of("root", Trigger::Manual, second);
        ["root", "a", "z", "j"].into_iter().for_each(|name| cluster.end(name, State::Succeeded));
        cluster.wait(5);
    }

    assert_eq!(cluster.summary(), "0 succeeded, 5 succeeded");
    assert_eq!(cluster.world.state.job_state(&job()).totals.runs.get("skipped"), None);
}

#[test]
fn backfill_waits_for_its_upstream_job_unless_told_otherwise() {
    let mut cluster = chain("schedule = '@daily'");
    let days = [START_MS - 2 * 86_400_000, START_MS - 86_400_000];
    cluster.change(|draft| drop(draft.request(Trigger::Backfill, &days, "ann").unwrap()));
    cluster.wait(600);
    assert_eq!((cluster.running(), cluster.problems()), (vec![], vec![]));

    cluster.change_job("up", |draft| drop(draft.request(Trigger::Backfill, &days[1..], "ann").unwrap()));
    ["up", "j"].into_iter().for_each(|name| cluster.end(name, State::Succeeded));
    assert!(cluster.running().is_empty());

    cluster.change(|draft| assert_eq!(draft.ignore_upstream(&days, "ann").len(), 1));
    assert_eq!(cluster.running(), ["j"]);
}

#[test]
fn job_follows_one_of_another_app_and_reports_its_removal() {
    let mut cluster = Cluster::new(&table("other", ""));
    cluster.deploy("feed", &table("up", MINUTELY));
    cluster.deploy("shop", &table("j", "after = 'feed/up'"));
    cluster.wait(60);
    ["up", "j"].into_iter().for_each(|name| cluster.end(name, State::Succeeded));

    cluster.deploy("feed", &table("renamed", ""));
    cluster.wait(120);
    assert_eq!(cluster.summary(), "60 succeeded");
    assert!(
        matches!(&cluster.problems()[..], [(false, text)] if text.contains("feed/up, which no longer exists"))
    );

    cluster.deploy("feed", &table("up", "after = 'shop/j'"));
    assert!(cluster.problems().iter().any(|(_, text)| text.contains("cycle: j after feed/up after j")));

    cluster.deploy("feed", &table("up", MINUTELY));
    assert_eq!(cluster.problems(), []);
}

#[test]
fn dropping_a_failing_upstream_job_starts_no_old_runs() {
    let mut cluster = chain(MINUTELY);
    cluster.wait(60);
    cluster.end("up", State::Failed);

    cluster.deploy("shop", &table("j", MINUTELY));
    assert_eq!(cluster.summary(), "60 skipped");
}
