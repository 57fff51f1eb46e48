//! Protobuf conversions for assignments, routing tables and their deltas.

use super::cluster::maintenance::{allocation, endpoints_from_wire, endpoints_to_wire};
use super::{Error, Within, list, name, narrow, node_id, required};
use crate::v1;
use nodectl_model::ids::{
    AppKey, InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber, ViewVersion, Zone,
};
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::routes::cache::SoleRelease;
use nodectl_model::routes::direct::DirectRules;
use nodectl_model::routes::instances::NamedSlot;
use nodectl_model::routes::internal::Internal;
use nodectl_model::routes::options::RouteOptions;
use nodectl_model::routes::outside::Outside;
use nodectl_model::routes::policy::CallerPolicy;
use nodectl_model::routes::project::ProjectService;
use nodectl_model::routes::{Backend, BackendLocation, Peer, RoutingTable, Rule, Service, TableDelta};
use std::collections::BTreeMap;
use std::sync::Arc;
use v1::wire_backend::Place as WirePlace;

impl From<ViewVersion> for v1::ViewVersion {
    fn from(version: ViewVersion) -> Self {
        v1::ViewVersion { incarnation: version.incarnation, index: version.index }
    }
}

impl From<v1::ViewVersion> for ViewVersion {
    fn from(version: v1::ViewVersion) -> Self {
        ViewVersion { incarnation: version.incarnation, index: version.index, own: 0 }
    }
}

impl From<&Assignments> for v1::AssignmentList {
    fn from(assignments: &Assignments) -> Self {
        let wire = |assignment: &Assignment| v1::WireAssignment {
            instance: Some((&*assignment.instance).into()),
            release: Some((&*assignment.release).into()),
        };
        v1::AssignmentList {
            assignments: assignments.instances.iter().map(wire).collect(),
            volumes: assignments.volumes.iter().map(|record| (&**record).into()).collect(),
        }
    }
}

/// The assignments of a view.
///
/// # Errors
/// Something in them makes no sense.
pub fn assignments(list: v1::AssignmentList, version: ViewVersion) -> Result<Assignments, Error> {
    let volumes = list.volumes.into_iter().map(|record| Ok(Arc::new(record.try_into()?)));
    let volumes: Vec<_> = volumes.collect::<Result<_, Error>>().within("volumes")?;
    let read = |wire: v1::WireAssignment| {
        let instance = Arc::new(required(wire.instance, "instance")?);
        let release = Arc::new(required(wire.release, "release")?);
        Ok(Assignment::new(instance, release, &volumes, version.incarnation))
    };
    let instances: Result<Vec<_>, Error> = list.assignments.into_iter().map(read).collect();
    Ok(Assignments { version, instances: instances?, volumes })
}

impl From<&ProcessKey> for v1::WireProcess {
    fn from(key: &ProcessKey) -> Self {
        v1::WireProcess { app: Some((&key.app).into()), process: key.process.to_string() }
    }
}

impl TryFrom<v1::WireProcess> for ProcessKey {
    type Error = Error;
    fn try_from(key: v1::WireProcess) -> Result<Self, Error> {
        Ok(ProcessKey {
            app: required::<_, AppKey>(key.app, "app")?,
            process: name(ProcessName::new(&key.process), "process")?,
        })
    }
}

impl From<&Rule> for v1::WireRule {
    fn from(rule: &Rule) -> Self {
        v1::WireRule {
            host: rule.host.clone(),
            path: rule.path.clone(),
            to: Some((&rule.to).into()),
            options_json: rule.options.encode(),
        }
    }
}

impl TryFrom<v1::WireRule> for Rule {
    type Error = Error;
    fn try_from(rule: v1::WireRule) -> Result<Self, Error> {
        Ok(Rule {
            host: rule.host,
            path: rule.path,
            to: required(rule.to, "to")?,
            options: route_options(&rule.options_json)?,
        })
    }
}

pub(super) fn route_options(json: &str) -> Result<Arc<RouteOptions>, Error> {
    RouteOptions::decode(json).map_err(|error| Error::new("options_json", format!("is invalid: {error}")))
}

fn service_to_wire((key, service): (&ProcessKey, &Service)) -> v1::WireService {
    let backend = |backend: &Backend| v1::WireBackend {
        instance: backend.instance.0,
        attempt: backend.attempt,
        place: Some(match backend.place {
            BackendLocation::Here(address) => WirePlace::Address(address.to_string()),
            BackendLocation::On(node) => WirePlace::NodeId(node.to_string()),
        }),
        release: backend.release.0,
    };

    v1::WireService {
        key: Some(key.into()),
        backends: service.backends.iter().map(backend).collect(),
        expected: service.expected,
        leaving: service.leaving,
        shares: service.shares.iter().map(|(release, share)| (release.0, *share)).collect(),
        sticky: service.sticky,
        on_demand: service.on_demand,
        wake_timeout_ms: service.wake_timeout_ms,
        cached_release: service.cached_release.map(|release| v1::WireSoleRelease {
            number: release.number.0,
            app_created_unix_ms: release.app_created_unix_ms,
            watched_until_unix_ms: release.watched_until_unix_ms,
            is_self_contained: release.is_self_contained,
        }),
        outside_json: Outside::encode(service.outside.as_deref()),
        chosen: service
            .chosen
            .as_ref()
            .map(|ids| v1::WireInstances { ids: ids.iter().map(|id| id.0).collect() }),
    }
}

fn service(wire: v1::WireService) -> Result<(ProcessKey, Service), Error> {
    let backend = |wire: v1::WireBackend| {
        Ok(Backend {
            instance: InstanceId(wire.instance),
            attempt: wire.attempt,
            place: match wire.place {
                Some(WirePlace::Address(text)) => BackendLocation::Here(
                    text.parse().map_err(|_| Error::new("address", "is not an address"))?,
                ),
                Some(WirePlace::NodeId(id)) => BackendLocation::On(node_id(&id, "node_id")?),
                None => return Err(Error::new("place", "is missing")),
            },
            release: ReleaseNumber(wire.release),
        })
    };

    let backends: Result<Vec<_>, Error> = wire.backends.into_iter().map(backend).collect();
    let shares = wire.shares.into_iter().map(|(release, share)| (ReleaseNumber(release), share)).collect();
    let (expected, leaving, sticky) = (wire.expected, wire.leaving, wire.sticky);
    let service = Service {
        backends: backends?,
        expected,
        leaving,
        shares,
        sticky,
        on_demand: wire.on_demand,
        wake_timeout_ms: wire.wake_timeout_ms,
        cached_release: wire.cached_release.map(|release| SoleRelease {
            number: ReleaseNumber(release.number),
            app_created_unix_ms: release.app_created_unix_ms,
            watched_until_unix_ms: release.watched_until_unix_ms,
            is_self_contained: release.is_self_contained,
        }),
        outside: Outside::decode(&wire.outside_json)
            .map_err(|error| Error::new("outside_json", format!("is invalid: {error}")))?,
        chosen: wire.chosen.map(|chosen| chosen.ids.into_iter().map(InstanceId).collect()),
    };
    Ok((required(wire.key, "key")?, service))
}

fn peers_to_wire(peers: &BTreeMap<NodeId, Peer>) -> BTreeMap<String, v1::WirePeer> {
    let wire = |peer: &Peer| v1::WirePeer {
        hops: peer.hops.clone(),
        zone: peer.zone.to_string(),
        up: peer.up,
        endpoints: endpoints_to_wire(&peer.endpoints),
    };
    peers.iter().map(|(id, peer)| (id.to_string(), wire(peer))).collect()
}

fn peers(wire: BTreeMap<String, v1::WirePeer>) -> Result<BTreeMap<NodeId, Peer>, Error> {
    let read = |(id, peer): (String, v1::WirePeer)| {
        let zone = name(Zone::new(&peer.zone), "zone")?;
        let endpoints = endpoints_from_wire(peer.endpoints)?;
        Ok((node_id(&id, "peers")?, Peer { hops: peer.hops, zone, up: peer.up, endpoints }))
    };
    wire.into_iter().map(read).collect()
}

fn internal_to_wire((app, internal): (&AppKey, &Internal)) -> v1::WireInternal {
    v1::WireInternal {
        app: Some(app.into()),
        number: internal.number.into(),
        main: internal.main.as_ref().map(ToString::to_string),
        tcp: internal.tcp.iter().map(|(port, process)| ((*port).into(), process.to_string())).collect(),
        target_ports: internal.target_ports.iter().map(|(port, to)| ((*port).into(), (*to).into())).collect(),
        project_json: ProjectService::encode(internal.project.as_deref()),
        direct_json: DirectRules::encode(internal.direct.as_ref()),
        callers_json: internal.callers.encode(),
        slots: internal.slots.iter().map(slot_to_wire).collect(),
        egress: internal
            .egress
            .as_ref()
            .map(|ranges| v1::WireEgress { ranges: ranges.iter().map(ToString::to_string).collect() }),
    }
}

fn slot_to_wire((index, named): (&u16, &NamedSlot)) -> v1::WireSlot {
    v1::WireSlot {
        index: (*index).into(),
        process: named.process.to_string(),
        slot: named.slot,
        wanted: named.is_wanted,
        address: named.address.map(u32::from),
        instance: named.instance.map_or(0, |(instance, _)| instance.0),
        node_id: named.instance.map(|(_, node)| node.to_string()),
    }
}

fn slot(wire: v1::WireSlot) -> Result<(u16, NamedSlot), Error> {
    let node = wire.node_id.map(|id| node_id(&id, "node_id")).transpose()?;
    let named = NamedSlot {
        process: name(ProcessName::new(&wire.process), "process")?,
        slot: wire.slot,
        is_wanted: wire.wanted,
        address: wire.address.map(Into::into),
        instance: node.map(|node| (InstanceId(wire.instance), node)),
    };
    Ok((narrow(wire.index, "index")?, named))
}

fn egress(wire: v1::WireEgress) -> Result<Vec<ipnet::Ipv4Net>, Error> {
    wire.ranges
        .iter()
        .map(|text| text.parse().map_err(|_| Error::new("egress", "has an invalid range")))
        .collect()
}

fn internals(wire: Vec<v1::WireInternal>) -> Result<BTreeMap<AppKey, Internal>, Error> {
    let process = |text: &str| name(ProcessName::new(text), "process");
    let read = |wire: v1::WireInternal| {
        let tcp = wire.tcp.into_iter().map(|(port, to)| Ok((narrow(port, "port")?, process(&to)?)));
        let target_ports = wire
            .target_ports
            .into_iter()
            .map(|(port, to)| Ok((narrow(port, "port")?, narrow(to, "target_port")?)));
        let project = ProjectService::decode(&wire.project_json)
            .map_err(|error| Error::new("project_json", format!("is invalid: {error}")))?;
        let internal = Internal {
            number: narrow(wire.number, "number")?,
            main: wire.main.as_deref().map(process).transpose()?,
            tcp: tcp.collect::<Result<_, Error>>()?,
            target_ports: target_ports.collect::<Result<_, Error>>()?,
            project: project.map(Arc::new),
            direct: DirectRules::decode(&wire.direct_json)
                .map_err(|error| Error::new("direct_json", format!("is invalid: {error}")))?,
            callers: CallerPolicy::decode(&wire.callers_json)
                .map_err(|error| Error::new("callers_json", format!("is invalid: {error}")))?,
            egress: wire.egress.map(egress).transpose()?,
            slots: Arc::new(wire.slots.into_iter().map(slot).collect::<Result<_, _>>()?),
        };
        Ok((required(wire.app, "app")?, internal))
    };

    wire.into_iter().map(read).collect()
}

fn owner(node: &str, zone: &str) -> Result<(Option<NodeId>, Option<Zone>), Error> {
    let node = if node.is_empty() { None } else { Some(node_id(node, "node_id")?) };
    let zone = if zone.is_empty() { None } else { Some(name(Zone::new(zone), "zone")?) };
    Ok((node, zone))
}

impl From<&RoutingTable> for v1::RoutingTable {
    fn from(table: &RoutingTable) -> Self {
        v1::RoutingTable {
            version: Some(table.version.into()),
            rules: table.rules.iter().map(Into::into).collect(),
            services: table.services.iter().map(service_to_wire).collect(),
            subnet: table.subnet.into(),
            node_id: table.node.map(|node| node.to_string()).unwrap_or_default(),
            zone: table.zone.as_ref().map(ToString::to_string).unwrap_or_default(),
            peers: peers_to_wire(&table.peers),
            internal: table.internal.iter().map(internal_to_wire).collect(),
        }
    }
}

impl TryFrom<v1::RoutingTable> for RoutingTable {
    type Error = Error;
    fn try_from(wire: v1::RoutingTable) -> Result<Self, Error> {
        let (node, zone) = owner(&wire.node_id, &wire.zone)?;
        let rules: Result<Vec<Rule>, Error> = wire.rules.into_iter().map(TryInto::try_into).collect();
        let services: Result<BTreeMap<_, _>, Error> = wire.services.into_iter().map(service).collect();
        Ok(RoutingTable {
            version: wire.version.unwrap_or_default().into(),
            rules: rules.within("rules")?,
            services: services.within("services")?,
            subnet: allocation(wire.subnet)?,
            node,
            zone,
            peers: peers(wire.peers)?,
            internal: internals(wire.internal).within("internal")?,
        })
    }
}

impl From<&TableDelta> for v1::TableDelta {
    fn from(delta: &TableDelta) -> Self {
        v1::TableDelta {
            base: Some(delta.base.into()),
            version: Some(delta.version.into()),
            rules: delta
                .rules
                .as_ref()
                .map(|rules| v1::WireRules { rules: rules.iter().map(Into::into).collect() }),
            changed: delta.changed.iter().map(service_to_wire).collect(),
            removed: delta.removed.iter().map(Into::into).collect(),
            subnet: delta.subnet.into(),
            node_id: delta.node.map(|node| node.to_string()).unwrap_or_default(),
            zone: delta.zone.as_ref().map(ToString::to_string).unwrap_or_default(),
            peers: delta.peers.as_ref().map(|peers| v1::WirePeers { peers: peers_to_wire(peers) }),
            internal_changed: delta.internal_changed.iter().map(internal_to_wire).collect(),
            internal_removed: delta.internal_removed.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::TableDelta> for TableDelta {
    type Error = Error;
    fn try_from(wire: v1::TableDelta) -> Result<Self, Error> {
        let (node, zone) = owner(&wire.node_id, &wire.zone)?;
        let rules = |rules: v1::WireRules| -> Result<Vec<Rule>, Error> {
            rules.rules.into_iter().map(TryInto::try_into).collect()
        };
        let changed: Result<BTreeMap<_, _>, Error> = wire.changed.into_iter().map(service).collect();
        let removed: Result<Vec<_>, Error> = wire.removed.into_iter().map(TryInto::try_into).collect();

        Ok(TableDelta {
            base: wire.base.unwrap_or_default().into(),
            version: wire.version.unwrap_or_default().into(),
            rules: wire.rules.map(rules).transpose().within("rules")?,
            changed: changed.within("changed")?,
            removed: removed.within("removed")?,
            subnet: allocation(wire.subnet)?,
            node,
            zone,
            peers: wire.peers.map(|wire| peers(wire.peers)).transpose()?,
            internal_changed: internals(wire.internal_changed).within("internal_changed")?,
            internal_removed: list(wire.internal_removed, "internal_removed")?,
        })
    }
}
