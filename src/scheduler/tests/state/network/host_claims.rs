//! Tests of host claims between tenants.

use crate::testing::World;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::cluster::records::CERTIFICATE;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, Change, ChangeKind};
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::ids::{Digest, NodeId, ReleaseNumber};
use nodectl_model::ingress::certificates::{Certificate, tenant_key};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::manifest::{self, ImageFacts};
use nodectl_model::project::routing_table;
use nodectl_model::tenant::PREFIX;
use nodectl_model::tenant::hosts::*;
use std::sync::Arc;

pub(super) fn key(name: &str) -> AppKey {
    let (tenant, app) = name.split_once('/').unwrap_or(("default", name));
    AppKey { tenant: TenantName::new(tenant).unwrap(), app: AppName::new(app).unwrap() }
}

pub(super) fn act(world: &mut World, action: Action) -> Result<(), String> {
    world.act(action).into_result().map(drop).map_err(|rejection| rejection.to_string())
}

pub(super) fn set(world: &mut World, change: SettingChange) -> Result<(), String> {
    act(world, Action::ChangeSettings(vec![change]))
}

fn add_tenant(world: &mut World, name: &str) {
    set(world, SettingChange::set(format!("{PREFIX}{name}"), "{}")).unwrap();
}

pub(super) fn world() -> World {
    let mut world = World::new();
    add_tenant(&mut world, "red");
    add_tenant(&mut world, "blue");
    set(&mut world, SettingChange::set(IngressOption::Domain.key(), "apps.corp.test")).unwrap();
    world
}

pub(super) fn deploy(world: &mut World, app: &str, rest: &str) -> Result<(), String> {
    let text = format!("app = 'x'\nimage = 'x'\n{rest}\n[process.web]\nport = 80\n[process.xapi]\nport = 81");
    let image = ImageFacts { has_command: true, ..ImageFacts::default() };
    let spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&image).unwrap().spec;
    let action = Action::Deploy {
        app: key(app),
        image: Digest::new(&format!("sha256:{:064x}", 1)).unwrap(),
        image_name: "x".into(),
        spec: Arc::new(spec),
        hash: text,
        force: true,
        reset_scale: false,
        reads: Default::default(),
    };

    act(world, action)
}

pub(super) fn route(world: &mut World, app: &str, host: &str) -> Result<(), String> {
    let path = app.replace('/', "-");
    deploy(world, app, &format!("route = [{{ host = '{host}', path = '/{path}', process = 'web' }}]"))
}

pub(super) fn end(world: &mut World, app: &str, status: DeploymentStatus) {
    let deployment = world.state.app(&key(app)).unwrap().deployment.unwrap();
    let kind = ChangeKind::EndDeployment { app: key(app), deployment, status, message: "".into() };
    act(world, Action::Apply { term: 1, changes: vec![Change { expects: Vec::new(), kind }] }).unwrap();
}

fn certify(world: &mut World, tenant: &str, host: &str) -> Result<(), String> {
    let certificate = Certificate { hosts: vec![host.into()], ..Certificate::default() };
    set(world, CERTIFICATE.set(tenant_key(&TenantName::new(tenant).unwrap(), "one"), &certificate))
}

#[test]
fn a_host_or_wildcard_excludes_other_tenants_on_every_path() {
    for (first, second, is_free) in [
        ("a.test", "a.test", false),
        ("*.a.test", "x.y.a.test", false),
        ("x.y.a.test", "*.a.test", false),
        ("*.a.test", "*.y.a.test", false),
        ("*.a.test", "a.test", true),
        ("*.a.test", "xa.test", true),
        ("a.test", "x.a.test", true),
    ] {
        for (owner, rival) in [("red/secret", "blue/shop"), ("secret", "blue/shop"), ("red/secret", "shop")] {
            let mut world = world();
            route(&mut world, owner, first).unwrap();
            let result = route(&mut world, rival, second);
            assert_eq!(result.is_ok(), is_free, "{owner} {first}, {rival} {second}: {result:?}");
            let text = result.err().unwrap_or_default();
            assert!(!text.contains("secret") && !text.contains("red"), "{text}");
            assert_eq!(route(&mut world, &format!("{owner}2"), first), Ok(()));
        }
    }
}

#[test]
fn default_hosts_are_reserved_before_their_apps_exist() {
    for (app, host, is_allowed) in [
        ("red/shop", "www.red.localhost", true),
        ("red/shop", "*.red.apps.corp.test", true),
        ("red/shop", "www.corp.test", true),
        ("red/shop", "shop.blue.localhost", false),
        ("red/shop", "shop.blue.apps.corp.test", false),
        ("red/shop", "shop.localhost", false),
        ("red/shop", "shop.apps.corp.test", false),
        ("red/shop", "*.corp.test", false),
        ("red/shop", "10.0.0.1", false),
        ("shop", "shop.red.localhost", false),
        ("shop", "*.red.apps.corp.test", false),
        ("shop", "red.apps.corp.test", true),
        ("shop", "www.green.localhost", true),
    ] {
        assert_eq!(route(&mut world(), app, host).is_ok(), is_allowed, "{app} {host}");
    }
}

#[test]
fn a_default_tenant_wildcard_leaves_other_tenants_their_subdomains() {
    let mut world = world();
    route(&mut world, "red/blog", "www.red.apps.corp.test").unwrap();
    assert_eq!(route(&mut world, "fallback", "*.apps.corp.test"), Ok(()));
    assert_eq!(route(&mut world, "red/shop", "api.red.apps.corp.test"), Ok(()));
    let refusal = route(&mut world, "red/blog", "shop.red.localhost").unwrap_err();
    assert!(refusal.contains("belongs to app shop"), "{refusal}");
}

#[test]
fn a_route_that_is_older_than_a_tenant_keeps_its_host() {
    let mut world = world();
    route(&mut world, "old", "api.green.localhost").unwrap();
    add_tenant(&mut world, "green");
    assert_eq!(route(&mut world, "old", "api.green.localhost"), Ok(()));
    assert!(deploy(&mut world, "green/api", "").unwrap_err().contains("another tenant uses"));
    assert_eq!(deploy(&mut world, "green/shop", ""), Ok(()));
}

#[test]
fn a_claim_survives_a_failed_deploy_and_ends_with_its_route() {
    let mut world = world();
    route(&mut world, "red/shop", "a.test").unwrap();
    end(&mut world, "red/shop", DeploymentStatus::Failed);
    assert!(route(&mut world, "blue/shop", "a.test").is_err());
    deploy(&mut world, "red/shop", "").unwrap();
    end(&mut world, "red/shop", DeploymentStatus::Done);
    assert_eq!(route(&mut world, "blue/shop", "a.test"), Ok(()));
    let rollback = Action::Rollback { app: key("red/shop"), release: ReleaseNumber(1), force: false };
    assert!(act(&mut world, rollback).unwrap_err().contains("belongs to another tenant"));
}

#[test]
fn certificate_requires_and_retains_a_host_claim() {
    let mut world = world();
    route(&mut world, "red/shop", "www.a.test").unwrap();
    for host in ["www.a.test", "*.a.test", "*.apps.corp.test", "*.red.apps.corp.test", "10.0.0.1"] {
        assert!(certify(&mut world, "blue", host).is_err(), "{host}");
    }
    assert!(certify(&mut world, "green", "c.test").is_err());
    assert_eq!(certify(&mut world, "red", "*.a.test"), Ok(()));
    assert!(route(&mut world, "blue/shop", "api.a.test").is_err());
}

#[test]
fn a_route_without_a_host_stays_on_the_default_hosts_of_its_app() {
    let mut world = world();
    for app in ["shop", "red/shop", "red/blog"] {
        deploy(&mut world, app, "route = [{ path = '/api', process = 'xapi' }]").unwrap();
    }

    let rules = routing_table(&world.state, NodeId(1)).rules;
    let of_shop = rules.iter().filter(|rule| rule.to.app == key("red/shop"));
    let of_shop: Vec<String> = of_shop
        .map(|rule| format!("{}{} {}", rule.host.as_deref().unwrap_or("*"), rule.path, rule.to.process))
        .collect();

    let expected = [
        "shop.red.apps.corp.test/api xapi",
        "shop.red.apps.corp.test/ web",
        "shop.red.localhost/api xapi",
        "shop.red.localhost/ web",
    ];
    assert_eq!(of_shop, expected);
    assert!(world.state.acme_hosts().contains("shop.red.apps.corp.test"));
}

#[test]
fn a_cluster_domain_cannot_take_a_claimed_host() {
    let mut world = world();
    route(&mut world, "red/shop", "www.a.test").unwrap();
    assert!(
        world.state.check_domain("a.test").unwrap_err().to_string().contains("tenant red uses www.a.test")
    );
    assert!(world.state.check_domain("red.localhost").is_err());
    assert_eq!(world.state.check_domain("apps.a.test"), Ok(()));
}

#[test]
fn a_taken_public_port_does_not_name_the_app_of_another_tenant() {
    let mut world = world();
    let tcp = "tcp = [{ process = 'xapi', public_port = 1883 }]";
    deploy(&mut world, "red/secret", tcp).unwrap();
    let refusal = deploy(&mut world, "blue/shop", tcp).unwrap_err();
    assert_eq!(refusal, "public port 1883 belongs to another tenant: choose another");
}

#[test]
fn a_tenant_at_its_limit_can_replace_but_not_add_a_certificate() {
    let mut world = world();
    let red = TenantName::new("red").unwrap();
    let upload = |n: usize| CERTIFICATE.set(tenant_key(&red, &n.to_string()), &Certificate::default());
    act(&mut world, Action::ChangeSettings((0..CERTIFICATES_MAX).map(upload).collect())).unwrap();
    assert!(set(&mut world, upload(CERTIFICATES_MAX)).unwrap_err().contains("has reached the limit"));
    assert_eq!(set(&mut world, upload(0)), Ok(()));
    assert_eq!(certify(&mut world, "blue", "a.test"), Ok(()));
}

#[test]
fn host_is_shared_if_another_app_of_the_tenant_serves_it() {
    let mut world = world();
    route(&mut world, "red/blog", "*.a.test").unwrap();
    route(&mut world, "red/shop", "b.test").unwrap();

    for app in ["blog", "red/wiki"] {
        deploy(&mut world, app, "route = [{ path = '/api', process = 'xapi' }]").unwrap();
    }

    for (app, host, is_shared) in [
        ("red/shop", Some("www.a.test"), true),
        ("red/shop", Some("blog.red.apps.corp.test"), true),
        ("red/shop", Some("b.test"), false),
        ("red/shop", None, false),
        ("shop", None, true),
        ("blog", None, false),
    ] {
        assert_eq!(world.state.is_host_shared(&key(app), host), is_shared, "{app} {host:?}");
    }
}
