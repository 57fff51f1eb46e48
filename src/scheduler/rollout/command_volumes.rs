//! Finds the data that a release command must wait for: the node of its volumes, and the instances whose files a new
//! volume starts with, its donors. `plan/release_command.rs` acts on it.

use super::goal::{Goal, Part};
use super::verdict::{is_up, on_node};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::layer_files::NewVolume;
use nodectl_model::app::volume::{SHARED_SLOT, VolumeKey};
use nodectl_model::app::{ProcessSpec, Release};
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::task::access::Access;
use std::collections::BTreeSet;

/// The processes that serve without a volume which this deployment creates for them, and which its command mounts.
pub(crate) fn donors<'a>(state: &'a ClusterState, goal: &Goal<'a>) -> BTreeSet<&'a ProcessName> {
    let (Part::Command { is_due }, Some(deployment), Some(release), Some(previous)) =
        (goal.part, goal.deployment, goal.place, goal.previous)
    else {
        return BTreeSet::new();
    };
    let is_starting = deployment.command.is_some() || (is_due && deployment.paused_at.is_none());
    let command = release.spec.release_command().filter(|_| release.spec.metadata.tasks_mount_volumes);
    let Some((_, command)) = command.filter(|_| is_starting) else { return BTreeSet::new() };

    // A `once` process lists its volumes itself.
    let access = state.release_command_access(release);
    let mut new_volumes = access.map_or_else(|| command.shared_volumes(&release.app), |access| access.keys());
    new_volumes.retain(|key| state.volumes.get(key).is_none_or(|it| it.created_at >= deployment.started_at));
    let mounts = |spec: &ProcessSpec, key: &VolumeKey| spec.mounts_volume(&release.app, SHARED_SLOT, key);
    let gains_volume = |name: &ProcessName, spec: &ProcessSpec| {
        let before = previous.spec.processes.get(name);
        !spec.once
            && before
                .is_some_and(|before| new_volumes.iter().any(|key| mounts(spec, key) && !mounts(before, key)))
    };
    release
        .spec
        .processes
        .iter()
        .filter(|(name, spec)| gains_volume(name, spec))
        .map(|(name, _)| name)
        .collect()
}

/// A donor's first instance that still has its files. One that was replaced in an earlier outage does not count.
pub(crate) fn unstopped_donor<'a>(state: &'a ClusterState, goal: &Goal<'a>) -> Option<&'a Instance> {
    let processes = donors(state, goal);
    let started_at = goal.deployment?.started_at;
    let is_awaited = |instance: &Instance| {
        state.nodes.get(&instance.node).is_some_and(|node| {
            instance.desired == Desired::Run || node.down_since.is_none_or(|since| since >= started_at)
        })
    };

    state.instances_of(&goal.app.key).map(|instance| &**instance).find(|instance| {
        processes.contains(&instance.process)
            && instance.slot == SHARED_SLOT
            && instance.observed.phase != Phase::Stopped
            && is_awaited(instance)
    })
}

/// The nodes that have the owner's volumes, or else the one with the files for a new volume. Empty if any will do.
pub(crate) fn data_nodes(state: &ClusterState, release: &Release, access: &Access<'_>) -> BTreeSet<NodeId> {
    let keys = access.owner_spec.volume_keys(&release.app, SHARED_SLOT);
    let nodes: BTreeSet<NodeId> =
        keys.iter().filter_map(|key| state.volumes.get(key)).map(|it| it.node).collect();
    if !nodes.is_empty() {
        return nodes;
    }

    let with_files = access.mounted.iter().find_map(|mount| {
        let volume = NewVolume { spec: &release.spec, process: access.owner, slot: SHARED_SLOT, mount };
        state.layer_for(&release.app, &volume).map(|(deleted, _)| deleted.record.node)
    });
    with_files.into_iter().collect()
}

/// Describes the data that a release command without an instance waits for.
pub(crate) fn describe_wait<'a>(state: &'a ClusterState, goal: &Goal<'a>) -> Option<String> {
    if !matches!(goal.part, Part::Command { is_due: true }) || goal.deployment?.command.is_some() {
        return None;
    }
    if let Some(donor) = unstopped_donor(state, goal) {
        let outage = if is_up(state, donor) { "" } else { ", and that node is down" };
        return Some(format!("a new volume waits for the files of {}{outage}", on_node(state, donor)));
    }

    let release = goal.place?;
    let access = state.release_command_access(release).filter(|access| !access.mounted.is_empty())?;
    let node = state.nodes.get(data_nodes(state, release, &access).first()?)?;
    Some(format!(
        "its release command waits for {}, which has its volumes; with mount_volumes = false it runs on any node",
        node.name
    ))
}
