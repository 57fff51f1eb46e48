//! Scenario tests of the agent: assignments and events in, actions out.

mod front_page;
mod health;
mod once;
mod restarts;
mod stops;
mod uptests;

use super::Answer;
use super::step::{Action, step};
use super::track::{Seen, State, Track, backoff};
use nodectl_model::app::{AppSpec, ProcessSpec, Release};
use nodectl_model::ids::*;
use nodectl_model::instance::*;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const ID: InstanceId = InstanceId(7);

struct Story {
    assigned: Assignments,
    tracks: BTreeMap<InstanceId, Track>,
    now: Timestamp,
    confirmed: BTreeSet<InstanceId>,
    may_stop: bool,
}

fn address() -> Option<std::net::SocketAddr> {
    Some("10.209.0.5:8080".parse().unwrap())
}

impl Story {
    fn new(process: ProcessSpec) -> Self {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let web = ProcessName::new("web").unwrap();
        let spec = AppSpec { processes: [(web.clone(), process)].into(), ..AppSpec::default() };
        let digest = Digest::new(&format!("sha256:{}", "a".repeat(64))).unwrap();
        let release = Release {
            app: app.clone(),
            number: ReleaseNumber(1),
            hash: String::new(),
            image: digest,
            image_name: "shop:1".into(),
            spec: Arc::new(spec),
            created_at: Timestamp::default(),
            created_by: "test".into(),
        };

        let instance = Instance {
            id: ID,
            app,
            process: web,
            slot: 1,
            release: ReleaseNumber(1),
            generation: 0,
            node: NodeId(1),
            desired: Desired::Run,
            created_at: Timestamp::default(),
            cause: Cause { index: 1, reason: "test".into() },
            superseded: false,
            awaited_page: None,
            checks_hangs: true,
            is_check_waived: false,
            observed: Observed::default(),
            modified: 1,
        };

        let assignment = Assignment::new(Arc::new(instance), Arc::new(release), &[], 1);
        Story {
            assigned: Assignments {
                version: ViewVersion::default(),
                instances: vec![assignment],
                volumes: Vec::new(),
            },
            tracks: BTreeMap::new(),
            now: Timestamp::from_unix_ms(1_000_000),
            confirmed: BTreeSet::new(),
            may_stop: true,
        }
    }

    fn serving() -> Self {
        Story::new(ProcessSpec { port: Some(8080), ..ProcessSpec::default() })
    }

    fn change(&mut self, change: impl FnOnce(&mut Instance)) {
        change(Arc::make_mut(&mut self.assigned.instances[0].instance));
    }

    /// Delivers the latest report to the cluster.
    fn hear(&mut self) {
        let observed = self.tracks[&ID].observed();
        self.change(|instance| instance.observed = observed);
    }

    fn step(&mut self) -> Vec<Action> {
        step(&self.assigned, &mut self.tracks, &self.confirmed, self.may_stop, self.now).actions
    }

    fn see(&mut self, seen: Seen) -> bool {
        let process = self.assigned.instances.first().and_then(|a| a.process().cloned());
        let now = self.now;
        self.tracks.get_mut(&ID).unwrap().see(seen, process.as_ref(), now)
    }

    fn later(&mut self, by: Duration) {
        self.now = self.now.saturating_add(by);
    }

    fn exit(&mut self, code: i32) {
        self.see(Seen::Exited { exit: Exit::Code(code), log_tail: vec!["last words".into()] });
    }

    fn observed(&self) -> Observed {
        self.tracks[&ID].observed()
    }

    /// Advances to a ready instance whose report has been delivered.
    fn bring_up(&mut self) {
        self.step();
        self.see(Seen::Started { address: address() });
        self.see(Seen::Probed(Answer::Well));
        self.hear();
        assert_eq!(self.step(), []);
    }
}

#[test]
fn assigned_instance_starts_and_is_ready_after_first_successful_probe() {
    let mut story = Story::serving();
    assert_eq!(story.step(), [Action::Start { instance: ID, attempt: 1 }, Action::Report { instance: ID }]);
    assert_eq!(story.observed().phase, Phase::Preparing);

    story.see(Seen::Started { address: address() });
    assert_eq!((story.observed().phase, story.observed().ready), (Phase::Starting, false));
    assert!(story.see(Seen::Probed(Answer::Failed("connection refused".into()))));
    assert!(
        !story.see(Seen::Probed(Answer::Failed("connection refused".into()))),
        "the same is not said twice"
    );

    story.see(Seen::Probed(Answer::Well));
    let observed = story.observed();
    assert_eq!((observed.phase, observed.ready, observed.address), (Phase::Running, true, address()));
    assert_eq!(observed.message.text, "");
}

/// Each report is a change for the whole cluster.
#[test]
fn changing_probe_messages_are_rate_limited() {
    let mut story = Story::serving();
    story.step();
    story.see(Seen::Started { address: address() });

    let mut reports = 0;
    for second in 0..10 {
        reports += u32::from(
            story.see(Seen::Probed(Answer::Failed(format!("the queue has {second} entries").into()))),
        );
        story.now = story.now.saturating_add(Duration::from_secs(1));
    }

    assert_eq!(reports, 2);
    assert_eq!(story.observed().message.text, "the queue has 5 entries");
}

#[test]
fn process_without_a_port_is_ready_after_one_second() {
    let mut story = Story::new(ProcessSpec::default());
    story.step();
    story.see(Seen::Started { address: None });
    story.hear();
    assert_eq!(story.step(), []);
    assert!(!story.observed().ready);
    story.later(Duration::from_secs(1));
    assert_eq!(story.step(), [Action::Report { instance: ID }]);
    assert!(story.observed().ready);
}

#[test]
fn process_without_a_port_that_exits_immediately_is_never_ready() {
    let mut story = Story::new(ProcessSpec::default());
    for _ in 0..3 {
        story.step();
        story.see(Seen::Started { address: None });
        story.step();
        assert!(!story.observed().ready);
        story.later(Duration::from_millis(300));
        story.exit(3);
        assert!(!story.observed().ready);
        story.later(Duration::from_secs(60));
    }
    assert_eq!(story.observed().failures, 3);
}

#[test]
fn unacknowledged_report_is_resent() {
    let mut story = Story::serving();
    story.step();
    assert_eq!(story.step(), [Action::Report { instance: ID }]);
    story.hear();
    assert_eq!(story.step(), []);
}

#[test]
fn exited_instance_restarts_with_growing_backoff() {
    let mut story = Story::serving();
    story.bring_up();
    story.exit(1);

    let observed = story.observed();
    assert_eq!((observed.phase, observed.ready, observed.failures), (Phase::Backoff, false, 1));
    assert_eq!(observed.last_exit, Some(Exit::Code(1)));
    assert_eq!(observed.log_tail, ["last words"]);

    story.hear();
    assert_eq!(story.step(), []);
    story.later(Duration::from_secs(1));
    assert_eq!(story.step()[0], Action::Start { instance: ID, attempt: 2 });

    story.exit(1);
    story.hear();
    story.later(Duration::from_secs(1));
    assert_eq!(story.step(), [], "the second pause is longer");

    story.later(Duration::from_secs(1));
    assert_eq!(story.step()[0], Action::Start { instance: ID, attempt: 3 });
}

#[test]
fn restart_backoff_is_capped_at_five_minutes() {
    for (failures, seconds) in [(1, 1), (2, 2), (3, 4), (9, 256), (10, 300), (4_000_000_000, 300)] {
        assert_eq!(backoff(failures), Duration::from_secs(seconds), "{failures}");
    }
}

#[test]
fn healthy_period_resets_the_failure_count() {
    let mut story = Story::serving();
    for _ in 0..4 {
        story.step();
        story.see(Seen::Started { address: address() });
        story.exit(1);
        story.later(Duration::from_secs(300));
    }

    assert_eq!(story.observed().failures, 4);
    story.bring_up();
    story.later(Duration::from_secs(31));
    story.exit(1);
    assert_eq!(story.observed().failures, 1);
}

#[test]
fn failed_start_records_the_cause_and_is_retried() {
    let mut story = Story::serving();
    story.step();
    story.see(Seen::StartFailed { why: "no such file: /app/server".into() });
    assert_eq!(story.observed().last_exit, Some(Exit::StartFailed("no such file: /app/server".into())));
    story.later(Duration::from_secs(1));
    assert_eq!(story.step()[0], Action::Start { instance: ID, attempt: 2 });
}

#[test]
fn failing_probes_mark_the_instance_unready_then_kill_it() {
    let mut story = Story::serving();
    story.bring_up();
    for failure in 1..=9 {
        story.see(Seen::Probed(Answer::Failed("refused".into())));
        assert_eq!(story.observed().ready, failure < 3, "after {failure}");
        let kill = story.step().contains(&Action::Kill { instance: ID, attempt: 1 });
        assert_eq!(kill, failure == 9, "after {failure}");
    }

    assert!(!story.step().contains(&Action::Kill { instance: ID, attempt: 1 }), "killed once");
    story.see(Seen::Exited { exit: Exit::Signal(9), log_tail: vec![] });
    let exit = story.observed().last_exit;
    assert_eq!(exit, Some(Exit::Unhealthy("not healthy: its check failed 9 times in a row: refused".into())));
}

#[test]
fn one_successful_probe_restores_readiness() {
    let mut story = Story::serving();
    story.bring_up();
    for _ in 0..5 {
        story.see(Seen::Probed(Answer::Failed("refused".into())));
    }
    assert!(!story.observed().ready);
    story.see(Seen::Probed(Answer::Well));
    assert!(story.observed().ready);
}

#[test]
fn unresponsive_instance_is_killed_after_startup_grace_period() {
    let mut story = Story::serving();
    story.step();
    story.see(Seen::Started { address: address() });
    story.later(Duration::from_secs(59));
    story.see(Seen::Probed(Answer::Failed("refused".into())));
    assert_eq!(story.tracks[&ID].state, State::Up);
    story.later(Duration::from_secs(1));
    story.see(Seen::Probed(Answer::Failed("refused".into())));
    assert!(story.step().contains(&Action::Kill { instance: ID, attempt: 1 }));
}

#[test]
fn stopped_instance_is_reported_then_forgotten() {
    let mut story = Story::serving();
    story.bring_up();
    story.change(|instance| instance.desired = Desired::Stop);
    assert_eq!(story.step(), [Action::Stop { instance: ID, attempt: 1 }, Action::Report { instance: ID }]);

    story.hear();
    assert_eq!(story.step(), []);

    // Its exit comes before the stop is complete: no backoff, no restart.
    story.exit(0);
    assert_eq!(story.tracks[&ID].state, State::Stopping);
    assert!(story.see(Seen::Stopped));
    assert_eq!(story.observed().phase, Phase::Stopped);

    story.hear();
    story.assigned.instances.clear();
    assert_eq!(story.step(), [Action::Forget { instance: ID }]);
}

#[test]
fn stop_during_container_creation_waits_for_the_start() {
    let mut story = Story::serving();
    story.step();
    story.hear();
    story.change(|instance| instance.desired = Desired::Stop);
    assert_eq!(story.step(), []);
    story.see(Seen::Started { address: address() });
    assert!(story.step().contains(&Action::Stop { instance: ID, attempt: 1 }));
}

#[test]
fn stop_during_backoff_only_reports_stopped() {
    let mut story = Story::serving();
    story.bring_up();
    story.exit(1);
    story.change(|instance| instance.desired = Desired::Stop);
    assert_eq!(story.step(), [Action::Report { instance: ID }]);
    assert_eq!(story.observed().phase, Phase::Stopped);
}

#[test]
fn stale_view_does_not_stop_instances() {
    let mut story = Story::serving();
    story.bring_up();
    story.may_stop = false;
    story.change(|instance| instance.desired = Desired::Stop);
    assert_eq!(story.step(), []);
    story.assigned.instances.clear();
    assert_eq!(story.step(), []);
    story.may_stop = true;
    assert_eq!(story.step(), [Action::Stop { instance: ID, attempt: 1 }]);
}

#[test]
fn an_adopted_instance_stays_ready_without_a_gap() {
    let mut story = Story::serving();
    story.bring_up();
    let observed = story.assigned.instances[0].instance.observed.clone();
    story.tracks.clear();
    story.tracks.insert(ID, Track::adopted(ID, 1, address(), &observed, story.now));
    assert_eq!(story.step(), []);
    assert!(story.observed().ready);
}

#[test]
fn instance_lost_in_a_node_restart_starts_a_new_attempt() {
    let mut story = Story::serving();
    story.bring_up();
    story.tracks.clear();
    assert_eq!(story.step(), [Action::Start { instance: ID, attempt: 2 }, Action::Report { instance: ID }]);
    assert!(!story.observed().ready);
}

#[test]
fn backoff_continues_after_node_restart() {
    let mut story = Story::serving();
    story.bring_up();
    story.exit(1);
    story.hear();
    story.tracks.clear();
    assert_eq!(story.step(), []);
    assert_eq!(story.observed().failures, 1);
    story.later(Duration::from_secs(1));
    assert_eq!(story.step()[0], Action::Start { instance: ID, attempt: 2 });
}

#[test]
fn report_versions_are_monotonic() {
    let mut story = Story::serving();
    let mut last = (0, 0);
    let mut check = |story: &Story| {
        let observed = story.observed();
        assert!((observed.attempt, observed.step) >= last);
        last = (observed.attempt, observed.step);
    };
    for round in 0..5 {
        story.step();
        check(&story);
        story.see(Seen::Started { address: address() });
        check(&story);
        story.see(Seen::Probed(if round % 2 == 0 { Answer::Well } else { Answer::Failed("no".into()) }));
        check(&story);
        story.exit(round);
        check(&story);
        story.later(Duration::from_secs(300));
    }
}

#[test]
fn new_report_supersedes_reports_from_before_agent_restart() {
    let mut story = Story::serving();
    story.bring_up();
    let old = story.observed();

    // The agent sends more reports and dies. The next one starts with a view that lacks them.
    story.see(Seen::Probed(Answer::Failed("refused".into())));
    story.see(Seen::Probed(Answer::Failed("refused".into())));
    story.see(Seen::Probed(Answer::Failed("refused".into())));

    let newest = story.observed();
    story.change(|instance| instance.observed = old.clone());
    story.tracks.clear();
    story.tracks.insert(ID, Track::adopted(ID, 1, address(), &old, story.now));
    assert_eq!(story.step(), []);

    story.see(Seen::Probed(Answer::Well));
    story.change(|instance| instance.observed = newest.clone());
    assert_eq!(story.step(), [Action::Report { instance: ID }]);
    assert!(story.observed().ready);
    assert!((story.observed().attempt, story.observed().step) > (newest.attempt, newest.step));
}

#[test]
fn instance_adopted_with_a_stale_view_is_ready_once_the_view_catches_up() {
    let mut story = Story::serving();
    story.bring_up();
    let observed = story.observed();
    story.change(|instance| instance.observed = Observed::default());
    story.tracks.clear();
    story.tracks.insert(ID, Track::adopted(ID, 1, address(), &Observed::default(), story.now));
    story.step();
    assert!(!story.observed().ready);

    story.change(|instance| instance.observed = observed.clone());
    assert_eq!(story.step(), []);
    assert!(story.observed().ready, "no gap in routing");
}

#[test]
fn outdated_attempt_is_restarted_with_a_higher_attempt_number() {
    let mut story = Story::serving();
    story.bring_up();
    story.tracks.clear();
    story.step();
    story.see(Seen::Started { address: address() });
    assert_eq!(story.observed().attempt, 2);

    // The view catches up: an earlier node process had reached attempt 5.
    let later = Observed { attempt: 5, step: 3, phase: Phase::Running, ready: true, ..Observed::default() };
    story.change(|instance| instance.observed = later.clone());
    story.step();
    assert!(story.step().is_empty() && story.tracks[&ID].state == State::Killed);

    story.exit(0);
    story.later(Duration::from_secs(1));
    assert!(story.step().contains(&Action::Start { instance: ID, attempt: 6 }));
}
