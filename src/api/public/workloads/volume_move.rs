//! Moves the volumes of one instance to another node, if the instance could start there.

use super::copy_warnings;
use super::volume_data::{Content, check_readable, location};
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_proto::v1;
use nodectl_scheduler::volume_move::{companions, obstacle};

impl Api {
    /// Moves `record` and its companions one after another. Repeating an interrupted move completes it.
    pub(super) async fn move_volumes(
        &self,
        state: &ClusterState,
        record: &VolumeRecord,
        node: &Node,
        force: bool,
    ) -> Result<v1::VolumeLocation, Fault> {
        let volumes = plan_move(state, record, node, force)?;

        let mut notes = Vec::new();
        let mut copy_problems = Vec::new();
        for (done, volume) in volumes.iter().enumerate() {
            let tar = async { Ok(self.host.export_volume(volume).await?) };
            match self.replace_volume(state, volume, node, Content::Moved, tar).await {
                Ok(moved) => {
                    copy_problems.extend(moved.warnings);
                    copy_problems.extend(copy_warnings::old_node(state, volume.node, &volume.key));
                    if volume.key != record.key {
                        notes.push(format!(
                            "volume {} moved too, since the same instance mounts it",
                            volume.key
                        ));
                    }
                }
                Err(fault) if done == 0 => return Err(fault),
                Err(fault) => {
                    return Err(Fault::Conflict(format!(
                        "volume {} is on {}, but {} is not: {fault}; repeat the command, since their \
                         instance needs them on one node",
                        volumes[0].key, node.name, volume.key
                    )));
                }
            }
        }

        if !volumes.is_empty() {
            notes.extend(warnings(&self.store.view().state, record, node));
        }
        Ok(v1::VolumeLocation { notes, warnings: copy_problems, ..location(record, node) })
    }
}

/// The volumes to copy. With `force`, companions that cannot be read stay behind.
fn plan_move(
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

/// The obstacles to starting the volume's instance, now that the volume is on `node`.
pub(super) fn warnings(state: &ClusterState, record: &VolumeRecord, node: &Node) -> Vec<String> {
    let apart = companions(state, &record.key).into_iter().filter(|other| other.node != node.id);
    let apart = apart.map(|other| {
        format!("its instance also needs volume {} on {}: see `nodectl volume move`", other.key, node.name)
    });
    apart.chain(obstacle(state, &record.key, node)).map(|text| format!("warning: {text}")).collect()
}
