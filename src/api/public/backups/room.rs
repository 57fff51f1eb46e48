//! Checks that a restore fits on its nodes' disks before anything is downloaded. It needs space for a whole second
//! copy, because the data that it replaces is kept.

use super::requests::Planner;
use crate::host::{HostError, VolumeUsage};
use crate::{Api, Fault};
use nodectl_controller::backups::operation::{Replacement, Task};
use nodectl_controller::backups::restore::Plan;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::copies::{Kind, program};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::ids::NodeId;
use nodectl_model::resources::Bytes;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A node may still be deleting a volume that was purged just before.
const RECHECK_DELAY: Duration = Duration::from_secs(2);

/// The volumes that do not fit on one node.
struct Shortage {
    node: NodeId,
    replacements: Vec<Replacement>,
    message: String,
}

impl Api {
    /// Queues a restore, on other nodes if the planned ones are full. A shortage is only a warning for data that is
    /// lost anyway, since the size of a backup overstates that of sparse files.
    pub(super) async fn queue_restore(
        &self,
        request: &v1::RestoreBackupRequest,
        plan: Planner<'_>,
    ) -> Result<v1::BackupOperations, Fault> {
        let state = self.view(false).await?.state;
        let replacements = replacements_of(plan(&state)?);
        let mut avoided = BTreeSet::new();
        let mut warning = None;

        if let Err(fault) = self.check_restore_room(&state, &replacements).await {
            let replaces_data = replacements
                .iter()
                .any(|it| state.volumes.get(&it.target).is_some_and(|old| !state.is_volume_lost(old)));
            match self.find_full_nodes(&state, plan).await {
                Some(full) => avoided = full,
                None if request.ignore_space || !replaces_data => warning = Some(fault.to_string()),
                None => {
                    let remedies = self.list_remedies(&state, &replacements).await.join("; or ");
                    return Err(Fault::Conflict(format!(
                        "nothing was restored: {fault}. To go on, {remedies}"
                    )));
                }
            }
        }

        let plan_elsewhere = |state: &ClusterState| plan(&with_cordons(state, &avoided));
        let mut queued = self.queue_backup_work(request.dry_run, &plan_elsewhere).await?;
        queued.notes.extend(warning);
        Ok(queued)
    }

    /// # Errors
    /// A node has no space for its share of the backups.
    pub(crate) async fn check_restore_room(
        &self,
        state: &ClusterState,
        replacements: &[Replacement],
    ) -> Result<(), Fault> {
        if self.find_shortage(state, replacements).await.is_none() {
            return Ok(());
        }
        tokio::time::sleep(RECHECK_DELAY).await;
        match self.find_shortage(state, replacements).await {
            Some(shortage) => Err(Fault::Conflict(shortage.message)),
            None => Ok(()),
        }
    }

    /// The nodes that a plan must avoid in order to fit. `None` if no plan fits.
    async fn find_full_nodes(&self, state: &ClusterState, plan: Planner<'_>) -> Option<BTreeSet<NodeId>> {
        let mut full = BTreeSet::new();
        loop {
            let replacements = replacements_of(plan(&with_cordons(state, &full)).ok()?);
            // A plan for lost nodes leaves out the volumes that no node takes.
            if replacements.len() < replacements_of(plan(state).ok()?).len() {
                return None;
            }
            let Some(shortage) = self.find_shortage(state, &replacements).await else { return Some(full) };
            if !full.insert(shortage.node) {
                return None;
            }
        }
    }

    async fn find_shortage(&self, state: &ClusterState, replacements: &[Replacement]) -> Option<Shortage> {
        let mut by_node: BTreeMap<NodeId, Vec<Replacement>> = BTreeMap::new();
        for replacement in replacements {
            by_node.entry(replacement.node).or_default().push(replacement.clone());
        }

        for (node, replacements) in by_node {
            let bytes = total_bytes(&replacements);
            let Some(reason) = self.restore_space_problem(&replacements[0], bytes).await else { continue };
            let name = state.nodes.get(&node).map_or("its node", |node| node.name.as_str());
            let others = if replacements.len() > 1 { " and other volumes" } else { "" };
            let message = format!(
                "restoring {}{others} needs {} on {name}, which has {reason}",
                replacements[0].target,
                Bytes(bytes)
            );
            return Some(Shortage { node, replacements, message });
        }
        None
    }

    async fn restore_space_problem(&self, replacement: &Replacement, bytes: u64) -> Option<String> {
        let record = VolumeRecord {
            key: replacement.target.clone(),
            process: replacement.process.clone(),
            node: replacement.node,
            created_at: self.store.now(),
            modified: 0,
            former_apps: Vec::new(),
        };
        match self.host.check_volume_space(&record, VolumeUsage { bytes, files: 0 }).await {
            Ok(()) => None,
            Err(HostError::Exhausted(reason)) => Some(reason),
            Err(error) => {
                // The restore itself stops before the disk is full.
                tracing::warn!(volume = %record.key, %error, "could not check the space for a restore");
                None
            }
        }
    }

    async fn list_remedies(&self, state: &ClusterState, all: &[Replacement]) -> Vec<String> {
        let mut remedies = Vec::new();
        if let Some(Shortage { node, replacements, .. }) = self.find_shortage(state, all).await {
            if self.fits_in_place(state, &replacements).await {
                let command = in_place_command(state, all);
                remedies.push(format!("move the present data to the backup store first, with `{command}`"));
            }
            let copies = replacements.iter().flat_map(|it| state.copies_of(&it.target, self.store.now()));
            let mut trash = copies.filter(|copy| matches!(copy.kind, Kind::Trash(_)));
            if let Some(copy) = trash.find(|copy| copy.node == Some(node)) {
                let program = program(&copy.key.app);
                remedies.push(format!("purge the earlier copies that `{program} volume ls --deleted` lists"));
            }
        }
        remedies.push("free some space".into());
        remedies
            .push("add --ignore-space to try anyway, as for sparse files or an interrupted restore".into());
        remedies
    }

    /// Whether the volumes can be backed up, and their backups would fit without them.
    async fn fits_in_place(&self, state: &ClusterState, replacements: &[Replacement]) -> bool {
        let can_back_up = !state.is_rehearsal() && state.backup_store().is_some_and(|store| store.is_on);
        if !can_back_up || replacements.iter().any(|it| !it.store.is_empty()) {
            return false;
        }

        let mut bytes = total_bytes(replacements);
        for replacement in replacements {
            let old = state.volumes.get(&replacement.target).filter(|old| old.node == replacement.node);
            let Some(old) = old else { return false };
            let Ok(Some(usage)) = self.host.volume_usage(old).await else { return false };
            bytes = bytes.saturating_sub(usage.bytes);
        }
        // With one byte, so that a disk whose reserve is in use fails too.
        self.restore_space_problem(&replacements[0], bytes.max(1)).await.is_none()
    }
}

/// A shell command that deletes the volumes only once their last writes are in the store, and all backups are read back.
fn in_place_command(state: &ClusterState, replacements: &[Replacement]) -> String {
    let mut saves = Vec::new();
    let mut purges = Vec::new();
    let mut restores = Vec::new();
    for Replacement { source, target, backup, .. } in replacements {
        let program = program(&target.app);
        let mut restore = format!("{program} backups restore {source} --id {} --yes", backup.short_id());
        saves.push(format!("{program} backups run {target}"));
        saves.push(format!("{program} backups verify {target}"));
        if source != target {
            saves.push(format!("{program} backups verify {source}"));
            restore = format!("{restore} --to {target}");
        }
        purges.push(format!("{program} volume rm {target} --purge --yes"));
        restores.push(restore);
    }

    let keys: Vec<&VolumeKey> = replacements.iter().map(|it| &it.target).collect();
    state.while_stopped(&keys, [saves, purges, restores].concat())
}

fn replacements_of(plan: Plan) -> Vec<Replacement> {
    let mut all = Vec::new();
    for task in plan.tasks {
        if let Task::Restore(replacements) = task {
            all.extend(replacements);
        }
    }
    all
}

fn total_bytes(replacements: &[Replacement]) -> u64 {
    replacements.iter().map(|it| it.backup.size_bytes).sum()
}

fn with_cordons(state: &ClusterState, nodes: &BTreeSet<NodeId>) -> ClusterState {
    let mut state = state.clone();
    for id in nodes {
        if let Some(node) = state.nodes.get_mut(id) {
            Arc::make_mut(node).cordoned = true;
        }
    }
    state
}
