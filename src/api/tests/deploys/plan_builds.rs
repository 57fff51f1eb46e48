//! The builds that a plan may run, and the plans of source that was not built.

use crate::tests::World;
use nodectl_proto::UNBUILT_IMAGE;
use nodectl_proto::v1::{self, build_spec::Method, tasks_client::TasksClient};

fn manifest(keys: &str) -> v1::ManifestSource {
    v1::ManifestSource { file_name: "nodectl.toml".into(), text: format!("app = 'shop'\n{keys}") }
}

async fn obstacle(world: &World, spec: v1::BuildSpec) -> String {
    let build = Some(v1::BuildSpec { is_plan: true, ..spec });
    let request = v1::FindBuildRequest { app: "shop".into(), build, ..Default::default() };
    let reply = TasksClient::new(world.channel.clone()).find_build(request).await.unwrap();
    reply.into_inner().plan_obstacle.unwrap()
}

#[tokio::test]
async fn plan_runs_buildpacks_only_without_access() {
    let world = World::new().await;
    world.deployed("app = 'search'").await;
    let secret = v1::SetSecretRequest { name: "live".into(), value: b"value".to_vec(), ..Default::default() };
    v1::secrets_client::SecretsClient::new(world.channel.clone()).set(secret).await.unwrap();

    for (keys, expected) in [
        ("env.A = { secret = 'live' }", "its build would get A"),
        ("env.STORE = 'postgres://db.test/shop'", "its build would get STORE"),
        ("depends_on = ['search']", "its build would get SEARCH_HOST"),
        ("env.API_URL = 'https://api.test'", ""),
    ] {
        let method =
            Method::Buildpack(v1::BuildpackBuild { manifest: Some(manifest(keys)), ..Default::default() });
        let spec = v1::BuildSpec { method: Some(method), ..Default::default() };
        assert_eq!(obstacle(&world, spec).await, expected, "{keys}");
    }
}

#[tokio::test]
async fn plan_runs_a_dockerfile_only_without_access() {
    let world = World::new().await;
    world.deployed(&manifest("env.STORE = 'postgres://db.test/shop'").text).await;
    let file = v1::DockerfileBuild { text: "FROM shop".into(), ..Default::default() };
    let plain = v1::BuildSpec { method: Some(Method::Dockerfile(file)), ..Default::default() };
    assert_eq!(obstacle(&world, plain.clone()).await, "");

    let args = [("DB_HOST".to_owned(), "db.test".to_owned())].into();
    assert_eq!(
        obstacle(&world, v1::BuildSpec { args, ..plain.clone() }).await,
        "its build would get DB_HOST"
    );
    let stored_secrets = [("npmrc".to_owned(), "npm".to_owned())].into();
    assert_eq!(
        obstacle(&world, v1::BuildSpec { stored_secrets, ..plain }).await,
        "its build would get npmrc"
    );
}

#[tokio::test]
async fn unbuilt_image_is_planned_but_never_deployed() {
    let world = World::new().await;
    let request = v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(manifest("process.web.count = 2"))),
        image_override: Some(UNBUILT_IMAGE.into()),
        ..Default::default()
    };
    for release in [1, 2] {
        let plan = world.apps().plan(request.clone()).await.unwrap().into_inner();
        assert_eq!((plan.release, plan.places.len()), (release, 2));
        assert_eq!(plan.differences[0].after.as_deref(), Some("(not built)"));

        let refusal = world.apps().deploy(request.clone()).await.unwrap_err();
        assert!(refusal.message().contains("only a plan"), "{refusal}");
        world.deployed("app = 'shop'").await;
    }
}
