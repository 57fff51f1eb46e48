//! The part of the routing tables that comes from outside services.

use super::routing::rules;
use super::{AppPart, Standing};
use crate::cluster::gate::REHEARSAL_KEY;
use crate::cluster::services::parse_app;
use crate::ids::AppKey;
use crate::outside::{Declaration, RECORDS, STATUSES, Server, guard, process};
use crate::routes::internal::Internal;
use crate::routes::outside::{Outside, OutsideServer};
use crate::routes::{Rule, Service, pages};
use crate::state::ClusterState;
use crate::tenant::network;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub(super) fn part(state: &ClusterState, key: &AppKey) -> Option<AppPart> {
    let declared = state.declared_service(key)?;
    let declaration = &declared.declaration;

    let listed = |server: &Server| OutsideServer {
        address: server.address,
        tls_name: declaration.tls_name_of(server).map(str::to_owned),
    };
    let usable = state.usable_servers(&declared);
    let servers: BTreeSet<OutsideServer> = usable.iter().map(listed).collect();
    let hosts = usable.iter().map(|server| server.source.host.clone());
    let names: BTreeSet<String> = hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect();
    let outside = Outside {
        servers: servers.into_iter().collect(),
        names: names.into_iter().collect(),
        tls_ca: declaration.tls_ca.clone(),
        host_header: Some(declaration.host_header.clone()).filter(|host| !host.is_empty()),
        app: declared.app(),
        app_percent: declaration.app_percent,
        node: guard::node_of(state, declaration).map(|node| node.id),
        declared: tcp_addresses(declaration, &usable),
    };
    let service = Service { outside: Some(Arc::new(outside)), ..Service::default() };

    let spec = declared.spec();
    let mut rules = rules(key, &spec);
    pages::mark_rules(&spec, &mut rules);

    Some(AppPart {
        rules,
        internal: Internal {
            number: declared.number,
            main: declaration.tcp_port().is_none().then(process),
            tcp: declaration.tcp_port().into_iter().map(|port| (port, process())).collect(),
            callers: state.caller_policy(key),
            ..Internal::default()
        },
        services: [(process(), Standing { service, ..Standing::default() })].into(),
    })
}

fn tcp_addresses(declaration: &Declaration, usable: &[Server]) -> BTreeMap<String, Vec<SocketAddr>> {
    let mut by_address = BTreeMap::new();
    if declaration.tcp_port().is_some() {
        for address in declaration.parse_addresses().into_iter().flatten() {
            let servers = usable.iter().filter(|server| server.source == address);
            by_address.insert(address.to_string(), servers.map(|server| server.address).collect());
        }
    }
    by_address
}

/// Removes the rules of `app` that an outside service still serves.
pub(super) fn withhold_shared_rules(state: &ClusterState, app: &AppKey, rules: &mut Vec<Rule>) {
    for route in state.services_sharing_with(app).into_iter().flat_map(|service| service.routes) {
        let is_covered = |rule: &Rule| {
            route.is_at(rule.host.as_deref(), &rule.path)
                && (!route.options.has_conditions() || route.options.has_same_conditions(&rule.options))
        };
        rules.retain(|rule| !is_covered(rule));
    }
}

/// The services and apps whose parts may change with these settings, on account of outside services.
pub(crate) fn users_of_settings(state: &ClusterState, settings: &[&str]) -> Vec<AppKey> {
    let mut users = Vec::new();
    for setting in settings {
        users.extend(setting.strip_prefix(STATUSES).and_then(parse_app));
        if let Some(service) = setting.strip_prefix(RECORDS).and_then(parse_app) {
            users.extend(state.apps_of(&service.tenant).map(|app| app.key.clone()));
            users.push(service);
        }
    }

    let concerns_all =
        |key: &str| key == REHEARSAL_KEY || key.starts_with(network::PREFIX) || guard::reads_setting(key);
    if settings.iter().copied().any(concerns_all) {
        users.extend(state.declared_service_keys());
    }
    users
}
