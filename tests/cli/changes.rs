//! Commands that make one change: scale, restart, stop, start, abort, app rm, node cordon and drain.

use crate::fixtures::{change, healthy};
use crate::node::{Node, Step};
use nodectl_proto::v1::SetNodeModeReply;

#[test]
fn scale_sends_process_counts() {
    let node = Node::start();
    node.scripts.scale.answer(change(true));
    node.run(&["scale", "web=5", "worker=2", "-a", "shop"]).matches("scale", &[]);
    node.run(&["scale", "web=5", "-a", "shop", "-o", "json"]).matches("scale-json", &[]);

    let request = &node.scripts.scale.requests()[0];
    assert_eq!(request.app, "shop");
    assert_eq!(
        request.counts.iter().map(|(p, c)| (p.as_str(), *c)).collect::<Vec<_>>(),
        [("web", 5), ("worker", 2)]
    );
}

#[test]
fn scale_defaults_to_the_manifest_app() {
    let node = Node::start();
    node.write("nodectl.toml", "app = \"shop\"\n");
    node.scripts.scale.answer(change(false));
    node.run(&["scale", "web=5"]).matches("scale-manifest", &[]);
}

#[test]
fn restart_stop_start_and_abort_report_their_results() {
    let node = Node::start();
    let scripts = &node.scripts;
    for script in [&scripts.stop, &scripts.start, &scripts.cancel] {
        script.answer(change(true));
        script.answer(change(false));
    }

    scripts.restart.answer(change(true));
    node.run(&["restart", "shop/web.2"]).matches("restart", &[]);
    node.run(&["restart", "shop", "-o", "json"]).matches("restart-json", &[]);

    for (noun, verb) in [("app", "stop"), ("app", "start"), ("rollout", "abort")] {
        node.run(&[noun, verb, "shop"]).matches(verb, &[]);
        node.run(&[noun, verb, "-a", "shop"]).matches(&format!("{verb}-already"), &[]);
        let json = node.run(&[noun, verb, "shop", "-o", "json"]).json();
        assert_eq!(json, serde_json::json!({ "target": "shop", "changed": false, "index": 43 }), "{verb}");
    }
    assert_eq!(scripts.restart.requests()[0].target, "shop/web.2");
}

#[test]
fn a_rollout_is_promoted_paused_and_resumed() {
    let node = Node::start();
    let scripts = &node.scripts;
    for (verb, script) in
        [("promote", &scripts.promote), ("pause", &scripts.pause), ("resume", &scripts.resume)]
    {
        script.answer(change(true));
        script.answer(change(false));
        node.run(&["rollout", verb, "shop"]).matches(verb, &[]);
        node.run(&["rollout", verb, "-a", "shop"]).matches(&format!("{verb}-already"), &[]);
        let json = node.run(&["rollout", verb, "shop", "-o", "json"]).json();
        assert_eq!(json, serde_json::json!({ "target": "shop", "changed": false, "index": 43 }), "{verb}");
        assert_eq!(node.run(&["rollout", verb, "shop/web"]).code, Some(2), "{verb}");
    }
}

#[test]
fn traffic_sets_and_shows_release_weights() {
    let node = Node::start();
    node.scripts.traffic.answer(change(true));
    node.run(&["rollout", "traffic", "v2=90", "v3=10", "-a", "shop"]).matches("traffic", &[]);
    let json = node.run(&["rollout", "traffic", "v3=100", "-a", "shop", "-o", "json"]).json();
    assert_eq!(json, serde_json::json!({ "target": "shop", "changed": true, "index": 43 }));
    let weights = |n: usize| node.scripts.traffic.requests()[n].weights.clone();
    assert_eq!((weights(0), weights(1)), ([(2, 90), (3, 10)].into(), [(3, 100)].into()));
    node.run(&["rollout", "traffic", "v2=90", "v2=10", "-a", "shop"]).matches("traffic-twice", &[]);

    let mut status = healthy();
    status.apps[0].instances[1].release = 2;
    let app = status.apps[0].app.as_mut().expect("an app");
    let (wanted, live) = ([(2, 70), (3, 30)].into(), [(2, 90), (3, 10)].into());
    app.split = Some(nodectl_proto::v1::Split { wanted, live, since_ms: None });
    node.scripts.status.answer(status);
    node.run(&["rollout", "traffic", "-a", "shop"]).matches("traffic-split", &[]);
    node.run(&["rollout", "traffic", "-a", "shop", "-o", "json"]).matches("traffic-split-json", &[]);
    let node = Node::start();
    node.scripts.status.answer(healthy());
    node.run(&["rollout", "traffic", "-a", "shop"]).matches("traffic-one", &[]);
}

#[test]
fn app_rm_requires_an_explicit_name() {
    let node = Node::start();
    node.write("nodectl.toml", "app = \"shop\"\n");
    node.scripts.remove.answer(change(true));
    node.scripts.status.fail(tonic::Status::not_found("there is no app shop"));
    assert_eq!(node.run(&["app", "rm"]).code, Some(2));
    node.run(&["app", "rm", "shop"]).matches("app-rm", &[]);
    node.run(&["app", "rm", "shop", "-o", "json"]).matches("app-rm-json", &[]);
    node.run(&["app", "rm", "shop", "--detach"]).matches("app-rm-detached", &[]);
    assert_eq!(node.scripts.status.requests().len(), 2, "only what waits asks");
}

#[test]
fn app_rm_waits_until_the_app_is_gone() {
    let node = Node::start();
    node.scripts.remove.answer(change(true));
    let mut leaving = healthy();
    leaving.apps[0].app.as_mut().expect("an app").removing = true;
    let gone = tonic::Status::not_found("there is no app shop");

    // A node that stops in between is waited for; what it says of the app then is the end.
    node.scripts
        .status
        .reply(vec![Step::Send(leaving.clone()), Step::Fail(tonic::Status::unavailable("stopping"))]);
    node.scripts.status.reply(vec![Step::Send(leaving), Step::Fail(gone)]);

    let run = node.run(&["app", "rm", "shop"]);
    assert_eq!((run.code, run.stdout.as_str()), (Some(0), "removed shop\n"), "{}", run.stderr);
    assert_eq!(node.scripts.status.requests().len(), 2);

    // An app of that name that is not leaving is another one.
    let other = Node::start();
    other.scripts.remove.answer(change(true));
    other.scripts.status.answer(healthy());
    assert_eq!(other.run(&["app", "rm", "shop"]).stdout, "removed shop\n");
}

#[test]
fn cordon_drain_and_uncordon_set_the_node_mode() {
    let node = Node::start();
    node.scripts.mode.answer(SetNodeModeReply { changed: true, ..Default::default() });
    for verb in ["cordon", "drain", "uncordon"] {
        node.run(&["node", verb, "node-1"]).matches(&format!("node-{verb}"), &[]);
    }
    node.run(&["node", "drain", "node-1", "-o", "json"]).matches("node-drain-json", &[]);
    let modes: Vec<_> = node.scripts.mode.requests().iter().map(|m| (m.cordoned, m.draining)).collect();
    let drain = (Some(true), Some(true));
    assert_eq!(modes, [(Some(true), None), drain, (Some(false), Some(false)), drain]);
}

#[test]
fn drain_reports_instances_that_cannot_move() {
    let node = Node::start();
    let sentence = "db/main.1 can't move off node-1 and stays there: its data is on one node";
    node.scripts.mode.answer(SetNodeModeReply {
        changed: true,
        staying: vec![sentence.into()],
        warnings: Vec::new(),
    });
    node.run(&["node", "drain", "node-1"]).matches("node-drain-staying", &[]);
    node.run(&["node", "drain", "node-1", "--deadline", "10m"]).matches("node-drain-deadline", &[]);
}

#[test]
fn interrupted_backup_leaves_no_partial_file_and_keeps_the_old_one() {
    let node = Node::start();
    let key = nodectl_proto::backup::RecoveryKey::generate();
    let header = nodectl_proto::v1::BackupHeader { nodes: 3, apps: 1, index: 42, ..Default::default() };
    let whole =
        nodectl_proto::backup::write(Vec::new(), key.recipient(), header, &Default::default(), |_| Ok(()));
    let (first, second) = {
        let whole = whole.expect("a Vec takes it");
        let (first, second) = whole.split_at(40);
        (first.to_vec(), second.to_vec())
    };

    let piece =
        |data: &[u8]| Step::Send(nodectl_proto::v1::BackupPiece { data: data.to_vec().into(), report: None });
    node.scripts.backup.reply(vec![piece(&first), Step::Fail(tonic::Status::unavailable("it went away"))]);
    node.scripts.backup.reply(vec![piece(&first), piece(&second)]);
    node.run(&["backups", "export", "all"]).matches("backup-broken", &[]);
    assert!(
        std::fs::read_dir(node.dir.path())
            .expect("a folder")
            .flatten()
            .all(|entry| { !entry.file_name().to_string_lossy().contains("all") })
    );

    node.write("all", "from before");
    node.run(&["backups", "export", "all"]).matches("backup-there", &[]);
    assert_eq!(std::fs::read_to_string(node.dir.path().join("all")).expect("it is there"), "from before");

    node.run(&["backups", "export", "all", "--force"]).matches("backup", &[]);
    let json = node.run(&["backups", "export", "all", "--force", "-o", "json"]).json();
    assert_eq!((&json["index"], &json["size_bytes"]), (&42.into(), &(40 + second.len()).into()));
}
