//! Listing, comparing and rolling back releases.

use crate::tests::World;
use nodectl_proto::v1;
use tonic::Code;

const PORT: &str = "[process.web]\nport = 80\n";

fn back(release: Option<u64>) -> v1::RollbackRequest {
    v1::RollbackRequest { app: "shop".into(), release, ..Default::default() }
}

async fn states(world: &World) -> Vec<(u64, String)> {
    let request = v1::AppRequest { app: "shop".into(), ..Default::default() };
    let reply = world.apps().releases(request).await.expect("lists").into_inner();
    reply.releases.into_iter().map(|release| (release.number, release.state)).collect()
}

/// Runs a few controller rounds in which instances become ready at once. A canary stays in progress.
fn go_on(world: &World) {
    for _ in 0..5 {
        world.plan();
        world.all_ready();
    }
}

#[tokio::test]
async fn canary_can_be_reweighted_paused_and_promoted() {
    let world = World::new().await;
    world.deployed(&format!("app = \"shop\"\n{PORT}")).await;
    world.deploy(&format!("app = \"shop\"\n{PORT}[deploy]\nstrategy = \"canary\"\n")).await.expect("deploys");
    go_on(&world);
    let split =
        || world.store.state().apps.values().next().and_then(|app| app.split.clone()).expect("on trial");
    let live = || split().live.into_iter().map(|(release, weight)| (release.0, weight)).collect::<Vec<_>>();
    assert_eq!(live(), [(1, 95), (2, 5)]);
    let request = || v1::AppRequest { app: "shop".into(), ..Default::default() };
    let weights = |weights: &[(u64, u32)]| v1::TrafficRequest {
        app: "shop".into(),
        weights: weights.iter().copied().collect(),
        ..Default::default()
    };
    assert!(world.apps().set_traffic(weights(&[(1, 70), (2, 30)])).await.expect("more").into_inner().changed);
    go_on(&world);
    assert_eq!(live(), [(1, 70), (2, 30)]);
    let refused = world.apps().set_traffic(weights(&[(1, 0)])).await.expect_err("nobody answers");
    assert_eq!(refused.code(), Code::InvalidArgument);
    let refused = world.apps().set_traffic(weights(&[(1, 1), (9, 1)])).await.expect_err("not on trial");
    assert!(refused.message().contains("v1=80 v2=20"), "{refused}");

    for changed in [true, false] {
        assert_eq!(world.apps().pause(request()).await.expect("holds").into_inner().changed, changed);
    }
    assert!(world.apps().resume(request()).await.expect("goes on").into_inner().changed);
    assert!(world.apps().promote(request()).await.expect("promotes").into_inner().changed);
    world.settle();
    assert_eq!(states(&world).await, [is(2, "serving"), is(1, "served")]);
    let refused = world.apps().promote(request()).await.expect_err("nothing is deployed");
    assert_eq!(refused.code(), Code::FailedPrecondition);

    // A permanent split, outside a deployment.
    assert!(world.apps().set_traffic(weights(&[(1, 1), (2, 1)])).await.expect("splits").into_inner().changed);
    go_on(&world);
    assert_eq!(states(&world).await, [is(2, "serving"), is(1, "serving")]);
    let refused = world.apps().set_traffic(weights(&[(1, 1), (9, 1)])).await.expect_err("there is none");
    assert_eq!(refused.code(), Code::NotFound);
}

fn is(number: u64, state: &str) -> (u64, String) {
    (number, state.to_owned())
}

#[tokio::test]
async fn rollback_reuses_the_previously_serving_release() {
    let world = World::new().await;
    world.deployed(&format!("app = \"shop\"\n{PORT}")).await;
    let only = world.apps().rollback(back(None)).await.expect_err("nothing before");
    assert_eq!(
        (only.code(), only.message()),
        (Code::FailedPrecondition, "app shop has no previous release: it has only this release")
    );

    world.deployed(&format!("app = \"shop\"\n[env]\nA = \"hush\"\n{PORT}")).await;
    assert_eq!(states(&world).await, [is(2, "serving"), is(1, "served")]);

    let reply = world.apps().rollback(back(None)).await.expect("rolls back").into_inner();
    assert_eq!((reply.release, reply.reused), (1, true));
    assert_eq!(reply.notes, ["v1 (the previous release)"]);
    assert_eq!(states(&world).await, [is(2, "serving"), is(1, "deploying")]);

    world.settle();
    assert_eq!(states(&world).await, [is(2, "served"), is(1, "serving")]);

    let same = world.apps().rollback(back(Some(1))).await.expect_err("it serves");
    assert!(same.message().starts_with("v1 is already the current release"), "{same}");
    let none = world.apps().rollback(back(Some(7))).await.expect_err("no such");
    assert_eq!(none.code(), Code::NotFound);
    assert!(none.message().contains("v1 to v2 are available"), "{none}");
}

#[tokio::test]
async fn rollback_from_failed_release_targets_the_serving_release() {
    let world = World::new().await;
    world.deployed(&format!("app = \"shop\"\n{PORT}")).await;
    world.deployed(&format!("app = \"shop\"\n[env]\nA = \"1\"\n{PORT}")).await;
    world.deploy(&format!("app = \"shop\"\n[env]\nA = \"2\"\n{PORT}")).await.expect("deploys");
    world.fail("shop");

    for release in [None, Some(2)] {
        let reply = world.apps().rollback(back(release)).await.expect("the way back").into_inner();
        assert_eq!((reply.release, reply.reused), (2, true));
        let actual: &[&str] = if release.is_none() { &["v2 (the current release)"] } else { &[] };
        assert_eq!(reply.notes, actual);
        world.settle();
        assert_eq!(states(&world).await, [is(3, "failed"), is(2, "serving"), is(1, "served")]);
        world.deploy(&format!("app = \"shop\"\n[env]\nA = \"2\"\n{PORT}")).await.expect("deploys");
        world.fail("shop");
    }
}

#[tokio::test]
async fn release_diff_lists_changed_keys_and_hides_env_values() {
    let world = World::new().await;
    world.deployed(&format!("app = \"shop\"\n{PORT}")).await;
    world.deployed(&format!("app = \"shop\"\n[env]\nA = \"hush\"\n{PORT}count = 2\n")).await;

    let compare = |from, to| v1::CompareRequest { app: "shop".into(), from, to, ..Default::default() };
    let reply = world.apps().compare(compare(Some(1), 2)).await.expect("compares").into_inner();
    assert!(!format!("{reply:?}").contains("hush"), "{reply:?}");

    let actual: Vec<_> =
        reply.differences.iter().map(|d| (d.key.as_str(), d.before.as_deref(), d.after.as_deref())).collect();
    assert_eq!(actual, [("env.A", None, Some("…")), ("process.web.count", Some("1"), Some("2"))]);

    // Compare with the serving release, which reverses the direction.
    let reply = world.apps().compare(compare(None, 1)).await.expect("compares").into_inner();
    assert_eq!((reply.from, reply.to, reply.differences.len()), (2, 1, 2));
}
