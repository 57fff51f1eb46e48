//! The engine across restarts and clock changes, and exclusive processes.

use super::super::engine::{Effect, Engine, Memory, Moment};
use super::super::step::Action;
use super::super::track::Seen;
use super::super::{Adopted, Answer};
use super::{ID, Story, address};
use nodectl_model::app::ProcessSpec;
use nodectl_model::ids::*;
use nodectl_model::instance::*;
use nodectl_model::project::Assignments;
use nodectl_model::time::Timestamp;
use std::time::Duration;

fn moment(wall: Timestamp) -> Moment {
    Moment { wall, steady: Duration::ZERO }
}

pub(super) fn engine(acted: ViewVersion) -> Engine {
    Engine::new(Memory { acted, ..Memory::default() }, Duration::from_secs(10))
}

#[test]
fn an_older_view_does_not_replace_a_newer() {
    let story = Story::serving();
    let at = |index| ViewVersion { incarnation: 1, index, own: 0 };
    let mut engine = engine(at(0));
    engine.assign(Assignments { version: at(7), ..story.assigned.clone() });
    engine.assign(Assignments { version: at(6), instances: Vec::new(), volumes: Vec::new() });
    assert_eq!(engine.view(), at(7));
    assert!(!engine.step(moment(story.now)).0.is_empty(), "it starts what the newer one says");
}

#[test]
fn instance_adopted_before_its_assignment_is_probed_once_assigned() {
    let story = Story::serving();
    let at = |index| ViewVersion { incarnation: 1, index, own: 0 };
    let mut engine = engine(at(7));
    engine.assign(Assignments { version: at(3), instances: Vec::new(), volumes: Vec::new() });

    let ip = address().map(|address| address.ip());
    engine.adopt(vec![Adopted { instance: ID, attempt: 1, ip }], moment(story.now));
    assert_eq!(engine.step(moment(story.now)).0, [], "an old view stops nothing");

    engine.assign(Assignments { version: at(7), ..story.assigned.clone() });
    let (effects, _) = engine.step(moment(story.now));
    let probed = effects.iter().find_map(|effect| match effect {
        Effect::Probe(probe) => Some((probe.instance, probe.attempt, probe.address)),
        _ => None,
    });
    assert_eq!(probed, Some((ID, 1, address())));

    engine.see(ID, 1, Seen::Probed(Answer::Well), moment(story.now));
    assert_eq!(engine.tracks()[&ID].observed().address, address());
}

#[test]
fn clock_rollback_does_not_extend_backoff() {
    let story = Story::serving();
    let hour = Duration::from_secs(3600);
    let before = story.now.saturating_add(hour);
    let at = |wall, seconds| Moment { wall, steady: Duration::from_secs(seconds) };
    let mut engine = engine(ViewVersion::default());
    engine.assign(story.assigned.clone());
    engine.step(at(before, 0));
    engine.see(ID, 1, Seen::StartFailed { why: "no".into() }, at(before, 0));

    let starts = |effects: &[Effect]| effects.iter().any(|e| matches!(e, Effect::Start { attempt: 2, .. }));
    let (effects, wake_at) = engine.step(at(story.now, 0));
    assert!(!starts(&effects));
    assert_eq!(wake_at, Some(story.now.saturating_add(Duration::from_secs(1))));
    assert!(starts(&engine.step(at(story.now.saturating_add(Duration::from_secs(1)), 1)).0));
}

#[test]
fn clock_rollback_does_not_extend_backoff_restored_after_restart() {
    let mut story = Story::serving();
    story.bring_up();
    story.exit(1);
    story.hear();
    story.tracks.clear();
    story.now = Timestamp::from_unix_ms(10_000);
    story.step();
    story.later(Duration::from_secs(1));
    assert_eq!(story.step()[0], Action::Start { instance: ID, attempt: 2 });
}

#[test]
fn attempt_number_is_not_reused_after_agent_restart() {
    let story = Story::serving();
    let memory = Memory { attempts: [(ID, 4)].into(), ..Memory::default() };
    let mut engine = Engine::new(memory.clone(), Duration::from_secs(10));
    engine.assign(story.assigned.clone());
    let (effects, _) = engine.step(moment(story.now));
    assert!(effects.iter().any(|e| matches!(e, Effect::Start { attempt: 5, .. })), "{effects:?}");
    let remembered = Memory { attempts: [(ID, 5)].into(), ..memory };
    assert_eq!(effects[0], Effect::Remember(remembered), "before it is started");
}

#[test]
fn stale_view_does_not_forget_instances() {
    let mut story = Story::serving();
    story.bring_up();
    story.exit(1);
    story.may_stop = false;
    story.assigned.instances.clear();
    assert_eq!(story.step(), []);
    story.may_stop = true;
    assert_eq!(story.step(), [Action::Forget { instance: ID }]);
}

fn exclusive() -> ProcessSpec {
    let placement = nodectl_model::app::placement::Placement { exclusive: true, ..Default::default() };
    ProcessSpec { port: Some(8080), placement, ..ProcessSpec::default() }
}

#[test]
fn exclusive_process_starts_and_restarts_only_with_a_lease() {
    let mut story = Story::new(exclusive());
    assert_eq!(story.step(), [], "an assignment may be old");

    story.confirmed.insert(InstanceId(8));
    assert_eq!(story.step(), [], "the word was for another");
    story.confirmed.insert(ID);
    let start = |attempt| [Action::Start { instance: ID, attempt }, Action::Report { instance: ID }];
    assert_eq!(story.step(), start(1));

    story.see(Seen::Started { address: address() });
    story.see(Seen::Probed(Answer::Well));
    story.hear();
    story.confirmed.clear();
    assert_eq!(story.step(), [], "to end it is the shim's");

    story.exit(1);
    story.later(Duration::from_secs(600));
    story.hear();
    assert_eq!(story.step(), [], "it was restarted though nobody knows where else it runs");

    story.confirmed.insert(ID);
    assert_eq!(story.step(), start(2));
}

#[test]
fn exclusive_process_is_reported_down_after_reboot_without_a_lease() {
    let mut story = Story::new(exclusive());
    story.confirmed.insert(ID);
    story.bring_up();
    story.hear();
    assert!(story.assigned.instances[0].instance.observed.ready);

    story.confirmed.clear();
    story.tracks.clear();
    assert_eq!(story.step(), [Action::Report { instance: ID }], "nobody should be sent to it");

    let observed = story.tracks[&ID].observed();
    assert!(
        !observed.ready && observed.address.is_none() && observed.message.contains("not running"),
        "{observed:?}"
    );

    story.hear();
    assert_eq!(story.step(), [], "it is said once");
}

#[test]
fn exclusive_process_stops_without_a_lease() {
    let mut story = Story::new(exclusive());
    story.confirmed.insert(ID);
    story.bring_up();
    story.confirmed.clear();
    story.change(|instance| instance.desired = Desired::Stop);
    assert_eq!(story.step(), [Action::Stop { instance: ID, attempt: 1 }, Action::Report { instance: ID }]);
}

#[test]
fn lease_permits_a_start_for_only_a_few_seconds() {
    let story = Story::new(exclusive());
    let mut engine = Engine::new(Memory::default(), Duration::ZERO);
    engine.assign(story.assigned.clone());

    let at =
        |s| Moment { wall: story.now.saturating_add(Duration::from_secs(s)), steady: Duration::from_secs(s) };
    let starts = |effects: &[Effect]| effects.iter().any(|effect| matches!(effect, Effect::Start { .. }));
    engine.confirm([ID].into(), Duration::from_secs(100));
    assert!(!starts(&engine.step(at(106)).0), "it was started on an old word");

    // A confirmation requested earlier is ignored, even if it arrives later.
    engine.confirm([].into(), Duration::from_secs(107));
    engine.confirm([ID].into(), Duration::from_secs(106));
    assert!(!starts(&engine.step(at(108)).0));

    engine.confirm([ID].into(), Duration::from_secs(108));
    assert!(starts(&engine.step(at(109)).0));
}

#[test]
fn held_instance_is_no_failure_and_starts_as_soon_as_it_is_released() {
    let story = Story::serving();
    let at =
        |s| Moment { wall: story.now.saturating_add(Duration::from_secs(s)), steady: Duration::from_secs(s) };
    let starts = |effects: Vec<Effect>| effects.iter().any(|effect| matches!(effect, Effect::Start { .. }));
    let mut engine = engine(ViewVersion::default());
    engine.assign(story.assigned.clone());
    engine.step(at(0));
    engine.see(ID, 1, Seen::Started { address: address() }, at(0));

    engine.hold([(ID, "until there is space".to_owned())].into());
    let exit = Seen::Exited { exit: Exit::Unhealthy("it was filling the disk".into()), log_tail: Vec::new() };
    let effects = engine.see(ID, 1, exit, at(1));
    let Effect::Report { observed, .. } = &effects[0] else { panic!("{effects:?}") };
    assert_eq!((observed.failures, observed.retry_at, &*observed.message), (0, None, "until there is space"));
    assert!(!starts(engine.step(at(600)).0));

    engine.hold([].into());
    assert!(starts(engine.step(at(600)).0));
}
