//! The model's rules for uptest results.

use crate::testing::{World, key};
use nodectl_model::app::uptest::*;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::InstanceId;
use nodectl_model::ids::ProcessName;
use nodectl_model::resources::Resources;
use std::time::Duration;

const ID: InstanceId = InstanceId(1);

fn serving() -> World {
    let mut world = World::new();
    world.add_node("one", "a", Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 });
    let web = ProcessSpec { uptests: Some(UptestSpec::new("/u".into())), ..ProcessSpec::default() };
    let processes = [(ProcessName::new("web").unwrap(), web)].into();
    world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);
    world.apply(&world.plan());
    world.all_ready();
    world
}

/// Records a periodic run and returns the message of its event.
fn record(world: &mut World, results: Vec<UptestResult>) -> Option<String> {
    let instance = world.state.instance(ID).unwrap();
    let run = UptestRun { finished_at_ms: 0, results };
    let (change, notice) = world.state.plan_uptest_record(instance, &run, false);
    assert_eq!(world.act(Action::ChangeSettings(vec![change])).result, None);
    notice.map(|notice| notice.message)
}

fn result(failure: Option<&str>) -> UptestResult {
    let failure = failure.map(str::to_owned);
    UptestResult { name: "login".into(), failure, output: "500".into(), duration_ms: 1 }
}

#[test]
fn uptests_are_due_an_hour_after_the_start_and_after_each_run() {
    let mut world = serving();
    for event in [Some("uptests passed (1 of 1)".to_owned()), None] {
        world.advance(Duration::from_secs(3599));
        assert_eq!(world.state.due_uptests(world.now), []);
        world.advance(Duration::from_secs(1));
        assert_eq!(world.state.due_uptests(world.now), [ID]);
        assert_eq!(record(&mut world, vec![result(None)]), event);
    }
}

#[test]
fn a_failure_lasts_until_a_pass_or_the_end_of_the_instance() {
    let mut world = serving();
    assert_eq!(record(&mut world, vec![result(Some("failed"))]).unwrap(), "uptest login failed");

    let (target, test, output) = ("shop/web.1".into(), "login".into(), "failed\n500".into());
    assert_eq!(world.state.uptest_failures(), [UptestFailure { app: key("shop"), target, test, output }]);
    record(&mut world, vec![result(None)]);
    assert_eq!(world.state.uptest_failures(), []);

    record(&mut world, vec![result(Some("failed"))]);
    assert_eq!(world.state.plan_uptest_cleanup(), []);
    world.act(Action::SetStopped { app: key("shop"), stopped: true });
    world.apply(&world.plan());
    assert_eq!(world.state.uptest_failures(), []);
    assert_eq!(world.state.plan_uptest_cleanup(), [SettingChange::remove("uptest/1")]);
}

#[test]
fn the_largest_run_fits_a_record() {
    let mut world = serving();
    let [name, failure, output] = [255, 300, 4096].map(|length| "\"".repeat(length));
    let largest = UptestResult { name, failure: Some(failure), output, duration_ms: u64::MAX };
    record(&mut world, vec![largest; TESTS_MAX]);
    assert_eq!(world.state.uptest_failures().len(), TESTS_MAX);
}
