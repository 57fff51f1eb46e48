//! Routes that bypass the protection of their host, or ask for a password over plain HTTP.

use crate::tests::World;
use nodectl_model::ids::NodeId;
use nodectl_model::project::routing_table;
use nodectl_proto::v1::{self, edits_client::EditsClient};
use std::sync::Arc;
use tonic::{Code, Status};

const HOST: &str = "{ host = 'shop.test' }";
const RESTRICTED: &str = "{ host = 'shop.test', allow = ['192.0.2.0/24'] }";
const UPLOAD: &str = "{ host = 'shop.test', path = '/upload', timeout = '5m' }";
const ADMIN: &str = "{ host = 'shop.test', path = '/admin', allow = ['192.0.2.0/24'] }";
const PASSWORD: &str = "basic_auth = 'ann:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a'";

fn manifest(app: &str, routes: &[&str]) -> String {
    format!("app = '{app}'\nimage = 'shop'\nroute = [{}]", routes.join(", "))
}

fn request(app: &str, routes: &[&str]) -> v1::DeployRequest {
    let source = v1::ManifestSource { file_name: String::new(), text: manifest(app, routes) };
    v1::DeployRequest { source: Some(v1::deploy_request::Source::Manifest(source)), ..Default::default() }
}

async fn edit(world: &World, pair: &str) -> Result<v1::EditReply, Status> {
    let request = v1::EditRequest { app: "shop".into(), set: vec![pair.into()], ..Default::default() };
    let reply = EditsClient::new(world.channel.clone()).set(request).await?;
    world.settle();
    Ok(reply.into_inner())
}

async fn warnings(world: &World, app: &str) -> String {
    let request = v1::StatusRequest { target: app.into(), ..Default::default() };
    let mut replies = world.apps().status(request).await.unwrap().into_inner();
    replies.message().await.unwrap().unwrap().apps[0].warnings.join("\n")
}

#[tokio::test]
async fn narrower_route_is_refused_until_it_is_protected_or_open() {
    let world = World::new().await;
    let refusal = world.apps().deploy(request("shop", &[RESTRICTED, UPLOAD])).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    assert_eq!(
        refusal.message(),
        "route shop.test/upload is exposed, because it bypasses the allow of route shop.test/: repeat allow on it, \
         or add `open = true` to it"
    );
    let planned = world.apps().plan(request("shop", &[RESTRICTED, UPLOAD])).await.unwrap_err();
    assert_eq!(planned.message(), refusal.message());

    for line in ["allow = ['192.0.2.0/24']", "open = true"] {
        let upload = UPLOAD.replace(" }", &format!(", {line} }}"));
        world.deployed(&manifest("shop", &[RESTRICTED, &upload])).await;
        assert_eq!(warnings(&world, "shop").await, "");
    }
}

#[tokio::test]
async fn route_of_another_app_is_refused_in_either_order_of_a_batch() {
    let world = World::new().await;
    let mut batch = vec![request("api", &[UPLOAD]), request("shop", &[RESTRICTED])];
    for _ in 0..2 {
        batch.reverse();
        let request = v1::DeployRequest { batch: batch.clone(), ..Default::default() };
        let refusal = world.apps().plan(request).await.unwrap_err();
        assert!(refusal.message().contains("shop.test/upload of api is exposed"), "{refusal}");
    }

    world.deployed(&manifest("shop", &[RESTRICTED])).await;
    let refusal = world.deploy(&manifest("api", &[UPLOAD])).await.unwrap_err();
    assert!(refusal.message().contains("route shop.test/ of shop"), "{refusal}");
}

#[tokio::test]
async fn app_is_not_held_up_by_the_route_of_another() {
    let world = World::new().await;
    world.deployed(&manifest("api", &[UPLOAD])).await;
    world.deployed(&manifest("shop", &[RESTRICTED])).await;
    world.deployed(&manifest("shop", &[RESTRICTED])).await;
    for app in ["api", "shop"] {
        assert!(warnings(&world, app).await.contains("shop.test/upload of api is exposed"), "{app}");
    }

    world.deployed(&manifest("sites", &["{ host = '*.sites.test', allow = ['192.0.2.0/24'] }"])).await;
    world.deployed(&manifest("www", &["{ host = 'www.sites.test' }"])).await;
    assert!(world.deploy(&manifest("part", &["{ host = 'a.sites.test', path = '/x' }"])).await.is_err());
}

#[tokio::test]
async fn exposed_app_keeps_its_edits_and_rollbacks_but_not_its_next_deploy() {
    let world = World::new().await;
    world.deployed(&manifest("shop", &[HOST, UPLOAD])).await;
    let restricted = world.deploy(&manifest("shop", &[RESTRICTED, UPLOAD])).await.unwrap();
    world.settle();
    assert!(
        restricted.notes.iter().any(|note| note.starts_with("warning: route shop.test/upload is exposed"))
    );
    assert!(warnings(&world, "shop").await.contains("route shop.test/upload is exposed"));

    edit(&world, "web.memory=300MB").await.unwrap();
    world.deployed(&format!("{}\nenv.A = '1'", manifest("shop", &[RESTRICTED, UPLOAD]))).await;
    let rollback = v1::RollbackRequest { app: "shop".into(), release: Some(2), ..Default::default() };
    world.apps().rollback(rollback).await.unwrap();
    world.settle();
    let refusal = world.deploy(&manifest("shop", &[RESTRICTED, UPLOAD])).await.unwrap_err();
    assert!(refusal.message().contains("open = true"), "{refusal}");
    assert!(edit(&world, "route.1.path=/other").await.is_err());

    edit(&world, "route.1.open=true").await.unwrap();
    assert_eq!(warnings(&world, "shop").await, "");
}

#[tokio::test]
async fn password_goes_over_plain_http_only_on_request() {
    let world = World::new().await;
    let route = |line: &str| format!("{{ host = 'shop.test', {line}{PASSWORD} }}");
    let refusal = world.deploy(&manifest("shop", &[&route("")])).await.unwrap_err();
    assert!(refusal.message().contains("add `tls = \"auto\"`"), "{refusal}");

    world.deployed(&manifest("shop", &[&route("tls = 'off', ")])).await;
    let domain = |tls: &str| v1::DomainRequest {
        app: "shop".into(),
        hosts: vec!["192.0.2.7".into()],
        tls: tls.into(),
        ..Default::default()
    };
    let mut edits = EditsClient::new(world.channel.clone());
    let refusal = edits.add_domain(domain("")).await.unwrap_err();
    assert!(refusal.message().contains("--tls"), "{refusal}");
    edits.add_domain(domain("off")).await.unwrap();
    world.settle();

    edit(&world, "route.0.tls=manual").await.unwrap();
    let state = world.store.state();
    let release = state.active_release(state.apps.values().next().unwrap()).unwrap();
    let redirects: Vec<bool> = release.spec.routes.iter().map(|it| it.options.redirects_to_https()).collect();
    assert_eq!(redirects, [true, false]);
}

/// The routes of the proxies that restrict access. Those that also cover suffixes end in `.*`.
fn restricted(world: &World) -> Vec<String> {
    let mut rules = routing_table(&world.store.state(), NodeId(1)).rules;
    rules.retain(|rule| rule.options.restricts_access());
    let describe = |rule: &nodectl_model::routes::Rule| {
        let suffix = if rule.options.protects_page { ".*" } else { "" };
        format!("{}{}{suffix}", rule.host.as_deref().unwrap(), rule.path)
    };
    rules.iter().map(describe).collect()
}

/// As for the releases of version 0.8.
fn forget_page_protection(world: &World) {
    world.store.change(|state| {
        for key in state.releases.keys().cloned().collect::<Vec<_>>() {
            let spec = Arc::make_mut(&mut Arc::make_mut(state.releases.get_mut(&key).unwrap()).spec);
            Arc::make_mut(&mut spec.metadata).protects_pages = false;
        }
    });
}

#[tokio::test]
async fn second_host_is_refused_until_it_restricts_or_opens_the_page() {
    let world = World::new().await;
    let www = "{ host = 'www.shop.test' }";
    let refusal = world.deploy(&manifest("shop", &[HOST, ADMIN, www])).await.unwrap_err();
    assert_eq!(
        refusal.message(),
        "www.shop.test/admin is exposed, because route shop.test/admin restricts the same page: give \
         www.shop.test/admin a route with its allow, or with `open = true`"
    );

    for line in ["allow = ['192.0.2.0/24']", "open = true"] {
        let page = format!("{{ host = 'www.shop.test', path = '/admin', {line} }}");
        world.deployed(&manifest("shop", &[HOST, ADMIN, www, &page])).await;
        assert_eq!(warnings(&world, "shop").await, "");
    }
}

#[tokio::test]
async fn rollback_to_an_earlier_release_keeps_the_protection_of_pages() {
    let world = World::new().await;
    let text = manifest("shop", &[HOST, ADMIN]);
    world.deployed(&text).await;
    forget_page_protection(&world);
    world.deployed(&format!("{text}\nenv.CODE = '2'")).await;

    let request = v1::RollbackRequest { app: "shop".into(), ..Default::default() };
    let notes = world.apps().rollback(request).await.unwrap().into_inner().notes;
    world.settle();
    assert!(notes.iter().any(|note| note.contains("restrictions: protection of pages")), "{notes:?}");
    assert_eq!(restricted(&world), ["shop.localhost/admin.*", "shop.test/admin.*"]);
}

#[tokio::test]
async fn earlier_release_keeps_its_ways_around_a_restriction_until_its_next_deploy() {
    let world = World::new().await;
    let text = manifest("shop", &[HOST, ADMIN, "{ host = 'shop.localhost', compress = true }"]);
    world.deployed(&text).await;
    assert_eq!(restricted(&world), ["shop.localhost/admin.*", "shop.test/admin.*"]);

    forget_page_protection(&world);
    edit(&world, "env.A=1").await.unwrap();
    assert_eq!(restricted(&world), ["shop.test/admin"]);
    let named = warnings(&world, "shop").await;
    for way in ["shop.localhost/admin is exposed", "suffixes such as shop.test/admin.json are not restricted"]
    {
        assert!(named.contains(way), "{named}");
    }

    world.deployed(&text).await;
    assert_eq!(restricted(&world), ["shop.localhost/admin.*", "shop.test/admin.*"]);
    assert_eq!(warnings(&world, "shop").await, "");
}

#[tokio::test]
async fn environment_with_its_own_routes_drops_no_restriction_in_silence() {
    let world = World::new().await;
    let staging = |route: &str| {
        let table = format!("[environment.staging]\napp = 'shop-staging'\nroute = [{route}]");
        let text = format!("{}\n{table}", manifest("shop", &[HOST, ADMIN]));
        let source =
            v1::deploy_request::Source::Manifest(v1::ManifestSource { file_name: String::new(), text });
        v1::DeployRequest { source: Some(source), environment: "staging".into(), ..Default::default() }
    };

    let refusal = world.apps().deploy(staging("{ host = 'staging.test' }")).await.unwrap_err();
    let expected = "staging.test/admin is exposed, because production's route shop.test/admin restricts";
    assert!(refusal.message().starts_with(expected), "{refusal}");

    world.apps().deploy(staging("{ host = 'staging.test', open = true }")).await.unwrap();
}

#[tokio::test]
async fn authenticator_that_approves_an_anonymous_request_needs_consent_once() {
    let world = World::new().await;
    let route = |url: &str| format!("{{ host = 'shop.test', forward_auth = 'http://{url}' }}");
    for app in ["gate", "down"] {
        world.deployed(&format!("app = '{app}'\nprocess.web.port = 80")).await;
    }
    for url in ["down.internal/", "gate.internal/verify"] {
        world.deployed(&manifest("shop", &[&route(url)])).await;
        assert_eq!(warnings(&world, "shop").await, "");
    }

    let wrong = route("gate.internal/");
    let expected =
        "route shop.test/ admits everyone, because gate.internal answered 200 to an anonymous request";
    let refusal = world.deploy(&manifest("shop", &[&wrong])).await.unwrap_err();
    assert!(refusal.message().starts_with(expected), "{refusal}");
    let refusal = edit(&world, "route.0.forward_auth=http://gate.internal/").await.unwrap_err();
    assert!(refusal.message().starts_with(expected), "{refusal}");

    let accepted_findings = vec!["anonymous-access".to_owned()];
    world.apps().deploy(v1::DeployRequest { accepted_findings, ..request("shop", &[&wrong]) }).await.unwrap();
    world.settle();
    world.deployed(&format!("{}\nenv.A = '1'", manifest("shop", &[&wrong]))).await;
    assert!(warnings(&world, "shop").await.starts_with(expected));
}

#[tokio::test]
async fn only_a_new_udp_port_obeys_the_firewall() {
    let world = World::new().await;
    let text = |ports: &str| format!("app = 'shop'\nprocess.web = {{ port = 80, public_udp = {ports} }}");
    let guarded = || {
        let table = routing_table(&world.store.state(), NodeId(1));
        Vec::from_iter(table.internal.values().flat_map(|app| app.direct.clone().unwrap().guarded_udp))
    };
    world.deployed(&text("[53]")).await;
    assert_eq!(guarded(), [53]);

    // As for a release of version 0.8.
    world.store.change(|state| {
        let key = state.releases.keys().next().cloned().unwrap();
        let spec = Arc::make_mut(&mut Arc::make_mut(state.releases.get_mut(&key).unwrap()).spec);
        Arc::make_mut(&mut spec.metadata).guarded_udp.clear();
    });
    let notes = world.deploy(&text("[53, 514]")).await.unwrap().notes.join("\n");
    world.settle();

    assert!(notes.contains("run `ufw allow 514/udp`") && !notes.contains("53/udp"), "{notes}");
    assert_eq!(guarded(), [514]);
    assert!(warnings(&world, "shop").await.starts_with("public UDP port 53 bypasses the host's firewall"));
}
