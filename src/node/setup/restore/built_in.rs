//! Gives a rebuilt cluster the backups that a worker held for it in the built-in store.
//!
//! The new node becomes that worker's keeper, as if it had left. The worker's own files are only read.

use super::identity;
use super::source::{Source, is_damage};
use crate::setup::data_dir::DataDir;
use crate::storage::built_in::{DIRECTORY, handover};
use anyhow::{Context, ensure};
use nodectl_backup::{Directory, Files};
use nodectl_controller::backups::read_snapshot;
use nodectl_model::ClusterState;
use nodectl_model::backup::Store;
use nodectl_model::ids::NodeId;
use nodectl_proto::v1::StoredSnapshot;
use std::path::Path;

/// Copies the files of `holder` from `source`, and records where they are. Can be repeated.
pub(super) fn adopt(
    source: &Source,
    holder: NodeId,
    state: &mut ClusterState,
    dir: &DataDir,
) -> anyhow::Result<()> {
    let store = &source.access.store;
    ensure!(store.is_directory(), "it is a part of a built-in store: copy it into a directory first");
    println!("copying the backups into this node's built-in store");

    let keeper = Directory::new(&dir.path.join(DIRECTORY));
    keeper.create()?;
    let former_holders: Vec<String> = state.holders_kept_by(holder).map(|id| id.to_string()).collect();
    handover::copy(&Directory::new(Path::new(&store.url)), &keeper, &holder.to_string(), &former_holders)
        .context("could not copy the backups")?;

    for path in source.volume_repositories()? {
        match source.snapshots(&path) {
            Ok(snapshots) => update_catalogue(state, holder, &path, &snapshots)?,
            Err(failure) if is_damage(&failure) => eprintln!("warning: could not list {path}: {failure}"),
            Err(failure) => return Err(failure.into()),
        }
    }

    let mut changes = state.hand_over_backups(holder, dir.node);
    changes.extend(state.enlist_keeper(dir.node));
    identity::apply(state, changes)
}

/// The state lacks the backups that were made after its own, and the leader lists only a volume's present holder.
fn update_catalogue(
    state: &mut ClusterState,
    holder: NodeId,
    path: &str,
    snapshots: &[StoredSnapshot],
) -> anyhow::Result<()> {
    let store = Store { holder: Some(holder), ..state.backup_store().unwrap_or_default() };
    let mut repository = state.repository_at(&store, path);

    let mut backups = state.catalogue(&repository);
    backups.retain(|backup| !backup.store.is_empty() || snapshots.iter().any(|it| it.id == backup.id));
    for snapshot in snapshots {
        if backups.iter().all(|backup| backup.id != snapshot.id) {
            backups.push(read_snapshot(snapshot));
        }
    }
    backups.sort_by_key(|backup| backup.at_ms);

    repository.catalogue_store_id.clear();
    repository.count = u32::try_from(backups.len())?;
    let mut changes = state.catalogue_changes(path, &backups);
    changes.push(repository.write());
    identity::apply(state, changes)
}
