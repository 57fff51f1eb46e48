//! Uptests between the first good probe and readiness.

use super::*;
use nodectl_model::app::uptest::{UptestResult, UptestSpec};
use nodectl_model::reason::{Message, Reason};

const RUN: Action = Action::RunUptests { instance: ID, attempt: 1 };

fn started(port: Option<u16>) -> Story {
    let uptests = Some(UptestSpec::new("/uptests".into()));
    let mut story = Story::new(ProcessSpec { port, uptests, ..ProcessSpec::default() });
    story.step();
    story.see(Seen::Started { address: port.and(address()) });
    story
}

fn testing() -> Story {
    let mut story = started(Some(8080));
    assert!(!story.step().contains(&RUN), "the instance does not answer yet");
    story.see(Seen::Probed(Answer::Well));
    assert!(story.step().contains(&RUN));
    story.hear();
    story
}

fn restart_node(story: &mut Story) {
    let observed = story.assigned.instances[0].instance.observed.clone();
    story.tracks.insert(ID, Track::adopted(ID, 1, address(), &observed, story.now));
}

#[test]
fn an_instance_is_ready_only_after_its_uptests_pass() {
    let mut story = testing();
    story.see(Seen::Probed(Answer::Well));
    assert_eq!(story.step(), [], "they run once");
    assert_eq!((story.observed().phase, story.observed().ready), (Phase::Starting, false));
    assert!(story.see(Seen::Uptested { failure: None }));
    let seen = story.observed();
    assert_eq!((seen.phase, seen.ready, &*seen.message), (Phase::Running, true, ""));
}

#[test]
fn a_failed_uptest_ends_the_attempt_with_its_name_and_output() {
    let mut story = testing();
    let failure = Some("exited with status 3".into());
    let result = UptestResult { name: "login".into(), failure, output: "a\nb".into(), duration_ms: 1 };
    story.see(Seen::Uptested { failure: Some(result) });
    assert!(story.step().contains(&Action::Kill { instance: ID, attempt: 1 }));

    story.exit(137);
    let seen = story.observed();
    let failure = Message::new(Reason::UptestFailed, "uptest login exited with status 3");
    assert_eq!(seen.last_exit, Some(Exit::Unhealthy(failure)));
    assert_eq!(seen.log_tail, ["a", "b"]);

    story.later(Duration::from_secs(1));
    story.step();
    story.see(Seen::Started { address: address() });
    story.see(Seen::Probed(Answer::Well));
    assert!(story.step().contains(&Action::RunUptests { instance: ID, attempt: 2 }));
}

#[test]
fn uptests_do_not_consume_startup_grace_or_override_a_failing_probe() {
    let mut story = testing();
    story.later(Duration::from_secs(100));
    story.see(Seen::Probed(Answer::Unwell("busy".into())));
    story.see(Seen::Uptested { failure: None });
    assert_eq!((story.tracks[&ID].state, story.observed().ready), (State::Up, false));
    story.see(Seen::Probed(Answer::Well));
    assert!(story.observed().ready);
}

#[test]
fn a_node_restart_repeats_unfinished_uptests() {
    let mut story = testing();
    restart_node(&mut story);
    story.see(Seen::Probed(Answer::Well));
    assert!(story.step().contains(&RUN) && !story.observed().ready);
}

#[test]
fn maintenance_response_does_not_skip_uptests() {
    let mut story = started(Some(8080));
    story.see(Seen::Probed(Answer::Maintenance("later".into())));
    story.hear();
    assert_eq!(story.step(), []);
    restart_node(&mut story);
    story.see(Seen::Probed(Answer::Well));
    assert!(story.step().contains(&RUN) && !story.observed().ready);
}

#[test]
fn a_passed_instance_is_not_tested_again_after_adoption_a_crash_or_a_reboot() {
    let interruptions: [fn(&mut Story); 3] =
        [restart_node, |story| story.exit(1), |story| story.tracks.clear()];
    for interrupt in interruptions {
        let mut story = testing();
        story.see(Seen::Uptested { failure: None });
        story.hear();
        interrupt(&mut story);
        story.later(Duration::from_secs(1));
        story.step();
        story.see(Seen::Started { address: address() });
        story.see(Seen::Probed(Answer::Well));
        assert!(story.observed().ready);
    }
}

#[test]
fn a_process_without_a_port_is_tested_after_it_has_settled() {
    let mut story = started(None);
    story.later(Duration::from_secs(1));
    assert!(story.step().contains(&RUN));
    story.hear();
    assert_eq!(story.step(), []);
    assert!(!story.observed().ready);
    story.see(Seen::Uptested { failure: None });
    assert!(story.observed().ready);
}
