//! The policy from its commands to the routing table.

use crate::testing::{World, key};
use ipnet::Ipv4Net;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::network::NetworkSpec;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::gate::set_rehearsal;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::ids::TenantName;
use nodectl_model::ids::{NodeId, ProcessName, ReleaseNumber};
use nodectl_model::project::routing_table;
use nodectl_model::project::shared::Shared;
use nodectl_model::resources::Resources;
use nodectl_model::routes::policy::{CallerPolicy, Requester, Source};
use nodectl_model::tenant::network::*;
use std::collections::BTreeSet;

fn default_tenant() -> TenantName {
    TenantName::default_tenant()
}

fn names(text: &str) -> BTreeSet<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn change(world: &mut World, plan: impl FnOnce(&ClusterState) -> Result<SettingChange, Rejection>) {
    let change = plan(&world.state).unwrap();
    world.act(Action::ChangeSettings(vec![change]));
}

fn set_group(world: &mut World, name: &str, ranges: &str) {
    change(world, |state| state.plan_set_group(&default_tenant(), name, &Vec::from_iter(names(ranges))));
}

fn deploy(world: &mut World, app: &str, network: NetworkSpec) {
    let web = ProcessSpec { port: Some(8080), ..ProcessSpec::default() };
    let processes = [(ProcessName::new("web").unwrap(), web)].into();
    world.deploy(app, AppSpec { processes, network, ..AppSpec::default() }, false);
}

#[test]
fn the_routing_table_follows_groups_options_and_allowances() {
    let mut world = World::new();
    set_group(&mut world, "a", "192.0.2.0/25 192.0.2.7");
    set_group(&mut world, "b", "192.0.2.128/25");
    deploy(&mut world, "shop", NetworkSpec { egress: Some(names("a b")), ..NetworkSpec::default() });
    deploy(&mut world, "db", NetworkSpec::default());
    let mut shared = Shared::of(&world.state);
    let mut inspect = |world: &World, app: &str| {
        shared.follow(&world.state);
        let table = shared.table().table(NodeId(1), shared.version());
        assert_eq!(table.internal, routing_table(&world.state, NodeId(1)).internal);
        table.internal[&key(app)].clone()
    };
    let only = |range: &str| Some(vec![range.parse::<Ipv4Net>().unwrap()]);
    assert_eq!(inspect(&world, "shop").egress, only("192.0.2.0/24"));
    assert_eq!(inspect(&world, "db").egress, None);

    let options = TenantOptions { declared_callers_only: true, egress: Some(names("b")) };
    change(&mut world, |state| state.plan_network_options(&default_tenant(), &options));
    set_group(&mut world, "b", "198.51.100.1");
    let source: Source = "billing/api".parse().unwrap();
    change(&mut world, |state| state.plan_allow(&key("db"), &source));
    assert_eq!(inspect(&world, "shop").egress, only("198.51.100.1/32"));
    let db = inspect(&world, "db");
    assert_eq!(db.egress, only("198.51.100.1/32"));
    assert_eq!(
        db.callers,
        CallerPolicy { declared_only: true, allowed: [source.clone()].into(), environment: String::new() }
    );
    assert_eq!(world.state.network_settings_of(&source.tenant), ["network/default/allow/db/billing/api"]);
    assert_eq!(world.state.network_settings_of(&default_tenant()).len(), 4);

    change(&mut world, |state| state.plan_revoke(&key("db"), &source));
    assert!(inspect(&world, "db").callers.allowed.is_empty());
}

#[test]
fn rehearsal_limits_egress_to_its_group_until_it_ends() {
    let mut world = World::new();
    set_group(&mut world, "a", "192.0.2.0/24 198.51.100.7");
    deploy(&mut world, "shop", limited_to("a"));
    deploy(&mut world, "db", NetworkSpec::default());
    let mut shared = Shared::of(&world.state);
    let mut limits = |world: &World| {
        shared.follow(&world.state);
        let table = shared.table().table(NodeId(1), shared.version());
        ["shop", "db"].map(|app| format!("{:?}", table.internal[&key(app)].egress))
    };

    world.act(Action::ChangeSettings(vec![set_rehearsal(true)]));
    assert_eq!(limits(&world), ["Some([])", "Some([])"]);

    set_group(&mut world, "rehearsal", "192.0.2.9 198.51.0.0/16");
    assert_eq!(
        limits(&world),
        ["Some([192.0.2.9/32, 198.51.100.7/32])", "Some([192.0.2.9/32, 198.51.0.0/16])"]
    );

    world.act(Action::ChangeSettings(vec![set_rehearsal(false)]));
    assert_eq!(limits(&world), ["Some([192.0.2.0/24, 198.51.100.7/32])", "None"]);
}

fn limited_to(groups: &str) -> NetworkSpec {
    NetworkSpec { egress: Some(names(groups)), ..NetworkSpec::default() }
}

fn groups_of(world: &World, app: &str) -> Option<BTreeSet<String>> {
    world.state.egress_groups(world.state.app(&key(app)).unwrap())
}

/// Runs the scheduler and the agents until nothing changes.
fn settle(world: &mut World) {
    loop {
        let plan = world.plan();
        world.apply(&plan);
        if !(world.all_ready() | world.all_gone()) && plan.changes.is_empty() {
            return;
        }
    }
}

fn add_node(world: &mut World, name: &str) -> NodeId {
    world.add_node(name, "a", Resources { cpu_milli: 8000, memory_bytes: 1 << 33, disk_bytes: 0 })
}

#[test]
fn egress_limit_of_a_cancelled_first_deploy_still_applies() {
    let mut world = World::new();
    deploy(&mut world, "shop", limited_to(""));
    assert_eq!(world.act(Action::CancelDeployment { app: key("shop") }).result, None);
    assert_eq!(world.state.app(&key("shop")).unwrap().target, None);
    assert_eq!(groups_of(&world, "shop"), Some(names("")));
}

#[test]
fn an_old_instance_on_a_down_node_does_not_lift_a_new_limit() {
    let mut world = World::new();
    let node = add_node(&mut world, "lost");
    deploy(&mut world, "shop", NetworkSpec::default());
    settle(&mut world);
    add_node(&mut world, "spare");
    world.act(Action::SetNodeStatus { node, status: NodeStatus::Down });
    deploy(&mut world, "shop", limited_to(""));
    settle(&mut world);
    assert_eq!(world.state.instances_on(node).count(), 1);
    assert_eq!(groups_of(&world, "shop"), Some(names("")));
}

#[test]
fn a_rollback_needs_the_groups_of_its_release() {
    let mut world = World::new();
    add_node(&mut world, "a1");
    set_group(&mut world, "a", "192.0.2.0/24");
    for groups in ["a", ""] {
        deploy(&mut world, "shop", limited_to(groups));
        settle(&mut world);
    }
    change(&mut world, |state| state.plan_remove_group(&default_tenant(), "a"));
    let rollback = Action::Rollback { app: key("shop"), release: ReleaseNumber(1), force: false };
    let error = world.act(rollback.clone()).result.unwrap().to_string();
    assert!(error.contains("there is no CIDR group \"a\""), "{error}");

    // The tenant's limit applies anyway, so it need not block a rollback.
    set_group(&mut world, "a", "192.0.2.0/24");
    let options = TenantOptions { egress: Some(names("")), ..TenantOptions::default() };
    change(&mut world, |state| state.plan_network_options(&default_tenant(), &options));
    assert_eq!(world.act(rollback).result, None);
    assert_eq!(groups_of(&world, "shop"), Some(names("")));
}

#[test]
fn the_ranges_of_all_groups_are_limited_together() {
    let mut world = World::new();
    let full: String = (0..=255).map(|host| format!("192.0.2.{host} ")).collect();
    for name in ["a", "b", "c", "d", "d"] {
        set_group(&mut world, name, &full);
    }
    let error = world.state.plan_set_group(&default_tenant(), "e", &["192.0.2.1".into()]).unwrap_err();
    assert!(error.to_string().contains("at most 1024 CIDR ranges"), "{error}");
}

#[test]
fn invalid_changes_name_their_cause() {
    let mut world = World::new();
    set_group(&mut world, "a", "192.0.2.0/24");
    deploy(&mut world, "shop", NetworkSpec { egress: Some(names("a")), ..NetworkSpec::default() });

    let (state, tenant) = (&world.state, &default_tenant());
    let set = |name: &str, ranges: &str| state.plan_set_group(tenant, name, &Vec::from_iter(names(ranges)));
    let unknown = TenantOptions { egress: Some(names("b")), ..TenantOptions::default() };
    for (result, expected) in [
        (set("a/b", "192.0.2.0/24"), "group name \"a/b\""),
        (set("b", ""), "1 to 256 ranges"),
        (set("b", "192.0.2.1/24"), "use 192.0.2.0/24 or 192.0.2.1/32"),
        (set("b", "2001:db8::/32"), "use an IPv4 address"),
        (state.plan_remove_group(tenant, "a"), "is used by shop"),
        (state.plan_remove_group(tenant, "b"), "no CIDR group \"b\""),
        (state.plan_network_options(tenant, &unknown), "no CIDR group \"b\""),
        (state.plan_allow(&key("shop"), &"default/db".parse().unwrap()), "need no allowance"),
        (state.plan_revoke(&key("shop"), &"billing".parse().unwrap()), "no allowance for billing"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn an_explanation_does_not_reveal_whether_another_tenant_has_an_app() {
    let mut world = World::new();
    deploy(&mut world, "db", NetworkSpec::default());
    let mut foreign_app = App::clone(world.state.app(&key("db")).unwrap());
    foreign_app.key.tenant = TenantName::new("billing").unwrap();
    let with_app = world.state.explain_connection(&foreign_app, &key("db"));
    assert_eq!(with_app, World::new().state.explain_connection(&foreign_app, &key("db")));
    assert!(with_app.1[0].contains("`nodectl network allow db --from billing/db --tenant default`"));
}

#[test]
fn a_host_stands_for_an_app_only_if_the_requester_may_call_it() {
    let mut world = World::new();
    deploy(&mut world, "otel", NetworkSpec { declared_callers_only: true, ..NetworkSpec::default() });
    change(&mut world, |state| state.plan_allow(&key("otel"), &"store".parse().unwrap()));

    let full = "otel.default.tenant.internal";
    for (from, host, port, expected) in [
        ("", "OTEL.internal.", 80, full),
        ("default", "otel.internal", 80, full),
        ("", "2.web.otel.internal", 4317, "2.web.otel.default.tenant.internal"),
        ("store", full, 80, full),
        ("", "later.ops.tenant.internal", 9000, "later.ops.tenant.internal"),
        ("", "logs.corp.internal", 443, "outside"),
        ("", "otel.example.com", 443, "outside"),
        ("store", "otel.internal", 80, "outside"),
        (
            "billing",
            full,
            80,
            "default/otel is in another tenant and does not allow connections from billing",
        ),
        ("", "otel.internal", 8080, "the internal name of otel has no service on port 8080"),
    ] {
        let requester = from.parse().map_or(Requester::Cluster, Requester::Tenant);
        let outcome = match world.state.full_internal_name(&requester, host, port) {
            Ok(name) => name.unwrap_or_else(|| "outside".to_owned()),
            Err(reason) => reason,
        };
        assert!(outcome.starts_with(expected), "{from} to {host}: {outcome}");
    }

    let deployer = Requester::Deploy(Source::of_app(&key("shop")));
    let refusal = world.state.full_internal_name(&deployer, full, 80).unwrap_err();
    assert!(refusal.contains("accepts only declared callers"), "{refusal}");
}

#[test]
fn an_internal_address_is_explained_as_its_app_unless_that_is_hidden() {
    let mut world = World::new();
    deploy(&mut world, "shop", NetworkSpec::default());
    deploy(&mut world, "db", NetworkSpec { declared_callers_only: true, ..NetworkSpec::default() });
    let ip: std::net::IpAddr =
        nodectl_model::routes::internal::address_of(world.state.app(&key("db")).unwrap().number).into();
    let mut shop = App::clone(world.state.app(&key("shop")).unwrap());

    let (is_allowed, lines) = world.state.explain_address(&shop, ip, Some(80));
    assert!(!is_allowed && lines[0].contains("db accepts only declared callers"), "{lines:?}");
    assert_eq!(lines[1], format!("{ip} is an address of db"));

    shop.key.tenant = TenantName::new("billing").unwrap();
    assert_eq!(
        world.state.explain_address(&shop, ip, None),
        World::new().state.explain_address(&shop, ip, None)
    );
}

#[test]
fn access_to_the_api_follows_a_rename_and_needs_level_9() {
    let refusal = World::at_level(8).state.plan_allow_api(&key("shop")).unwrap_err();
    assert!(refusal.to_string().contains("needs feature level 9"), "{refusal}");

    let mut world = World::new();
    add_node(&mut world, "n1");
    deploy(&mut world, "shop", NetworkSpec::default());
    settle(&mut world);
    change(&mut world, |state| state.plan_allow_api(&key("shop")));
    world.act(Action::RenameApp { app: key("shop"), name: key("store").app, settings: Vec::new() });
    assert_eq!(world.state.api_callers(), BTreeSet::from([key("store")]));

    let is_allowed = |app: &str, port| world.state.explain_api_access(&key(app), port).0;
    assert!(is_allowed("store", None) && is_allowed("store", Some(7400)));
    assert!(!is_allowed("store", Some(443)) && !is_allowed("shop", None));
}
