//! Converts routing tables between model and wire types, validating all input.

use super::wire;
use crate::Limits;
use crate::by_release::ReleaseStats;
use nodectl_model::cluster::endpoints::Endpoints;
use nodectl_model::ids::{
    AppKey, AppName, InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber, TenantName, ViewVersion,
    Zone,
};
use nodectl_model::routes::cache::SoleRelease;
use nodectl_model::routes::instances::NamedSlot;
use nodectl_model::routes::internal::Internal;
use nodectl_model::routes::options::RouteOptions;
use nodectl_model::routes::outside::Outside;
use nodectl_model::routes::policy::{BlockedCall, CallerPolicy};
use nodectl_model::routes::project::ProjectService;
use nodectl_model::routes::{Backend, BackendLocation, Peer, RoutingTable, Rule, Service, TableDelta};
use nodectl_pki::Credentials;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A wire value that is not valid in the model.
#[derive(Debug, thiserror::Error)]
pub enum Malformed {
    #[error(transparent)]
    Name(#[from] nodectl_model::ids::NameError),
    #[error("{0:?} is not an address and port")]
    Address(String),
    #[error("{0} is not a valid port or app number")]
    Number(u32),
    #[error("invalid subnet: {0}")]
    Subnet(#[from] ipnet::AddrParseError),
    #[error("an id of {0} bytes, not 16")]
    Id(usize),
    #[error("invalid route options: {0}")]
    Options(#[from] serde_json::Error),
    #[error("invalid network policy: {0}")]
    Policy(serde_json::Error),
    #[error("invalid outside service: {0}")]
    Outside(serde_json::Error),
    #[error(transparent)]
    Identity(#[from] nodectl_pki::Error),
}

pub fn version_to_wire(version: ViewVersion) -> wire::Version {
    wire::Version { incarnation: version.incarnation, index: version.index, own: version.own }
}

pub fn version_from_wire(version: &wire::Version) -> ViewVersion {
    ViewVersion { incarnation: version.incarnation, index: version.index, own: version.own }
}

pub fn key_to_wire(key: &ProcessKey) -> wire::Process {
    wire::Process {
        tenant: key.app.tenant.as_str().to_owned(),
        app: key.app.app.as_str().to_owned(),
        process: key.process.as_str().to_owned(),
    }
}

pub fn key_from_wire(key: &wire::Process) -> Result<ProcessKey, Malformed> {
    Ok(ProcessKey {
        app: AppKey { tenant: TenantName::new(&key.tenant)?, app: AppName::new(&key.app)? },
        process: ProcessName::new(&key.process)?,
    })
}

fn app_to_wire(app: &AppKey) -> wire::App {
    wire::App { tenant: app.tenant.as_str().to_owned(), app: app.app.as_str().to_owned() }
}

fn app_from_wire(app: &wire::App) -> Result<AppKey, Malformed> {
    Ok(AppKey { tenant: TenantName::new(&app.tenant)?, app: AppName::new(&app.app)? })
}

pub fn blocked_to_wire((call, count): (&BlockedCall, &u64)) -> wire::BlockedCall {
    wire::BlockedCall {
        caller: app_to_wire(&call.caller),
        is_rehearsal: call.is_rehearsal,
        callee: call.callee.as_ref().map(app_to_wire),
        count: *count,
    }
}

pub fn blocked_from_wire(wire: &wire::BlockedCall) -> Option<(BlockedCall, u64)> {
    let caller = app_from_wire(&wire.caller).ok()?;
    let callee = wire.callee.as_ref().map(app_from_wire).transpose().ok()?;
    Some((BlockedCall { caller, is_rehearsal: wire.is_rehearsal, callee }, wire.count))
}

fn internal_to_wire((app, internal): (&AppKey, &Internal)) -> wire::Internal {
    let tcp = internal.tcp.iter().map(|(port, process)| (u32::from(*port), process.to_string()));
    wire::Internal {
        app: app_to_wire(app),
        number: internal.number.into(),
        main: internal.main.as_ref().map(ToString::to_string),
        tcp: tcp.collect(),
        callers_json: internal.callers.encode(),
        slots: internal.slots.iter().map(slot_to_wire).collect(),
        target_ports: internal.target_ports.iter().map(|(port, to)| ((*port).into(), (*to).into())).collect(),
        project_json: ProjectService::encode(internal.project.as_deref()),
    }
}

fn slot_to_wire((index, named): (&u16, &NamedSlot)) -> wire::Slot {
    wire::Slot {
        index: (*index).into(),
        process: named.process.to_string(),
        slot: named.slot,
        wanted: named.is_wanted,
        address: named.address.map(u32::from),
        instance: named.instance.map_or(0, |(instance, _)| instance.0),
        node: own_to_wire(named.instance.map(|(_, node)| node)),
    }
}

fn slot_from_wire(wire: &wire::Slot) -> Result<(u16, NamedSlot), Malformed> {
    let named = NamedSlot {
        process: ProcessName::new(&wire.process)?,
        slot: wire.slot,
        is_wanted: wire.wanted,
        address: wire.address.map(Into::into),
        instance: own_from_wire(&wire.node)?.map(|node| (InstanceId(wire.instance), node)),
    };
    Ok((u16::try_from(wire.index).map_err(|_| Malformed::Number(wire.index))?, named))
}

fn internals_from_wire(wire: Vec<wire::Internal>) -> Result<BTreeMap<AppKey, Internal>, Malformed> {
    let narrow = |number: u32| u16::try_from(number).map_err(|_| Malformed::Number(number));
    let read = |wire: wire::Internal| {
        let tcp = wire.tcp.iter().map(|(port, to)| Ok((narrow(*port)?, ProcessName::new(to)?)));
        let target_ports = wire.target_ports.iter().map(|(port, to)| Ok((narrow(*port)?, narrow(*to)?)));
        let internal = Internal {
            number: narrow(wire.number)?,
            main: wire.main.as_deref().map(ProcessName::new).transpose()?,
            tcp: tcp.collect::<Result<_, Malformed>>()?,
            target_ports: target_ports.collect::<Result<_, Malformed>>()?,
            project: ProjectService::decode(&wire.project_json).map_err(Malformed::Policy)?.map(Arc::new),
            callers: CallerPolicy::decode(&wire.callers_json).map_err(Malformed::Policy)?,
            // The firewall applies these two, so the proxy does not receive them.
            direct: None,
            egress: None,
            slots: Arc::new(wire.slots.iter().map(slot_from_wire).collect::<Result<_, _>>()?),
        };
        Ok((app_from_wire(&wire.app)?, internal))
    };

    wire.into_iter().map(read).collect()
}

fn rule_to_wire(rule: &Rule) -> wire::Rule {
    wire::Rule {
        host: rule.host.clone(),
        path: rule.path.clone(),
        to: key_to_wire(&rule.to),
        options_json: rule.options.encode(),
    }
}

fn rule_from_wire(rule: wire::Rule) -> Result<Rule, Malformed> {
    Ok(Rule {
        host: rule.host,
        path: rule.path,
        to: key_from_wire(&rule.to)?,
        options: RouteOptions::decode(&rule.options_json)?,
    })
}

/// 16 bytes, big endian.
pub fn id_to_wire(id: u128) -> Vec<u8> {
    id.to_be_bytes().to_vec()
}

pub fn id_from_wire(bytes: &[u8]) -> Result<u128, Malformed> {
    bytes.try_into().map(u128::from_be_bytes).map_err(|_| Malformed::Id(bytes.len()))
}

fn own_to_wire(node: Option<NodeId>) -> Vec<u8> {
    node.map(|node| id_to_wire(node.0)).unwrap_or_default()
}

fn own_from_wire(bytes: &[u8]) -> Result<Option<NodeId>, Malformed> {
    if bytes.is_empty() { Ok(None) } else { Ok(Some(NodeId(id_from_wire(bytes)?))) }
}

fn zone_to_wire(zone: Option<&Zone>) -> String {
    zone.map(|zone| zone.as_str().to_owned()).unwrap_or_default()
}

fn zone_from_wire(zone: &str) -> Result<Option<Zone>, Malformed> {
    if zone.is_empty() { Ok(None) } else { Ok(Some(Zone::new(zone)?)) }
}

fn peer_to_wire((node, peer): (&NodeId, &Peer)) -> wire::Peer {
    let zone = peer.zone.as_str().to_owned();
    wire::Peer {
        node: id_to_wire(node.0),
        hops: peer.hops.clone(),
        zone,
        up: peer.up,
        subnet: peer.endpoints.subnet.into(),
    }
}

fn peer_from_wire(peer: wire::Peer) -> Result<(NodeId, Peer), Malformed> {
    let node = NodeId(id_from_wire(&peer.node)?);
    let endpoints = Endpoints { subnet: peer.subnet.try_into()?, ..Endpoints::default() };
    Ok((node, Peer { hops: peer.hops, zone: Zone::new(&peer.zone)?, up: peer.up, endpoints }))
}

fn service_to_wire((key, service): (&ProcessKey, &Service)) -> wire::Service {
    let mut sent = wire::Service {
        key: key_to_wire(key),
        expected: service.expected,
        leaving: service.leaving,
        shares: service.shares.iter().map(|(release, share)| (release.0, *share)).collect(),
        sticky: service.sticky,
        on_demand: service.on_demand,
        wake_timeout_ms: service.wake_timeout_ms,
        cached_release: service.cached_release.map(|release| wire::SoleRelease {
            number: release.number.0,
            app_created_unix_ms: release.app_created_unix_ms,
            watched_until_unix_ms: release.watched_until_unix_ms,
            is_self_contained: release.is_self_contained,
        }),
        outside_json: Outside::encode(service.outside.as_deref()),
        chosen: service
            .chosen
            .as_ref()
            .map(|ids| wire::Instances { ids: ids.iter().map(|id| id.0).collect() }),
        ..wire::Service::default()
    };

    for backend in &service.backends {
        let (instance, attempt) = (backend.instance.0, backend.attempt);
        let release = backend.release.0;
        match backend.place {
            BackendLocation::Here(address) => {
                let address = address.to_string();
                sent.backends.push(wire::Backend { instance, attempt, address, release });
            }
            BackendLocation::On(node) => {
                let node = id_to_wire(node.0);
                sent.remote.push(wire::Remote { instance, attempt, node, release });
            }
        }
    }

    sent
}

fn service_from_wire(service: wire::Service) -> Result<(ProcessKey, Service), Malformed> {
    let here = |backend: wire::Backend| {
        let address = backend.address.parse().map_err(|_| Malformed::Address(backend.address))?;
        Ok(Backend {
            instance: InstanceId(backend.instance),
            attempt: backend.attempt,
            place: BackendLocation::Here(address),
            release: ReleaseNumber(backend.release),
        })
    };

    let there = |backend: wire::Remote| {
        Ok(Backend {
            instance: InstanceId(backend.instance),
            attempt: backend.attempt,
            place: BackendLocation::On(NodeId(id_from_wire(&backend.node)?)),
            release: ReleaseNumber(backend.release),
        })
    };

    let here = service.backends.into_iter().map(here);
    let mut backends =
        here.chain(service.remote.into_iter().map(there)).collect::<Result<Vec<_>, Malformed>>()?;
    // Restore the original order, by id.
    backends.sort();

    let shares = service.shares.into_iter().map(|(release, share)| (ReleaseNumber(release), share)).collect();
    let converted = Service {
        backends,
        expected: service.expected,
        leaving: service.leaving,
        shares,
        sticky: service.sticky,
        on_demand: service.on_demand,
        wake_timeout_ms: service.wake_timeout_ms,
        chosen: service.chosen.map(|chosen| chosen.ids.into_iter().map(InstanceId).collect()),
        outside: Outside::decode(&service.outside_json).map_err(Malformed::Outside)?,
        cached_release: service.cached_release.map(|release| SoleRelease {
            number: ReleaseNumber(release.number),
            app_created_unix_ms: release.app_created_unix_ms,
            watched_until_unix_ms: release.watched_until_unix_ms,
            is_self_contained: release.is_self_contained,
        }),
    };
    Ok((key_from_wire(&service.key)?, converted))
}

pub fn release_to_wire((release, stats): (&ReleaseNumber, &ReleaseStats)) -> wire::ReleaseStats {
    wire::ReleaseStats {
        release: release.0,
        requests: stats.counted.requests,
        errors: stats.counted.errors,
        latency: stats.counted.latency.to_vec(),
        latency_sum_us: stats.latency_sum_us,
        waiting: stats.counted.waiting,
    }
}

pub fn release_from_wire(wire: wire::ReleaseStats) -> (ReleaseNumber, ReleaseStats) {
    let mut stats = ReleaseStats { latency_sum_us: wire.latency_sum_us, ..Default::default() };
    (stats.counted.requests, stats.counted.errors) = (wire.requests, wire.errors);
    stats.counted.waiting = wire.waiting;
    stats.counted.latency.iter_mut().zip(wire.latency).for_each(|(to, from)| *to = from);
    (ReleaseNumber(wire.release), stats)
}

pub fn table_to_wire(table: &RoutingTable) -> wire::Table {
    wire::Table {
        version: version_to_wire(table.version),
        rules: table.rules.iter().map(rule_to_wire).collect(),
        services: table.services.iter().map(service_to_wire).collect(),
        node: own_to_wire(table.node),
        subnet: table.subnet.into(),
        zone: zone_to_wire(table.zone.as_ref()),
        peers: table.peers.iter().map(peer_to_wire).collect(),
        internal: table.internal.iter().map(internal_to_wire).collect(),
    }
}

pub fn table_from_wire(table: wire::Table) -> Result<RoutingTable, Malformed> {
    Ok(RoutingTable {
        version: version_from_wire(&table.version),
        rules: table.rules.into_iter().map(rule_from_wire).collect::<Result<_, _>>()?,
        services: table.services.into_iter().map(service_from_wire).collect::<Result<_, _>>()?,
        node: own_from_wire(&table.node)?,
        subnet: table.subnet.try_into()?,
        zone: zone_from_wire(&table.zone)?,
        peers: table.peers.into_iter().map(peer_from_wire).collect::<Result<_, _>>()?,
        internal: internals_from_wire(table.internal)?,
    })
}

pub fn delta_to_wire(delta: &TableDelta) -> wire::Delta {
    wire::Delta {
        base: version_to_wire(delta.base),
        version: version_to_wire(delta.version),
        rules: delta
            .rules
            .as_ref()
            .map(|rules| wire::Rules { rules: rules.iter().map(rule_to_wire).collect() }),
        changed: delta.changed.iter().map(service_to_wire).collect(),
        removed: delta.removed.iter().map(key_to_wire).collect(),
        node: own_to_wire(delta.node),
        subnet: delta.subnet.into(),
        zone: zone_to_wire(delta.zone.as_ref()),
        peers: delta
            .peers
            .as_ref()
            .map(|peers| wire::Peers { peers: peers.iter().map(peer_to_wire).collect() }),
        internal_changed: delta.internal_changed.iter().map(internal_to_wire).collect(),
        internal_removed: delta.internal_removed.iter().map(app_to_wire).collect(),
    }
}

pub fn delta_from_wire(delta: wire::Delta) -> Result<TableDelta, Malformed> {
    let rules = match delta.rules {
        Some(rules) => Some(rules.rules.into_iter().map(rule_from_wire).collect::<Result<_, _>>()?),
        None => None,
    };

    let peers = match delta.peers {
        Some(peers) => Some(peers.peers.into_iter().map(peer_from_wire).collect::<Result<_, _>>()?),
        None => None,
    };
    Ok(TableDelta {
        base: version_from_wire(&delta.base),
        version: version_from_wire(&delta.version),
        rules,
        changed: delta.changed.into_iter().map(service_from_wire).collect::<Result<BTreeMap<_, _>, _>>()?,
        removed: delta.removed.iter().map(key_from_wire).collect::<Result<_, _>>()?,
        node: own_from_wire(&delta.node)?,
        subnet: delta.subnet.try_into()?,
        zone: zone_from_wire(&delta.zone)?,
        peers,
        internal_changed: internals_from_wire(delta.internal_changed)?,
        internal_removed: delta.internal_removed.iter().map(app_from_wire).collect::<Result<_, _>>()?,
    })
}

pub fn identity_to_wire(credentials: &Credentials) -> wire::Identity {
    let bytes = |certificates: &[CertificateDer<'_>]| certificates.iter().map(|c| c.to_vec()).collect();
    wire::Identity {
        chain: bytes(credentials.chain()),
        key: credentials.key().secret_der().to_vec(),
        roots: bytes(credentials.roots()),
    }
}

pub fn identity_from_wire(identity: wire::Identity) -> Result<Credentials, Malformed> {
    let certificates = |all: Vec<Vec<u8>>| all.into_iter().map(CertificateDer::from).collect();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(identity.key));
    Ok(Credentials::new(certificates(identity.chain), key, certificates(identity.roots))?)
}

pub fn limits_to_wire(limits: &Limits) -> wire::Limits {
    let ms = |duration: Duration| duration.as_millis() as u64;
    wire::Limits {
        head_timeout_ms: ms(limits.head_timeout),
        idle_timeout_ms: ms(limits.idle_timeout),
        stall_timeout_ms: ms(limits.stall_timeout),
        connect_timeout_ms: ms(limits.connect_timeout),
        response_timeout_ms: ms(limits.response_timeout),
        max_connections: limits.max_connections as u64,
        shutdown_drain_ms: ms(limits.shutdown_drain),
        ping_interval_ms: ms(limits.ping_interval),
        suspect_after_ms: ms(limits.suspect_after),
        instance_timeout_ms: ms(limits.instance_timeout),
    }
}

pub fn limits_from_wire(limits: &wire::Limits) -> Limits {
    let duration = Duration::from_millis;
    let or = |ms: u64, default: Duration| if ms == 0 { default } else { duration(ms) };
    Limits {
        head_timeout: duration(limits.head_timeout_ms),
        idle_timeout: duration(limits.idle_timeout_ms),
        stall_timeout: duration(limits.stall_timeout_ms),
        connect_timeout: duration(limits.connect_timeout_ms),
        response_timeout: duration(limits.response_timeout_ms),
        max_connections: limits.max_connections as usize,
        shutdown_drain: duration(limits.shutdown_drain_ms),
        // A node without hop support sends 0.
        ping_interval: or(limits.ping_interval_ms, Limits::default().ping_interval),
        suspect_after: or(limits.suspect_after_ms, Limits::default().suspect_after),
        instance_timeout: or(limits.instance_timeout_ms, Limits::default().instance_timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_and_deltas_round_trip() {
        let key = |app: &str| ProcessKey {
            app: AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() },
            process: ProcessName::new("web").unwrap(),
        };
        let backend =
            |id, place| Backend { instance: InstanceId(id), attempt: 2, place, release: ReleaseNumber(7) };

        let here = backend(4, BackendLocation::Here("[::1]:80".parse().unwrap()));
        let there = backend(3, BackendLocation::On(NodeId(5)));
        let zone = Zone::new("a").unwrap();
        let peer = Peer {
            hops: vec!["10.0.0.1:7443".into()],
            zone: zone.clone(),
            up: true,
            endpoints: Default::default(),
        };

        let web = key("a").process;
        let callers = CallerPolicy {
            declared_only: true,
            allowed: ["billing/api".parse().unwrap()].into(),
            environment: "staging".into(),
        };
        let named = |slot, instance| NamedSlot {
            process: web.clone(),
            slot,
            is_wanted: true,
            instance,
            address: Some([10, 0, 0, 2].into()),
        };
        let slots = Arc::new([(9, named(1, Some((InstanceId(3), NodeId(5))))), (10, named(2, None))].into());
        let internal = Internal {
            number: 7,
            main: Some(web.clone()),
            project: Some(Arc::new(ProjectService {
                project: AppName::new("store").unwrap(),
                names: vec!["db".into()],
                process: web.clone(),
                port: Some(5432),
            })),
            tcp: [(5432, web)].into(),
            target_ports: [(5432, 22)].into(),
            direct: None,
            callers,
            egress: None,
            slots,
        };
        let table = RoutingTable {
            version: ViewVersion { incarnation: 1, index: 9, own: 0 },
            rules: vec![
                Rule {
                    host: Some("a.localhost".into()),
                    path: "/x".into(),
                    to: key("a"),
                    options: Default::default(),
                },
                Rule { host: None, path: "/".into(), to: key("b"), options: Default::default() },
            ],
            services: [
                (
                    key("a"),
                    Service {
                        backends: vec![there, here],
                        shares: [(ReleaseNumber(3), 7)].into(),
                        sticky: true,
                        ..Default::default()
                    },
                ),
                (key("b"), Service { expected: true, wake_timeout_ms: Some(90_000), ..Default::default() }),
            ]
            .into(),
            node: Some(NodeId(1)),
            zone: Some(zone),
            subnet: String::from("10.209.128.0/22").try_into().unwrap(),
            peers: [(NodeId(5), peer)].into(),
            internal: [(key("a").app, internal)].into(),
        };
        assert_eq!(table_from_wire(table_to_wire(&table)).unwrap(), table);

        for delta in [RoutingTable::default().difference(&table), table.difference(&RoutingTable::default())]
        {
            assert_eq!(delta_from_wire(delta_to_wire(&delta)).unwrap(), delta);
        }

        let mut wrong = table_to_wire(&table);
        wrong.rules[0].to.app = "No Name".into();
        assert!(table_from_wire(wrong).is_err());
    }
}
