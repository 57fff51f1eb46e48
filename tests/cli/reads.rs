//! Read-only commands: status, app ls, why, events, node ls, cluster show.

use crate::fixtures::*;
use crate::golden::{Following, WHILE_AWAY};
use crate::node::{Node, Step};
use nodectl_proto::v1::*;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use tonic::Status;

#[test]
fn status_of_one_app_shows_its_instances() {
    let node = Node::start();
    node.scripts.status.answer(healthy());
    node.run(&["status", "shop"]).matches("status-app", &[]);
    node.run(&["status", "shop", "-o", "json"]).matches("status-app-json", &[]);
    assert_eq!(node.scripts.status.requests()[0].target, "shop");
}

#[test]
fn status_shows_problems_and_next_steps() {
    let node = Node::start();
    node.scripts.status.answer(troubled());
    node.run(&["status", "shop"]).matches("status-trouble", &[]);
}

#[test]
fn status_defaults_to_the_manifest_app() {
    let node = Node::start();
    node.scripts.status.answer(healthy());
    node.run(&["status"]).matches("status-all", &[]);
    node.write("nodectl.toml", "app = \"shop\"\n");

    let run = node.run(&["status"]);
    assert!(
        run.stderr.starts_with("app shop (./nodectl.toml); for all apps: nodectl status -A\n"),
        "{}",
        run.stderr
    );

    node.run(&["status", "-A"]);
    node.run(&["status", "-a", "blog"]);
    let targets: Vec<_> = node.scripts.status.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["", "shop", "", "blog"]);
}

#[test]
fn manifest_without_an_app_name_is_an_error() {
    let node = Node::start();
    node.write("nodectl.toml", "[env]\n");
    node.run(&["logs"]).matches("manifest-without-app", &[]);
    node.write("nodectl.toml", "app = ");
    node.run(&["logs"]).matches("manifest-not-toml", &[]);
}

#[test]
fn empty_lists_print_a_getting_started_hint() {
    let node = Node::start();
    node.scripts.apps.answer(ListAppsReply::default());
    node.scripts.images.answer(ListImagesReply::default());
    node.run(&["app", "ls"]).matches("app-ls-empty", &[]);
    node.run(&["image", "ls"]).matches("image-ls-empty", &[]);
}

#[test]
fn apps_are_listed() {
    let node = Node::start();
    let mut stopped = app(vec![]);
    stopped.app.as_mut().expect("an app").stopped = true;
    stopped.app.as_mut().expect("an app").key = Some(AppKey { tenant: "default".into(), app: "blog".into() });
    stopped.urls = vec!["http://blog.localhost:8080/".into()];
    node.scripts.apps.answer(ListAppsReply {
        apps: vec![stopped, app(vec![instance(1, 3, ready())])],
        index: 42,
        nodes: vec![crate::fixtures::node()],
        ..Default::default()
    });
    node.run(&["app", "ls"]).matches("app-ls", &[]);
    node.run(&["app", "ls", "-o", "json"]).matches("app-ls-json", &[]);
}

#[test]
fn status_watch_reconnects_after_node_restart() {
    let mut node = Node::start();
    node.scripts.status.reply(vec![Step::Send(healthy()), Step::Hold]);
    let watch = Following::start(node.command(&["status", "shop", "--watch", "-o", "json"]), node.dir.path());
    watch.lines(1);
    node.restart();

    for line in watch.lines(2) {
        let state: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!((&state["index"], &state["apps"][0]["app"]), (&42.into(), &"shop".into()));
    }

    drop(watch);
    assert!(node.scripts.status.requests().iter().all(|request| request.follow));
}

#[test]
fn why_prints_the_server_explanation() {
    let node = Node::start();
    let lines =
        vec!["shop/web needs 64 GB of memory".into(), "the largest free is 22.9 GB, on node-1".into()];
    node.scripts.why.answer(WhyReply { lines, ..Default::default() });
    node.run(&["why", "shop/web"]).matches("why", &[]);
    node.run(&["why", "node-1", "-o", "json"]).matches("why-json", &[]);
    assert_eq!(node.scripts.why.requests()[1].target, "node-1");
}

fn batch() -> EventBatch {
    let event = |index, sub, kind: &str, target: &str, message: &str| Event {
        index,
        sub,
        at_ms: FIXED_MS + index,
        kind: kind.into(),
        app: key(),
        instance: Some(31),
        target: target.into(),
        node_id: Some(NODE_ID.into()),
        message: message.into(),
        tenant: None,
    };

    EventBatch {
        events: vec![
            event(40, 0, "deployed", "shop", "v3 of shop:1.4 by root"),
            event(41, 1, "instance-phase", "shop/web.1", "ready on node-1"),
        ],
        index: 41,
        sub: 1,
        gap: false,
    }
}

#[test]
fn events_are_shown_and_resumed_by_index() {
    let node = Node::start();
    node.scripts.events.answer(batch());
    node.run(&["events"]).matches("events", &[]);
    node.run(&["events", "--after", "39", "-o", "json"]).matches("events-json", &[]);
    let request = &node.scripts.events.requests()[1];
    assert_eq!((request.after_index, request.after_sub, request.follow), (39, u32::MAX, false));
}

#[test]
fn event_follow_resumes_from_its_cursor_after_restart() {
    let mut node = Node::start();
    node.scripts.events.reply(vec![Step::Send(batch()), Step::Hold]);
    node.scripts.events.reply(vec![
        Step::Send(EventBatch { gap: true, ..batch() }),
        Step::Fail(Status::failed_precondition("enough")),
    ]);

    let follow = Following::start(node.command(&["events", "-f", "-o", "json"]), node.dir.path());
    follow.lines(2);
    node.restart();

    let run = follow.end();
    run.matches("events-follow", WHILE_AWAY);
    let request = &node.scripts.events.requests()[1];
    assert_eq!((request.after_index, request.after_sub), (41, 1));
}

#[test]
fn node_ls_shows_allocated_resources() {
    let node = Node::start();
    let mut other = node_view();
    let inner = other.node.as_mut().expect("a node");
    inner.name = "node-2".into();
    inner.draining = true;
    inner.cordoned = true;

    let mut down = node_view();
    let inner = down.node.as_mut().expect("a node");
    inner.name = "node-3".into();
    inner.status = NodeStatus::Down as i32;
    node.scripts.nodes.answer(ListNodesReply { nodes: vec![node_view(), other, down] });
    node.run(&["node", "ls"]).matches("node-ls", &[]);
    node.run(&["node", "ls", "-o", "json"]).matches("node-ls-json", &[]);
}

#[test]
fn cluster_status_is_printed() {
    let node = Node::start();
    node.scripts.cluster.answer(ClusterStatusReply {
        awaits_vote: false,
        backups: None,
        unconfirmed: String::new(),
        answered_by: "node-1".into(),
        any_node: None,
        any_zone: None,
        conditions: Vec::new(),
        services: vec![OutsideService {
            kind: "repository".into(),
            name: "shop".into(),
            status: "failing".into(),
            error: "Bad credentials".into(),
            last_success_at_ms: None,
        }],
        cluster_id: NODE_ID.into(),
        term: 2,
        leader: "node-1".into(),
        index: 42,
        nodes: vec![node_view()],
        apps: 1,
        instances: 3,
        instances_ready: 2,
        version: "0.1.0".into(),
    });

    node.run(&["cluster", "show"]).matches("cluster-status", &[]);
    node.run(&["cluster", "show", "-o", "json"]).matches("cluster-status-json", &[]);
    node.run(&["version"]).matches("version-with-node", &[]);
}

#[test]
fn server_errors_are_printed_and_exit_with_1() {
    let node = Node::start();
    for (name, status) in [
        ("refused-not-found", Status::not_found("there is no app \"shop\": `nodectl app ls` lists them")),
        ("refused-internal", Status::internal("index out of range")),
        ("refused-unknown-method", Status::unimplemented("")),
        ("refused-deadline", Status::deadline_exceeded("")),
        ("refused-unavailable", Status::unavailable("no leader: 1 of 3 servers answers")),
        ("refused-lost", Status::unavailable("")),
        ("refused-silent", Status::permission_denied("")),
    ] {
        node.scripts.why.fail(status.clone());
        node.run(&["why", "shop"]);
        let run = node.run(&["why", "shop"]);
        run.matches(name, &[]);
        assert_eq!(run.code, Some(1));
    }
}

#[test]
fn broken_pipe_is_not_an_error() {
    let node = Node::start();
    let lines = (0..20_000).map(|n| format!("line {n}")).collect();
    node.scripts.why.answer(WhyReply { lines, ..Default::default() });

    let mut child = node
        .command(&["why", "shop"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");

    let mut first = String::new();
    BufReader::with_capacity(16, child.stdout.take().expect("piped")).read_line(&mut first).expect("a line");
    assert_eq!(first, "line 0\n");

    let output = child.wait_with_output().expect("it ends");
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]));
}
