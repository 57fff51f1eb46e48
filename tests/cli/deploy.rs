//! Deploys: what is found and sent, and how a rollout ends.

use crate::fixtures::*;
use crate::golden::Run;
use crate::node::{Node, Step, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nodectl_proto::v1::*;
use std::process::Stdio;
use tonic::Status;

fn reply() -> DeployReply {
    DeployReply {
        app: "shop".into(),
        release: 3,
        deployment: 9,
        reused: false,
        notes: vec!["port 8080 (the image exposes it)".into(), "memory 256 MB (default)".into()],
        urls: vec!["http://shop.localhost:8080/".into()],
        ..DeployReply::default()
    }
}

/// The node's plan for that deploy.
pub fn plan() -> PlanReply {
    let change = |key: &str, before: Option<&str>, after: Option<&str>| PlanDifference {
        key: key.into(),
        before: before.map(Into::into),
        after: after.map(Into::into),
        ..PlanDifference::default()
    };

    let level = change("env.LOG_LEVEL", Some("…"), Some("…"));
    PlanReply {
        supports_overrides: true,
        app: "shop".into(),
        release: 3,
        compared_with: Some(2),
        differences: vec![
            change("image", Some("sha256:1"), Some("sha256:2")),
            PlanDifference {
                before_origin: Some("set common".into()),
                after_origin: Some("[env]".into()),
                ..level
            },
        ],
        notes: reply().notes,
        settles: true,
        ..PlanReply::default()
    }
}

fn progress(
    status: DeploymentStatus,
    previous: Option<u64>,
    message: &str,
    instances: Vec<Instance>,
) -> Step<DeploymentProgress> {
    let over = status != DeploymentStatus::Running;
    Step::Send(DeploymentProgress {
        nodes: vec![crate::fixtures::node()],
        deployment: Some(deployment(status, previous, message)),
        instances,
        waiting_for: if over { String::new() } else { "shop/web.1 to become ready".into() },
        over,
        index: 42,
        watch_interrupted_by: None,
        is_finding_port: false,
        command_output: Vec::new(),
        file_conflicts: Vec::new(),
        restore_point_warning: String::new(),
    })
}

fn running() -> Step<DeploymentProgress> {
    let instances = vec![instance(1, 2, ready()), instance(1, 3, starting())];
    progress(DeploymentStatus::Running, Some(2), "", instances)
}

fn done() -> Step<DeploymentProgress> {
    progress(DeploymentStatus::Done, Some(2), "", vec![instance(1, 3, ready())])
}

/// A node that takes a deploy and plays its rollout.
fn node(rollout: Vec<Step<DeploymentProgress>>) -> Node {
    let node = Node::start();
    node.scripts.plan.answer(plan());
    node.scripts.deploy.answer(reply());
    node.scripts.watch_deployment.reply(rollout);
    node
}

fn source(node: &Node) -> deploy_request::Source {
    node.scripts.deploy.only_request().source.expect("a source")
}

#[test]
fn image_deploy_follows_the_rollout_to_completion() {
    let node = node(vec![running(), done()]);
    node.run(&["deploy", "--image", "shop:1.4", "--port", "8080", "--force"]).matches("deploy-image", &[]);
    let request = node.scripts.deploy.only_request();
    assert!(request.force && !request.reset_scale);
    let image = ImageSource { image: "shop:1.4".into(), app: String::new(), port: Some(8080) };
    assert_eq!(request.source, Some(deploy_request::Source::Image(image)));
}

#[test]
fn json_output_has_one_line_per_step_and_ends_with_the_result() {
    let node = node(vec![running(), done()]);
    let run = node.run(&["deploy", "--image", "shop:1.4", "--name", "shop", "-o", "json"]);
    run.matches("deploy-json", &[]);
    let types: Vec<_> = run.json_lines().iter().map(|line| line["type"].clone()).collect();
    assert_eq!(types, ["plan", "started", "progress", "result"]);
}

#[test]
fn deploy_prints_tcp_service_addresses() {
    let node = Node::start();
    node.scripts.plan.answer(plan());
    let inside = ["db.internal:5432", "db.internal:6432"].map(str::to_owned).into();
    node.scripts.deploy.answer(DeployReply { urls: Vec::new(), inside, ..reply() });
    node.scripts.watch_deployment.reply(vec![done()]);
    node.run(&["deploy", "--image", "shop:1.4"]).matches("deploy-tcp", &[]);
}

#[test]
fn manifest_is_sent_verbatim() {
    let node = node(vec![done()]);
    let text = "app = \"shop\"\nimage = \"shop:1.4\"\nunknown = 1\n";
    node.write("nodectl.toml", text);
    node.run(&["deploy", "--reset-scale"]).matches("deploy-manifest", &[]);
    let manifest = ManifestSource { file_name: "nodectl.toml".into(), text: text.into() };
    assert_eq!(source(&node), deploy_request::Source::Manifest(manifest));
}

#[test]
fn manifest_error_from_the_server_is_shown_verbatim() {
    let node = Node::start();
    node.write("x/nodectl.toml", "app = \"shop\"\nimgae = \"shop:1.4\"\n");
    let message =
        "x/nodectl.toml:2: unknown key \"imgae\", did you mean \"image\"?\nx/nodectl.toml:1: second";
    node.scripts.plan.fail(Status::invalid_argument(message));
    node.run(&["deploy", "-f", "x/nodectl.toml"]).matches("deploy-bad-manifest", &[]);
    assert!(node.scripts.deploy.requests().is_empty());
}

#[test]
fn static_site_directory_is_built_and_deployed() {
    let node = node(vec![done()]);
    node.write("My Site/index.html", "<h1>hi</h1>");
    node.write("My Site/.env", "SECRET=1");
    node.scripts.build.answer(loaded());
    node.run(&["deploy", "My Site"]).matches("deploy-site", &[]);
    let sent = node.scripts.build.only_request();
    assert_eq!(sent.name, "my-site");

    let mut archive = tar::Archive::new(sent.data.as_slice());
    let entries = archive.entries().expect("a tar").map(|entry| {
        let entry = entry.expect("an entry");
        let header = entry.header();
        (
            entry.path().expect("a path").display().to_string(),
            header.mtime().expect("a time"),
            header.uid().expect("an id"),
        )
    });
    assert_eq!(entries.collect::<Vec<_>>(), [("index.html".to_owned(), 0, 0)]);

    let image = ImageSource { image: loaded_image().digest, app: "my-site".into(), port: None };
    assert_eq!(source(&node), deploy_request::Source::Image(image));
}

#[test]
fn static_manifest_deploys_the_image_just_built() {
    let node = node(vec![done()]);
    let text = "app = \"shop\"\n[build]\nstatic = \"public\"\n";
    node.write("x/nodectl.toml", text);
    node.run(&["deploy", "x"]).matches("deploy-static-missing", &[]);
    node.write("x/public/index.html", "hi");
    node.scripts.build.answer(loaded());
    let run = node.run(&["deploy", "x"]);
    assert_eq!(run.code, Some(0), "{}", run.stderr);

    let request = node.scripts.deploy.only_request();
    assert_eq!(request.image_override, Some(loaded_image().digest));
    let manifest = ManifestSource { file_name: "x/nodectl.toml".into(), text: text.into() };
    assert_eq!(request.source, Some(deploy_request::Source::Manifest(manifest)));
}

#[test]
fn failed_rollout_shows_serving_release_and_log_tail() {
    let reason = "shop/web.1 exited with status 3 four times";
    let failed = progress(
        DeploymentStatus::Failed,
        Some(2),
        reason,
        vec![instance(1, 2, ready()), instance(1, 3, crashed())],
    );

    let node = node(vec![running(), failed]);
    node.run(&["deploy", "--image", "shop:1.4"]).matches("deploy-failed", &[]);
    node.scripts.watch_deployment.requests.lock().expect("no panic").clear();
    node.run(&["deploy", "--image", "shop:1.4", "-o", "json"]).matches("deploy-failed-json", &[]);
}

#[test]
fn release_that_was_stopped_before_the_first_progress_is_not_called_untouched() {
    let first = progress(DeploymentStatus::Running, Some(2), "", vec![instance(1, 3, starting())]);
    let replacement = Instance { created_at_ms: minutes_ago() + 60_000, ..instance(1, 2, ready()) };
    let last = progress(DeploymentStatus::Reverted, Some(2), "web.1 exited", vec![replacement]);

    let run = node(vec![first, last]).run(&["deploy", "--image", "shop:1.4"]);
    assert!(run.stderr.contains("error: failed, v2 is serving: web.1 exited"), "{}", run.stderr);
}

#[test]
fn release_that_lost_one_slot_before_the_first_progress_is_not_called_untouched() {
    let survivor = instance(2, 2, ready());
    let first =
        progress(DeploymentStatus::Running, Some(2), "", vec![instance(1, 3, starting()), survivor.clone()]);
    let last = progress(DeploymentStatus::Reverted, Some(2), "web.1 exited", vec![survivor]);

    let run = node(vec![first, last]).run(&["deploy", "--image", "shop:1.4"]);
    assert!(run.stderr.contains("error: failed, v2 is serving: web.1 exited"), "{}", run.stderr);
}

#[test]
fn failed_reverted_and_cancelled_rollouts_exit_with_1() {
    for (name, status, previous, message) in [
        ("deploy-first-failed", DeploymentStatus::Failed, None, "no instance became ready within 5 min"),
        ("deploy-reverted", DeploymentStatus::Reverted, Some(2), "2 of 3 instances failed their check"),
        ("deploy-cancelled", DeploymentStatus::Cancelled, Some(2), "by root"),
        ("deploy-superseded", DeploymentStatus::Cancelled, Some(2), "superseded by v4"),
    ] {
        let old = previous.map(|previous| instance(1, previous, ready()));
        let node = node(vec![progress(status, previous, message, old.into_iter().collect())]);
        let run = node.run(&["deploy", "--image", "shop:1.4"]);
        run.matches(name, &[]);
        assert_eq!(run.code, Some(1));
    }
}

#[test]
fn revert_after_old_instances_stopped_reports_serving() {
    let old = |ids: &[u32]| ids.iter().map(|slot| instance(*slot, 2, ready())).collect();
    let running = progress(DeploymentStatus::Running, Some(2), "", old(&[1, 2]));
    let reverted = progress(DeploymentStatus::Reverted, Some(2), "web.2 crashed", old(&[1]));
    let run = node(vec![running, reverted]).run(&["deploy", "--image", "shop:1.4"]);
    assert!(run.stderr.contains("error: failed, v2 is serving: web.2 crashed"), "{}", run.stderr);
}

#[test]
fn unschedulable_deploy_requires_confirmation() {
    let node = node(vec![done()]);
    let unplaced = vec!["2 of shop/web can't be placed: needs 3 GB of memory".to_owned()];
    node.scripts.plan.answer(PlanReply { unplaced, ..plan() });
    // The first answer is another one's.
    node.run(&["plan", "--image", "shop:1.4"]);
    node.run(&["deploy", "--image", "shop:1.4"]).matches("deploy-no-place", &[]);
    assert!(node.scripts.deploy.requests().is_empty());
    let run = node.run(&["deploy", "--image", "shop:1.4", "--yes"]);
    assert_eq!((run.code, node.scripts.deploy.requests().len()), (Some(0), 1), "{}", run.stderr);
}

#[test]
fn rollout_stages_are_printed_as_they_start() {
    let at = |stage: Stage, instances: Vec<Instance>| {
        let Step::Send(mut step) = progress(DeploymentStatus::Running, Some(2), "", instances) else {
            unreachable!("it sends")
        };
        let deployment = step.deployment.as_mut().expect("there");
        deployment.stage = stage as i32;
        deployment.command = (stage == Stage::Preparing).then_some(1);
        Step::Send(step)
    };

    let command = |observed| Instance { process: "release".into(), ..instance(1, 3, observed) };
    let ran = Observed {
        attempt: 1,
        phase: Phase::Stopped as i32,
        last_exit: Some(Exit { exit: Some(exit::Exit::Code(0)), stated_reasons: None }),
        ..Observed::default()
    };
    let rollout = vec![
        at(Stage::Preparing, vec![command(starting())]),
        at(Stage::Preparing, vec![command(ran)]),
        at(Stage::Trial, vec![instance(1, 2, ready()), instance(1, 3, starting())]),
        done(),
    ];
    node(rollout).run(&["deploy", "--image", "shop:1.4"]).matches("deploy-stages", &[]);
}

#[test]
fn detach_returns_without_watching() {
    let node = node(vec![Step::Hold]);
    node.run(&["deploy", "--image", "shop:1.4", "--detach"]).matches("deploy-detached", &[]);
    node.run(&["deploy", "--image", "shop:1.4", "--detach", "-o", "json"])
        .matches("deploy-detached-json", &[]);
    assert!(node.scripts.watch_deployment.requests().is_empty());
}

#[test]
fn ctrl_c_leaves_the_rollout_running_and_prints_how_to_resume() {
    let node = node(vec![running(), Step::Hold]);
    let mut command = node.command(&["deploy", "--image", "shop:1.4"]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    eventually("the watch", || (!node.scripts.watch_deployment.requests().is_empty()).then_some(()));
    kill(Pid::from_raw(child.id() as i32), Signal::SIGINT).expect("signalled");
    let run = Run::of_child(&command, child);
    run.matches("deploy-interrupted", &[]);
    assert!(node.scripts.cancel.requests().is_empty());
}

#[test]
fn rollout_watch_survives_node_restart() {
    let mut node = node(vec![running(), Step::Hold]);
    node.scripts.watch_deployment.reply(vec![done()]);

    let mut command = node.command(&["deploy", "--image", "shop:1.4"]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    eventually("the watch", || (!node.scripts.watch_deployment.requests().is_empty()).then_some(()));
    node.restart();

    let run = Run::of_child(&command, child);
    assert_eq!(run.code, Some(0), "{}", run.stderr);
    assert!(run.stdout.contains("v3 serves"), "{}", run.stdout);
    assert_eq!(node.scripts.deploy.requests().len(), 1, "deployed once");
}

#[test]
fn deploy_prints_three_notes_and_every_warning_unless_it_is_verbose() {
    let texts = ["deploy: rolling", "web: count 1", "web: cpu 100m", "web: port 8080", "it may be slow"];
    let finding = |text: &str| Finding { code: "defaults".into(), text: text.into(), ..Finding::default() };
    let mut findings = texts.map(finding).to_vec();
    findings[4].set_level(FindingLevel::Warning);
    let mut notes = texts.map(str::to_owned).to_vec();
    notes[4].insert_str(0, "warning: ");

    let hint = "`--verbose` shows the other notes";
    let short = format!("web: cpu 100m\nweb: port 8080\n{hint}\nwarning: it may be slow\n");
    for (flags, expected) in [(&[][..], short), (&["--verbose"], notes.join("\n"))] {
        let node = Node::start();
        let plan =
            PlanReply { findings: findings.clone(), notes: notes.clone(), reports_findings: true, ..plan() };
        node.scripts.plan.answer(plan);
        node.scripts.deploy.answer(DeployReply { notes: notes.clone(), ..reply() });

        let run = node.run(&[&["deploy", "--image", "shop:1.4", "--detach"], flags].concat());

        assert!(run.stderr.starts_with(&expected), "{}", run.stderr);
    }
}

#[test]
fn app_flag_overrides_the_manifest() {
    let node = node(vec![done()]);
    node.write("nodectl.toml", "app = \"shop\"\nimage = \"shop:1.4\"\n");

    let run = node.run(&["deploy", "-a", "other"]);

    assert!(run.stderr.contains("app other instead of the manifest's shop"), "{}", run.stderr);
    let text = "app = \"other\"\nimage = \"shop:1.4\"\n".into();
    let manifest = ManifestSource { file_name: "nodectl.toml".into(), text };
    assert_eq!(source(&node), deploy_request::Source::Manifest(manifest));
}

#[test]
fn plan_shows_diff_and_placement() {
    use nodectl_proto::v1::{PlanDifference, PlanReply, PlannedPlace};
    let node = Node::start();
    node.write("nodectl.toml", "app = \"shop\"\nimage = \"shop:2\"\n");

    let difference = |key: &str, before: Option<&str>, after: Option<&str>| PlanDifference {
        key: key.into(),
        before: before.map(Into::into),
        after: after.map(Into::into),
        ..PlanDifference::default()
    };

    let place = |instance: &str, node: &str| PlannedPlace { instance: instance.into(), node: node.into() };
    node.scripts.plan.answer(PlanReply {
        app: "shop".into(),
        release: 3,
        compared_with: Some(2),
        differences: vec![
            difference("image", Some("sha256:1"), Some("sha256:2")),
            difference("env.DEBUG", Some("1"), None),
            difference("process.web.volumes./data", None, Some("volume data")),
        ],
        places: vec![
            place("shop/web.1", "node-1"),
            place("shop/web.2", "node-2"),
            place("shop/web.3", "node-1"),
        ],
        moves: vec![place("blog/web.1", "node-3")],
        stopped: 2,
        unplaced: vec!["shop/web.4 can't be placed: needs 3 GB of memory".into()],
        notes: vec!["port 8080 (the image exposes it)".into()],
        settles: true,
        ..Default::default()
    });

    node.run(&["plan"]).matches("plan", &[]);
    node.run(&["plan", "-o", "json"]).matches("plan-json", &[]);
    assert!(node.scripts.deploy.requests().is_empty(), "nothing is deployed");
    assert!(node.scripts.plan.requests()[0].source.is_some());
}
