//! The checks before a move of volumes. The move is a stored operation: see `operations::volume_move`.

use super::volume_data::check_readable;
use crate::host::{HostError, VolumeUsage};
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::resources::Bytes;
use nodectl_scheduler::volume_move::{companions, obstacle};

impl Api {
    /// Refuses a move that is known not to fit. A failed measurement is no reason to refuse, because the
    /// destination also checks its space during the copy.
    /// Returns the size of the volumes, of which there is at least one.
    pub(crate) async fn check_space(&self, volumes: &[VolumeRecord], node: &Node) -> Result<u64, Fault> {
        let total = self.total_volume_usage(volumes).await;
        match self.space_shortage(&volumes[0], total, node).await {
            Some(reason) => Err(Fault::Conflict(format!(
                "cannot move {} to {}: {reason}; nothing was moved",
                Bytes(total.bytes),
                node.name
            ))),
            None => Ok(total.bytes),
        }
    }

    /// Leaves out the volumes that cannot be measured.
    pub(crate) async fn total_volume_usage(&self, volumes: &[VolumeRecord]) -> VolumeUsage {
        let mut total = VolumeUsage::default();
        for volume in volumes {
            if let Ok(Some(usage)) = self.host.volume_usage(volume).await {
                total.bytes += usage.bytes;
                total.files += usage.files;
            }
        }
        total
    }

    /// The reason that `usage` is known not to fit on `node`.
    pub(crate) async fn space_shortage(
        &self,
        volume: &VolumeRecord,
        usage: VolumeUsage,
        node: &Node,
    ) -> Option<String> {
        let copy = VolumeRecord { node: node.id, ..volume.clone() };
        match self.host.check_volume_space(&copy, usage).await {
            Err(HostError::Exhausted(reason)) => Some(reason),
            _ => None,
        }
    }
}

/// The volumes to copy. With `force`, companions that cannot be read stay behind.
pub(crate) fn plan_move(
    state: &ClusterState,
    record: &VolumeRecord,
    node: &Node,
    force: bool,
) -> Result<Vec<VolumeRecord>, Fault> {
    let refuse = |reason: String| {
        Fault::Conflict(format!("{reason}; nothing was moved: resolve that first, or add --force"))
    };
    let mut volumes = Vec::new();
    if record.node != node.id {
        check_readable(state, record)?;
        volumes.push(record.clone());
    }

    for companion in companions(state, &record.key).into_iter().filter(|other| other.node != node.id) {
        match check_readable(state, &companion) {
            Ok(()) => volumes.push(companion),
            Err(_) if force => {}
            Err(fault) => return Err(refuse(format!("{} must move with it, but {fault}", companion.key))),
        }
    }

    // The copy refuses these nodes itself, with or without `force`.
    let is_impossible = node.witness || node.status != NodeStatus::Up;
    match obstacle(state, &record.key, node) {
        Some(reason) if !force && !is_impossible && !volumes.is_empty() => Err(refuse(reason)),
        _ => Ok(volumes),
    }
}

pub(crate) fn companion_notes(record: &VolumeRecord, volumes: &[VolumeRecord]) -> Vec<String> {
    let others = volumes.iter().filter(|other| other.key != record.key);
    others.map(|other| format!("volume {} moved too, since the same instance mounts it", other.key)).collect()
}
