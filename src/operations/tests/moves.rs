//! The driver, on moves of a volume whose copy takes long, fails or is cancelled.

use crate::effect::{NodeEffect, Round, VolumeEffect};
use crate::{Effect, Error, Reply, node_leave, start, volume_move};
use nodectl_model::app::volume::{Mount, Source};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::command::Action;
use nodectl_model::ids::ProcessName;
use nodectl_model::operation::{Operation, Plan, Status};
use nodectl_model::resources::Resources;
use nodectl_scheduler::testing::World;
use std::time::Duration;

/// A node with a volume has begun to leave, and there is one other node.
fn leaving_world(force: bool) -> World {
    let mut world = World::new();
    let capacity = Resources { cpu_milli: 64_000, memory_bytes: 64 << 30, disk_bytes: 64 << 30 };
    let node = world.add_node("node-1", "a", capacity);

    let source = Source::Volume { name: "data".into(), size_bytes: None, is_separate: false };
    let mounts = vec![Mount { path: "/data".into(), read_only: false, source }];
    let process = ProcessSpec { count: 1, mounts, ..ProcessSpec::default() };
    let processes = [(ProcessName::new("main").unwrap(), process)].into();
    world.deploy("db", AppSpec { processes, ..AppSpec::default() }, false);
    settle(&mut world);
    world.add_node("node-2", "a", capacity);

    let plan = Plan::NodeLeave(node_leave::plan(&world.state, &world.state.nodes[&node], force));
    let author = super::upgrade_at(0).author;
    let leave = start::new_operation(&world.state, "leave".into(), None, plan, author, world.now);
    world.act(Action::ChangeSettings(leave.write(&world.state)));
    poll_leave(&mut world);
    world
}

fn settle(world: &mut World) {
    for _ in 0..3 {
        world.all_gone();
        let plan = world.plan();
        world.apply(&plan);
        world.all_ready();
    }
}

/// Runs an operation until it ends or pauses. `copy` relays a part of a round.
fn drive(
    world: &mut World,
    id: &str,
    mut copy: impl FnMut(&mut World, Round) -> Result<Round, Error>,
) -> Operation {
    super::drive(world, id, |world, effect| match effect {
        Effect::Store(action) | Effect::Propose(action) => {
            world.act(*action).into_result().unwrap();
            settle(world);
            Ok(Reply::Done)
        }
        Effect::Node(NodeEffect::DescribeStaying(_)) => Ok(Reply::Lines(Vec::new())),
        Effect::Volume(effect) => match *effect {
            VolumeEffect::CheckMove(..) => Ok(Reply::Number(0)),
            VolumeEffect::Copy { round, .. } => copy(world, round.unwrap_or_default()).map(Reply::Round),
            _ => Ok(Reply::Done),
        },
        _ => Ok(Reply::Done),
    })
}

fn poll_leave(world: &mut World) -> Operation {
    drive(world, "leave", |_, _| unreachable!())
}

fn start_move(world: &mut World) -> String {
    let id = format!("move{}", world.state.index);
    world.act(volume_move::start_for_drain(&world.state, id.clone(), world.now).unwrap());
    id
}

fn fail_move(world: &mut World, error: Error) -> Operation {
    let id = start_move(world);
    drive(world, &id, |_, _| Err(error.clone()))
}

#[test]
fn leave_waits_until_three_moves_have_failed() {
    for force in [false, true] {
        let mut world = leaving_world(force);
        for delay in [30, 60] {
            fail_move(&mut world, Error::Conflict("disk full".into()));
            let leave = poll_leave(&mut world);
            assert!(
                leave.waiting.starts_with("volume db/data.1 is waiting for its move: a drain retries"),
                "{leave:?}"
            );
            world.advance(Duration::from_secs(delay));
        }

        fail_move(&mut world, Error::Conflict("disk full".into()));
        let leave = poll_leave(&mut world);
        let report = if force { leave.notes.join(" ") } else { leave.failure };
        assert!(report.contains("cannot move") && report.contains("disk full"), "{report}");
    }
}

#[test]
fn only_a_real_cancellation_ends_the_retries() {
    for (error, expected) in [
        (Error::Cancelled { by: "ann".into() }, Status::Undone),
        (Error::Conflict("cancelled by ann".into()), Status::Running),
    ] {
        let mut world = leaving_world(false);
        assert_eq!(fail_move(&mut world, error).failure, "cancelled by ann");
        assert_eq!(poll_leave(&mut world).status, expected);
    }
}

#[test]
fn long_rounds_continue_across_reports_until_they_stop_getting_shorter() {
    let mut world = leaving_world(false);
    let id = start_move(&mut world);
    let mut reports = Vec::new();
    let moved = drive(&mut world, &id, |world, round| {
        world.advance(Duration::from_secs(5));
        let is_complete = round.sent_bytes > 0;
        if is_complete {
            reports.push(world.state.operation(&id).unwrap().waiting);
        }
        assert!(world.state.index < 200, "the copy does not end");
        Ok(Round { is_complete, sent_bytes: round.sent_bytes + 7, ..round })
    });

    assert_eq!(reports, ["round 1: sent 7 B", "round 2: sent 7 B", "last round: sent 7 B"]);
    assert_eq!(moved.status, Status::Done, "{moved:?}");
}

#[test]
fn effect_that_outlasts_its_step_starts_the_undo() {
    let mut world = leaving_world(false);
    let id = start_move(&mut world);
    let moved = drive(&mut world, &id, |world, _| {
        world.advance(Duration::from_hours(49));
        Err(Error::TimedOut)
    });

    assert_eq!(moved.failure, "step copy-volumes timed out: it did not finish");
    assert_eq!(moved.status, Status::Undone);
}
