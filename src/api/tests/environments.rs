//! Environments of a manifest that share a tenant with production.

use super::World;
use nodectl_model::app::AppSpec;
use nodectl_proto::v1::{self, databases_client::DatabasesClient, edits_client::EditsClient};
use nodectl_scheduler::testing::key;
use std::sync::Arc;
use tonic::Status;

const STAGING: &str = "[environment.staging]\napp = 'shop-staging'\n";
const SEARCH: &str = "app = 'search'\nenvironment.staging.app = 'search-staging'";

/// Has the databases `main` and `copy`, the secrets `live` and `trial`, and the app `search`.
async fn world() -> World {
    let world = World::new().await;
    world.name_image("postgres:18", &world.host.add_image_with_variable("PG_VERSION=18.1-1.pgdg13+2"));
    for name in ["main", "copy"] {
        let request =
            v1::CreateDatabaseRequest { engine: "postgres".into(), name: name.into(), ..Default::default() };
        DatabasesClient::new(world.channel.clone()).create(request).await.unwrap();
    }
    for name in ["live", "trial"] {
        let request =
            v1::SetSecretRequest { name: name.into(), value: b"value".to_vec(), ..Default::default() };
        v1::secrets_client::SecretsClient::new(world.channel.clone()).set(request).await.unwrap();
    }
    world.deployed(SEARCH).await;
    world
}

fn request(text: &str, environment: &str) -> v1::DeployRequest {
    let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text: text.into() };
    v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(source)),
        image_override: Some("shop".into()),
        environment: environment.into(),
        force: true,
        ..Default::default()
    }
}

async fn deploy(world: &World, text: &str, environment: &str) -> Result<(), Status> {
    world.apps().deploy(request(text, environment)).await?;
    world.settle();
    Ok(())
}

async fn edit(world: &World, app: &str) {
    let request = v1::EditRequest { app: app.into(), set: vec!["env.EDITED=1".into()], ..Default::default() };
    EditsClient::new(world.channel.clone()).set(request).await.unwrap();
    world.settle();
}

fn spec(world: &World, app: &str) -> Arc<AppSpec> {
    let state = world.store.state();
    state.base_release(state.app(&key(app)).unwrap()).unwrap().spec.clone()
}

fn warning(world: &World, app: &str) -> Option<String> {
    let state = world.store.state();
    state.environment_warning(state.app(&key(app)).unwrap())
}

/// As for the releases of version 0.7.
fn forget_environments(world: &World) {
    world.store.change(|state| {
        for key in state.releases.keys().cloned().collect::<Vec<_>>() {
            let spec = Arc::make_mut(&mut Arc::make_mut(state.releases.get_mut(&key).unwrap()).spec);
            Arc::make_mut(&mut spec.metadata).environment = None;
        }
    });
}

#[tokio::test]
async fn environment_is_refused_until_it_names_what_production_uses() {
    for (inherited, own, resource) in [
        ("databases = ['main']", "databases = ['copy']", "database main"),
        ("databases.A_URL = 'main'", "databases.A_URL = 'copy'", "database main"),
        ("depends_on = ['search']", "depends_on = []", "dependency search"),
        ("env.KEY = { secret = 'live' }", "env.KEY = { secret = 'trial' }", "secret live"),
        ("process.web.env.KEY = { secret = 'live' }", "process.web.env.KEY = 'none'", "secret live"),
        ("process.web.secrets = [{ name = 'live' }]", "process.web.secrets = ['trial']", "secret live"),
        (
            "env.STORE = 'mysql://a:pw@db.test/shop'",
            "env.STORE = 'mysql://db.test/b'",
            "database db.test/shop",
        ),
    ] {
        let world = world().await;
        let text = format!("app = 'shop'\n{inherited}\n{STAGING}");
        deploy(&world, &text, "").await.unwrap();

        let refusal = deploy(&world, &text, "staging").await.unwrap_err();
        let expected = format!("nodectl.toml:2: environment staging would share the {resource} with");
        assert!(refusal.message().contains(&expected) && !refusal.message().contains("pw@"), "{refusal}");

        for named in [own, inherited] {
            deploy(&world, &format!("{text}{named}"), "staging").await.unwrap();
            assert_eq!(warning(&world, "shop-staging"), None, "{named}");
        }
    }
}

#[tokio::test]
async fn production_may_have_an_app_name_of_its_own() {
    let world = world().await;
    let text = format!("app = 'shop'\ndatabases = ['main']\n{STAGING}[environment.live]\napp = 'shop-live'");
    deploy(&world, &text, "live").await.unwrap();
    let refusal = deploy(&world, &text, "staging").await.unwrap_err();
    assert!(refusal.message().contains("production app shop-live"), "{refusal}");
}

#[tokio::test]
async fn environments_without_production_need_nothing_until_it_arrives() {
    let world = world().await;
    let text = format!("app = 'shop'\ndatabases = ['main']\n{STAGING}[environment.qa]\napp = 'shop-qa'");
    for environment in ["staging", "qa"] {
        deploy(&world, &text, environment).await.unwrap();
    }
    assert_eq!(warning(&world, "shop-staging"), None);

    let notes = world.deploy(&text).await.unwrap().notes.join("\n");
    assert!(notes.contains("warning: shop-staging also uses the database main"), "{notes}");
    assert!(warning(&world, "shop-staging").unwrap().contains("database main with the production app shop"));
    assert_eq!(warning(&world, "shop"), None);
    edit(&world, "shop-staging").await;
    deploy(&world, &text, "staging").await.unwrap_err();

    let restricted =
        text.replace("[environment.qa]", "route = [{ host = 'a.test', allow = '::1' }]\n[environment.qa]");
    deploy(&world, &restricted, "staging").await.unwrap();
    deploy(&world, &restricted, "staging").await.unwrap_err();
}

#[tokio::test]
async fn variable_of_a_flag_is_not_inherited() {
    let world = world().await;
    let text = format!("app = 'shop'\nenv.STORE = 'mysql://db.test/shop'\n{STAGING}");
    deploy(&world, &text, "").await.unwrap();
    let env = [("STORE".to_owned(), "mysql://ann:password@db.test/copy".to_owned())].into();
    world.apps().deploy(v1::DeployRequest { env, ..request(&text, "staging") }).await.unwrap();
}

#[tokio::test]
async fn app_of_an_earlier_version_is_recognized_by_its_name() {
    let world = world().await;
    for app in ["shop", "shop-staging", "shop-worker"] {
        deploy(&world, &format!("app = '{app}'\ndatabases = ['main']"), "").await.unwrap();
    }
    assert_eq!(warning(&world, "shop-staging"), None);

    forget_environments(&world);
    assert!(warning(&world, "shop-staging").unwrap().contains("shares the database main with"));
    assert_eq!(warning(&world, "shop-worker"), None);
}

#[tokio::test]
async fn dependency_follows_its_environment_under_the_same_variables() {
    let world = world().await;
    let text = format!("app = 'shop'\ndepends_on = ['search']\n{STAGING}");
    deploy(&world, SEARCH, "staging").await.unwrap();
    deploy(&world, &text, "").await.unwrap();
    deploy(&world, &text, "staging").await.unwrap();
    edit(&world, "shop-staging").await;
    assert_eq!(spec(&world, "shop").env["SEARCH_HOST"], "search.internal");
    assert_eq!(spec(&world, "shop-staging").env["SEARCH_HOST"], "search-staging.internal");

    deploy(&world, &format!("{text}depends_on = ['search']"), "staging").await.unwrap();
    assert_eq!(spec(&world, "shop-staging").env["SEARCH_HOST"], "search.internal");
}

#[tokio::test]
async fn replacing_an_environment_needs_consent() {
    let text = "app = 'shop'\n[environment.staging]\nenv.A = '1'\n[environment.production]\nenv.A = '2'";
    for (first, second, needs_consent) in [
        ("production", "staging", true),
        ("production", "", true),
        ("", "staging", true),
        ("staging", "staging", false),
        ("", "production", false),
    ] {
        let world = World::new().await;
        deploy(&world, text, first).await.unwrap();
        edit(&world, "shop").await;

        let plan = world.apps().plan(request(text, second)).await.unwrap().into_inner();
        assert_eq!(!plan.environment_replacement.is_empty(), needs_consent, "{first} {second}");
        assert_eq!(deploy(&world, text, second).await.is_err(), needs_consent, "{first} {second}");
        let consenting = v1::DeployRequest { replace_environment: true, ..request(text, second) };
        world.apps().deploy(consenting).await.unwrap();
        deploy(&world, text, second).await.unwrap();
    }
}

#[tokio::test]
async fn manifest_without_the_environment_leaves_it_remembered() {
    let world = World::new().await;
    let text = "app = 'shop'\n[environment.staging]\n[environment.production]";
    deploy(&world, text, "production").await.unwrap();
    deploy(&world, "app = 'shop'\nenv.A = '1'", "").await.unwrap();
    let refusal = deploy(&world, text, "staging").await.unwrap_err();
    assert!(refusal.message().contains("environment production with environment staging"), "{refusal}");
}

#[tokio::test]
async fn environment_of_an_earlier_version_is_inferred_from_its_variables() {
    let text = "app = 'shop'\nenv.A = '0'\n[environment.staging]\nenv.A = '1'";
    for (first, second, is_refused) in [
        ("", text.to_owned(), true),
        ("staging", text.to_owned(), false),
        ("staging", text.replace('1', "2"), false),
    ] {
        let world = World::new().await;
        deploy(&world, text, first).await.unwrap();
        forget_environments(&world);
        assert_eq!(deploy(&world, &second, "staging").await.is_err(), is_refused, "{first} {second}");
    }
}
