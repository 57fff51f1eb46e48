//! A project's removal and deploy as single calls: all or nothing, their dry runs, and their size.

use crate::tests::World;
use crate::tests::dry_runs::dry_run;
use nodectl_model::operation::Plan;
use nodectl_proto::rpc;
use nodectl_proto::v1::project_lifecycle_client::ProjectLifecycleClient;
use nodectl_proto::v1::project_rollouts_client::ProjectRolloutsClient;
use nodectl_proto::v1::{self, secrets_client::SecretsClient};
use nodectl_scheduler::testing::key;
use tonic::{Code, Status};

fn manifest(service: &str, rest: &str) -> String {
    format!("app = 'crm-{service}'\nproject = {{ name = 'crm', names = ['{service}'] }}\n{rest}")
}

/// `crm-web` depends on `crm-store`, which has `store_keys`.
async fn world_with_project(store_keys: &str) -> World {
    let world = World::new().await;
    world.deployed(&manifest("store", store_keys)).await;
    world.deployed(&manifest("web", "depends_on = ['crm-store']")).await;
    world
}

fn removal() -> v1::RemoveProjectRequest {
    v1::RemoveProjectRequest { tenant: String::new(), project: "crm".into(), volumes: true }
}

async fn remove(world: &World) -> Result<v1::RemoveProjectReply, Status> {
    Ok(ProjectLifecycleClient::new(world.channel.clone()).remove(removal()).await?.into_inner())
}

async fn set_own_secret(world: &World) -> String {
    let name = nodectl_project::compose::template::files_record_name("crm");
    let request = v1::SetSecretRequest { name: name.clone(), value: b"{}".to_vec(), ..Default::default() };
    SecretsClient::new(world.channel.clone()).set(request).await.unwrap();
    name
}

fn has_secret(world: &World, name: &str) -> bool {
    world.store.state().secrets.keys().any(|id| id.name.as_str() == name)
}

fn service(name: &str, keys: Option<&str>) -> v1::ProjectRolloutService {
    let deploy = keys.map(|keys| {
        let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text: manifest(name, keys) };
        v1::DeployRequest {
            source: Some(v1::deploy_request::Source::Manifest(source)),
            image_override: Some("shop".into()),
            ..Default::default()
        }
    });
    v1::ProjectRolloutService { name: name.into(), app: format!("crm-{name}"), deploy, ..Default::default() }
}

fn rollout(services: Vec<v1::ProjectRolloutService>) -> v1::ProjectRolloutRequest {
    let deploy = Some(v1::ProjectDeploy::default());
    v1::ProjectRolloutRequest { project: "crm".into(), services, deploy, ..Default::default() }
}

async fn start(world: &World, request: v1::ProjectRolloutRequest) -> Result<v1::Operation, Status> {
    Ok(ProjectRolloutsClient::new(world.channel.clone()).start(request).await?.into_inner())
}

#[tokio::test]
async fn refused_removal_changes_nothing_and_names_the_outside_dependent() {
    let world = world_with_project("[process.web]\nvolumes = ['data:/data']").await;
    world.deployed("app = 'reports'\ndepends_on = ['crm-web']").await;
    let before = world.store.state();

    let refusal = remove(&world).await.unwrap_err();
    assert!(refusal.message().starts_with("app crm-web is a dependency of reports"), "{refusal}");
    assert!(world.store.state().apps == before.apps);
}

#[tokio::test]
async fn removal_takes_dependent_services_and_the_secrets_of_a_project_without_data() {
    let world = world_with_project("").await;
    world.deployed("app = 'other'").await;
    let secret = set_own_secret(&world).await;

    assert_eq!(remove(&world).await.unwrap().apps, ["crm-store", "crm-web"]);
    let state = world.store.state();
    let is_removing = |name| state.app(&key(name)).unwrap().removing;
    assert_eq!(["crm-store", "crm-web", "other"].map(is_removing), [true, true, false]);
    assert!(!has_secret(&world, &secret));

    assert_eq!(remove(&world).await.unwrap().apps, ["crm-store", "crm-web"]);
    assert_eq!(remove(&World::new().await).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn removal_keeps_the_secrets_of_data_that_goes_to_the_trash() {
    let world = world_with_project("[process.web]\nvolumes = ['data:/data']").await;
    let secret = set_own_secret(&world).await;

    let plan = dry_run(&world, rpc::project_lifecycle::REMOVE, removal()).await.unwrap();
    assert_eq!(
        plan.effects,
        [
            "crm-store is removed, with its releases and routes.",
            "Stops 1 instance of crm-store/web.",
            "crm-web is removed, with its releases and routes.",
            "Stops 1 instance of crm-web/web.",
            "Volume crm-store/data.1 goes to the trash.",
        ]
    );

    remove(&world).await.unwrap();
    world.settle();
    assert!(has_secret(&world, &secret));
}

#[tokio::test]
async fn dry_run_of_a_deploy_names_changed_new_and_dropped_services() {
    let world = world_with_project("").await;
    let mut request = rollout(vec![service("store", Some("env.A = '1'")), service("mail", Some(""))]);
    request.deploy.as_mut().unwrap().orphans = vec!["crm-web".into()];

    let plan = dry_run(&world, rpc::project_rollouts::START, request).await.unwrap();
    let effects: Vec<&String> = plan.effects.iter().filter(|it| !it.starts_with("warning: ")).collect();
    assert_eq!(
        effects,
        [
            "Creates the app crm-mail.",
            "Starts 1 instance of crm-mail/web.",
            "v2 of crm-store replaces v1.",
            "Replaces 1 instance of crm-store/web.",
            "crm-web is removed, with its releases and routes.",
            "Stops 1 instance of crm-web/web.",
        ]
    );
    assert_eq!(plan.apps[0].differences[0].key, "env.A");
}

#[tokio::test]
async fn unchanged_project_gets_its_record_without_an_operation() {
    use nodectl_project::compose::template::{Origin, Record, files_record_name};

    let world = world_with_project("").await;
    let mut request = rollout(vec![service("store", None), service("web", None)]);
    let record = Record { origin: Origin::Directory, ..Record::default() };
    request.deploy.as_mut().unwrap().record = serde_json::to_vec(&record).unwrap();

    let reply = start(&world, request).await.unwrap();
    assert_eq!([reply.id, reply.state], ["", "done"]);
    assert!(world.store.state().operations().is_empty());
    assert!(has_secret(&world, &files_record_name("crm")));
}

#[tokio::test]
async fn large_plan_and_input_are_stored() {
    let many_services = || {
        let mut services: Vec<_> =
            (0..1500).map(|number| service(&format!("service-number-{number}"), None)).collect();
        services[0] = service("web", Some(""));
        for service in &mut services {
            service.peers = vec!["a-peer-with-a-long-name".into()];
        }
        rollout(services)
    };
    let comments = "# a comment\n".repeat(40_000);
    let long_manifests = rollout(["a", "b", "c", "d"].map(|name| service(name, Some(&comments))).into());

    for (request, services) in [(many_services(), 1500), (long_manifests, 4)] {
        let world = World::new().await;
        let id = start(&world, request).await.unwrap().id;
        let Plan::ProjectRollout(plan) = world.store.state().operation(&id).unwrap().plan else { panic!() };
        assert_eq!(plan.services.len(), services);
    }
}
