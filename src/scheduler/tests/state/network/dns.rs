//! Tests of the names and addresses for the DNS provider, and of the owners of on-demand names.

use super::host_claims::{act, deploy, key, route, set, world};
use crate::testing::World;
use nodectl_model::cluster::addresses::DETECTED_LABEL;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::records::{ACME_ORDER, CERTIFICATE, DNS_NAME, DNS_PROVIDER};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::dns::records::{NameRecord, name_key};
use nodectl_model::dns::{PROVIDER, Provider, ProviderApi};
use nodectl_model::ids::{NodeId, TenantName};
use nodectl_model::ingress::certificates::{Certificate, OrderRecord, acme_key, order_key};
use nodectl_model::ingress::on_demand::rule_host;
use nodectl_model::ingress::serving::{ADDRESS_LABEL, Departure, leaving_key};
use nodectl_model::project::routing_table;
use nodectl_model::resources::Resources;

const ON_DEMAND: &str = "route = [{ tls = 'on-demand', ask = '/ask' }]";

/// The cluster domain is apps.corp.test. Tenant blue has been given blue.corp.test.
fn world_with_provider() -> World {
    let mut world = world();
    let provider = Provider {
        api: ProviderApi::Cloudflare { url: String::new(), ca_pem: String::new() },
        zones: vec!["corp.test".into()],
        tenant_domains: [("blue.corp.test".to_owned(), TenantName::new("blue").unwrap())].into(),
        ttl_s: 30,
        keeps_addresses: true,
        propagation_ms: None,
    };
    set(&mut world, DNS_PROVIDER.set(PROVIDER, &provider)).unwrap();
    world
}

fn secure(world: &mut World, app: &str, hosts: &str) {
    deploy(world, app, &format!("route = [{{ hosts = [{hosts}], tls = 'auto' }}]")).unwrap();
}

fn joined(names: impl IntoIterator<Item = impl ToString>) -> String {
    names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>().join(" ")
}

fn add_node(world: &mut World, name: &str, addresses: &str) -> NodeId {
    let labels = [(ADDRESS_LABEL.to_owned(), addresses.to_owned())].into();
    world.join(name, "a", Resources::default(), labels, "", false)
}

#[test]
fn a_tenant_gets_records_and_wildcards_only_in_its_own_domains() {
    let mut world = world_with_provider();
    secure(&mut world, "site", "'www.corp.test', 'www.elsewhere.test'");
    secure(&mut world, "red/shop", "'mail.corp.test', '*.pay.corp.test', '*.eu.red.apps.corp.test'");
    secure(&mut world, "blue/shop", "'*.blue.corp.test'");
    let state = &world.state;

    assert_eq!(
        joined(state.dns_names(&state.dns_provider().unwrap()).wanted),
        "*.apps.corp.test *.blue.apps.corp.test *.blue.corp.test *.eu.red.apps.corp.test *.red.apps.corp.test \
         blue.apps.corp.test eu.red.apps.corp.test red.apps.corp.test www.corp.test"
    );
    assert_eq!(
        joined(state.hosts_to_order(&state.acme_hosts())),
        "*.apps.corp.test *.blue.apps.corp.test *.blue.corp.test *.eu.red.apps.corp.test *.red.apps.corp.test \
         mail.corp.test www.corp.test www.elsewhere.test"
    );
    assert!(state.may_validate_by_dns("www.corp.test") && !state.may_validate_by_dns("mail.corp.test"));
}

#[test]
fn hosts_get_their_own_certificates_while_the_wildcard_keeps_failing() {
    let mut world = world_with_provider();
    deploy(&mut world, "shop", "").unwrap();
    for (interruptions, expected) in [(1, "*.apps.corp.test"), (2, "*.apps.corp.test shop.apps.corp.test")] {
        let order = OrderRecord { interruptions, ..OrderRecord::default() };
        set(&mut world, ACME_ORDER.set(order_key("*.apps.corp.test"), &order)).unwrap();
        assert_eq!(joined(world.state.hosts_to_order(&world.state.acme_hosts())), expected);
    }
}

#[test]
fn addresses_follow_the_nodes_and_a_drained_node_is_better_than_none() {
    let mut world = world_with_provider();
    let one = add_node(&mut world, "one", "192.0.2.1, 2001:db8::1");
    let two = add_node(&mut world, "two", "192.0.2.2");
    add_node(&mut world, "inner", "none");
    assert_eq!(joined(world.state.serving_addresses()), "192.0.2.1 192.0.2.2 2001:db8::1");

    let drain = Action::SetNodeMode {
        node: two,
        cordoned: None,
        draining: Some(true),
        drain_deadline: None,
        drain_parallel: None,
    };
    act(&mut world, drain).unwrap();
    assert_eq!(joined(world.state.serving_addresses()), "192.0.2.1 2001:db8::1");

    act(&mut world, Action::SetNodeStatus { node: one, status: NodeStatus::Down }).unwrap();
    assert_eq!(joined(world.state.serving_addresses()), "192.0.2.2");
}

#[test]
fn a_detected_address_displaces_private_ones_only_if_they_are_not_published() {
    let mut world = world_with_provider();
    let register = |world: &mut World, id: u128, label: Option<(&str, &str)>| {
        let mut facts = NodeFacts::plain(NodeId(id), &format!("node-{id}"));
        facts.addresses = vec![format!("10.0.0.{id}:7400")];
        facts.labels.extend(label.map(|(key, value)| (key.to_owned(), value.to_owned())));
        act(world, Action::RegisterNode(facts)).unwrap();
    };
    register(&mut world, 91, None);
    register(&mut world, 92, Some((DETECTED_LABEL, "203.0.113.2")));
    assert_eq!(joined(world.state.serving_addresses()), "203.0.113.2");

    let record = NameRecord { owned: ["10.0.0.91".parse().unwrap()].into(), ..NameRecord::default() };
    set(&mut world, DNS_NAME.set(name_key("corp.test"), &record)).unwrap();
    assert_eq!(joined(world.state.serving_addresses()), "10.0.0.91 203.0.113.2");

    register(&mut world, 93, Some((ADDRESS_LABEL, "203.0.113.3")));
    assert_eq!(joined(world.state.serving_addresses()), "203.0.113.2 203.0.113.3");
}

#[test]
fn a_stop_waits_for_the_records_and_their_ttl_unless_no_other_node_is_left() {
    let mut world = world_with_provider();
    let [one, two] =
        [("one", "192.0.2.1"), ("two", "192.0.2.2")].map(|(name, ip)| add_node(&mut world, name, ip));
    let mut record = NameRecord { owned: world.state.serving_addresses(), ..NameRecord::default() };
    set(&mut world, DNS_NAME.set(name_key("corp.test"), &record)).unwrap();

    set(&mut world, SettingChange::set(leaving_key(one), "")).unwrap();
    assert_eq!(world.state.departure(one, 0).pending, ["DNS name corp.test"]);

    record.cached_until_ms = [(record.owned.pop_first().unwrap(), 30_000)].into();
    set(&mut world, DNS_NAME.set(name_key("corp.test"), &record)).unwrap();
    assert_eq!(world.state.departure(one, 1000), Departure { pending: Vec::new(), linger_ms: 29_000 });

    set(&mut world, SettingChange::set(leaving_key(two), "")).unwrap();
    assert_eq!(world.state.departure(two, 0), Departure::default());

    add_node(&mut world, "one", "192.0.2.1");
    assert_eq!(joined(world.state.serving_addresses()), "192.0.2.1");
}

#[test]
fn apps_are_asked_only_about_names_that_no_route_or_tenant_has() {
    let mut world = world();
    deploy(&mut world, "saas", ON_DEMAND).unwrap();
    deploy(&mut world, "red/saas", ON_DEMAND).unwrap();
    deploy(&mut world, "blue/sites", "route = [{ host = '*.sites.test', tls = 'on-demand', ask = '/ask' }]")
        .unwrap();
    route(&mut world, "blue/www", "www.sites.test").unwrap();

    for (host, expected) in [
        ("customer.test", "saas saas.red(proof)"),
        ("ann.sites.test", "sites.blue"),
        ("www.sites.test", ""),
        ("new.apps.corp.test", ""),
        ("saas.localhost", ""),
        ("*.customer.test", ""),
        ("customer.test/../x", ""),
        ("192.0.2.1", ""),
    ] {
        let candidates = world.state.on_demand_candidates(host).into_iter();
        let described = candidates.map(|it| it.app.dotted() + if it.needs_proof { "(proof)" } else { "" });
        assert_eq!(joined(described), expected, "{host}");
    }
}

#[test]
fn another_tenant_cannot_route_an_on_demand_name() {
    let mut world = world();
    let certificate = Certificate { app: Some(key("red/saas")), ..Certificate::default() };
    set(&mut world, CERTIFICATE.set(acme_key("shop.customer.test"), &certificate)).unwrap();

    for (app, host) in [("blue/thief", "shop.customer.test"), ("thief", "*.customer.test")] {
        assert!(route(&mut world, app, host).unwrap_err().contains("another tenant"), "{host}");
    }
    route(&mut world, "red/own", "shop.customer.test").unwrap();
}

#[test]
fn on_demand_names_get_every_route_without_a_host_and_no_app_gets_all_hosts() {
    let mut world = world();
    let routes = "route = [{ tls = 'on-demand', ask = '/ask' }, { path = '/admin', allow = '10.0.0.0/8' }]";
    deploy(&mut world, "red/saas", routes).unwrap();
    deploy(&mut world, "one", ON_DEMAND).unwrap();
    deploy(&mut world, "two", ON_DEMAND).unwrap();

    let rules = routing_table(&world.state, NodeId(1)).rules;
    assert!(rules.iter().all(|rule| rule.host.is_some()));
    let own = rules.iter().filter(|rule| rule.host == Some(rule_host(&key("red/saas"))));
    assert_eq!(
        joined(own.map(|rule| format!("{}:{}", rule.path, rule.options.restricts_access()))),
        "/admin:true /:false"
    );
}
