//! Protobuf conversions for nodes, node facts and image names.

use crate::convert::{Error, digest, known, ms, name, node_id, required, timestamp};
use crate::v1;
use nodectl_model::app::variants::Variants;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::{ImageRecord, NodeFacts};
use nodectl_model::ids::{Digest, NodeName, RaftId, Zone};
use std::collections::BTreeMap;

impl From<&Node> for v1::Node {
    fn from(node: &Node) -> Self {
        v1::Node {
            id: node.id.to_string(),
            name: node.name.to_string(),
            zone: node.zone.to_string(),
            pool: node.pool.clone(),
            labels: node.labels.clone(),
            capacity: Some(node.capacity.into()),
            platform: node.platform.clone(),
            version: node.version.clone(),
            addresses: node.addresses.clone(),
            hops: node.hops.clone(),
            witness: node.witness,
            down_since_ms: node.down_since.map(ms),
            drain_deadline_ms: node.drain_deadline.map(ms),
            drain_parallel: node.drain_parallel,
            raft_id: node.raft_id.map(|id| id.0),
            cordoned: node.cordoned,
            draining: node.draining,
            status: v1::NodeStatus::from(node.status).into(),
            health: super::maintenance::health_to_wire(&node.health),
            joined_at_ms: ms(node.joined_at),
            modified: node.modified,
        }
    }
}

impl TryFrom<v1::Node> for Node {
    type Error = Error;
    fn try_from(node: v1::Node) -> Result<Self, Error> {
        Ok(Node {
            id: node_id(&node.id, "id")?,
            name: name(NodeName::new(&node.name), "name")?,
            zone: name(Zone::new(&node.zone), "zone")?,
            pool: node.pool,
            labels: node.labels,
            capacity: required(node.capacity, "capacity")?,
            platform: node.platform,
            version: node.version,
            addresses: node.addresses,
            hops: node.hops,
            witness: node.witness,
            down_since: node.down_since_ms.map(timestamp),
            drain_deadline: node.drain_deadline_ms.map(timestamp),
            drain_parallel: node.drain_parallel,
            raft_id: node.raft_id.map(RaftId),
            cordoned: node.cordoned,
            draining: node.draining,
            status: known::<v1::NodeStatus>(node.status, "status")?.into(),
            health: node.health.unwrap_or_default().try_into()?,
            joined_at: timestamp(node.joined_at_ms),
            modified: node.modified,
        })
    }
}

impl From<NodeStatus> for v1::NodeStatus {
    fn from(value: NodeStatus) -> Self {
        match value {
            NodeStatus::Up => v1::NodeStatus::Up,
            NodeStatus::Down => v1::NodeStatus::Down,
        }
    }
}

impl From<v1::NodeStatus> for NodeStatus {
    fn from(value: v1::NodeStatus) -> Self {
        match value {
            v1::NodeStatus::Up => NodeStatus::Up,
            v1::NodeStatus::Down => NodeStatus::Down,
        }
    }
}

impl From<&NodeFacts> for v1::NodeFacts {
    fn from(facts: &NodeFacts) -> Self {
        v1::NodeFacts {
            id: facts.id.to_string(),
            name: facts.name.to_string(),
            zone: facts.zone.to_string(),
            pool: facts.pool.clone(),
            labels: facts.labels.clone(),
            capacity: Some(facts.capacity.into()),
            platform: facts.platform.clone(),
            version: facts.version.clone(),
            addresses: facts.addresses.clone(),
            hops: facts.hops.clone(),
            witness: facts.witness,
            raft_id: facts.raft_id.map(|id| id.0),
        }
    }
}

impl TryFrom<v1::NodeFacts> for NodeFacts {
    type Error = Error;
    fn try_from(facts: v1::NodeFacts) -> Result<Self, Error> {
        Ok(NodeFacts {
            id: node_id(&facts.id, "id")?,
            name: name(NodeName::new(&facts.name), "name")?,
            zone: name(Zone::new(&facts.zone), "zone")?,
            pool: facts.pool,
            labels: facts.labels,
            capacity: required(facts.capacity, "capacity")?,
            platform: facts.platform,
            version: facts.version,
            addresses: facts.addresses,
            hops: facts.hops,
            witness: facts.witness,
            raft_id: facts.raft_id.map(RaftId),
        })
    }
}

impl From<&ImageRecord> for v1::ImageRecord {
    fn from(image: &ImageRecord) -> Self {
        v1::ImageRecord {
            digest: image.digest.to_string(),
            size_bytes: image.size_bytes,
            platform: image.platform.clone(),
            loaded_at_ms: ms(image.loaded_at),
            variants: images_to_wire(&image.variants.images),
            index_digest: image.variants.index.as_ref().map(ToString::to_string).unwrap_or_default(),
            absent_platforms: image.variants.absent.iter().cloned().collect(),
            is_pulled: image.variants.is_pulled,
            provenance: image.provenance.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<v1::ImageRecord> for ImageRecord {
    type Error = Error;
    fn try_from(image: v1::ImageRecord) -> Result<Self, Error> {
        let index = Some(&image.index_digest).filter(|index| !index.is_empty());
        let variants = Variants {
            images: images_from_wire(image.variants, "variants")?,
            index: index.map(|index| digest(index, "index_digest")).transpose()?,
            absent: image.absent_platforms.into_iter().collect(),
            is_pulled: image.is_pulled,
        };

        Ok(ImageRecord {
            digest: digest(&image.digest, "digest")?,
            size_bytes: image.size_bytes,
            platform: image.platform,
            loaded_at: timestamp(image.loaded_at_ms),
            variants,
            provenance: crate::convert::stack::from_wire(image.provenance)?,
        })
    }
}

pub(crate) fn images_to_wire(images: &BTreeMap<String, Digest>) -> BTreeMap<String, String> {
    images.iter().map(|(platform, image)| (platform.clone(), image.to_string())).collect()
}

pub(crate) fn images_from_wire(
    images: BTreeMap<String, String>,
    field: &'static str,
) -> Result<BTreeMap<String, Digest>, Error> {
    images.into_iter().map(|(platform, image)| Ok((platform, digest(&image, field)?))).collect()
}
