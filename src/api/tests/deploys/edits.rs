//! Edits, exports, an app's own secrets and domains, through the API.

use crate::tests::World;
use nodectl_model::app::{App, AppSpec};
use nodectl_proto::v1::{self, edits_client::EditsClient, rolled_app::What};
use nodectl_scheduler::testing::key;
use tonic::Status;
use tonic::transport::Channel;

const SHOP: &str = "app = 'shop'\nenv.MODE = 'plain'";

async fn shop() -> World {
    let world = World::new().await;
    world.deployed(SHOP).await;
    world
}

fn edits(world: &World) -> EditsClient<Channel> {
    EditsClient::new(world.channel.clone())
}

fn app(world: &World) -> App {
    App::clone(world.store.state().app(&key("shop")).unwrap())
}

fn spec(world: &World, name: &str) -> AppSpec {
    let state = world.store.state();
    AppSpec::clone(&state.base_release(state.app(&key(name)).unwrap()).unwrap().spec)
}

async fn try_set(world: &World, pair: &str, force: bool) -> Result<v1::EditReply, Status> {
    let options = Some(v1::EditOptions { force, ..Default::default() });
    let request =
        v1::EditRequest { app: "shop".into(), set: vec![pair.into()], options, ..Default::default() };
    Ok(edits(world).set(request).await?.into_inner())
}

async fn set(world: &World, pair: &str) -> v1::EditReply {
    let reply = try_set(world, pair, false).await.unwrap();
    world.settle();
    reply
}

fn rolling() -> Option<v1::RollRequest> {
    Some(v1::RollRequest { deploy: true, ..Default::default() })
}

async fn change_config(world: &World, set: &[(&str, &str)], unset: &[&str]) {
    let request = v1::ChangeConfigRequest {
        key: Some(v1::ConfigKey {
            tenant: String::new(),
            owner: Some(v1::config_key::Owner::App("shop".into())),
        }),
        set: set.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        unset: unset.iter().map(|name| (*name).to_owned()).collect(),
        roll: rolling(),
        ..Default::default()
    };
    v1::config_client::ConfigClient::new(world.channel.clone()).change(request).await.unwrap();
    world.settle();
}

async fn set_secret(world: &World, app: &str, value: &str) {
    let request = v1::SetAppSecretRequest {
        tenant: String::new(),
        app: app.into(),
        variable: "KEY".into(),
        value: value.as_bytes().to_vec(),
        variables: Default::default(),
        roll: rolling(),
    };
    edits(world).set_secret(request).await.unwrap();
    world.settle();
}

async fn roll_back(world: &World) {
    world.apps().rollback(v1::RollbackRequest { app: "shop".into(), ..Default::default() }).await.unwrap();
    world.settle();
}

async fn plan(world: &World, text: &str) -> v1::PlanReply {
    let source = v1::ManifestSource { file_name: String::new(), text: text.into() };
    let request = v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(source)),
        ..Default::default()
    };
    world.apps().plan(request).await.unwrap().into_inner()
}

/// The edits that a deploy of the original manifest would undo.
async fn undone(world: &World) -> Vec<String> {
    let findings = plan(world, &format!("image = 'shop'\n{SHOP}")).await.findings;
    findings.into_iter().filter(|it| it.code == "undone-edit").map(|it| it.subject).collect()
}

async fn assert_export_changes_nothing(world: &World) {
    let request = v1::AppRequest { app: "shop".into(), ..Default::default() };
    let export = edits(world).export(request).await.unwrap().into_inner();
    let planned = plan(world, &export.manifest).await;

    assert_eq!((planned.release, planned.reused), (export.release, true), "{}", export.manifest);
    assert_eq!(export.notes, [""; 0]);
}

#[tokio::test]
async fn an_added_domain_outlasts_its_export_and_a_return_to_an_older_release() {
    let world = shop().await;
    let domain =
        v1::DomainRequest { app: "shop".into(), hosts: vec!["a.localhost".into()], ..Default::default() };
    edits(&world).add_domain(domain).await.unwrap();
    world.settle();

    let weights = [(1, 100)].into();
    let traffic = v1::TrafficRequest { app: "shop".into(), weights, ..Default::default() };
    let refusal = world.apps().set_traffic(traffic).await.unwrap_err();
    assert!(refusal.message().starts_with("v1 lacks the domain a.localhost"), "{refusal}");

    let routed = "app = 'shop'\nroute = [{ host = 'a.localhost' }]";
    world.deployed(routed).await;
    set(&world, "web.cpu=1").await;
    let rollback = v1::RollbackRequest { app: "shop".into(), release: Some(1), ..Default::default() };
    world.apps().rollback(rollback).await.unwrap();
    world.settle();
    let restored = spec(&world, "shop");
    assert_eq!(
        (restored.env["MODE"].as_str(), restored.routes[0].host.as_deref()),
        ("plain", Some("a.localhost"))
    );

    world.deployed("app = 'shop'").await;
    assert_eq!(spec(&world, "shop").routes, [], "the manifest has removed it");
}

#[tokio::test]
async fn release_that_was_edited_after_a_rollback_keeps_the_values_of_its_own_manifest() {
    let world = shop().await;
    world.deployed("app = 'shop'\nenv.OTHER = '1'").await;
    set(&world, "env.MODE=edited").await;
    let rollback = v1::RollbackRequest { app: "shop".into(), release: Some(1), ..Default::default() };
    world.apps().rollback(rollback).await.unwrap();
    world.settle();
    set(&world, "web.cpu=1").await;
    change_config(&world, &[("LATER", "1")], &[]).await;

    // The manifest changes the key, which ends its edit.
    world.deployed("app = 'shop'\nenv.MODE = 'newest'").await;
    roll_back(&world).await;
    assert_eq!(spec(&world, "shop").env.get("MODE").map(String::as_str), Some("plain"));
}

#[tokio::test]
async fn an_export_changes_nothing_after_edits_config_and_a_rollback_to_a_renamed_image() {
    let world = shop().await;
    set(&world, "job.nightly.command=report").await;
    change_config(&world, &[("MODE", "config")], &[]).await;
    set_secret(&world, "shop", "one").await;
    assert_export_changes_nothing(&world).await;

    let old = world.store.state().base_release(&app(&world)).unwrap().image.clone();
    world.name_image("shop:latest", &world.host.add_image("linux/amd64", &["81/tcp"], &["/newer"]));
    world.deployed(SHOP).await;
    roll_back(&world).await;
    assert_export_changes_nothing(&world).await;

    set(&world, "web.cpu=1").await;
    assert_eq!(world.store.state().base_release(&app(&world)).unwrap().image, old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_edits_are_all_kept_or_refused() {
    let world = shop().await;
    let pairs: Vec<String> = (0..8).map(|number| format!("env.V{number}=1")).collect();
    let replies = futures_util::future::join_all(pairs.iter().map(|pair| try_set(&world, pair, true))).await;

    assert!(replies.iter().all(Result::is_ok), "{replies:?}");
    assert_eq!(spec(&world, "shop").env.len(), 1 + pairs.len());
    let refusal = try_set(&world, "web.cpu=1", false).await.unwrap_err();
    assert!(refusal.message().contains("is being deployed"), "{refusal}");
}

#[tokio::test]
async fn an_edit_ends_a_scale_and_leaves_a_stopped_app_stopped() {
    let world = shop().await;
    let scale =
        v1::ScaleRequest { app: "shop".into(), counts: [("web".into(), 3)].into(), ..Default::default() };
    world.apps().scale(scale).await.unwrap();
    assert!(set(&world, "web.count=1").await.changed);
    assert!(app(&world).scale.is_empty());
    assert!(!set(&world, "web.count=1").await.changed);

    world.apps().stop(v1::AppRequest { app: "shop".into(), ..Default::default() }).await.unwrap();
    let reply = try_set(&world, "web.memory=1GB", false).await.unwrap();
    assert!(matches!(reply.rollout.unwrap().what, Some(What::Skipped(_))));
    let app = app(&world);
    assert_eq!((app.stopped, app.deployment, app.serving.map(|it| it.0)), (true, None, Some(2)));
}

#[tokio::test]
async fn an_apps_secret_is_its_own_and_follows_deploys_rollbacks_and_unset() {
    let world = shop().await;
    set_secret(&world, "blog", "early").await;
    world.deployed("app = 'blog'").await;
    set_secret(&world, "shop", "good").await;
    let good = spec(&world, "shop").secrets;
    assert_ne!(good["KEY"].name, spec(&world, "blog").secrets["KEY"].name);

    set_secret(&world, "shop", "bad").await;
    assert_ne!(spec(&world, "shop").secrets, good);
    let back = v1::RollbackRequest { app: "shop".into(), with_secrets: true, ..Default::default() };
    world.apps().rollback(back).await.unwrap();
    world.settle();
    world.deployed("app = 'shop'\nenv.KEY = 'placeholder'").await;
    assert_eq!(spec(&world, "shop").secrets, good);

    change_config(&world, &[], &["KEY"]).await;
    assert_eq!(spec(&world, "shop").env["KEY"], "placeholder");
    change_config(&world, &[], &["KEY"]).await;
    let spec = spec(&world, "shop");
    assert!(spec.env.is_empty() && spec.secrets.is_empty());
}

#[tokio::test]
async fn a_rollback_with_secrets_keeps_a_later_one_for_the_next_release() {
    let world = shop().await;
    set_secret(&world, "shop", "later").await;
    let later = spec(&world, "shop").secrets;
    change_config(&world, &[("TITLE", "later")], &[]).await;

    let back = v1::RollbackRequest {
        app: "shop".into(),
        release: Some(1),
        with_secrets: true,
        ..Default::default()
    };
    let notes = world.apps().rollback(back).await.unwrap().into_inner().notes;
    for start in ["warning: config rolled back too: TITLE;", "warning: the next release will change KEY"] {
        assert!(notes.iter().any(|note| note.starts_with(start)), "{notes:?}");
    }

    world.settle();
    world.deployed("app = 'shop'").await;
    assert_eq!(spec(&world, "shop").secrets, later);
}

#[tokio::test]
async fn a_rollback_skips_a_release_that_differs_only_in_edits_after_the_last_variable_has_gone() {
    let world = shop().await;
    change_config(&world, &[("TITLE", "second")], &[]).await;
    roll_back(&world).await;
    set(&world, "web.memory=300MB").await;

    roll_back(&world).await;
    assert_eq!(spec(&world, "shop").env.get("TITLE").map(String::as_str), Some("second"));
}

#[tokio::test]
async fn a_rollback_skips_an_unchanged_deploy_after_the_last_variable_has_gone() {
    let world = shop().await;
    change_config(&world, &[("TITLE", "second")], &[]).await;
    roll_back(&world).await;
    world.deploy(SHOP).await.unwrap();
    world.settle();

    roll_back(&world).await;
    assert_eq!(spec(&world, "shop").env.get("TITLE").map(String::as_str), Some("second"));
}

#[tokio::test]
async fn an_apps_secret_cannot_be_replaced_under_its_stored_name() {
    let world = shop().await;
    set_secret(&world, "shop", "old").await;

    let name = spec(&world, "shop").secrets["KEY"].name.to_string();
    let request =
        v1::SetSecretRequest { name, value: b"new".to_vec(), roll: rolling(), ..Default::default() };
    let mut client = v1::secrets_client::SecretsClient::new(world.channel.clone());
    let refusal = client.set(request).await.unwrap_err();
    assert!(refusal.message().contains("nodectl secret set KEY -a shop"), "{refusal}");
}

#[tokio::test]
async fn a_domain_is_added_once_and_never_taken_from_another_app() {
    let world = shop().await;
    world.deployed("app = 'blog'\nroute = [{ host = 'blog.localhost' }, { host = 'taken.localhost' }]").await;
    let domain =
        |host: &str| v1::DomainRequest { app: "shop".into(), hosts: vec![host.into()], ..Default::default() };

    for is_new in [true, false] {
        let reply =
            edits(&world).add_domain(domain("https://New.localhost/cart")).await.unwrap().into_inner();
        world.settle();
        assert_eq!((reply.changed, reply.domains[0].host.as_str()), (is_new, "new.localhost"));
    }
    assert_eq!(undone(&world).await, [""; 0]);
    edits(&world).add_domain(domain("taken.localhost")).await.unwrap_err();

    edits(&world).remove_domain(domain("new.localhost")).await.unwrap();
    assert!(spec(&world, "shop").routes.is_empty());
}

#[tokio::test]
async fn thousands_of_domains_are_listed_all_or_by_host() {
    let world = shop().await;
    let mut manifest = "app = 'sites'\n[[route]]\nhost = 'r7-7.test'\npath = '/docs'\n".to_owned();
    for route in 0..30 {
        let hosts: Vec<String> = (0..100).map(|n| format!("r{route}-{n}.test")).collect();
        manifest += &format!("[[route]]\nhosts = {hosts:?}\n");
    }
    world.deployed(&manifest).await;
    let list = async |hosts: &[&str]| {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let request = v1::ListDomainsRequest { hosts, ..Default::default() };
        edits(&world).list_domains(request).await.unwrap().into_inner().domains
    };

    let all = list(&[]).await;
    assert_eq!(all.len(), 3000);
    assert!(all.is_sorted_by_key(|domain| domain.host.clone()));
    assert!(all.iter().all(|domain| domain.url.starts_with(&format!("http://{}", domain.host))));

    let [one] = &list(&["r7-7.test", "other.test"]).await[..] else { panic!("expected one domain") };
    assert_eq!((one.host.as_str(), one.app.as_str()), ("r7-7.test", "sites"));
    assert_eq!(one.processes, ["web"]);
    assert!(one.url.ends_with("/docs"), "the first route gives the URL: {}", one.url);
    assert!(list(&["other.test"]).await.is_empty());
}

#[tokio::test]
async fn removing_a_domain_never_opens_a_restricted_app() {
    let world = shop().await;
    world.deployed("app = 'wiki'\nroute = [{ host = 'old.localhost', allow = ['192.0.2.0/24'] }]").await;
    let domain =
        |host: &str| v1::DomainRequest { app: "wiki".into(), hosts: vec![host.into()], ..Default::default() };

    let refusal = edits(&world).remove_domain(domain("old.localhost")).await.unwrap_err();
    assert!(refusal.message().contains("open app wiki to everyone"), "{refusal}");

    edits(&world).add_domain(domain("new.localhost")).await.unwrap();
    world.settle();
    edits(&world).remove_domain(domain("old.localhost")).await.unwrap();
    let routes = spec(&world, "wiki").routes;
    assert!(matches!(&routes[..], [route] if route.options.restricts_access()), "{routes:?}");
}

#[tokio::test]
async fn the_variables_of_a_repositorys_deploy_outlast_its_redeploy() {
    let world = shop().await;
    let source = v1::ManifestSource { file_name: String::new(), text: format!("image = 'shop'\n{SHOP}") };
    let request = v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(source)),
        checkout: Some(v1::AppSource { url: "https://git.test/shop".into(), ..Default::default() }),
        env: [("COLOUR".to_owned(), "red".to_owned())].into(),
        ..Default::default()
    };
    world.apps().deploy(request).await.unwrap();
    world.settle();

    world.deployed(SHOP).await;
    assert_eq!(spec(&world, "shop").env["COLOUR"], "red");
}

async fn rename(world: &World, app: &str, name: &str) -> Result<(), String> {
    let request = v1::RenameAppRequest { app: app.into(), name: name.into(), ..Default::default() };
    edits(world).rename(request).await.map(drop).map_err(|status| status.message().to_owned())
}

#[tokio::test]
async fn a_renamed_app_shares_no_secret_with_a_later_app_of_its_old_name() {
    let world = shop().await;
    set_secret(&world, "shop", "first").await;
    let secrets = spec(&world, "shop").secrets;
    rename(&world, "shop", "store").await.unwrap();
    world.settle();
    assert_eq!(world.store.state().check_indexes(), Ok(()));

    let refusal = world.deploy(SHOP).await.unwrap_err();
    assert!(refusal.message().starts_with("app shop was renamed to store"), "{refusal}");
    let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text: SHOP.into() };
    let confirmed = v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(source)),
        image_override: Some("shop".into()),
        accepted_findings: vec!["former-name:shop".into()],
        ..Default::default()
    };
    world.apps().deploy(confirmed).await.unwrap();
    world.settle();
    assert!(spec(&world, "shop").secrets.is_empty());
    set_secret(&world, "shop", "second").await;
    assert_ne!(spec(&world, "shop").secrets["KEY"].name, secrets["KEY"].name);
    assert_eq!(spec(&world, "store").secrets, secrets);
}

#[tokio::test]
async fn a_rename_names_its_obstacles_and_changes_nothing() {
    let world = shop().await;
    world.deployed("app = 'blog'\ndepends_on = ['shop']").await;
    set_secret(&world, "store", "early").await;
    let before = world.store.state().apps.clone();

    assert_eq!(
        rename(&world, "shop", "blog").await.unwrap_err(),
        "cannot rename app shop to blog: app blog exists"
    );
    let refusal = rename(&world, "shop", "store").await.unwrap_err();
    assert!(
        refusal.contains("variables are set for store")
            && refusal.contains("app blog names it in depends_on"),
        "{refusal}"
    );
    assert_eq!(world.store.state().apps, before);
}

fn reserved_mb(world: &World) -> u64 {
    spec(world, "shop").processes.values().map(|process| process.need().memory_bytes / 1_000_000).sum()
}

/// Makes the releases look like those that version 0.4 stored.
fn forget_memory_origins(world: &World) {
    world.rewrite_specs(|spec| {
        for process in spec.processes.values_mut() {
            process.container.memory_origin = None;
        }
    });
}

#[tokio::test]
async fn default_reservation_applies_with_the_first_changed_manifest_after_an_upgrade() {
    let world = shop().await;
    forget_memory_origins(&world);
    assert!(world.deploy(SHOP).await.unwrap().reused);
    world.settle();
    set(&world, "env.OTHER=1").await;
    assert_eq!(reserved_mb(&world), 256);

    world.deployed("app = 'shop'\nenv.MODE = 'new'").await;
    assert_eq!(reserved_mb(&world), 64);
    set(&world, "process.web.memory=256MB").await;
    world.deployed(SHOP).await;
    assert_eq!(reserved_mb(&world), 256);
}

#[tokio::test]
async fn edit_of_a_stated_default_limit_survives_an_upgrade() {
    let manifest = "app = 'shop'\nprocess.web.memory = '256MB'";
    let world = shop().await;
    world.deployed(manifest).await;
    forget_memory_origins(&world);
    set(&world, "process.web.memory=512MB").await;

    world.deployed(manifest).await;
    assert_eq!(reserved_mb(&world), 512);
}

#[tokio::test]
async fn longer_grace_applies_with_the_first_changed_manifest_after_an_upgrade() {
    const WORKER: &str = "app = 'shop'\n[process.worker]\n";
    let world = World::new().await;
    let grace = || spec(&world, "shop").processes.values().map(|it| it.stop.grace.as_secs()).sum::<u64>();
    world.deployed(WORKER).await;
    // As version 0.7 stored it.
    world.rewrite_specs(|spec| {
        for process in spec.processes.values_mut() {
            process.container.grace_origin = None;
            process.stop.grace = std::time::Duration::from_secs(10);
        }
    });

    assert!(world.deploy(WORKER).await.unwrap().reused);
    world.settle();
    set(&world, "env.OTHER=1").await;
    assert_eq!(grace(), 10);

    world.deployed(&format!("{WORKER}env.MODE = 'new'")).await;
    assert_eq!(grace(), 30);
    set(&world, "process.worker.stop.grace=10s").await;
    world.deployed(WORKER).await;
    assert_eq!(grace(), 10);
}
