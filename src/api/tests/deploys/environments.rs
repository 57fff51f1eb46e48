//! Environments of a manifest that share a tenant with production.

use crate::tests::World;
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
    world.name_image("postgres:19", &world.host.add_image_with_variable("PG_VERSION=19.1-1.pgdg13+2"));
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
            "process.web.sidecar = [{ image = 'shop', secrets = ['live'] }]",
            "process.web.sidecar = []",
            "secret live",
        ),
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
    assert!(refusal.message().contains("share the database main with production"), "{refusal}");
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

fn reaches(world: &World, app: &str, callee: &str) -> bool {
    world.store.state().may_connect(&key(app), &spec(world, app).network, &key(callee))
}

fn confinement_warning(world: &World, app: &str) -> Option<String> {
    let state = world.store.state();
    state.confinement_warning(state.app(&key(app)).unwrap())
}

/// As for the releases of version 0.8.
fn forget_confinement(world: &World) {
    world.store.change(|state| {
        for key in state.releases.keys().cloned().collect::<Vec<_>>() {
            let release = Arc::make_mut(state.releases.get_mut(&key).unwrap());
            let spec = Arc::make_mut(&mut release.spec);
            spec.network.confinement = None;
            Arc::make_mut(&mut spec.metadata).isolates_rehearsal = false;
            release.hash = nodectl_proto::hash::content_hash(&release.image, &release.spec);
        }
    });
}

#[tokio::test]
async fn environment_reaches_only_its_siblings_and_what_it_names() {
    let world = world().await;
    world.deployed("app = 'mail'").await;
    let text = format!(
        "app = 'shop'\n{STAGING}depends_on = ['mail']\ndatabases = ['copy']\n[environment.qa]\napp = 'shop-qa'\n\
         [environment.alice]\napp = 'shop-alice'"
    );
    deploy(&world, SEARCH, "staging").await.unwrap();
    for environment in ["", "staging", "qa", "alice"] {
        deploy(&world, &text, environment).await.unwrap();
    }
    edit(&world, "shop-staging").await;

    for (callee, is_reached) in [
        ("shop", false),
        ("search", false),
        ("main", false),
        ("mail", true),
        ("copy", true),
        ("search-staging", true),
        ("shop-qa", true),
    ] {
        assert_eq!(reaches(&world, "shop-staging", callee), is_reached, "{callee}");
    }
    assert!(reaches(&world, "shop", "shop-staging"));
    assert!(!reaches(&world, "shop-alice", "search"));
}

#[tokio::test]
async fn regions_and_a_tenant_without_production_keep_their_reach() {
    let world = world().await;
    let regions = "app = 'api'\nenvironment.eu.app = 'api-eu'\nenvironment.us.app = 'api-us'";
    let text = format!("app = 'shop'\nenv.SEARCH_URL = 'http://search.internal'\n{STAGING}");
    deploy(&world, &text, "staging").await.unwrap();
    assert!(reaches(&world, "shop-staging", "search"));

    // Production is closed as soon as it exists, and the rest of its tenant at the next deploy.
    deploy(&world, &text, "").await.unwrap();
    assert!(!reaches(&world, "shop-staging", "shop") && reaches(&world, "shop-staging", "search"));
    assert!(
        confinement_warning(&world, "shop-staging").unwrap().contains("production's copy, main, search,")
    );

    for region in ["eu", "us", "eu"] {
        deploy(&world, regions, region).await.unwrap();
    }
    assert!(reaches(&world, "api-eu", "search") && reaches(&world, "api-eu", "api-us"));
}

#[tokio::test]
async fn variable_that_names_production_is_refused_with_the_line_to_add() {
    for value in [
        "http://search.internal",
        "SEARCH.INTERNAL:80",
        "a.test,web.search.internal.",
        "amqp://ann@search.default.tenant.internal/queue",
        "http://index:80/",
    ] {
        let world = world().await;
        deploy(&world, "app = 'search'\nproject = { name = 'site', names = ['index'] }", "").await.unwrap();
        let text = format!("app = 'shop'\nproject.name = 'site'\nenv.PLACE = '{value}'\n{STAGING}");
        deploy(&world, &text, "").await.unwrap();

        let refusal = deploy(&world, &text, "staging").await.unwrap_err();
        assert!(refusal.message().contains("PLACE names production's search"), "{value}: {refusal}");
        assert!(refusal.message().contains("add depends_on = [\"search\"] to share it"), "{refusal}");

        for line in ["depends_on = ['search']", "env.PLACE = 'research.internal'"] {
            deploy(&world, &format!("{text}{line}"), "staging").await.unwrap();
        }
    }
}

#[tokio::test]
async fn mount_of_production_must_be_named() {
    for (volumes, resource) in [
        ("[{ name = 'uploads', path = '/uploads', shared = true }]", Some("volume uploads")),
        ("['/srv/media:/media']", Some("host path /srv/media")),
        ("['/srv/media:/media:ro']", None),
        ("['data:/data']", None),
    ] {
        let world = world().await;
        let line = format!("process.web.volumes = {volumes}");
        let text = format!("app = 'shop'\nproject.name = 'site'\n{line}\n{STAGING}");
        deploy(&world, &text, "").await.unwrap();

        let refusal = deploy(&world, &text, "staging").await.err();
        let first_part = refusal.as_ref().and_then(|it| it.message().split(" with production").next());
        let expected = resource.map(|it| format!("nodectl.toml:3: environment staging would share the {it}"));
        assert_eq!(first_part, expected.as_deref());
        deploy(&world, &format!("{text}{line}"), "staging").await.unwrap();
    }
}

#[tokio::test]
async fn earlier_environment_keeps_its_reach_until_a_deploy_with_consent() {
    let world = world().await;
    let text = format!("app = 'shop'\n{STAGING}databases = ['copy']");
    for environment in ["", "staging"] {
        deploy(&world, &text, environment).await.unwrap();
    }
    forget_confinement(&world);

    edit(&world, "shop-staging").await;
    assert!(reaches(&world, "shop-staging", "search"));
    assert!(
        confinement_warning(&world, "shop-staging").unwrap().contains("production's main, search, shop,")
    );

    let by_image = v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Image(v1::ImageSource {
            image: "shop".into(),
            app: "shop-staging".into(),
            ..Default::default()
        })),
        ..Default::default()
    };
    for request in [request(&text, "staging"), by_image] {
        let refusal = world.apps().deploy(request).await.unwrap_err();
        assert!(refusal.message().contains("no longer reach production's main, search, shop;"), "{refusal}");
    }

    let accepted_findings = vec!["confined-environment".to_owned()];
    world.apps().deploy(v1::DeployRequest { accepted_findings, ..request(&text, "staging") }).await.unwrap();
    world.settle();
    assert!(!reaches(&world, "shop-staging", "search"));
    assert_eq!(confinement_warning(&world, "shop-staging"), None);
    deploy(&world, &format!("{text}\nenv.A = '1'"), "staging").await.unwrap();
}

#[tokio::test]
async fn earlier_mount_of_production_is_reported_and_stops_a_deploy_of_an_image() {
    let world = world().await;
    let line = "process.web.volumes = ['/srv/media:/media']";
    let text = format!("app = 'shop'\n{line}\n{STAGING}{line}");
    for environment in ["", "staging"] {
        deploy(&world, &text, environment).await.unwrap();
    }
    forget_confinement(&world);
    assert!(confinement_warning(&world, "shop-staging").unwrap().contains("host path /srv/media"));

    let image = v1::ImageSource { image: "shop".into(), app: "shop-staging".into(), port: None };
    let source = Some(v1::deploy_request::Source::Image(image));
    let refusal = world.apps().deploy(v1::DeployRequest { source, ..Default::default() }).await.unwrap_err();
    assert!(refusal.message().contains("share the host path /srv/media with production"), "{refusal}");
}

#[tokio::test]
async fn environment_inherits_no_grant_of_a_rehearsal() {
    let world = world().await;
    deploy(&world, "app = 'shop'", "").await.unwrap();
    let text = format!(
        "app = 'shop'\ndeploy = {{ release_command = 'true', rehearse = true, rehearsal_depends_on = ['search'] }}\n\
         {STAGING}databases = ['copy']"
    );

    let refusal = deploy(&world, &text, "staging").await.unwrap_err();

    assert!(refusal.message().contains("set deploy.rehearsal_depends_on to its own"), "{refusal}");
}

#[tokio::test]
async fn app_without_a_table_is_production_once_it_is_deployed_as_that() {
    let world = world().await;
    let environment_context = Some(v1::EnvironmentContext { name: "staging".into(), ..Default::default() });
    world
        .apps()
        .deploy(v1::DeployRequest { environment_context, ..request("app = 'pay'", "") })
        .await
        .unwrap();
    world.settle();

    let text = format!("app = 'shop'\n{STAGING}");
    for (text, environment) in [("app = 'pay'", ""), (&text, ""), (&text, "staging")] {
        deploy(&world, text, environment).await.unwrap();
    }

    assert!(reaches(&world, "pay", "shop") && !reaches(&world, "shop-staging", "pay"));
}

#[tokio::test]
async fn production_that_replaces_staging_with_a_new_restriction_is_not_confined() {
    let world = world().await;
    let text = "app = 'shop'\nroute = [{ host = 'a.test' }]\n[environment.staging]\n\
        [environment.production]\nroute = [{ host = 'a.test', allow = '::1' }]";
    deploy(&world, text, "staging").await.unwrap();

    world
        .apps()
        .deploy(v1::DeployRequest { replace_environment: true, ..request(text, "production") })
        .await
        .unwrap();

    assert_eq!(spec(&world, "shop").network.confinement, None);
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

/// A deploy of `apply --environment staging`. `project` has the top-level name of a Compose project, and staging's.
fn applied(text: &str, project: Option<(&str, &str)>) -> v1::DeployRequest {
    let renamed_apps = project.into_iter().map(|(top, own)| (top.to_owned(), own.to_owned())).collect();
    let environment_context = Some(v1::EnvironmentContext { name: "staging".into(), renamed_apps });
    v1::DeployRequest { environment_context, ..request(text, "") }
}

#[tokio::test]
async fn manifest_without_a_table_is_confined_beside_a_production() {
    let world = world().await;
    deploy(&world, "app = 'shop'\n[environment.production]", "production").await.unwrap();

    let refusal = world.apps().deploy(applied("app = 'pay'\ndatabases = ['main']", None)).await.unwrap_err();
    assert!(
        refusal.message().contains("share the database main with production: in [environment.staging]"),
        "{refusal}"
    );

    world.apps().deploy(applied("app = 'pay'", None)).await.unwrap();
    world.settle();
    assert!(!reaches(&world, "pay", "shop") && !reaches(&world, "pay", "main"));
}

#[tokio::test]
async fn compose_project_of_staging_reaches_its_own_services_and_not_production() {
    let world = world().await;
    let service = |project: &str, name: &str, peer: &str| {
        format!(
            "app = '{project}-{name}'\nproject = {{ name = '{project}', names = ['{name}'] }}\nenv.PEER = '{peer}:80'"
        )
    };
    // As version 0.8 has deployed both projects.
    for project in ["site", "trial"] {
        for (name, peer) in [("web", "api"), ("api", "web")] {
            deploy(&world, &service(project, name, peer), "").await.unwrap();
        }
    }

    for (name, peer) in [("web", "api"), ("api", "web")] {
        let request = applied(&service("trial", name, peer), Some(("site", "trial")));
        let refusal = world.apps().deploy(request.clone()).await.unwrap_err();
        assert!(
            refusal.message().contains("production's copy, main, search, site-api, site-web;"),
            "{refusal}"
        );

        let accepted_findings = vec!["confined-environment".to_owned()];
        world.apps().deploy(v1::DeployRequest { accepted_findings, ..request }).await.unwrap();
        world.settle();
        assert!(reaches(&world, "trial-web", "trial-api") && reaches(&world, "trial-api", "trial-web"));
    }
    assert!(!reaches(&world, "trial-web", "site-api") && !reaches(&world, "trial-api", "search"));
}
