//! Upgrades of the cluster during which a node is lost.

use crate::effect::{BinaryStatus, NodeEffect};
use crate::{Effect, Reply, start};
use nodectl_model::cluster::disposable;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName};
use nodectl_model::operation::{NodeRestart, Operation, Plan};
use nodectl_scheduler::testing::World;
use std::time::Duration;

const DISPOSABLE: NodeId = NodeId(1);
const ORDINARY: NodeId = NodeId(2);

fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

fn disposable_worker(id: NodeId) -> Action {
    let labels = [(disposable::LABEL.to_owned(), "true".to_owned())].into();
    Action::RegisterNode(NodeFacts { labels, ..NodeFacts::plain(id, "spot") })
}

fn mark_down(node: NodeId) -> Action {
    Action::SetNodeStatus { node, status: NodeStatus::Down }
}

fn remove(node: NodeId) -> Action {
    Action::RemoveNode { node, leaving: false }
}

/// Upgrades the workers `spot` and `fixed`. The `changes` happen between the operation's start and its first step.
fn upgrade_after(changes: Vec<Action>) -> Operation {
    let mut world = World::new();
    world.act(disposable_worker(DISPOSABLE)).into_result().unwrap();
    world.act(Action::RegisterNode(NodeFacts::plain(ORDINARY, "fixed"))).into_result().unwrap();

    let plan = Plan::NodeRestart(NodeRestart {
        nodes: vec![name("spot"), name("fixed")],
        sha256: Some("new".into()),
        timeout: Duration::from_mins(5),
        disposable: [(name("spot"), DISPOSABLE)].into(),
        ..NodeRestart::default()
    });
    let author = super::upgrade_at(0).author;
    let upgrade = start::new_operation(&world.state, "upgrade".into(), None, plan, author, world.now);
    world.act(Action::ChangeSettings(upgrade.write(&world.state)));
    for change in changes {
        world.act(change).into_result().unwrap();
    }

    super::drive(&mut world, "upgrade", |world, effect| match effect {
        Effect::Store(action) | Effect::Propose(action) => {
            world.act(*action).into_result().unwrap();
            Ok(Reply::Done)
        }
        Effect::Node(NodeEffect::BinaryStatus(_)) => Ok(Reply::BinaryStatus(BinaryStatus {
            sha256: "new".into(),
            is_settled: true,
            ..Default::default()
        })),
        _ => Ok(Reply::Done),
    })
}

#[test]
fn disposable_worker_is_skipped_if_it_is_down_or_has_left_or_another_has_its_name() {
    for changes in [
        vec![mark_down(DISPOSABLE)],
        vec![mark_down(DISPOSABLE), remove(DISPOSABLE)],
        vec![mark_down(DISPOSABLE), remove(DISPOSABLE), disposable_worker(NodeId(3))],
    ] {
        let upgrade = upgrade_after(changes);
        assert_eq!(upgrade.state_name(), "done", "{}", upgrade.error());
        let Plan::NodeRestart(plan) = upgrade.plan else { unreachable!() };
        assert_eq!(Vec::from_iter(plan.skipped), [name("spot")]);
    }
}

#[test]
fn loss_of_an_ordinary_node_fails_the_upgrade_even_beside_a_disposable_worker() {
    let upgrade = upgrade_after(vec![mark_down(ORDINARY), remove(ORDINARY)]);
    assert_eq!(upgrade.error(), "there is no node \"fixed\": see `nodectl node ls`");
}
