//! Dry runs: what they name, and that they change nothing.

use super::{World, node_facts};
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName};
use nodectl_model::instance::Phase;
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1::{self, dry_runs_client::DryRunsClient};
use prost::Message;
use tonic::Status;

const SHOP: &str = "app = 'shop'\n[process.web]\ncount = 2";

pub(super) async fn dry_run<Q: Message, R>(
    world: &World,
    method: Method<Q, R>,
    request: Q,
) -> Result<v1::DryRun, Status> {
    let before = world.store.state();
    let request = v1::DryRunRequest {
        method: method.name.into(),
        request: request.encode_to_vec().into(),
        assumes_consent: false,
    };
    let reply = DryRunsClient::new(world.channel.clone()).show(request).await;
    assert!(world.store.state() == before, "{} changed the state", method.name);
    Ok(reply?.into_inner())
}

fn shop() -> v1::AppRequest {
    v1::AppRequest { app: "shop".into(), ..Default::default() }
}

fn set(name: &str) -> v1::ChangeConfigRequest {
    let owner = Some(v1::config_key::Owner::App("shop".into()));
    v1::ChangeConfigRequest {
        key: Some(v1::ConfigKey { tenant: String::new(), owner }),
        set: [(name.to_owned(), "red".to_owned())].into(),
        roll: Some(v1::RollRequest { deploy: true, ..Default::default() }),
        ..Default::default()
    }
}

#[tokio::test]
async fn dry_run_names_the_effects_of_a_call() {
    let world = World::new().await;
    world.deployed(SHOP).await;

    let stop = dry_run(&world, rpc::apps::STOP, shop()).await.unwrap();
    assert_eq!(
        stop.effects,
        ["shop serves no requests and runs no jobs until it is started.", "Stops 2 instances of shop/web."]
    );
    assert!(dry_run(&world, rpc::apps::START, shop()).await.unwrap().effects.is_empty());

    let scale =
        v1::ScaleRequest { app: "shop".into(), counts: [("web".into(), 3)].into(), ..Default::default() };
    assert_eq!(
        dry_run(&world, rpc::apps::SCALE, scale).await.unwrap().effects,
        ["Sets the number of instances of shop/web to 3.", "Starts 1 instance of shop/web."]
    );

    let change = dry_run(&world, rpc::config::CHANGE, set("COLOUR")).await.unwrap();
    assert_eq!(
        change.effects,
        [
            "v2 of shop replaces v1.",
            "Replaces 2 instances of shop/web.",
            "Sets COLOUR in the config of app shop."
        ]
    );
    assert_eq!(change.apps[0].differences[0].key, "env.COLOUR");
    assert!(!format!("{:?}", change.apps).contains("red"));
}

#[tokio::test]
async fn dry_run_of_a_removal_names_the_config_and_the_volume() {
    let world = World::new().await;
    world.deployed("app = 'shop'\n[process.web]\nvolumes = ['data:/data']").await;
    v1::config_client::ConfigClient::new(world.channel.clone()).change(set("COLOUR")).await.unwrap();
    world.settle();

    let removal =
        dry_run(&world, rpc::apps::REMOVE, v1::AppRequest { volumes: true, ..shop() }).await.unwrap();
    assert_eq!(
        removal.effects,
        [
            "shop is removed, with its releases and routes.",
            "Stops 1 instance of shop/web.",
            "Deletes COLOUR from the config of app shop.",
            "Volume shop/data.1 goes to the trash.",
        ]
    );
}

#[tokio::test]
async fn dry_run_of_a_drain_names_the_volume_that_moves_and_the_app_that_restarts() {
    let world = World::new().await;
    world.deployed("app = 'shop'\n[process.web]\nvolumes = ['data:/data']").await;
    let drain = v1::SetNodeModeRequest { node: "node-1".into(), draining: Some(true), ..Default::default() };
    let alone = dry_run(&world, rpc::nodes::SET_MODE, drain.clone()).await.unwrap();
    assert_eq!(
        alone.effects,
        ["Node node-1 gets no new instances, and hands those that can move to other nodes."]
    );

    let name = NodeName::new("node-2").unwrap();
    world.propose(Action::RegisterNode(NodeFacts { id: NodeId(2), name, raft_id: None, ..node_facts() }));
    assert_eq!(
        dry_run(&world, rpc::nodes::SET_MODE, drain).await.unwrap().effects,
        [
            "Volume shop/data.1 moves to another node, if one has the space.",
            "Restarts the instances of shop that mount shop/data.1.",
            "Node node-1 gets no new instances, and hands those that can move to other nodes.",
        ]
    );
}

#[tokio::test]
async fn drain_and_move_give_the_same_warning_about_files_outside_volumes() {
    use nodectl_model::app::volume::layer_files::DataPath;

    let world = World::new().await;
    world.deployed("app = 'shop'\n[process.web]\nvolumes = ['data:/data']").await;
    let name = NodeName::new("node-2").unwrap();
    world.propose(Action::RegisterNode(NodeFacts { id: NodeId(2), name, raft_id: None, ..node_facts() }));
    world.host.layer.lock().unwrap().paths = vec![DataPath { path: "/app/a.db".into(), directory: None }];

    let drain = v1::SetNodeModeRequest { node: "node-1".into(), draining: Some(true), ..Default::default() };
    let mut nodes = v1::nodes_client::NodesClient::new(world.channel.clone());
    let location =
        v1::VolumeLocation { volume: "shop/data.1".into(), node: "node-2".into(), ..Default::default() };
    let mut maintenance = v1::node_maintenance_client::NodeMaintenanceClient::new(world.channel.clone());
    let moving = maintenance.move_volume(location).await.unwrap().into_inner().operation.unwrap();

    assert!(moving.warnings[0].starts_with("shop/web.1 has /app/a.db outside a volume"), "{moving:?}");
    assert_eq!(nodes.set_mode(drain).await.unwrap().into_inner().warnings, moving.warnings);
}

#[tokio::test]
async fn removal_of_a_node_with_a_volume_needs_a_consent_or_a_confirmed_plan() {
    use nodectl_model::cluster::node::NodeStatus;

    for way in ["force", "accept", "plan"] {
        let world = World::new().await;
        world.propose(Action::SetNodeMode {
            node: NodeId(1),
            cordoned: Some(true),
            draining: None,
            drain_deadline: None,
            drain_parallel: None,
        });
        let name = NodeName::new("node-2").unwrap();
        world.propose(Action::RegisterNode(NodeFacts { id: NodeId(2), name, raft_id: None, ..node_facts() }));
        world.deployed("app = 'shop'\n[process.web]\nvolumes = ['data:/data']").await;
        world.propose(Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down });

        let mut nodes = v1::nodes_client::NodesClient::new(world.channel.clone());
        let plain = v1::RemoveNodeRequest { node: "node-2".into(), ..Default::default() };
        let refusal = nodes.remove(plain.clone()).await.unwrap_err();
        assert!(refusal.message().contains("--accept stranded-volume:shop/data.1"), "{refusal}");

        let accepted_findings = vec!["stranded-volume".to_owned()];
        let request = match way {
            "force" => tonic::Request::new(v1::RemoveNodeRequest { force: true, ..plain }),
            "accept" => tonic::Request::new(v1::RemoveNodeRequest { accepted_findings, ..plain }),
            _ => confirming(&dry_run(&world, rpc::nodes::REMOVE, plain.clone()).await.unwrap(), plain),
        };
        nodes.remove(request).await.unwrap();
        assert!(!world.store.state().nodes.contains_key(&NodeId(2)), "{way}");
    }
}

#[tokio::test]
async fn fingerprint_changes_with_a_deploy_but_not_with_a_restart() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    world.deployed(&format!("{SHOP}\nenv.A = '1'")).await;
    let rollback = || v1::RollbackRequest { app: "shop".into(), release: Some(1), ..Default::default() };
    let shown = dry_run(&world, rpc::apps::ROLLBACK, rollback()).await.unwrap().fingerprint;

    world.apps().restart(v1::RestartRequest { target: "shop".into(), ..Default::default() }).await.unwrap();
    world.settle();
    assert_eq!(dry_run(&world, rpc::apps::ROLLBACK, rollback()).await.unwrap().fingerprint, shown);

    world.deployed(&format!("{SHOP}\nenv.A = '2'")).await;
    assert_ne!(dry_run(&world, rpc::apps::ROLLBACK, rollback()).await.unwrap().fingerprint, shown);
}

#[tokio::test]
async fn dry_run_fails_as_its_call_would_and_for_a_method_with_outside_effects() {
    let world = World::new().await;
    assert_eq!(dry_run(&world, rpc::apps::STOP, shop()).await.unwrap_err().code(), tonic::Code::NotFound);

    let refusal = dry_run(&world, rpc::backups::VERIFY, Default::default()).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::Unimplemented);
    assert!(refusal.message().starts_with("\"Backups/Verify\" has no dry run"), "{refusal}");
}

#[tokio::test]
async fn dry_run_of_a_quota_warns_of_the_limits_that_are_exceeded() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    let quota = Some(v1::Quota { instances: Some(1), ..Default::default() });
    let request = v1::SetQuotaRequest { name: "default".into(), quota, replaces_all: true };

    assert_eq!(
        dry_run(&world, rpc::tenants::SET_QUOTA, request).await.unwrap().effects,
        [
            "The quota of tenant default becomes: instance limit 1. It is now: unlimited.",
            "warning: tenant default is over its quota and cannot grow: the instance quota is 1, with 2 in use. Scale \
             down or stop an app"
        ]
    );
}

fn confirming<T>(plan: &v1::DryRun, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("nodectl-plan", plan.fingerprint.parse().unwrap());
    request
}

#[tokio::test]
async fn confirmed_call_is_refused_after_a_deploy_but_not_after_a_restart() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    let stale = dry_run(&world, rpc::apps::REMOVE, shop()).await.unwrap();
    world.deployed(&format!("{SHOP}\nenv.A = '1'")).await;
    let present = dry_run(&world, rpc::apps::REMOVE, shop()).await.unwrap();

    let refusal = world.apps().remove(confirming(&stale, shop())).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::FailedPrecondition);
    assert_eq!(refusal.metadata().get("nodectl-plan-changed").unwrap(), present.fingerprint.as_str());
    assert!(world.store.state().apps.values().all(|app| !app.removing));

    world.apps().restart(v1::RestartRequest { target: "shop".into(), ..Default::default() }).await.unwrap();
    world.settle();
    assert!(world.apps().remove(confirming(&present, shop())).await.unwrap().into_inner().changed);
}

#[tokio::test]
async fn confirmation_does_not_hold_for_a_new_app_of_the_same_name() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    let stale = dry_run(&world, rpc::apps::REMOVE, shop()).await.unwrap();

    world.apps().remove(shop()).await.unwrap();
    for _ in 0..5 {
        world.plan();
        for instance in world.store.state().instances() {
            world.report(instance, Phase::Stopped, false, "");
        }
    }
    assert!(world.store.state().apps.is_empty());
    world.deployed(SHOP).await;

    let refusal = world.apps().remove(confirming(&stale, shop())).await.unwrap_err();
    assert!(refusal.message().starts_with("the plan has changed"), "{refusal}");
}

#[tokio::test]
async fn confirmation_of_one_request_does_not_hold_for_another() {
    let world = World::new().await;
    world.deployed("app = 'shop'\n[process.web]\nvolumes = ['data:/data']").await;
    let plan = dry_run(&world, rpc::apps::REMOVE, shop()).await.unwrap();
    assert!(plan.effects.contains(&"Volume shop/data.1 is kept.".to_owned()), "{:?}", plan.effects);

    let with_volumes = v1::AppRequest { volumes: true, ..shop() };
    let refusal = world.apps().remove(confirming(&plan, with_volumes)).await.unwrap_err();
    assert!(refusal.message().starts_with("the plan has changed"), "{refusal}");
}

#[tokio::test]
async fn dry_run_of_a_deploy_needs_no_built_image() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text: SHOP.into() };
    let request = v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(source)),
        image_override: Some(nodectl_proto::UNBUILT_IMAGE.into()),
        ..Default::default()
    };

    let plan = dry_run(&world, rpc::apps::DEPLOY, request).await.unwrap();
    assert_eq!(plan.effects, ["v2 of shop replaces v1.", "Replaces 2 instances of shop/web."]);
    assert_eq!(plan.apps[0].differences[0].after.as_deref(), Some("(not built)"));
}

#[tokio::test]
async fn a_variable_that_is_unset_twice_leaves_the_config_and_the_manifest() {
    let world = World::new().await;
    world.deployed("app = 'shop'\nenv.COLOUR = 'blue'\n[process.web]").await;
    v1::config_client::ConfigClient::new(world.channel.clone()).change(set("COLOUR")).await.unwrap();
    world.settle();

    let unset = |times: usize| v1::ChangeConfigRequest {
        set: Default::default(),
        unset: vec!["COLOUR".to_owned(); times],
        ..set("")
    };
    let once = dry_run(&world, rpc::config::CHANGE, unset(1)).await.unwrap();
    assert_eq!(once.summary, "Resets COLOUR to its earlier value, and deploys shop.");
    let twice = dry_run(&world, rpc::config::CHANGE, unset(2)).await.unwrap();
    assert_eq!(twice.summary, "Deletes COLOUR, and deploys shop.");
    assert_eq!(twice.apps[0].differences[0].after, None);
}

#[tokio::test]
async fn a_redeploy_of_an_unchanged_app_deploys_nothing_and_says_so() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    let before = world.store.state().next_deployment;

    let request = v1::EditRequest { app: "shop".into(), redeploy: true, ..Default::default() };
    let reply = v1::edits_client::EditsClient::new(world.channel.clone()).set(request).await.unwrap();
    assert!(!reply.get_ref().changed);
    assert!(reply.get_ref().notes[0].ends_with("run `nodectl restart shop`"), "{reply:?}");
    assert_eq!(world.store.state().next_deployment, before);
}

#[tokio::test]
async fn summary_names_the_main_effect() {
    let world = World::new().await;
    world.deployed(SHOP).await;

    let scale =
        v1::ScaleRequest { app: "shop".into(), counts: [("web".into(), 3)].into(), ..Default::default() };
    let scale = dry_run(&world, rpc::apps::SCALE, scale).await.unwrap();
    assert_eq!(scale.summary, "Scales shop: web from 2 to 3 instances.");
    assert_eq!(dry_run(&world, rpc::apps::START, shop()).await.unwrap().summary, "");

    v1::config_client::ConfigClient::new(world.channel.clone()).change(set("COLOUR")).await.unwrap();
    world.settle();
    let mut import = set("A");
    import.set.extend(["B", "C", "COLOUR"].map(|name| (name.to_owned(), "blue".to_owned())));
    let import = dry_run(&world, rpc::config::CHANGE, import).await.unwrap();
    assert_eq!(import.summary, "Adds 3 variables, changes COLOUR, and deploys shop.");

    let rollback = v1::RollbackRequest { app: "shop".into(), release: Some(1), ..Default::default() };
    let summary = dry_run(&world, rpc::apps::ROLLBACK, rollback).await.unwrap().summary;
    assert!(summary.starts_with("Takes shop back to v1: ") && !summary.contains("sha256"), "{summary}");
}

#[tokio::test]
async fn losses_of_a_removal_name_the_volume_the_domain_and_the_variables() {
    let world = World::new().await;
    let route = "[[route]]\nhost = 'store.localhost'";
    world
        .deployed(&format!("app = 'shop'\n[process.web]\nport = 80\nvolumes = ['data:/data']\n{route}"))
        .await;
    v1::config_client::ConfigClient::new(world.channel.clone()).change(set("COLOUR")).await.unwrap();
    world.settle();

    let plan = dry_run(&world, rpc::apps::REMOVE, v1::AppRequest { volumes: true, ..shop() }).await.unwrap();
    assert_eq!(plan.summary, "Removes the app shop.");
    assert_eq!(
        plan.losses,
        [
            "Volume shop/data.1 goes to the trash.",
            "Takes store.localhost offline.",
            "Deletes 2 releases and the variables with their history."
        ]
    );
}

#[tokio::test]
async fn a_dry_run_that_assumes_consent_reports_the_finding_and_has_the_fingerprint_of_the_call() {
    let world = World::new().await;
    world.deployed("app = 'shop'\n[process.web]\nvolumes = ['data:/data']").await;
    let edit = |leave_volumes: bool| v1::EditRequest {
        app: "shop".into(),
        unset: vec!["web.volumes".into()],
        options: Some(v1::EditOptions { leave_volumes, ..Default::default() }),
        ..Default::default()
    };
    assert!(dry_run(&world, rpc::edits::SET, edit(false)).await.is_err());

    let request = v1::DryRunRequest {
        method: rpc::edits::SET.name.into(),
        request: edit(false).encode_to_vec().into(),
        assumes_consent: true,
    };
    let plan = DryRunsClient::new(world.channel.clone()).show(request).await.unwrap().into_inner();
    let open = plan.findings.iter().find(|it| it.level() == v1::FindingLevel::NeedsConsent).unwrap();
    assert_eq!((open.code.as_str(), open.subject.as_str()), ("left-volume", "shop/data.1"));
    assert_eq!(plan.fingerprint, dry_run(&world, rpc::edits::SET, edit(true)).await.unwrap().fingerprint);
}

#[tokio::test]
async fn plan_of_an_undelete_tells_the_two_copies_apart_and_names_no_future_id() {
    const WITH_VOLUME: &str = "app = 'shop'\n[process.web]\nvolumes = ['data:/data']";
    let world = World::new().await;
    world.deployed(WITH_VOLUME).await;
    world.apps().remove(v1::AppRequest { volumes: true, ..shop() }).await.unwrap();
    world.settle();
    world.deployed(WITH_VOLUME).await;
    world.apps().stop(shop()).await.unwrap();
    world.settle();

    let request =
        v1::UndeleteVolumeRequest { volume: "shop/data.1".into(), replace: true, ..Default::default() };
    let plan = dry_run(&world, rpc::volume_lifecycle::UNDELETE, request).await.unwrap();
    assert!(
        plan.summary.starts_with("Gives shop/data.1 back the data that went to the trash on "),
        "{plan:?}"
    );
    assert_eq!(plan.losses, ["Volume shop/data.1 loses its present data to the trash."]);
    assert_eq!(v1::ChangeReply::decode(plan.reply).unwrap().notes, [""; 0]);
}
