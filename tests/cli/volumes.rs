//! Volumes: what there is, what one takes, and their end.

use crate::fixtures::*;
use crate::node::Node;
use crate::terminal::Session;
use nodectl_proto::v1::*;
use tonic::Status;

fn volume(slot: u32) -> VolumeView {
    VolumeView {
        record: Some(VolumeRecord {
            app: key(),
            name: "data".into(),
            slot,
            process: "db".into(),
            node_id: NODE_ID.into(),
            created_at_ms: minutes_ago(),
            modified: 7,
            former_apps: Vec::new(),
        }),
        node: "node-1".into(),
        zone: "a".into(),
        node_is_up: true,
        used_by: format!("shop/db.{slot}"),
        path: "/var/lib/db".into(),
        reserved_bytes: Some(20_000_000_000),
        usage: Some(VolumeUsage { bytes: 1_234_567, files: 42 }),
        usage_unknown: String::new(),
        project: String::new(),
        standby_node: String::new(),
        standby_at_ms: None,
    }
}

/// Of an app that is gone, on a node that is away.
fn left() -> VolumeView {
    VolumeView {
        node: "node-2".into(),
        zone: "b".into(),
        node_is_up: false,
        used_by: String::new(),
        path: String::new(),
        reserved_bytes: None,
        usage: None,
        usage_unknown: "node node-2 is down".into(),
        ..volume(2)
    }
}

#[test]
fn volume_ls_shows_node_and_user() {
    let node = Node::start();
    node.scripts.volumes.answer(ListVolumesReply { volumes: vec![volume(1), left()], index: 9 });
    node.run(&["volume", "ls"]).matches("volume-ls", &[]);
    node.run(&["volume", "ls", "shop", "-o", "json"]).matches("volume-ls-json", &[]);
    let apps: Vec<String> =
        node.scripts.volumes.requests().into_iter().map(|requests| requests.app).collect();
    assert_eq!(apps, ["", "shop"]);
}

#[test]
fn volume_ls_reports_an_empty_list() {
    let node = Node::start();
    node.scripts.volumes.answer(ListVolumesReply::default());
    node.run(&["volume", "ls"]).matches("volume-ls-empty", &[]);
}

#[test]
fn volume_inspect_works_when_the_node_is_down() {
    let node = Node::start();
    node.scripts.inspect_volume.answer(InspectVolumesReply { volumes: vec![volume(1), left()] });
    node.run(&["volume", "show", "shop/data"]).matches("volume-inspect", &[]);
    let json = node.run(&["volume", "show", "shop/data", "-o", "json"]).json();
    assert_eq!(json["volumes"][0]["used_bytes"], 1_234_567);
    assert_eq!(json["volumes"][1]["usage_unknown"], "node node-2 is down");
}

#[test]
fn volume_rm_refuses_volumes_in_use() {
    let node = Node::start();
    node.scripts.remove_volume.answer(change(true));
    node.run(&["volume", "rm", "shop/data.2"]).matches("volume-rm", &[]);
    assert_eq!(node.scripts.remove_volume.requests()[0].volume, "shop/data.2");
    let node = Node::start();
    let reason = "volume shop/data.1 is in use by shop/db.1: stop it first, with `nodectl app stop shop`";
    node.scripts.remove_volume.fail(Status::failed_precondition(reason));
    node.run(&["volume", "rm", "shop/data.1"]).matches("volume-rm-in-use", &[]);
}

#[test]
fn app_rm_lists_retained_volumes() {
    let node = Node::start();
    node.scripts.remove.answer(change(true));
    node.scripts.status.fail(Status::not_found("there is no app shop"));
    node.scripts.volumes.answer(ListVolumesReply { volumes: vec![volume(1), left()], index: 9 });
    node.run(&["app", "rm", "shop"]).matches("app-rm-volumes-stay", &[]);
    node.scripts.volumes.answer(ListVolumesReply::default());
    node.run(&["app", "rm", "shop", "--volumes"]);

    let requests: Vec<bool> =
        node.scripts.remove.requests().into_iter().map(|requests| requests.volumes).collect();
    assert_eq!(requests, [false, true]);
}

#[test]
fn deleting_data_at_a_terminal_needs_an_answer_or_yes() {
    let node = Node::start();
    let effects = vec!["Volume shop/data.1 goes to the trash.".to_owned()];
    node.scripts.dry_run.answer(DryRun { effects, fingerprint: "f00d".into(), ..Default::default() });
    node.scripts.remove.answer(change(true));
    node.scripts.remove_volume.answer(change(true));
    let removals = || node.scripts.remove.requests().len() + node.scripts.remove_volume.requests().len();

    for command in [&["volume", "rm", "shop/data"][..], &["app", "rm", "shop", "--volumes", "--detach"]] {
        let before = removals();
        for (keys, code, removed) in [("\n", 1, 0), ("y\n", 0, 1)] {
            let mut session = Session::start(&node, command);
            let question = session.until("[y/N] ");
            assert!(question.contains("Volume shop/data.1 goes to the trash."), "{question}");
            session.press(keys.as_bytes());
            assert_eq!((session.end(), removals() - before), (Some(code), removed));
        }

        let mut session = Session::start(&node, &[command, &["--yes"]].concat());
        assert_eq!((session.end(), removals() - before), (Some(0), 2));
    }

    let methods: Vec<String> = node.scripts.dry_run.requests().into_iter().map(|it| it.method).collect();
    assert_eq!(methods, ["Volumes/Remove", "Volumes/Remove", "Apps/Remove", "Apps/Remove"]);
    assert_eq!(*node.scripts.confirmed_plans.lock().unwrap(), [Some("f00d".to_owned()), None]);
}

#[test]
fn deploy_that_unmounts_a_volume_asks_at_a_terminal() {
    let node = Node::start();
    let finding = Finding { code: "left-volume".into(), subject: "shop/data.1".into(), ..Finding::default() };
    node.scripts.plan.answer(PlanReply {
        findings: vec![finding],
        reports_findings: true,
        ..crate::deploy::plan()
    });
    node.scripts.dry_run.answer(DryRun { fingerprint: "f00d".into(), ..Default::default() });

    let mut session = Session::start(&node, &["deploy", "--image", "shop"]);
    let question = session.until("[y/N] ");
    session.press(b"n\n");

    assert!(question.contains("removes the mount of volume shop/data.1"), "{question}");
    assert_eq!((session.end(), node.scripts.deploy.requests().len()), (Some(1), 0));
}
