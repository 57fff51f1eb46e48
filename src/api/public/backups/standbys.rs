//! The part of `backups restore --lost` that promotes the standbys which are newer than the backups.

use super::requests;
use super::select::Selector;
use crate::public::cluster::nodes;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::standby::{Phase, Standby};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backup::Subject;
use nodectl_model::command::Action;
use nodectl_proto::v1;
use nodectl_scheduler::standby::{is_promotable, missing_volume};
use std::collections::BTreeSet;
use std::time::Duration;

/// Below a client's timeout.
const PROMOTION_WAIT: Duration = Duration::from_secs(15);

impl Api {
    /// Restores the lost volumes without a standby from their backups. `None` if no standby suits the request.
    pub(super) async fn restore_with_standbys(
        &self,
        selector: &Selector,
        request: &v1::RestoreBackupRequest,
    ) -> Result<Option<v1::BackupOperations>, Fault> {
        let state = self.view(false).await?.state;
        let lost = lost_volumes(&state, selector, request);
        let newest: BTreeSet<u64> =
            lost.iter().filter_map(|it| state.standby_of(it)).map(|it| it.id).collect();
        let is_chosen = |it: &Standby| newest.contains(&it.id) && is_best_copy(&state, it);
        let chosen: Vec<Standby> = state.volume_standbys().filter(is_chosen).collect();
        if chosen.is_empty() {
            return Ok(None);
        }

        for standby in &chosen {
            check_promotable(&state, standby)?;
            check_complete(&state, standby)?;
        }

        let effect = if request.dry_run { "would replace" } else { "has replaced" };
        let note = |standby: &Standby| {
            let copy = standby.describe(&state);
            format!("{copy}, and {effect} the lost data: make sure that the lost node is off")
        };
        let mut reply =
            v1::BackupOperations { operations: Vec::new(), notes: chosen.iter().map(note).collect() };
        reply.notes.extend(chosen.iter().flat_map(|standby| describe_newer_backups(&state, standby)));
        if !request.dry_run {
            self.promote_standbys(&state, &chosen).await?;
        }

        let covered: Vec<VolumeRecord> = chosen.iter().flat_map(|it| it.originals(&state)).collect();
        if lost.iter().all(|record| covered.contains(record)) {
            return Ok(Some(reply));
        }
        let plan_others = |state: &ClusterState| {
            let mut state = state.clone();
            for record in &covered {
                state.volumes.remove(&record.key);
            }
            requests::restore(&state, selector, request)
        };
        match self.queue_backup_work(request.dry_run, &plan_others).await {
            Ok(queued) => {
                reply.operations = queued.operations;
                reply.notes.extend(queued.notes);
            }
            Err(error) if request.dry_run => {
                reply.notes.push(format!("the other volumes stay lost: {error}"))
            }
            Err(error) => {
                return Err(Fault::Conflict(format!(
                    "only the volumes with a standby were restored: {error}"
                )));
            }
        }
        Ok(Some(reply))
    }

    async fn promote_standbys(&self, state: &ClusterState, chosen: &[Standby]) -> Result<(), Fault> {
        let approve =
            |it: &Standby| Standby { approved_outage: state.outage_of(it.source), ..it.clone() }.write(state);
        let action = Action::ChangeSettings(chosen.iter().map(approve).collect());
        self.store.propose(&self.by(), action).await?;

        let mut changes = self.store.watch();
        let deadline = tokio::time::Instant::now() + PROMOTION_WAIT;
        while let Ok(Some(view)) = tokio::time::timeout_at(deadline, changes.changed()).await {
            if chosen.iter().all(|standby| is_promoted(&view.state, standby.id)) {
                return Ok(());
            }
        }
        Err(Fault::Conflict(
            "the failover has not finished, and continues while the node is down: see `nodectl why APP`, or add \
             --at to restore a backup instead"
                .into(),
        ))
    }
}

/// Empty if the request asks for a particular backup, store or destination.
fn lost_volumes(
    state: &ClusterState,
    selector: &Selector,
    request: &v1::RestoreBackupRequest,
) -> Vec<VolumeRecord> {
    let is_plain = request.at_ms.is_none()
        && [&request.backup_id, &request.to, &request.node, &request.source]
            .iter()
            .all(|text| text.is_empty());
    if !is_plain || !auth::is_administrator() {
        return Vec::new();
    }

    let is_selected = |record: &VolumeRecord| match request.lost_node.as_str() {
        "" => request.lost,
        name => nodes::find(state, name).is_ok_and(|node| node.id == record.node),
    };
    let lost = state.volumes.values().filter(|record| {
        state.outage_of(record.node).is_some()
            && is_selected(record)
            && state.postgres(&record.key.app).is_none()
            && selector.contains(&Subject::Volume(record.key.clone()))
    });
    lost.map(|record| VolumeRecord::clone(record)).collect()
}

/// A restore from the backups would delete the standby, although it has newer data.
fn check_promotable(state: &ClusterState, standby: &Standby) -> Result<(), Fault> {
    if is_promotable(state, standby) {
        return Ok(());
    }
    let obstacle = match state.outage_of(standby.node) {
        Some(_) => "its node is down: start that node",
        None => "one of its volumes has a newer copy or was replaced: start the lost node",
    };
    Err(Fault::Conflict(format!(
        "nothing was restored, because {}, but {obstacle}; or add `--at now` to use only backups, or restore the \
         other apps with --app",
        standby.describe(state)
    )))
}

/// An instance cannot start with one of its volumes left on the lost node.
fn check_complete(state: &ClusterState, standby: &Standby) -> Result<(), Fault> {
    let Some(missing) = missing_volume(state, standby) else { return Ok(()) };
    Err(Fault::Conflict(format!(
        "nothing was restored, because the standby of {} lacks the newer volume {}: deploy the app without that \
         volume and try again, add --at to use only backups, or restore the other apps with --app",
        standby.name(),
        missing.key
    )))
}

/// The backups are better only if every volume that takes part in them has a newer one.
fn is_best_copy(state: &ClusterState, standby: &Standby) -> bool {
    let mut records = standby.originals(state);
    records.retain(|record| !is_opted_out(state, record));
    standby.sealed.is_some()
        && (records.is_empty() || !records.iter().all(|record| has_newer_backup(state, standby, record)))
}

fn describe_newer_backups(state: &ClusterState, standby: &Standby) -> Vec<String> {
    let describe = |VolumeRecord { key, .. }: VolumeRecord| {
        format!(
            "{key} has a backup that is newer than its standby: `nodectl backups restore {key}` restores it"
        )
    };
    let records = standby.originals(state).into_iter();
    records.filter(|record| has_newer_backup(state, standby, record)).map(describe).collect()
}

/// A torn backup does not count.
fn has_newer_backup(state: &ClusterState, standby: &Standby, record: &VolumeRecord) -> bool {
    let copies = state.latest_backup(&record.key).zip(standby.sealed);
    copies.is_some_and(|(backup, sealed)| !backup.is_torn() && backup.at_ms > sealed.at.unix_ms)
}

fn is_opted_out(state: &ClusterState, record: &VolumeRecord) -> bool {
    let subject = Subject::Volume(record.key.clone());
    state.backup_store().is_some_and(|store| state.backup_policy(&store, &subject).spec.is_opted_out)
}

fn is_promoted(state: &ClusterState, id: u64) -> bool {
    state.volume_standbys().any(|standby| standby.id == id && matches!(standby.phase, Phase::Promoted { .. }))
}
