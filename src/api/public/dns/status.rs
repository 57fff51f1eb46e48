//! Describes the provider, its names and the nodes behind them for `nodectl ingress dns show`. Pure.

use nodectl_model::ClusterState;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::services::Service;
use nodectl_model::dns::names::NAMES_PER_TENANT_MAX;
use nodectl_model::dns::records::NameRecord;
use nodectl_model::dns::{PROVIDER, Provider};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::ingress::serving::{ADDRESS_LABEL, parse_addresses};
use nodectl_proto::v1;
use std::collections::BTreeMap;

pub(super) fn of(state: &ClusterState) -> v1::DnsStatus {
    let provider = state.dns_provider();
    v1::DnsStatus {
        names: provider.as_ref().map(|provider| names(state, provider)).unwrap_or_default(),
        warnings: provider.as_ref().map(|provider| warnings(state, provider)).unwrap_or_default(),
        provider: provider.map(provider_view),
        notify: notify(state),
        nodes: nodes(state),
    }
}

fn provider_view(provider: Provider) -> v1::DnsProviderView {
    v1::DnsProviderView {
        kind: provider.api.kind().into(),
        endpoint: provider.api.endpoint().into(),
        tenant_domains: provider
            .tenant_domains
            .iter()
            .map(|(name, it)| (name.clone(), it.to_string()))
            .collect(),
        zones: provider.zones,
        ttl_s: provider.ttl_s,
        keeps_records: provider.keeps_addresses,
    }
}

fn notify(state: &ClusterState) -> Option<v1::DnsNotifyView> {
    let (webhook, delivery) = (state.notify_webhook()?, state.notify_delivery());
    let error = state.service_health(&Service::Balancer).error;
    let status = match &error {
        Some(_) => "failing",
        None if delivery.digest.is_empty() => "pending",
        None => "delivered",
    };
    Some(v1::DnsNotifyView {
        endpoint: webhook.origin,
        status: status.into(),
        detail: error.unwrap_or_default(),
    })
}

fn names(state: &ClusterState, provider: &Provider) -> Vec<v1::DnsNameView> {
    let (names, serving) = (state.dns_names(provider), state.serving_addresses());
    let stored =
        state.dns_records().filter(|(name, _)| provider.keeps_addresses && provider.zone_of(name).is_some());
    let mut records: BTreeMap<&str, NameRecord> = stored.collect();
    for name in names.wanted.iter().chain(&names.skipped) {
        records.entry(name.as_str()).or_default();
    }

    let view = |(name, record): (&str, NameRecord)| {
        let is_confirmed = record.confirmed_by == state.setting_version(PROVIDER);
        let (status, detail) = match (record.error, record.foreign) {
            _ if names.skipped.contains(name) => {
                ("skipped", format!("its tenant has more than {NAMES_PER_TENANT_MAX} names"))
            }
            (Some(error), _) => ("failing", error),
            _ if !names.wanted.contains(name) => ("pending", "it is being removed".to_owned()),
            (None, Some(records)) if is_confirmed => {
                ("foreign", format!("it has {records}: delete that record to let the cluster take the name"))
            }
            _ if is_confirmed && (serving.is_empty() || record.owned == serving) => {
                ("published", String::new())
            }
            _ => ("pending", String::new()),
        };
        let addresses = record.owned.iter().map(ToString::to_string).collect();
        v1::DnsNameView { name: name.to_owned(), addresses, status: status.into(), detail }
    };
    records.into_iter().map(view).collect()
}

fn nodes(state: &ClusterState) -> Vec<v1::DnsNodeView> {
    let (addresses, serving) = (state.public_addresses(), state.serving_addresses());
    let view = |node: &Node| {
        let own = addresses.get(&node.id).map(Vec::as_slice).unwrap_or_default();
        let status = match node.status {
            _ if own.is_empty() => "private",
            NodeStatus::Down => "down",
            _ if state.is_leaving(node.id) => "stopping",
            _ if own.iter().all(|address| serving.contains(address)) => "serving",
            _ if node.draining => "draining",
            NodeStatus::Up => "standby",
        };
        let addresses = own.iter().map(ToString::to_string).collect();
        v1::DnsNodeView { name: node.name.to_string(), addresses, status: status.into() }
    };

    let mut views: Vec<v1::DnsNodeView> = state.nodes.values().map(|node| view(node)).collect();
    views.sort_by(|one, other| one.name.cmp(&other.name));
    views
}

fn warnings(state: &ClusterState, provider: &Provider) -> Vec<String> {
    let mut warnings = Vec::new();
    match IngressOption::Domain.get(state) {
        Some(domain) if provider.zone_of(domain).is_none() => {
            warnings
                .push(format!("the cluster domain {domain} is in none of the zones, so it gets no wildcard"));
        }
        None if provider.zones.is_empty() => warnings.push("there is no zone and no cluster domain".into()),
        _ => {}
    }

    for node in state.nodes.values() {
        if let Some(Err(problem)) = node.labels.get(ADDRESS_LABEL).map(|label| parse_addresses(label)) {
            warnings.push(format!("node {} has an {problem}", node.name));
        }
    }
    if provider.keeps_addresses && state.public_addresses().is_empty() {
        warnings
            .push(format!("no node has a public address: run `nodectl node label NODE {ADDRESS_LABEL}=IP`"));
    } else if provider.keeps_addresses && state.nodes.values().all(|node| node.public_ips().is_empty()) {
        warnings.push(format!(
            "the records get private addresses, which visitors from the internet cannot reach: for a node behind \
             NAT, run `nodectl node label NODE {ADDRESS_LABEL}=IP`"
        ));
    }
    warnings
}
