//! Tests of outside services beside apps: names, routes, shares and the guard.

use super::host_claims::{self, act, end, key, set};
use crate::testing::World;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::cluster::gate::set_rehearsal;
use nodectl_model::cluster::records::OUTSIDE_STATUS;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::cluster::subnets::Allocation;
use nodectl_model::command::Action;
use nodectl_model::ids::{NodeId, ProcessKey, ReleaseNumber};
use nodectl_model::outside::guard::{self, Forbidden};
use nodectl_model::outside::{Declaration, process, status_key};
use nodectl_model::project::common::{Changed, CommonTable};
use nodectl_model::project::routing_table;
use nodectl_model::resources::Resources;
use nodectl_model::routes::outside::Outside;
use nodectl_model::tenant::change::TenantChange;
use std::sync::Arc;

const ROUTE: &str = "route = [{ host = 'shop.test', tls = 'auto', request_headers = { app = 'shop' } }]";

fn world() -> World {
    let mut world = host_claims::world();
    world.add_node("one", "a", Resources::default());
    declare(&mut world, "old", legacy("", 0)).unwrap();
    world
}

fn legacy(app: &str, app_percent: u32) -> Declaration {
    let addresses = vec!["192.0.2.7".to_owned(), "192.0.2.8:81".to_owned()];
    Declaration { addresses, routes: ROUTE.into(), app: app.into(), app_percent, ..Declaration::default() }
}

/// Also checks that the tables follow the change.
fn change(world: &mut World, action: Action) -> Result<(), String> {
    let before = world.state.clone();
    act(world, action)?;

    let mut table = CommonTable::of(&before);
    table.follow(&world.state, &Changed::between(&before, &world.state));
    let expected = routing_table(&world.state, NodeId(1));
    assert_eq!(table.table(NodeId(1), expected.version), expected);
    Ok(())
}

fn declare(world: &mut World, name: &str, declaration: Declaration) -> Result<(), String> {
    let mut addresses = declaration.parse_addresses().map_err(|error| error.to_string())?;
    addresses.retain(|_| !world.state.is_declared_service(&key(name)));
    let found = addresses.iter().flat_map(|it| it.servers(vec![it.host.parse().unwrap()])).collect();
    let changes = world.state.plan_declare_service(&key(name), declaration, found);
    change(world, Action::ChangeSettings(changes.map_err(|error| error.to_string())?))
}

fn remove(world: &mut World) -> Result<(), String> {
    let service = world.state.declared_service(&key("old")).unwrap();
    let changes = world.state.plan_remove_service(&service, false).map_err(|error| error.to_string())?;
    change(world, Action::ChangeSettings(changes))
}

fn deploy(world: &mut World, app: &str, keys: &str) -> Result<(), String> {
    host_claims::deploy(world, app, keys)?;
    // A change of routes alone is done at once.
    if world.state.app(&key(app)).unwrap().deployment.is_some() {
        end(world, app, DeploymentStatus::Done);
    }
    Ok(())
}

fn listed(world: &World) -> Arc<Outside> {
    let table = routing_table(&world.state, NodeId(1));
    table.services[&ProcessKey { app: key("old"), process: process() }].outside.clone().unwrap()
}

fn servers(world: &World) -> Vec<String> {
    listed(world).servers.iter().map(|server| server.address.to_string()).collect()
}

#[track_caller]
fn assert_refused(result: Result<(), String>, expected: &str) {
    let message = result.unwrap_err();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn service_shares_names_hosts_and_certificates_with_apps() {
    let world = &mut world();
    assert!(world.state.acme_hosts().contains("shop.test"));
    assert_refused(deploy(world, "old", ""), "name of an outside service");
    assert_refused(deploy(world, "shop", ROUTE), "belongs to outside service old");
    assert_refused(declare(world, "second", legacy("", 0)), "belongs to outside service old");
    assert_refused(deploy(world, "red/shop", ROUTE), "belongs to another tenant");
    assert_refused(declare(world, "red/old", legacy("", 0)), "belongs to another tenant");
    assert_refused(deploy(world, "red/shop", "depends_on = ['default/old']"), "unresolved dependency");

    deploy(world, "api", "depends_on = ['old']\nroute = [{ host = 'shop.test', path = '/api' }]").unwrap();
    assert_refused(declare(world, "api", legacy("", 0)), "name of an app");
    assert_refused(remove(world), "is a dependency of");
}

#[test]
fn app_gets_the_route_only_when_the_service_is_removed() {
    let world = &mut world();
    let owner =
        |world: &World| routing_table(&world.state, NodeId(1)).find("shop.test", "/").unwrap().to.app.clone();
    assert_refused(declare(world, "old", legacy("new", 10)), "deploy it first");
    declare(world, "old", legacy("new", 0)).unwrap();
    deploy(world, "new", "route = [{ host = 'shop.test' }]").unwrap();
    declare(world, "old", legacy("new", 100)).unwrap();
    assert_refused(remove(world), "lacks the route shop.test/, or its tls");
    assert_refused(declare(world, "old", legacy("", 0)), "belongs to app new");

    deploy(world, "new", ROUTE).unwrap();
    assert_eq!(owner(world), key("old"));
    remove(world).unwrap();
    assert_eq!(owner(world), key("new"));
}

#[test]
fn share_outlasts_releases_follows_a_rename_and_prevents_a_removal() {
    let world = &mut world();
    deploy(world, "shop", "").unwrap();
    declare(world, "old", legacy("shop", 10)).unwrap();
    deploy(world, "shop", "env = { A = '2' }").unwrap();
    change(world, Action::Rollback { app: key("shop"), release: ReleaseNumber(1), force: false }).unwrap();
    end(world, "shop", DeploymentStatus::Done);

    let rename =
        |name: &str| Action::RenameApp { app: key("shop"), name: key(name).app, settings: Vec::new() };
    assert_refused(change(world, rename("old")), "name of an outside service");
    change(world, rename("store")).unwrap();
    deploy(world, "shop", "").unwrap();
    assert_eq!((listed(world).app.clone(), listed(world).app_percent), (Some(key("store")), 10));
    let stored = world.state.declared_service(&key("old")).unwrap();
    assert_eq!(stored.declaration, legacy("store", 10));
    assert_eq!(stored.routes[0].options.request_headers["app"].as_deref(), Some("shop"));

    let removal = || Action::RemoveApp { app: key("store"), volumes: false };
    assert_refused(change(world, removal()), "gets 10% of the requests");
    declare(world, "old", legacy("store", 0)).unwrap();
    change(world, removal()).unwrap();
}

#[test]
fn tables_prefer_healthy_servers_and_never_have_a_forbidden_one() {
    let world = &mut world();
    let mut status = world.state.outside_status(&key("old"));
    for (failing, expected) in [(0, vec!["192.0.2.8:81"]), (1, vec!["192.0.2.7:80", "192.0.2.8:81"])] {
        status.servers[failing].error = Some("down".into());
        let write = OUTSIDE_STATUS.set(status_key(&key("old")), &status);
        change(world, Action::ChangeSettings(vec![write])).unwrap();
        assert_eq!(servers(world), expected);
    }

    let labels = [("public-address".to_owned(), "192.0.2.7".to_owned())].into();
    change(world, Action::LabelNode { node: NodeId(1), set: labels, remove: Default::default() }).unwrap();
    assert_eq!(servers(world), ["192.0.2.8:81"]);
    change(world, Action::ChangeSettings(vec![set_rehearsal(true)])).unwrap();
    assert!(servers(world).is_empty());
}

#[test]
fn guard_refuses_nodes_containers_and_metadata_in_every_spelling() {
    let world = &mut world();
    set(world, SettingChange::set("address/10.0.0.9", "{}")).unwrap();
    let node = Arc::make_mut(world.state.nodes.get_mut(&NodeId(1)).unwrap());
    node.addresses = vec!["[2001:db8::1]:7400".into()];
    node.health.endpoints.addresses.insert([10, 0, 0, 1].into());
    node.health.endpoints.subnet = Allocation::Assigned("100.70.4.0/22".parse().unwrap());

    for (addresses, expected) in [
        ("10.0.0.2 100.70.8.1 2001:db8::2 64:ff9b::10.0.0.2", Ok(())),
        ("127.0.0.2 ::1 0.0.0.0 :: 10.0.0.1 ::ffff:10.0.0.1 10.0.0.9 2001:db8::1", Err(Forbidden::Node)),
        ("169.254.169.254 64:ff9b::a9fe:a9fe 168.63.129.16 fd00:ec2::254 fe80::1", Err(Forbidden::Metadata)),
        ("100.70.7.9 ::100.70.7.9 fd6e:6f64:6563::5", Err(Forbidden::Container)),
        ("240.209.0.1 224.0.0.1 255.255.255.255 0.1.2.3 ff02::1", Err(Forbidden::Reserved)),
    ] {
        for address in addresses.split(' ') {
            assert_eq!(guard::check(&world.state, address.parse().unwrap()), expected, "{address}");
        }
    }
}

#[test]
fn invalid_declarations_name_their_cause() {
    let check = |declaration: Declaration| declaration.check().map(drop).map_err(|error| error.to_string());
    for address in
        ["", "http://a.test", "a.test/x", "a.test:", "a.test:0", "127.1", "2001:db8::1", "u@a.test"]
    {
        assert_refused(
            check(Declaration { addresses: vec![address.into()], ..legacy("", 0) }),
            "invalid address",
        );
    }
    for (routes, expected) in [
        ("[[route]]\nhost = 'a'\ntarget_port = 22", "routes:3: "),
        ("[[route]]\npath = '/a'", "needs a host"),
        ("route = [{ host = 'a' }, { host = 'A' }]", "already defined"),
        ("app = 'shop'", "unknown key"),
    ] {
        assert_refused(check(Declaration { routes: routes.into(), ..legacy("", 0) }), expected);
    }
    assert_refused(check(Declaration { health_path: "/a\r\nB: c".into(), ..legacy("", 0) }), "health path");
    assert_refused(check(Declaration { tls_name: "a.test".into(), ..legacy("", 0) }), "needs TLS");
    assert_refused(check(legacy("", 5)), "needs an app");
    assert_refused(check(legacy("shop", 101)), "from 0 to 100");
}

fn tcp(node: &str, addresses: &str) -> Declaration {
    let addresses = addresses.split_whitespace().map(str::to_owned).collect();
    Declaration { addresses, tcp_port: 5432, node: node.into(), ..Declaration::default() }
}

#[test]
fn tcp_service_has_only_its_port() {
    let world = &mut world();
    declare(world, "db", tcp("", "192.0.2.7 192.0.2.8:6432")).unwrap();

    let table = routing_table(&world.state, NodeId(1));
    assert_eq!(table.internal[&key("db")].ports().collect::<Vec<_>>(), [5432]);
    let outside = table.services[&ProcessKey { app: key("db"), process: process() }].outside.clone().unwrap();
    assert_eq!(outside.declared.keys().collect::<Vec<_>>(), ["192.0.2.7:5432", "192.0.2.8:6432"]);
    assert_eq!(outside.node, None);

    let as_http = Declaration { tcp_port: 0, ..tcp("", "192.0.2.7") };
    assert_refused(declare(world, "db", as_http), "cannot become an HTTP service");
}

#[test]
fn named_node_opens_its_own_addresses_but_no_port_of_nodectl() {
    let world = &mut world();
    let node = Arc::make_mut(world.state.nodes.get_mut(&NodeId(1)).unwrap());
    node.addresses = vec!["10.0.0.1:9400".into()];
    node.health.endpoints.listeners = ["0.0.0.0:443", "10.0.0.1:6379"].map(|it| it.parse().unwrap()).into();

    for (node, addresses, expected) in [
        ("one", "127.0.0.1:5432 [::1]:5432 10.0.0.1:5432 127.0.0.1:6379", Ok(())),
        (
            "one",
            "127.0.0.1:7400 [::1]:7422 127.0.0.2:9400 127.0.0.1:443 10.0.0.1:6379",
            Err(Forbidden::OwnPort),
        ),
        ("one", "10.0.0.2:5432 0.0.0.0:5432 169.254.77.2:5432", Err(Forbidden::NotOnNode)),
        ("two", "127.0.0.1:5432", Err(Forbidden::UnknownNode)),
        ("", "127.0.0.1:5432 10.0.0.1:5432", Err(Forbidden::Node)),
    ] {
        for address in addresses.split(' ') {
            let verdict = guard::check_server(&world.state, &tcp(node, ""), address.parse().unwrap());
            assert_eq!(verdict, expected, "{address} on {node:?}");
        }
    }
}

#[test]
fn port_that_its_node_reports_as_own_gets_no_connection() {
    let world = &mut world();
    remove(world).unwrap();
    declare(world, "old", tcp("one", "")).unwrap();
    assert_eq!(listed(world).node, Some(NodeId(1)));
    assert_eq!(servers(world), ["127.0.0.1:5432"]);

    let mut status = world.state.outside_status(&key("old"));
    status.servers[0].is_own_port = true;
    set(world, OUTSIDE_STATUS.set(status_key(&key("old")), &status)).unwrap();
    assert_eq!(servers(world), [""; 0]);
    assert_eq!(listed(world).declared.keys().collect::<Vec<_>>(), ["127.0.0.1:5432"]);
}

#[test]
fn invalid_tcp_declarations_name_their_cause() {
    let remote = || tcp("", "192.0.2.7");
    for (declaration, expected) in [
        (Declaration { tcp_port: 80, ..remote() }, "reserved for HTTP"),
        (Declaration { tcp_port: 65_536, ..remote() }, "invalid TCP port"),
        (Declaration { tls: true, ..remote() }, "has no TLS setting"),
        (Declaration { routes: ROUTE.into(), ..remote() }, "has no routes"),
        (Declaration { health_path: "/".into(), ..remote() }, "has no health path"),
        (Declaration { app: "shop".into(), ..remote() }, "has no app"),
        (Declaration { tcp_port: 0, ..tcp("one", "") }, "only a TCP service can be on a node"),
        (tcp("one", "127.0.0.1:1 127.0.0.1:2"), "only one address"),
        (tcp("one", "db.test"), "needs an IP address"),
        (tcp("", ""), "1 to 16 addresses"),
    ] {
        assert_refused(declaration.check().map(drop).map_err(|error| error.to_string()), expected);
    }
}

#[test]
fn tenant_with_a_service_cannot_be_removed() {
    let world = &mut world();
    declare(world, "red/old", Declaration { routes: String::new(), ..legacy("", 0) }).unwrap();

    let removal = Action::ChangeTenant(TenantChange::Remove { tenant: key("red/old").tenant });
    assert_refused(change(world, removal), "tenant red still has outside services, such as old");
}

#[test]
fn default_host_of_an_app_inherits_the_restrictions_of_its_outside_service() {
    let mut world = world();
    deploy(&mut world, "shop", "").unwrap();
    let routes =
        "route = [{ host = 'shop.test' }, { host = 'shop.test', path = '/admin', allow = '192.0.2.1' }]";
    declare(&mut world, "old", Declaration { routes: routes.into(), ..legacy("shop", 0) }).unwrap();
    let restricted = |world: &World| -> Vec<String> {
        let mut rules = routing_table(&world.state, NodeId(1)).rules;
        rules.retain(|rule| rule.options.restricts_access());
        rules.iter().map(|it| format!("{}{} {}", it.host.as_deref().unwrap(), it.path, it.to.app)).collect()
    };
    assert_eq!(restricted(&world), ["shop.test/admin old"]);

    let release = world.state.releases.get_mut(&(key("shop"), ReleaseNumber(1))).unwrap();
    Arc::make_mut(&mut Arc::make_mut(&mut Arc::make_mut(release).spec).metadata).protects_pages = true;
    assert_eq!(
        restricted(&world),
        ["shop.apps.corp.test/admin shop", "shop.localhost/admin shop", "shop.test/admin old"]
    );
}
