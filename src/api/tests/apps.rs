//! Apps from deploy to removal.

use super::{World, node_facts, soon};
use futures_util::StreamExt;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName};
use nodectl_model::instance::Phase;
use nodectl_proto::v1;
use nodectl_proto::v1::deploy_request::Source;
use tonic::{Code, Status};

fn app(name: &str) -> v1::AppRequest {
    v1::AppRequest { app: name.into(), ..Default::default() }
}

fn image(image: &str, app: &str, port: Option<u32>) -> v1::DeployRequest {
    let source = Source::Image(v1::ImageSource { image: image.into(), app: app.into(), port });
    v1::DeployRequest { source: Some(source), ..Default::default() }
}

fn code_and_message(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

#[tokio::test]
async fn deploy_creates_a_release_and_reports_urls_and_defaults() {
    let world = World::new().await;
    let reply = world
        .deploy("app = \"shop\"\n[[route]]\nhost = \"shop.example\"\npath = \"/x\"")
        .await
        .expect("deploys");
    assert_eq!((reply.app.as_str(), reply.release, reply.deployment, reply.reused), ("shop", 1, 1, false));
    assert_eq!(reply.urls, ["http://shop.localhost:8080/", "http://shop.example:8080/x"]);
    assert!(reply.notes.contains(&"web: port 80 (the image exposes it)".to_owned()), "{:?}", reply.notes);

    let busy = world.deploy("app = \"shop\"\nenv.A = \"1\"").await.expect_err("is being deployed");
    assert_eq!(
        code_and_message(&busy),
        (
            Code::FailedPrecondition,
            "app shop is being deployed already (v1): wait for it (`nodectl status shop --watch`), or take over with --force"
        )
    );
    world.settle();
    let again = world
        .deploy("app = \"shop\"\n[[route]]\nhost = \"SHOP.example\"\npath = \"/x/\"")
        .await
        .expect("deploys");
    assert_eq!((again.release, again.reused), (1, true), "what is equal in meaning is the same release");
    world.settle();
    let other = world.deploy("app = \"shop\"\n[process.web]\ncount = 2").await.expect("deploys");
    assert_eq!((other.release, other.reused), (2, false));
}

#[tokio::test]
async fn tcp_only_app_has_no_http_url() {
    let world = World::new().await;
    let manifest = "app = \"db\"\n[process.main]\nport = 5432\n[[tcp]]\nprocess = \"main\"";
    assert_eq!(world.deploy(manifest).await.expect("deploys").urls, [""; 0]);
}

#[tokio::test]
async fn deploy_reports_all_manifest_errors_at_once() {
    let world = World::new().await;
    let status =
        world.deploy("app = \"shop\"\n[process.web]\ncout = 3\nport = 0").await.expect_err("refused");
    assert_eq!(
        code_and_message(&status),
        (
            Code::InvalidArgument,
            "nodectl.toml:3: unknown key \"cout\" in [process.web]: did you mean \"count\"?\n\
             nodectl.toml:4: \"port\" in [process.web] must be from 1 to 65535; it is 0"
        )
    );
}

#[tokio::test]
async fn deploying_an_image_without_a_manifest_creates_an_app() {
    let world = World::new().await;
    let reply = world.apps().deploy(image("shop", "", None)).await.expect("deploys").into_inner();
    assert_eq!((reply.app.as_str(), reply.urls), ("shop", vec!["http://shop.localhost:8080/".to_owned()]));
    assert_eq!(reply.notes[0], "app shop (from the image's name)");
    let digest = world.store.state().images.values().next().expect("an image").digest.to_string();
    let reply = world.apps().deploy(image(&digest, "other", Some(3000))).await.expect("deploys").into_inner();
    assert!(reply.notes.contains(&"web: port 3000 (--port)".to_owned()), "{:?}", reply.notes);
}

#[tokio::test]
async fn undeployable_image_error_gives_cause_and_fix() {
    let world = World::new().await;
    let arm = world.host.add_image("linux/arm64", &[], &["/a"]);
    world.name_image("pi:latest", &arm);

    let empty = world.host.add_image("linux/amd64", &[], &[]);
    world.name_image("empty:latest", &empty);
    for (request, code, message) in [
        (
            image("shp", "", None),
            Code::NotFound,
            "there is no image shp:latest: did you mean shop:latest? `nodectl image ls` lists all",
        ),
        (
            image("shop:2", "", None),
            Code::NotFound,
            "there is no image shop:2: did you mean shop:latest? `nodectl image ls` lists all",
        ),
        (
            // Shares only its tag with the existing images.
            image("sear", "", None),
            Code::NotFound,
            "there is no image sear:latest: list images with `nodectl image ls`, or import one with `nodectl image load FILE`",
        ),
        (
            image("zebra", "", None),
            Code::NotFound,
            "there is no image zebra:latest: list images with `nodectl image ls`, or import one with `nodectl image load FILE`",
        ),
        (
            image("pi", "", None),
            Code::FailedPrecondition,
            "image pi:latest is linux/arm64, this cluster's nodes are linux/amd64: build or load it for one of those",
        ),
        (
            image("empty", "", None),
            Code::InvalidArgument,
            "image empty: the image names no command to run: write a nodectl.toml with app, image and, below [process.web], command = [\"/path/to/program\"]",
        ),
        (image("a b", "x", None), Code::InvalidArgument, "\"a b\" is no image name"),
        (image("shop", "", Some(0)), Code::InvalidArgument, "the port must be from 1 to 65535; it is 0"),
        (
            image("___", "", None),
            Code::InvalidArgument,
            "cannot derive an app name from image \"___\": set one with --name",
        ),
        (
            v1::DeployRequest::default(),
            Code::InvalidArgument,
            "nothing to deploy: give a manifest or an image",
        ),
        (
            v1::DeployRequest { tenant: "acme".into(), ..image("shop", "", None) },
            Code::NotFound,
            "there is no tenant acme: see `nodectl tenant ls`",
        ),
    ] {
        let status = world.apps().deploy(request).await.expect_err(message);
        assert_eq!(code_and_message(&status), (code, message));
    }

    for (text, message) in [
        (
            "app = \"shop\"",
            "nodectl.toml names no image: add image = \"NAME\", or [build] with static = \"FOLDER\"",
        ),
        (
            "app = \"shop\"\n[build]\nstatic = \"public\"",
            "nodectl.toml builds its image from the directory \"public\": build it first and give its name; `nodectl deploy` does both",
        ),
    ] {
        let source = Source::Manifest(v1::ManifestSource { file_name: String::new(), text: text.into() });
        let request = v1::DeployRequest { source: Some(source), ..Default::default() };
        let status = world.apps().deploy(request).await.expect_err(message);
        assert_eq!(code_and_message(&status), (Code::InvalidArgument, message));
    }
    assert!(world.store.state().apps.is_empty(), "nothing was half made");
}

#[tokio::test]
async fn deploy_start_and_scale_wait_for_the_proxy() {
    let world = World::new().await;
    let deployment = world.deploy("app = \"shop\"").await.expect("deploys").deployment;
    world.settle();
    let request = v1::WatchDeploymentRequest { app: "shop".into(), deployment, ..Default::default() };
    let mut progress = world.apps().watch_deployment(request).await.expect("watches").into_inner();
    let deployed = soon("progress", progress.next()).await.expect("one").expect("good");

    world.apps().stop(app("shop")).await.expect("stops");
    let started = world.apps().start(app("shop")).await.expect("starts").into_inner();
    let counts = [("web".to_owned(), 2)].into();
    let request = v1::ScaleRequest { app: "shop".into(), counts, ..Default::default() };
    let scaled = world.apps().scale(request).await.expect("scales").into_inner();

    let awaited = world.host.awaited_routes.lock().expect("no panic");
    assert_eq!(*awaited, [deployed.index, started.index, scaled.index]);
}

#[tokio::test]
async fn deployment_watch_streams_progress_until_completion() {
    let world = World::new().await;
    let reply = world.deploy("app = \"shop\"").await.expect("deploys");
    let request =
        v1::WatchDeploymentRequest { app: "shop".into(), deployment: reply.deployment, ..Default::default() };
    let mut progress = world.apps().watch_deployment(request.clone()).await.expect("watches").into_inner();
    let first = soon("progress", progress.next()).await.expect("one").expect("good");
    assert!(!first.over && first.instances.is_empty() && !first.waiting_for.is_empty(), "{first:?}");
    world.plan();
    let placed = soon("progress", progress.next()).await.expect("one").expect("good");
    assert_eq!(placed.instances.len(), 1);
    assert!(placed.waiting_for.contains("web.1"), "{}", placed.waiting_for);
    world.settle();
    let mut last = placed;
    while let Some(next) = soon("progress", progress.next()).await {
        let next = next.expect("good");
        assert!(next.index > last.index);
        last = next;
    }
    assert!(last.over && last.waiting_for.is_empty());
    assert_eq!(last.deployment.expect("it").status, v1::DeploymentStatus::Done as i32);
    // A late watcher gets the final state at once.
    let mut late = world.apps().watch_deployment(request).await.expect("watches").into_inner();
    assert!(soon("progress", late.next()).await.expect("one").expect("good").over);
    assert!(soon("the end", late.next()).await.is_none());

    let unknown = v1::WatchDeploymentRequest { app: "shop".into(), deployment: 99, ..Default::default() };
    let status = world.apps().watch_deployment(unknown).await.expect_err("unknown");
    assert_eq!(
        code_and_message(&status),
        (Code::NotFound, "app shop has no deployment 99: see `nodectl status shop`")
    );
}

#[tokio::test]
async fn status_watch_sends_only_changes() {
    let world = World::new().await;
    world.deployed("app = \"shop\"\n[process.web]\ncount = 2\n[process.worker]").await;
    world.deployed("app = \"blog\"").await;
    let request =
        |target: &str, follow| v1::StatusRequest { target: target.into(), follow, ..Default::default() };
    let one = async |target: &str| {
        let mut stream = world.apps().status(request(target, false)).await.expect("answers").into_inner();
        let reply = soon("a status", stream.next()).await.expect("one").expect("good");
        assert!(stream.next().await.is_none());
        reply
    };
    assert_eq!(one("").await.apps.len(), 2);
    let shop = one("shop").await.apps.remove(0);
    let counts: Vec<_> = shop.processes.iter().map(|p| (p.process.as_str(), p.wanted, p.ready)).collect();
    assert_eq!(counts, [("web", 2, 2), ("worker", 1, 1)]);
    assert_eq!((shop.instances.len(), shop.problems.len()), (3, 0), "{:?}", shop.problems);
    assert_eq!(one("shop/web").await.apps[0].instances.len(), 2);
    assert_eq!(one("shop/web.2").await.apps[0].instances.len(), 1);

    let mut follow = world.apps().status(request("shop", true)).await.expect("watches").into_inner();
    soon("the first", follow.next()).await.expect("one").expect("good");
    // An unrelated change sends no message, so the next message is the one about the app.
    world.propose(Action::SetImage {
        tenant: nodectl_model::ids::TenantName::default_tenant(),
        name: "x:latest".into(),
        image: (**world.store.state().images.values().next().expect("an image")).clone(),
    });
    let state = world.store.state();
    let instance = state.instances().find(|i| i.name() == "shop/web.1").expect("runs");
    world.report(instance, Phase::Running, false, "GET / answered 500");
    let next = soon("the next", follow.next()).await.expect("one").expect("good");
    assert_eq!(next.apps[0].problems, ["shop/web.1 is running but not ready: GET / answered 500"]);
    assert_eq!(next.index, world.store.state().index);
}

#[tokio::test]
async fn ready_app_with_a_missing_authenticator_is_critical() {
    let world = World::new().await;
    let manifest = "app = 'wiki'\n[[route]]\nhost = 'wiki.test'\nforward_auth = 'http://guard.internal/'";
    let problem = "routes with forward_auth answer 503, because the authenticator guard does not exist";
    let wiki = async || {
        let reply = world.apps().list(v1::ListAppsRequest::default()).await.expect("answers").into_inner();
        reply.apps.into_iter().next_back().expect("an app")
    };

    world.deployed(manifest).await;
    let status = wiki().await;
    assert_eq!([status.state.as_str(), status.health.as_str()], ["running", "critical"]);
    assert_eq!(status.reasons(), [problem]);

    world.deployed("app = 'guard'").await;
    assert_eq!(wiki().await.health, "healthy");
}

#[tokio::test]
async fn everywhere_process_wants_one_instance_per_node() {
    let world = World::new().await;
    let name = NodeName::new("node-2").expect("a name");
    world.propose(Action::RegisterNode(NodeFacts { id: NodeId(2), name, raft_id: None, ..node_facts() }));
    world.deployed("app = \"shop\"\n[process.web]\neverywhere = true").await;
    let request = v1::StatusRequest { target: "shop".into(), ..Default::default() };
    let mut status = world.apps().status(request).await.expect("answers").into_inner();
    let shop = status.next().await.expect("one").expect("good").apps.remove(0);
    assert_eq!((shop.processes[0].wanted, shop.processes[0].ready), (2, 2), "{shop:?}");
    assert_eq!(shop.problems, [""; 0]);
}

#[tokio::test]
async fn unknown_instance_error_lists_a_shared_slot_once() {
    let world = World::new().await;
    world.deployed("app = \"shop\"").await;
    world.deploy("app = \"shop\"\n[env]\nA = \"1\"").await.expect("deploys");
    world.plan();
    let slots: Vec<u32> = world.store.state().instances().map(|i| i.slot).collect();
    assert_eq!(slots, [1, 1], "the old one and the new one");
    let request = v1::StatusRequest { target: "shop/web.7".into(), ..Default::default() };
    let status = world.apps().status(request).await.expect_err("no such slot");
    assert_eq!(status.message(), "there is no instance shop/web.7: there is 1; see `nodectl status shop`");
}

#[tokio::test]
async fn unknown_target_error_suggests_similar_names() {
    let world = World::new().await;
    world.deployed("app = \"shop\"\n[process.web]\n[process.worker]").await;
    for (target, code, message) in [
        ("shp", Code::NotFound, "there is no app shp: did you mean shop?"),
        ("zebra", Code::NotFound, "there is no app zebra: see `nodectl app ls`"),
        ("shop/wev", Code::NotFound, "app shop has no process wev: did you mean web?"),
        ("shop/zebra", Code::NotFound, "app shop has no process zebra: it has web, worker"),
        (
            "shop/web.7",
            Code::NotFound,
            "there is no instance shop/web.7: there is 1; see `nodectl status shop`",
        ),
        (
            "web.1",
            Code::InvalidArgument,
            "invalid target \"web.1\": an instance is named with its app, APP/web.1",
        ),
    ] {
        let request = v1::StatusRequest { target: target.into(), ..Default::default() };
        let status = world.apps().status(request).await.expect_err(target);
        assert_eq!(code_and_message(&status), (code, message));
    }
}

#[tokio::test]
async fn scale_restart_stop_start_and_remove_take_effect() {
    let world = World::new().await;
    world.deployed("app = \"shop\"").await;
    let scale = |process: &str, count| v1::ScaleRequest {
        app: "shop".into(),
        counts: [(process.to_owned(), count)].into(),
        ..Default::default()
    };
    let reply = world.apps().scale(scale("web", 3)).await.expect("scales").into_inner();
    assert!(reply.changed);
    assert_eq!(reply.index, world.store.state().index);
    let reply = world.deploy("app = \"shop\"").await.expect("deploys");
    assert_eq!(
        reply.notes.last().map(String::as_str),
        Some("count web=3 (from `nodectl scale`; --reset-scale goes back to the manifest)")
    );
    world.settle();
    assert_eq!(world.store.state().instances().count(), 3);
    let status = world.apps().scale(scale("wev", 3)).await.expect_err("no process");
    assert_eq!(code_and_message(&status), (Code::NotFound, "app shop has no process wev: did you mean web?"));
    let status = world.apps().scale(scale("web", 10_001)).await.expect_err("too many");
    assert_eq!(
        code_and_message(&status),
        (Code::InvalidArgument, "web=10001 is too many: a process has at most 10000 instances")
    );

    for target in ["shop/web.2", "shop/web", "shop"] {
        let request = v1::RestartRequest { target: target.into(), ..Default::default() };
        assert!(world.apps().restart(request).await.expect(target).into_inner().changed);
    }
    assert!(world.apps().stop(app("shop")).await.expect("stops").into_inner().changed);
    assert!(!world.apps().stop(app("shop")).await.expect("is stopped").into_inner().changed);
    assert!(world.apps().start(app("shop")).await.expect("starts").into_inner().changed);
    let status = world.apps().cancel_deployment(app("shop")).await.expect_err("none runs");
    assert_eq!(code_and_message(&status), (Code::FailedPrecondition, "app shop is not being deployed"));

    let request = v1::StatusRequest { target: "shop".into(), follow: true, ..Default::default() };
    let mut follow = world.apps().status(request).await.expect("watches").into_inner();
    assert!(world.apps().remove(app("shop")).await.expect("removes").into_inner().changed);
    assert!(!world.apps().remove(app("shop")).await.expect("goes already").into_inner().changed);
    let left = world.store.state().instances().count();
    let status = world.deploy("app = \"shop\"").await.expect_err("its name is not free yet");
    assert_eq!(
        status.message(),
        format!(
            "app shop is being removed, and {left} instances are still stopping: deploy it \
             again once it is gone (`nodectl app rm shop` waits for that)"
        )
    );
    loop {
        // The agent reports the stopping instances as stopped; then the app is removed.
        world.plan();
        for instance in world.store.state().instances() {
            world.report(instance, Phase::Stopped, false, "");
        }
        match soon("the end of the watch", follow.next()).await.expect("told") {
            Ok(reply) => {
                assert!(reply.apps[0].app.as_ref().expect("an app").removing || reply.apps.len() == 1)
            }
            Err(status) => {
                assert_eq!(
                    code_and_message(&status),
                    (
                        Code::NotFound,
                        "there is no app shop: no apps exist yet; create one with `nodectl deploy`"
                    )
                );
                break;
            }
        }
        if world.store.state().apps.is_empty() {
            continue;
        }
    }
}

#[tokio::test]
async fn invalid_deploy_or_scale_is_rejected_without_changing_state() {
    let world = World::new().await;
    world.deployed("app = \"blog\"\n[[route]]\nhost = \"blog.example\"").await;
    world.deployed("app = \"shop\"").await;

    let facts = || {
        let state = world.store.state();
        let apps: Vec<u64> = state.apps.values().map(|app| app.modified).collect();
        (apps, state.releases.len(), state.deployments.len())
    };
    let before = facts();

    for (manifest, problem, hint) in [
        (
            "config = [\"comon\"]",
            "refers to the config set \"comon\", which does not exist",
            "create it with",
        ),
        (
            "[env]\nDB = { secret = \"db\" }",
            "refers to the secret \"db\", which does not exist",
            "set it with",
        ),
        (
            "[[route]]\nhost = \"blog.example\"",
            "the route blog.example/ belongs to app blog",
            "choose another host or path, or remove it there",
        ),
        (
            "[[route]]\nhost = \"blog.localhost\"",
            "the host blog.localhost belongs to app blog",
            "choose another",
        ),
        (
            "[process.web]\ncount = 20\nmemory = \"4GB\"",
            "20 of shop/web can't run here",
            "have room for 16 even when empty; request fewer or smaller instances, or add a node",
        ),
    ] {
        let refused = world.deploy(&format!("app = \"shop\"\n{manifest}")).await.expect_err(manifest);
        let message = refused.message();
        assert!(message.contains(problem) && message.contains(hint), "{manifest}: {message}");
    }

    let counts = [("web".to_owned(), 1000)].into();
    let scale = v1::ScaleRequest { app: "shop".into(), counts, ..Default::default() };
    let refused = world.apps().scale(scale).await.expect_err("there are 64 cores");
    assert!(refused.message().starts_with("1000 of shop/web can't run here"), "{refused}");
    assert_eq!(facts(), before, "something was changed");
}

/// The instances would fit on an empty node.
#[tokio::test]
async fn scale_beyond_free_capacity_requires_the_wait_option() {
    let world = World::new().await;
    world.deployed("app = \"big\"\n[process.web]\nmemory = \"40GB\"").await;
    world.deployed("app = \"shop\"\n[process.web]\nmemory = \"20GB\"").await;

    let scale = |waits| v1::ScaleRequest {
        app: "shop".into(),
        counts: [("web".to_owned(), 2)].into(),
        waits,
        ..Default::default()
    };

    let before = world.store.state().apps;
    let refused = world.apps().scale(scale(false)).await.expect_err("4 GB are free");
    let text = refused.message();
    assert!(text.starts_with("shop/web.2 can't be placed"), "{text}");
    assert!(
        text.ends_with("nothing was changed: use --yes to leave them pending until there is capacity"),
        "{text}"
    );
    assert_eq!(world.store.state().apps, before);

    // Instances that are about to stop do not count against capacity.
    world.apps().stop(app("big")).await.expect("stops");
    world.plan();
    assert!(world.apps().scale(scale(false)).await.expect("there is room soon").into_inner().changed);

    world.apps().start(app("big")).await.expect("starts");
    let more = v1::ScaleRequest { counts: [("web".to_owned(), 3)].into(), ..scale(true) };
    assert!(world.apps().scale(more).await.expect("it waits").into_inner().changed);
}

#[tokio::test]
async fn why_explains_unschedulable_instances() {
    let world = World::new().await;
    world.deployed("app = \"big\"\n[process.web]\nmemory = \"40GB\"").await;
    world.deploy("app = \"shop\"\n[process.web]\nmemory = \"39GB\"").await.expect("deploys");
    world.plan();

    let explanation = async |target: &str| {
        let request = v1::WhyRequest { target: target.into(), ..Default::default() };
        world.apps().why(request).await.map(|reply| reply.into_inner().lines)
    };
    let lines = explanation("shop").await.expect("explains");
    assert!(lines.iter().any(|line| line.contains("39 GB") && line.contains("24 GB")), "{lines:?}");

    let lines = explanation("node-1").await.expect("explains");
    assert!(lines[0].starts_with("node-1 is up"), "{lines:?}");
    assert_eq!(
        code_and_message(&explanation("shp").await.expect_err("unknown")).1,
        "there is no app shp: did you mean shop?"
    );
    assert_eq!(explanation("shop/wev").await.expect_err("unknown").code(), Code::NotFound);
    assert_eq!(
        code_and_message(&explanation("node-9").await.expect_err("unknown")).1,
        "there is no app and no node node-9: see `nodectl app ls` and `nodectl node ls`"
    );
}

#[test]
fn content_hash_is_stable_and_covers_every_input() {
    use crate::content_hash;
    use nodectl_model::app::{AppSpec, RouteSpec};
    use nodectl_model::ids::{Digest, ProcessName};

    let digest = |digit: &str| Digest::new(&format!("sha256:{}", digit.repeat(64))).expect("a digest");
    let mut spec = AppSpec::default();
    // Golden value: if it changed, an identical deploy would create a new release after an upgrade.
    assert_eq!(
        content_hash(&digest("a"), &spec),
        "486d56a27257408bff0c72815d42c6e4ba8c5df3b5665326b74b9b968c90696c"
    );

    let plain = content_hash(&digest("a"), &spec);
    assert_ne!(content_hash(&digest("b"), &spec), plain);
    spec.env.insert("A".into(), "1".into());
    spec.env.insert("B".into(), "2".into());
    let with_env = content_hash(&digest("a"), &spec);
    assert_ne!(with_env, plain);

    let mut other = AppSpec::default();
    other.env.insert("B".into(), "2".into());
    other.env.insert("A".into(), "1".into());
    assert_eq!(content_hash(&digest("a"), &other), with_env, "order of writing does not count");

    let web = ProcessName::new("web").expect("a name");
    other.routes.push(RouteSpec { host: None, path: "/".into(), process: web, options: Default::default() });
    assert_ne!(content_hash(&digest("a"), &other), with_env);
}

#[tokio::test]
async fn deploy_of_the_same_release_restarts_only_an_instance_that_has_failed_for_good() {
    use nodectl_model::command::{Action, Report};
    use nodectl_model::instance::{Observed, Phase};
    use nodectl_model::reason::{Message, Reason};

    const MANIFEST: &str = "app = 'shop'\n[process.web]\ncount = 2\nrestart = 'no'";
    let world = World::new().await;
    world.deployed(MANIFEST).await;
    let before = world.store.state();
    let failed = before.instances().find(|instance| instance.slot == 1).unwrap();
    let observed = Observed {
        step: failed.observed.step + 1,
        phase: Phase::Backoff,
        ready: false,
        message: Message::new(Reason::NotRestarted, "it stays down"),
        failures: 1,
        ..failed.observed.clone()
    };
    world.propose(Action::Observe {
        node: failed.node,
        reports: vec![Report { instance: failed.id, observed }],
    });

    world.deployed(MANIFEST).await;
    let after = world.store.state();
    let is_kept = |slot| {
        let old = before.instances().find(|instance| instance.slot == slot).unwrap();
        after.instances().all(|instance| instance.slot != slot || instance.id == old.id)
    };
    assert_eq!([1, 2].map(is_kept), [false, true]);
}
