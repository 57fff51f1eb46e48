//! Releases: what there is, the way back, and what differs.

use crate::fixtures::*;
use crate::node::{Node, Step};
use nodectl_proto::v1::*;
use tonic::Status;

fn release(number: u64, state: &str) -> ReleaseView {
    ReleaseView {
        revision: String::new(),
        commit_subject: String::new(),
        stacks: String::new(),
        problem: String::new(),
        warnings: Vec::new(),
        restore_point: None,
        number,
        hash: format!("{number:064x}"),
        image_digest: format!("sha256:{:064x}", 0xabc_0000_0000 + number),
        image_name: format!("shop:1.{number}"),
        created_at_ms: minutes_ago(),
        created_by: "ann".into(),
        changes: vec!["image".into(), format!("set FLAG_{number}")],
        redeployed_by: if state == "serving" { "bob".into() } else { String::new() },
        state: state.into(),
        message: if state == "reverted" { "web.1 exited with 1 three times".into() } else { String::new() },
    }
}

fn started() -> DeployReply {
    DeployReply {
        app: "shop".into(),
        release: 2,
        deployment: 9,
        reused: true,
        notes: vec!["v2 (the previous release)".into()],
        urls: vec!["http://shop.localhost:8080/".into()],
        ..DeployReply::default()
    }
}

#[test]
fn releases_are_listed_newest_first_with_their_state() {
    let node = Node::start();
    let releases = vec![release(4, "reverted"), release(3, "serving"), release(2, "served"), release(1, "")];
    node.scripts.releases.answer(ReleasesReply { app: "shop".into(), releases, environment: None });
    node.run(&["releases", "shop"]).matches("releases", &[]);
    for flag in ["-a", "-n"] {
        assert_eq!(node.run(&["releases", flag, "shop"]).code, Some(0));
    }
    node.write("nodectl.toml", "app = \"shop\"\n");
    node.run(&["releases", "-o", "json"]).matches("releases-json", &[]);
    assert!(node.scripts.releases.requests().iter().all(|requests| requests.app == "shop"));
}

#[test]
fn a_rollback_is_followed_like_a_deploy() {
    let node = Node::start();
    node.scripts.rollback.answer(started());

    let deployment = Deployment { release: 2, ..deployment(DeploymentStatus::Done, Some(3), "") };
    let over = DeploymentProgress {
        deployment: Some(deployment),
        instances: vec![instance(1, 2, ready())],
        over: true,
        index: 50,
        nodes: vec![crate::fixtures::node()],
        ..DeploymentProgress::default()
    };
    node.scripts.watch_deployment.reply(vec![Step::Send(over)]);
    node.run(&["rollback", "-a", "shop"]).matches("rollback", &[]);
    node.run(&["rollback", "v2", "-a", "shop", "--detach", "--force"]).matches("rollback-detached", &[]);

    let requests = node.scripts.rollback.requests();
    assert_eq!((requests[0].release, requests[0].force), (None, false));
    assert_eq!((requests[1].release, requests[1].force), (Some(2), true));
}

#[test]
fn failed_rollback_suggests_a_next_step() {
    let node = Node::start();
    let reason = "app shop has no previous release: choose one from `nodectl releases shop`";
    node.scripts.rollback.fail(Status::failed_precondition(reason));
    node.run(&["rollback", "-a", "shop"]).matches("rollback-nothing", &[]);
    node.run(&["rollback", "shop", "blog"]).matches("rollback-usage", &[]);
}

#[test]
fn two_releases_are_compared_key_by_key() {
    let node = Node::start();
    let change = |key: &str, before: Option<&str>, after: Option<&str>| PlanDifference {
        key: key.into(),
        before: before.map(str::to_owned),
        after: after.map(str::to_owned),
        ..PlanDifference::default()
    };
    let differences = vec![
        PlanDifference {
            before_origin: Some("set common".into()),
            after_origin: Some("config set".into()),
            ..change("env.LOG_LEVEL", Some("…"), Some("…"))
        },
        PlanDifference { after_origin: Some("[env]".into()), ..change("env.NEW", None, Some("…")) },
        change("process.web.count", Some("2"), Some("3")),
        change("process.worker.count", None, Some("1")),
    ];

    node.scripts.compare.answer(CompareReply { app: "shop".into(), from: 3, to: 5, differences });
    node.run(&["plan", "v3", "v5", "-a", "shop"]).matches("plan-releases", &[]);
    node.run(&["plan", "v5", "-a", "shop", "-o", "json"]).matches("plan-releases-json", &[]);

    let requests = node.scripts.compare.requests();
    assert_eq!((requests[0].from, requests[0].to), (Some(3), 5));
    assert_eq!((requests[1].from, requests[1].to), (None, 5));

    node.run(&["plan", "public", "v5"]).matches("plan-releases-usage", &[]);
    assert_eq!(node.scripts.compare.requests().len(), 2);
}
