//! The model's rules for deploys.

use crate::testing::{World, key};
use nodectl_model::app::DeploymentStatus;
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::state::ClusterState;
use std::sync::Arc;

fn release(state: &ClusterState) -> (Option<u64>, Option<u64>) {
    let app = state.app(&key("shop")).expect("deployed");
    (app.target.map(|n| n.0), app.serving.map(|n| n.0))
}

fn act(world: &mut World, action: Action) -> Result<Reply, Rejection> {
    let command = nodectl_model::command::Command::new(world.now, "test", action);
    let index = world.state.index + 1;
    world.state.apply(index, &command).0.into_result()
}

fn back(world: &mut World, number: u64, force: bool) -> Result<Reply, Rejection> {
    act(world, Action::Rollback { app: key("shop"), release: ReleaseNumber(number), force })
}

/// Creates a release without instances, and ends its deployment with `status`.
fn deployed(world: &mut World, image: u64, status: DeploymentStatus) {
    let image = nodectl_model::ids::Digest::new(&format!("sha256:{image:064x}")).expect("a digest");
    let action = Action::Deploy {
        app: key("shop"),
        hash: image.to_string(),
        image,
        image_name: "shop".into(),
        spec: Arc::default(),
        force: false,
        reset_scale: false,
        reads: Default::default(),
    };

    act(world, action).expect("deploys");
    end(world, status);
}

fn end(world: &mut World, status: DeploymentStatus) {
    let deployment = world.state.app(&key("shop")).and_then(|app| app.deployment).expect("one runs");
    let kind = nodectl_model::command::ChangeKind::EndDeployment {
        app: key("shop"),
        deployment,
        status,
        message: "".into(),
    };
    let changes = vec![nodectl_model::command::Change { expects: Vec::new(), kind }];
    act(world, Action::Apply { term: 1, changes }).expect("ends");
}

#[test]
fn rollback_deploys_an_existing_release() {
    let mut world = World::new();
    deployed(&mut world, 1, DeploymentStatus::Done);
    assert_eq!(world.state.served_before(&key("shop")), None);

    deployed(&mut world, 2, DeploymentStatus::Done);
    deployed(&mut world, 3, DeploymentStatus::Reverted);
    assert_eq!(release(&world.state), (Some(2), Some(2)));
    assert_eq!(world.state.served_before(&key("shop")), Some(ReleaseNumber(1)));

    let reply = back(&mut world, 1, false).expect("v1 is kept");
    assert!(matches!(reply, Reply::Deployed { release: ReleaseNumber(1), reused: true, .. }), "{reply:?}");
    assert_eq!(release(&world.state), (Some(1), Some(2)));

    let refused = back(&mut world, 2, false).expect_err("one runs").to_string();
    assert!(refused.contains("being deployed already (v1)"), "{refused}");
    end(&mut world, DeploymentStatus::Done);
    assert_eq!(release(&world.state), (Some(1), Some(1)));

    // A second rollback would return to v2.
    assert_eq!(world.state.served_before(&key("shop")), Some(ReleaseNumber(2)));
    assert!(matches!(back(&mut world, 9, false), Err(Rejection::NotFound(_))));
    assert_eq!(world.state.releases_of(&key("shop")).count(), 3, "no number is made");
}

#[test]
fn rollback_from_failed_release_targets_the_serving_release() {
    let mut world = World::new();
    deployed(&mut world, 1, DeploymentStatus::Done);
    deployed(&mut world, 2, DeploymentStatus::Done);
    deployed(&mut world, 3, DeploymentStatus::Failed);
    assert_eq!(release(&world.state), (Some(3), Some(2)), "held");
    assert_eq!(world.state.served_before(&key("shop")), Some(ReleaseNumber(2)));

    back(&mut world, 2, false).expect("what serves takes the place of what failed");
    end(&mut world, DeploymentStatus::Done);
    assert_eq!(release(&world.state), (Some(2), Some(2)));
    assert_eq!(world.state.served_before(&key("shop")), Some(ReleaseNumber(1)));
}

#[test]
fn forced_rollback_supersedes_the_running_deployment() {
    let mut world = World::new();
    deployed(&mut world, 1, DeploymentStatus::Done);
    deployed(&mut world, 2, DeploymentStatus::Done);
    back(&mut world, 1, false).expect("rolls back");
    back(&mut world, 2, true).expect("and forward");

    let running: Vec<u64> = world
        .state
        .deployments_of(&key("shop"))
        .filter(|deployment| !deployment.status.is_over())
        .map(|deployment| deployment.release.0)
        .collect();
    assert_eq!(running, [2]);
}
