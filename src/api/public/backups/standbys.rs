//! The part of `backups restore` that promotes the standbys of lost volumes, if they are newer than the backups.

use super::requests;
use super::select::Selector;
use crate::public::cluster::nodes;
use crate::public::dry_runs::forecast;
use crate::{Api, Fault, Store, StoreError, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::copies::{Kind, VolumeCopy};
use nodectl_model::app::volume::standby::{Phase, Standby};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::Subject;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use nodectl_scheduler::standby::{is_promotable, missing_volume};
use std::collections::{BTreeMap, BTreeSet};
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
        let selected = selected_volumes(&state, selector, request)?;
        let lost = selected.iter().filter(|record| state.loss_of(std::slice::from_ref(*record)).is_some());
        let newest: BTreeSet<u64> = lost.filter_map(|it| state.standby_of(it)).map(|it| it.id).collect();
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
            match state.outage_of(standby.source) {
                Some(_) => format!("{copy}, and {effect} the lost data: make sure that the lost node is off"),
                None => format!("{copy}, and {effect} all volumes of its instance"),
            }
        };
        let mut reply =
            v1::BackupOperations { operations: Vec::new(), notes: chosen.iter().map(note).collect() };
        reply.notes.extend(chosen.iter().flat_map(|standby| describe_newer_copies(&state, standby)));
        if !request.dry_run {
            self.promote_standbys(&state, &chosen).await?;
        }

        let covered: Vec<VolumeKey> =
            chosen.iter().flat_map(|it| it.originals(&state)).map(|it| it.key).collect();
        forecast::add_effects(
            covered.iter().map(|key| format!("The standby of volume {key} replaces its data.")),
        );
        if selected.iter().all(|record| covered.contains(&record.key)) {
            return Ok(Some(reply));
        }
        let plan_others = |state: &ClusterState| requests::restore_except(state, selector, request, &covered);
        match self.queue_restore(request, &plan_others).await {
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
        let outages = chosen.iter().map(|it| (it.id, state.loss_of(&it.originals(state)))).collect();
        approve(&*self.store, &self.by(), state.clone(), &outages).await?;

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

/// Approves a failover to each standby, by id, for the given outage. The leader writes to the same records
/// whenever a round fails, which is likely just after a loss.
async fn approve(
    store: &dyn Store,
    by: &str,
    mut state: ClusterState,
    outages: &BTreeMap<u64, Option<Timestamp>>,
) -> Result<(), Fault> {
    // A round that succeeds shows that the volumes are back.
    let rounds: BTreeMap<_, _> = state.volume_standbys().map(|it| (it.id, it.sealed)).collect();
    let is_as_chosen = |it: &Standby| {
        matches!(it.phase, Phase::Promoted { .. }) || it.is_active() && rounds.get(&it.id) == Some(&it.sealed)
    };

    let mut attempt = 1;
    loop {
        let approval =
            |it: Standby| Some(Standby { approved_outage: *outages.get(&it.id)?, ..it }.write(&state));
        let changes: Vec<_> = state.volume_standbys().filter(is_as_chosen).filter_map(approval).collect();
        if changes.len() < outages.len() {
            return Err(Fault::Conflict(
                "a standby has just changed, so nothing was restored: try again".into(),
            ));
        }

        match store.propose(by, Action::ChangeSettings(changes)).await {
            Err(StoreError::Rejected(Rejection::Conflict(_))) if attempt < requests::ATTEMPTS => attempt += 1,
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(()),
        }
        state = store.read().await?.state;
    }
}

/// Empty if the request asks for a particular backup, store or destination.
fn selected_volumes(
    state: &ClusterState,
    selector: &Selector,
    request: &v1::RestoreBackupRequest,
) -> Result<Vec<VolumeRecord>, Fault> {
    let is_plain = request.at_ms.is_none()
        && [&request.backup_id, &request.to, &request.node, &request.source]
            .iter()
            .all(|text| text.is_empty());
    let is_by_node = request.lost || !request.lost_node.is_empty();
    let is_allowed = if is_by_node { auth::is_administrator() } else { selector.app.is_some() };
    if !is_plain || !is_allowed {
        return Ok(Vec::new());
    }
    if selector.name.is_some() && !is_by_node && state.backup_store().is_some() {
        selector.find_one(state)?;
    }

    let is_selected = |record: &VolumeRecord| match request.lost_node.as_str() {
        _ if !is_by_node => true,
        _ if state.outage_of(record.node).is_none() => false,
        "" => true,
        name => nodes::find(state, name).is_ok_and(|node| node.id == record.node),
    };
    let selected = state.volumes.values().filter(|record| {
        is_selected(record)
            && state.database_with_roles(&record.key.app).is_none()
            && selector.contains(&Subject::Volume(record.key.clone()))
    });
    Ok(selected.map(|record| VolumeRecord::clone(record)).collect())
}

/// A restore from the backups would pass over the standby, although it has newer data.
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

fn describe_newer_copies(state: &ClusterState, standby: &Standby) -> Vec<String> {
    let at_ms = standby.sealed.map_or(0, |sealed| sealed.at.unix_ms);
    let records = standby.originals(state).into_iter();
    records.flat_map(|record| state.describe_newer_copies(&record.key, at_ms, state.now)).collect()
}

/// A torn backup does not count.
fn has_newer_backup(state: &ClusterState, standby: &Standby, record: &VolumeRecord) -> bool {
    let is_newer_backup = |copy: &VolumeCopy| {
        matches!(&copy.kind, Kind::Backup(backup) if !backup.is_torn())
            && standby.sealed.is_some_and(|sealed| copy.at > sealed.at)
    };
    state.fallbacks_of(&record.key, state.now).iter().any(is_newer_backup)
}

fn is_opted_out(state: &ClusterState, record: &VolumeRecord) -> bool {
    let subject = Subject::Volume(record.key.clone());
    state.backup_store().is_some_and(|store| state.backup_policy(&store, &subject).spec.is_opted_out)
}

fn is_promoted(state: &ClusterState, id: u64) -> bool {
    state.volume_standbys().any(|standby| standby.id == id && matches!(standby.phase, Phase::Promoted { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::memory::Memory;
    use nodectl_model::app::volume::standby::SealedRound;
    use nodectl_model::ids::{AppName, NodeId, TenantName};

    #[tokio::test]
    async fn approval_survives_a_concurrent_write_unless_the_standby_is_updated_or_retired() {
        let store = Memory::default();
        store.apply("test", Action::InitCluster { cluster_id: 1, timing: Default::default() }).unwrap();
        store.change(|state| state.feature_level = nodectl_model::cluster::features::NEWEST);
        let write =
            |it: &Standby| store.apply("test", Action::ChangeSettings(vec![it.write(&store.state())]));
        let standby = Standby {
            id: 7,
            tenant: TenantName::new("default").unwrap(),
            app: AppName::new("wiki").unwrap(),
            slot: 1,
            volumes: [("data".into(), Timestamp::default())].into(),
            source: NodeId(1),
            node: NodeId(2),
            phase: Phase::Copying,
            is_superseded: false,
            sealed: None,
            attempted_at: Timestamp::default(),
            failures: 0,
            problem: None,
            approved_outage: None,
            full_nodes: Vec::new(),
        };
        let at = Timestamp::from_unix_ms(5);
        for (meanwhile, is_approved) in [
            (Standby { failures: 1, ..standby.clone() }, true),
            (Standby { phase: Phase::Promoted { at, lost_until: at }, ..standby.clone() }, true),
            (Standby { phase: Phase::Retired, ..standby.clone() }, false),
            (Standby { sealed: Some(SealedRound { at, index: 9 }), ..standby.clone() }, false),
        ] {
            write(&standby).unwrap();
            let read = store.state();
            write(&meanwhile).unwrap();

            let result = approve(&store, "ann", read, &[(7, Some(at))].into()).await;
            assert_eq!(result.is_ok(), is_approved, "{meanwhile:?}");
            let expected = Standby { approved_outage: is_approved.then_some(at), ..meanwhile };
            assert_eq!(store.state().volume_standbys().next(), Some(expected));
        }
    }
}
