//! How health check results affect an instance.

use super::*;
use nodectl_model::app::Health;

fn answer(story: &mut Story, answer: Answer) -> (bool, String, Vec<Action>) {
    story.see(Seen::Probed(answer));
    let seen = story.observed();
    story.hear();
    (seen.ready, seen.message.text, story.step())
}

const KILL: Action = Action::Kill { instance: ID, attempt: 1 };

#[test]
fn error_responses_mark_the_instance_unready_but_do_not_kill_it() {
    let mut story = Story::serving();
    story.bring_up();
    for bad in 1..=100 {
        let (ready, _, actions) = answer(&mut story, Answer::Unwell("GET / answered 500".into()));
        assert_eq!((ready, actions), (bad < 3, vec![]), "after {bad}");
    }

    // Only consecutive failures count.
    for _ in 0..8 {
        assert_eq!(answer(&mut story, Answer::Failed("no answer".into())).2, []);
    }

    answer(&mut story, Answer::Unwell("GET / answered 500".into()));
    for failure in 1..=9 {
        let (.., actions) = answer(&mut story, Answer::Failed("no answer".into()));
        assert_eq!(actions.contains(&KILL), failure == 9, "after {failure}");
    }
}

#[test]
fn only_the_liveness_probe_kills_when_one_is_configured() {
    let liveness = Some(Health { unhealthy: 2, ..Health::default() });
    let mut story = Story::new(ProcessSpec { port: Some(8080), liveness, ..ProcessSpec::default() });
    story.bring_up();

    for _ in 0..100 {
        assert_eq!(answer(&mut story, Answer::Failed("no answer".into())).2, []);
    }

    let mut alive = |answer| {
        story.see(Seen::Lives(answer));
        story.step()
    };

    let stuck = || Answer::Unwell("GET /alive answered 500".into());
    assert_eq!(alive(stuck()), []);
    assert_eq!(alive(Answer::Well), [], "only what comes in a row counts");
    assert_eq!(alive(stuck()), []);
    assert!(alive(stuck()).contains(&KILL));

    story.exit(137);
    let reason = "not alive: its liveness check failed 2 times in a row: GET /alive answered 500";
    assert_eq!(story.observed().last_exit, Some(Exit::Unhealthy(reason.into())));
}

#[test]
fn readiness_returns_after_the_success_threshold() {
    let health = Health { healthy: 3, ..Health::default() };
    let mut story = Story::new(ProcessSpec { port: Some(8080), health, ..ProcessSpec::default() });
    story.bring_up();

    let mut ready = |answers: &[Answer]| -> Vec<bool> {
        answers.iter().map(|one| answer(&mut story, one.clone()).0).collect()
    };
    let bad = || Answer::Unwell("GET / answered 500".into());
    assert_eq!(ready(&[bad(), bad(), bad()]), [true, true, false], "the first start took one good answer");
    assert_eq!(ready(&[Answer::Well, Answer::Well, bad()]), [false; 3]);
    assert_eq!(ready(&[Answer::Well, Answer::Well, Answer::Well]), [false, false, true]);
}

#[test]
fn instance_in_maintenance_is_unready_but_not_killed() {
    let mut story = Story::serving();
    story.bring_up();
    for _ in 0..100 {
        let result = answer(&mut story, Answer::Maintenance("it says so".into()));
        assert_eq!(result, (false, "it says so".into(), vec![]));
        story.later(Duration::from_secs(60));
    }
    assert_eq!(answer(&mut story, Answer::Well), (true, String::new(), vec![]));
}

#[test]
fn starting_in_maintenance_ends_the_startup_grace_check() {
    let mut story = Story::serving();
    story.step();
    story.see(Seen::Started { address: address() });
    answer(&mut story, Answer::Maintenance("it says so".into()));
    story.later(Duration::from_secs(600));
    let (ready, _, actions) = answer(&mut story, Answer::Failed("refused".into()));
    assert_eq!((ready, actions), (false, vec![]));
    assert!(answer(&mut story, Answer::Well).0);
}

#[test]
fn degraded_instance_stays_ready_and_reports_the_reason() {
    let mut story = Story::serving();
    story.bring_up();
    let result = answer(&mut story, Answer::Degraded("no cache".into()));
    assert_eq!(result, (true, "no cache".into(), vec![]));
    assert_eq!(answer(&mut story, Answer::Well), (true, String::new(), vec![]));
}

#[test]
fn adopted_unready_instance_is_not_killed_by_the_startup_deadline() {
    let mut story = Story::serving();
    story.bring_up();
    for _ in 0..3 {
        answer(&mut story, Answer::Failed("refused".into()));
    }
    story.later(Duration::from_secs(600));
    let observed = story.observed();
    story.tracks.insert(ID, Track::adopted(ID, 1, address(), &observed, story.now));
    assert_eq!(answer(&mut story, Answer::Failed("refused".into())).2, [], "its grace was over long ago");
}

#[test]
fn only_timeouts_of_a_serving_instance_mark_it_busy() {
    let mut story = Story::serving();
    story.bring_up();
    let mut is_busy_after = |result: &Answer| {
        answer(&mut story, result.clone());
        story.observed().is_busy()
    };

    let timeout = Answer::Timeout("GET / did not answer within 1000 ms".into());
    let refused = Answer::Failed("refused".into());
    let seen = [&timeout, &timeout, &timeout, &refused, &timeout].map(&mut is_busy_after);
    assert_eq!(seen, [false, false, true, false, false]);
}
