//! Says what a copy of a volume lacks, for `volume export`, `volume move` and backups.

use nodectl_model::ClusterState;
use nodectl_model::app::volume::{Source, VolumeKey, VolumeRecord};
use nodectl_model::ids::NodeId;
use std::collections::BTreeSet;

/// `APP/NAME.SLOT`, after `TENANT/` outside the default tenant.
pub(crate) fn qualified(key: &VolumeKey) -> String {
    format!("{}/{}.{}", key.app.qualified(), key.name, key.slot)
}

/// A warning if an instance may have written to the volume between the two states.
pub(crate) fn live_copy(
    before: &ClusterState,
    after: &ClusterState,
    record: &VolumeRecord,
) -> Option<String> {
    let app = &record.key.app;
    let modified = |state: &ClusterState| state.users_modified(&record.key);
    let cause = if before.user_of(record).or(after.user_of(record)).is_some()
        || before.check_no_task_mounts(&record.key).is_err()
    {
        "was in use"
    } else if modified(before) != modified(after) {
        // It may have been started and stopped again.
        "may have been in use"
    } else {
        return None;
    };

    Some(format!(
        "volume {} {cause}, so its copy is not a snapshot and a database in it may be inconsistent: \
         run `nodectl app stop {app}` first, or write a dump into the volume",
        qualified(&record.key)
    ))
}

/// A warning if the node that reads or writes the copy is too old to keep everything.
pub(crate) fn old_node(state: &ClusterState, node: NodeId, key: &VolumeKey) -> Option<String> {
    let node = state.nodes.get(&node).filter(|node| node.version.starts_with("0.2."))?;
    Some(format!(
        "the copy of volume {} lacks extended attributes and pipes, because {} runs nodectl {}",
        qualified(key),
        node.name,
        node.version
    ))
}

/// The host paths that current releases mount, as pairs of the app and the path.
pub(crate) fn host_paths(state: &ClusterState) -> BTreeSet<(String, &str)> {
    let mut paths = BTreeSet::new();
    for app in state.apps.values() {
        let processes = state.current_releases(app).flat_map(|release| release.spec.processes.values());
        for mount in processes.flat_map(|process| &process.mounts) {
            if let Source::Host { path } = &mount.source {
                paths.insert((app.key.qualified(), path.as_str()));
            }
        }
    }

    paths
}
