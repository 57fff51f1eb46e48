//! Run-once processes: started, reported when they exit, and never restarted.

use super::*;

fn story() -> Story {
    Story::new(ProcessSpec { once: true, count: 0, ..ProcessSpec::default() })
}

const START: [Action; 2] = [Action::Start { instance: ID, attempt: 1 }, Action::Report { instance: ID }];

#[test]
fn run_once_process_is_never_ready_and_never_restarted() {
    for (code, failures) in [(0, 0), (3, 1)] {
        let mut story = story();
        assert_eq!(story.step(), START);

        story.see(Seen::Started { address: None });
        story.later(Duration::from_secs(60));
        story.step();
        let seen = story.observed();
        assert_eq!((seen.phase, seen.ready), (Phase::Running, false));

        story.exit(code);
        let seen = story.observed();
        assert_eq!(
            (seen.phase, seen.last_exit, seen.failures),
            (Phase::Stopped, Some(Exit::Code(code)), failures)
        );
        assert_eq!(seen.log_tail, ["last words"]);

        story.hear();
        story.later(Duration::from_secs(600));
        assert_eq!(story.step(), [], "it was started again");
    }
}

#[test]
fn run_once_process_is_not_retried_after_a_failed_start() {
    let mut story = story();
    story.step();
    story.see(Seen::StartFailed { why: "no such program".into() });
    assert_eq!(story.observed().phase, Phase::Stopped);
    story.hear();
    story.later(Duration::from_secs(600));
    assert_eq!(story.step(), []);
}

#[test]
fn run_once_exit_status_survives_node_restart() {
    let mut story = story();
    story.step();
    story.see(Seen::Started { address: None });
    story.exit(0);
    story.hear();

    let observed = story.observed();
    story.tracks.clear();
    for _ in 0..3 {
        assert_eq!(story.step(), []);
        assert_eq!(story.observed(), observed);
    }
}

#[test]
fn run_once_process_missing_after_node_restart_is_failed() {
    // Either the cluster knows that it ran, or only the node's persisted state does.
    for heard in [true, false] {
        let mut story = story();
        story.step();
        story.see(Seen::Started { address: None });
        if heard {
            story.hear();
        }
        story.tracks.clear();

        let now = story.now;
        let observed = story.assigned.instances[0].instance.observed.clone();
        let mut track = Track::absent(ID, &observed, now);
        track.begin_after(1);
        story.tracks.insert(ID, track);
        assert_eq!(story.step(), [Action::Report { instance: ID }], "heard: {heard}");

        let seen = story.observed();
        assert_eq!((seen.attempt, seen.phase), (1, Phase::Stopped));
        assert_eq!(seen.last_exit, Some(Exit::ShimLost));
        assert!((seen.attempt, seen.step) > (observed.attempt, observed.step), "it would not be taken in");

        story.hear();
        assert_eq!(story.step(), []);
    }
}

#[test]
fn run_once_process_is_adopted_after_node_restart() {
    let mut story = story();
    story.step();
    story.see(Seen::Started { address: None });
    story.hear();

    let observed = story.observed();
    story.tracks.insert(ID, Track::adopted(ID, 1, None, &observed, story.now));
    assert_eq!(story.step(), []);
    assert_eq!(story.observed().phase, Phase::Running);

    story.exit(0);
    assert_eq!(story.observed().last_exit, Some(Exit::Code(0)));
}

fn with_policy(policy: &str, once: bool) -> Story {
    let mut process = ProcessSpec { once, ..ProcessSpec::default() };
    process.container.restart = policy.parse().unwrap();
    Story::new(process)
}

/// Lets each attempt exit with the next code, and returns the number of attempts.
fn attempts(story: &mut Story, codes: &[i32]) -> u32 {
    for code in codes {
        if !story.step().iter().any(|action| matches!(action, Action::Start { .. })) {
            break;
        }
        story.see(Seen::Started { address: None });
        story.exit(*code);
        story.hear();
        story.later(Duration::from_secs(600));
    }
    story.observed().attempt
}

#[test]
fn restart_policy_decides_the_number_of_attempts() {
    for (policy, once, codes, expected, has_completed) in [
        ("always", false, [0, 0, 0, 0], 4, false),
        ("no", false, [0, 0, 0, 0], 1, true),
        ("no", false, [1, 0, 0, 0], 1, false),
        ("on-failure", false, [1, 1, 0, 0], 3, true),
        ("on-failure:1", false, [1, 1, 1, 1], 2, false),
        ("on-failure", true, [1, 0, 0, 0], 2, false),
        ("on-failure:2", true, [1, 1, 1, 1], 3, false),
    ] {
        let mut story = with_policy(policy, once);
        assert_eq!(attempts(&mut story, &codes), expected, "{policy} {codes:?}");
        assert_eq!(story.observed().has_completed(), has_completed, "{policy} {codes:?}");
    }
}

#[test]
fn a_node_restart_resumes_an_interrupted_process_but_not_a_completed_one() {
    let mut completed = with_policy("no", false);
    attempts(&mut completed, &[0]);
    completed.tracks.clear();
    assert_eq!(completed.step(), []);

    let mut interrupted = with_policy("no", false);
    interrupted.step();
    interrupted.see(Seen::Started { address: None });
    interrupted.hear();
    interrupted.tracks.clear();
    assert_eq!(attempts(&mut interrupted, &[1, 0, 0]), 3);
}
