//! Cluster health and upkeep: node conditions, the holder of a node's identity, and the commands
//! that change them. Start with [`Maintenance`].

pub mod addresses;
mod completed;
pub mod condition;
pub mod disposable;
pub mod endpoints;
pub mod features;
mod fingerprint;
pub mod gate;
pub mod handover;
mod identity;
pub mod keys;
pub mod members;
pub mod node;
pub mod own_leave;
pub mod records;
mod relocate;
pub mod requests;
mod rewind;
pub mod servers;
pub mod services;
pub mod settings;
pub mod subnets;
pub mod trial;

pub use identity::{Holder, Session};

use super::app::volume::VolumeRecord;
use super::app::volume::trash::VolumeChange;
use super::apply::Effects;
use super::command::{Rejection, Reply};
use super::event::{Event, EventKind};
use super::ids::{Digest, InstanceId, NodeId};
use super::state::ClusterState;
use super::time::Timestamp;
use condition::{Findings, Observer};
use endpoints::Endpoints;
use node::Node;
use node::absence::{Absence, GoneReport};
use std::sync::Arc;

/// The replicated health record of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    pub findings: Findings,
    pub endpoints: Endpoints,
    /// The node's private keys are on its disk only in wrapped form.
    pub wraps_keys: bool,
    /// The node joined as a worker although its token allowed a server, so it may be promoted.
    pub joined_as_standby: bool,
    /// The machine that holds a worker's identity; `None` on servers and before the first claim.
    pub holder: Option<Holder>,
    /// The last time that a second machine with this identity was refused.
    pub duplicate_refused_at: Option<Timestamp>,
    pub absence: Option<Absence>,
    pub handover: Option<handover::Handover>,
    /// When its latest unplanned outages began, oldest first.
    pub outages: Vec<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Maintenance {
    /// Makes `session` the holder of a worker's identity. `released` is an earlier session that is
    /// known to have stopped its containers.
    ClaimIdentity {
        node: NodeId,
        session: Session,
        released: Option<Session>,
    },
    /// Records that a second machine with this identity was refused.
    RefuseDuplicate {
        node: NodeId,
    },
    /// Records that the node is about to stop on purpose.
    RecordStop {
        node: NodeId,
    },
    DeclareGone(GoneReport),
    /// Records that the node is about to stop, and which instances move first. `None` calls the stop off.
    SetHandover {
        node: NodeId,
        handover: Option<handover::Handover>,
    },
    /// Removes a disposable worker that is down, or has announced its leave.
    DisposeOf {
        node: NodeId,
    },
    /// Replaces one observer's findings about a node.
    SetFindings {
        node: NodeId,
        observer: Observer,
        findings: Findings,
    },
    /// Replaces the addresses and public ports that a node reports.
    SetEndpoints {
        node: NodeId,
        endpoints: Endpoints,
    },
    /// Replaces the disk space that sized volumes may reserve on a node.
    SetDiskCapacity {
        node: NodeId,
        bytes: u64,
    },
    /// Replaces the ranges from which nodes get their container subnets.
    SetSubnetPools {
        pools: Vec<String>,
        may_renumber: bool,
    },
    /// Removes the names under which these images were pulled or cached. Other names stay.
    ForgetImages(Vec<Digest>),
    /// Removes the releases of those of these images that are expendable.
    ForgetReleases(Vec<Digest>),
    /// Records whether a node wraps its keys with a key service.
    SetKeysWrapped {
        node: NodeId,
        is_wrapped: bool,
    },
    PromoteStandby {
        node: NodeId,
    },
    ChangeKeys(keys::key_rotation::KeyChange),
    /// Starts a successor on another node; the scheduler stops the instance once that is ready.
    MoveInstance {
        instance: InstanceId,
        to: NodeId,
    },
    /// Points a volume at data that is staged on `record.node`. `record.modified` and `app_modified`
    /// are the versions that the caller read before copying, 0 for an absent one.
    BindVolume {
        record: VolumeRecord,
        app_modified: u64,
    },
    /// Purges, undeletes or resets volumes.
    ChangeVolumes(VolumeChange),
    /// Sets cluster time back from `from` to the time of the command.
    RewindTime {
        from: Timestamp,
    },
}

impl ClusterState {
    pub(super) fn maintain(
        &mut self,
        fx: &mut Effects<'_>,
        action: &Maintenance,
    ) -> Result<Reply, Rejection> {
        match action {
            Maintenance::ClaimIdentity { node, session, released } => {
                self.claim_identity(fx, *node, *session, *released)
            }
            Maintenance::RefuseDuplicate { node } => self.refuse_duplicate(fx, *node),
            Maintenance::RecordStop { node } => self.record_stop(fx, *node),
            Maintenance::SetHandover { node, handover } => self.set_handover(fx, *node, handover.as_ref()),
            Maintenance::DisposeOf { node } => self.dispose_of(fx, *node),
            Maintenance::DeclareGone(report) => self.declare_gone(fx, report),
            Maintenance::SetFindings { node, observer, findings } => {
                self.set_findings(fx, *node, *observer, findings)
            }
            Maintenance::SetEndpoints { node, endpoints } => self.set_endpoints(fx, *node, endpoints),
            Maintenance::SetDiskCapacity { node, bytes } => self.set_disk_capacity(fx, *node, *bytes),
            Maintenance::SetSubnetPools { pools, may_renumber } => {
                self.set_subnet_pools(fx, pools, *may_renumber)
            }
            Maintenance::ForgetImages(images) => Ok(self.forget_images(fx, images)),
            Maintenance::ForgetReleases(images) => Ok(self.forget_releases(fx, images)),
            Maintenance::SetKeysWrapped { node, is_wrapped } => self.set_keys_wrapped(fx, *node, *is_wrapped),
            Maintenance::PromoteStandby { node } => self.promote_standby(fx, *node),
            Maintenance::ChangeKeys(change) => self.change_keys(fx, change),
            Maintenance::MoveInstance { instance, to } => self.move_instance(fx, *instance, *to),
            Maintenance::BindVolume { record, app_modified } => {
                self.check_no_app_mounts(&record.key)?;
                self.bind_volume(fx, record, *app_modified)
            }
            Maintenance::ChangeVolumes(change) => self.change_volumes(fx, change),
            Maintenance::RewindTime { from } => Ok(self.rewind_time(fx, *from)),
        }
    }

    fn cloned_node(&self, id: NodeId) -> Result<Node, Rejection> {
        let node = self.nodes.get(&id).map(|node| Node::clone(node));
        node.ok_or_else(|| Rejection::NotFound(format!("there is no node {id}")))
    }

    fn store_node(&mut self, fx: &mut Effects<'_>, mut node: Node) {
        node.modified = fx.index;
        fx.touched.nodes.insert(node.id);
        self.nodes.insert(node.id, Arc::new(node));
    }
}

fn node_event<'a>(fx: &'a mut Effects<'_>, node: &Node, message: String) -> &'a mut Event {
    let event = fx.event(EventKind::NodeChanged, None, node.name.to_string(), message);
    event.node = Some(node.id);
    event
}
