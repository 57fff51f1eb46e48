//! Maintenance commands and node health records.

use crate::convert::{Error, ms, node_id, required, timestamp};
use crate::v1;
use crate::v1::maintenance::Kind as Wire;
use nodectl_model::cluster::condition::{Findings, Kind, Observer};
use nodectl_model::cluster::endpoints::Endpoints;
use nodectl_model::cluster::handover::Handover;
use nodectl_model::cluster::node::absence::{Absence, GoneReport};
use nodectl_model::cluster::subnets::{Allocation, HostNetworks};
use nodectl_model::cluster::{Holder, Maintenance, NodeHealth, Session};
use nodectl_model::ids::InstanceId;
use std::collections::BTreeMap;

impl From<&Maintenance> for v1::Maintenance {
    fn from(action: &Maintenance) -> Self {
        let kind = match action {
            Maintenance::ClaimIdentity { node, session, released } => {
                Wire::ClaimIdentity(v1::ClaimIdentity {
                    node_id: node.to_string(),
                    session: session.0,
                    released: released.map(|session| session.0),
                })
            }
            Maintenance::RefuseDuplicate { node } => Wire::RefuseDuplicateNodeId(node.to_string()),
            Maintenance::RecordStop { node } => Wire::RecordStopNodeId(node.to_string()),
            Maintenance::SetHandover { node, handover } => Wire::SetHandover(v1::SetHandover {
                node_id: node.to_string(),
                handover: handover.as_ref().map(handover_to_wire),
            }),
            Maintenance::DisposeOf { node } => Wire::DisposeOfNodeId(node.to_string()),
            Maintenance::DeclareGone(report) => Wire::DeclareGone(v1::DeclareGone {
                node_id: report.node.to_string(),
                modified: report.modified,
                server_ids: report.servers.iter().map(ToString::to_string).collect(),
            }),
            Maintenance::SetFindings { node, observer, findings } => Wire::SetFindings(v1::SetFindings {
                node_id: node.to_string(),
                by_leader: *observer == Observer::Leader,
                findings: findings_to_wire(findings),
            }),
            Maintenance::SetEndpoints { node, endpoints } => Wire::SetEndpoints(v1::SetEndpoints {
                node_id: node.to_string(),
                endpoints: endpoints_to_wire(endpoints),
            }),
            Maintenance::SetDiskCapacity { node, bytes } => {
                Wire::SetDiskCapacity(v1::SetDiskCapacity { node_id: node.to_string(), bytes: *bytes })
            }
            Maintenance::SetSubnetPools { pools, may_renumber } => {
                Wire::SetSubnetPools(v1::SetSubnetPools { pools: pools.clone(), may_renumber: *may_renumber })
            }
            Maintenance::ForgetImages(images) => Wire::ForgetImages(v1::ForgetImages {
                digests: images.iter().map(ToString::to_string).collect(),
            }),
            Maintenance::ForgetReleases(images) => Wire::ForgetReleases(v1::ForgetReleases {
                digests: images.iter().map(ToString::to_string).collect(),
            }),
            Maintenance::SetKeysWrapped { node, is_wrapped } => Wire::SetKeysWrapped(v1::SetKeysWrapped {
                node_id: node.to_string(),
                is_wrapped: *is_wrapped,
            }),
            Maintenance::PromoteStandby { node } => Wire::PromoteStandbyNodeId(node.to_string()),
            Maintenance::ChangeKeys(change) => Wire::ChangeKeys(change.into()),
            Maintenance::MoveInstance { instance, to } => {
                Wire::MoveInstance(v1::MoveInstance { instance: instance.0, to_node_id: to.to_string() })
            }
            Maintenance::BindVolume { record, app_modified } => {
                Wire::BindVolume(v1::BindVolume { record: Some(record.into()), app_modified: *app_modified })
            }
            Maintenance::ChangeVolumes(change) => Wire::ChangeVolumes(change.into()),
            Maintenance::RewindTime { from } => Wire::RewindTimeFromMs(ms(*from)),
        };

        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::Maintenance> for Maintenance {
    type Error = Error;
    fn try_from(action: v1::Maintenance) -> Result<Self, Error> {
        Ok(match action.kind.ok_or_else(|| Error::unknown("kind", "is unknown to this version"))? {
            Wire::ClaimIdentity(a) => Self::ClaimIdentity {
                node: node_id(&a.node_id, "claim_identity.node_id")?,
                session: Session(a.session),
                released: a.released.map(Session),
            },
            Wire::RefuseDuplicateNodeId(id) => {
                Self::RefuseDuplicate { node: node_id(&id, "refuse_duplicate_node_id")? }
            }
            Wire::RecordStopNodeId(id) => Self::RecordStop { node: node_id(&id, "record_stop_node_id")? },
            Wire::SetHandover(a) => Self::SetHandover {
                node: node_id(&a.node_id, "set_handover.node_id")?,
                handover: a.handover.map(handover_from_wire).transpose()?,
            },
            Wire::DisposeOfNodeId(id) => Self::DisposeOf { node: node_id(&id, "dispose_of_node_id")? },
            Wire::DeclareGone(a) => {
                let servers = a.server_ids.iter().map(|id| node_id(id, "declare_gone.server_ids"));
                Self::DeclareGone(GoneReport {
                    node: node_id(&a.node_id, "declare_gone.node_id")?,
                    modified: a.modified,
                    servers: servers.collect::<Result<_, Error>>()?,
                })
            }
            Wire::SetFindings(a) => Self::SetFindings {
                node: node_id(&a.node_id, "set_findings.node_id")?,
                observer: if a.by_leader { Observer::Leader } else { Observer::Node },
                findings: findings_from_wire(a.findings)?,
            },
            Wire::SetEndpoints(a) => Self::SetEndpoints {
                node: node_id(&a.node_id, "set_endpoints.node_id")?,
                endpoints: endpoints_from_wire(a.endpoints)?,
            },
            Wire::SetDiskCapacity(a) => Self::SetDiskCapacity {
                node: node_id(&a.node_id, "set_disk_capacity.node_id")?,
                bytes: a.bytes,
            },
            Wire::SetSubnetPools(a) => Self::SetSubnetPools { pools: a.pools, may_renumber: a.may_renumber },
            Wire::ForgetImages(a) => {
                let images =
                    a.digests.iter().map(|text| crate::convert::digest(text, "forget_images.digests"));
                Self::ForgetImages(images.collect::<Result<_, _>>()?)
            }
            Wire::ForgetReleases(a) => {
                let images =
                    a.digests.iter().map(|text| crate::convert::digest(text, "forget_releases.digests"));
                Self::ForgetReleases(images.collect::<Result<_, _>>()?)
            }
            Wire::SetKeysWrapped(a) => Self::SetKeysWrapped {
                node: node_id(&a.node_id, "set_keys_wrapped.node_id")?,
                is_wrapped: a.is_wrapped,
            },
            Wire::PromoteStandbyNodeId(id) => {
                Self::PromoteStandby { node: node_id(&id, "promote_standby_node_id")? }
            }
            Wire::ChangeKeys(change) => Self::ChangeKeys(change.try_into()?),
            Wire::MoveInstance(a) => Self::MoveInstance {
                instance: InstanceId(a.instance),
                to: node_id(&a.to_node_id, "move_instance.to_node_id")?,
            },
            Wire::BindVolume(a) => Self::BindVolume {
                record: required(a.record, "bind_volume.record")?,
                app_modified: a.app_modified,
            },
            Wire::ChangeVolumes(change) => Self::ChangeVolumes(change.try_into()?),
            Wire::RewindTimeFromMs(from) => Self::RewindTime { from: timestamp(from) },
        })
    }
}

/// An empty record is absent, so that such a node encodes as it does at feature level 1.
pub(crate) fn health_to_wire(health: &NodeHealth) -> Option<v1::NodeHealth> {
    (*health != NodeHealth::default()).then(|| v1::NodeHealth {
        findings: findings_to_wire(&health.findings),
        endpoints: endpoints_to_wire(&health.endpoints),
        wraps_keys: health.wraps_keys,
        joined_as_standby: health.joined_as_standby,
        session: health.holder.map(|holder| holder.session.0),
        fenced_until_ms: health.holder.map_or(0, |holder| ms(holder.fenced_until)),
        duplicate_refused_at_ms: health.duplicate_refused_at.map(ms),
        is_stopping: health.absence == Some(Absence::Planned),
        is_gone: health.absence == Some(Absence::Gone),
        outages_ms: health.outages.iter().copied().map(ms).collect(),
        handover: health.handover.as_ref().map(handover_to_wire),
    })
}

fn handover_to_wire(handover: &Handover) -> v1::NodeHandover {
    v1::NodeHandover {
        instances: handover.instances.iter().map(|id| id.0).collect(),
        apps: handover.apps.iter().map(Into::into).collect(),
        is_final: handover.is_final,
    }
}

fn handover_from_wire(handover: v1::NodeHandover) -> Result<Handover, Error> {
    Ok(Handover {
        instances: handover.instances.into_iter().map(InstanceId).collect(),
        apps: handover.apps.into_iter().map(TryInto::try_into).collect::<Result<_, Error>>()?,
        is_final: handover.is_final,
    })
}

impl TryFrom<v1::NodeHealth> for NodeHealth {
    type Error = Error;
    fn try_from(health: v1::NodeHealth) -> Result<Self, Error> {
        let fenced_until = timestamp(health.fenced_until_ms);
        Ok(Self {
            findings: findings_from_wire(health.findings)?,
            endpoints: endpoints_from_wire(health.endpoints)?,
            wraps_keys: health.wraps_keys,
            joined_as_standby: health.joined_as_standby,
            holder: health.session.map(|session| Holder { session: Session(session), fenced_until }),
            duplicate_refused_at: health.duplicate_refused_at_ms.map(timestamp),
            absence: health
                .is_stopping
                .then_some(Absence::Planned)
                .or(health.is_gone.then_some(Absence::Gone)),
            outages: health.outages_ms.into_iter().map(timestamp).collect(),
            handover: health.handover.map(handover_from_wire).transpose()?,
        })
    }
}

/// Empty endpoints are absent, so that they encode as at feature level 2.
pub fn endpoints_to_wire(endpoints: &Endpoints) -> Option<v1::NodeEndpoints> {
    (*endpoints != Endpoints::default()).then(|| v1::NodeEndpoints {
        addresses: endpoints.addresses.iter().map(ToString::to_string).collect(),
        ipv6_addresses: endpoints.ipv6_addresses.iter().map(ToString::to_string).collect(),
        networks: endpoints.networks.as_ref().map(networks_to_wire),
        subnet: endpoints.subnet.into(),
        listeners: endpoints.listeners.iter().map(ToString::to_string).collect(),
    })
}

pub fn endpoints_from_wire(wire: Option<v1::NodeEndpoints>) -> Result<Endpoints, Error> {
    let v1::NodeEndpoints { addresses, listeners, ipv6_addresses, networks, subnet } =
        wire.unwrap_or_default();
    let invalid = |_| Error::new("endpoints", "has an invalid address");
    Ok(Endpoints {
        networks: networks.map(networks_from_wire).transpose()?,
        subnet: allocation(subnet)?,
        addresses: addresses.iter().map(|text| text.parse()).collect::<Result<_, _>>().map_err(invalid)?,
        ipv6_addresses: ipv6_addresses
            .iter()
            .map(|text| text.parse())
            .collect::<Result<_, _>>()
            .map_err(invalid)?,
        listeners: listeners.iter().map(|text| text.parse()).collect::<Result<_, _>>().map_err(invalid)?,
    })
}

fn networks_to_wire(networks: &HostNetworks) -> v1::HostNetworks {
    v1::HostNetworks {
        local: networks.local.to_string(),
        is_configured: networks.is_configured,
        previous: networks.previous.iter().map(ToString::to_string).collect(),
        routed: networks.routed.iter().map(ToString::to_string).collect(),
        contacted: networks.contacted.iter().map(ToString::to_string).collect(),
    }
}

fn networks_from_wire(wire: v1::HostNetworks) -> Result<HostNetworks, Error> {
    let parse = |text: String| {
        text.parse::<ipnet::Ipv4Net>().map_err(|_| Error::new("networks", "has an invalid range"))
    };
    Ok(HostNetworks {
        local: parse(wire.local)?,
        is_configured: wire.is_configured,
        previous: wire.previous.into_iter().map(parse).collect::<Result<_, _>>()?,
        routed: wire.routed.into_iter().map(parse).collect::<Result<_, _>>()?,
        contacted: wire.contacted.into_iter().map(parse).collect::<Result<_, _>>()?,
    })
}

pub(crate) fn allocation(text: String) -> Result<Allocation, Error> {
    Allocation::try_from(text).map_err(|_| Error::new("subnet", "is not a CIDR range"))
}

pub fn findings_to_wire(findings: &Findings) -> BTreeMap<String, String> {
    findings.iter().map(|(kind, text)| (kind.as_str().to_owned(), text.clone())).collect()
}

pub fn findings_from_wire(findings: BTreeMap<String, String>) -> Result<Findings, Error> {
    let kind = |name: &str| {
        Kind::from_name(name)
            .ok_or_else(|| Error::unknown("findings", format!("has the unknown kind {name:?}")))
    };
    findings.into_iter().map(|(name, text)| Ok((kind(&name)?, text))).collect()
}
