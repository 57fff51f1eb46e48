//! Asks nodes for the data that instances have outside their volumes, and finds such data in the trash.
//! `layer_advice` has the wording.

use super::layer_advice::Advice;
use super::volumes::VolumeSelector;
use crate::public::workloads::target;
use crate::{Api, Fault, auth};
use futures_util::future::{BoxFuture, join_all};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::layer_files::{LayerFiles, most_wanted};
use nodectl_model::app::volume::trash::DeletedVolume;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::app::{App, AppSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::finding::{self, Finding, Level};
use nodectl_model::ids::{AppKey, ProcessName, TenantName};
use nodectl_model::instance::{Desired, Instance, Phase};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The instances of a process run the same code, so the first few stand for all.
const INSTANCES_MAX: usize = 8;
/// A node may be unreachable, and the command has to go on.
const TIMEOUT: Duration = Duration::from_secs(1);
/// For a scan that decides whether a deploy may go on.
const DECISION_TIMEOUT: Duration = Duration::from_secs(20);

/// Selects instances of an app.
pub(crate) type Filter<'a> = &'a (dyn Fn(&Instance) -> bool + Sync);

impl Api {
    /// For a command that replaces or stops the selected instances without a new release.
    pub(crate) fn replacement_notes<'a>(
        &'a self,
        state: &'a ClusterState,
        key: &'a AppKey,
        is_selected: Filter<'a>,
    ) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move { finding::notes(&self.replacement_findings(state, key, is_selected).await) })
    }

    fn replacement_findings<'a>(
        &'a self,
        state: &'a ClusterState,
        key: &'a AppKey,
        is_selected: Filter<'a>,
    ) -> BoxFuture<'a, Vec<Finding>> {
        Box::pin(async move {
            let Some(app) = state.app(key) else { return Vec::new() };
            let Some(spec) = current_spec(state, app) else { return Vec::new() };
            let found = self.scan_layers(state, key, is_selected).await;
            let advice = Advice { state, app, spec, found: &found };
            [advice.new_volumes(), advice.lost_files()].concat()
        })
    }

    /// For `app rm`.
    pub(crate) fn removal_notes<'a>(
        &'a self,
        state: &'a ClusterState,
        key: &'a AppKey,
    ) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let Some(app) = state.app(key) else { return Vec::new() };
            let Some(spec) = current_spec(state, app) else { return Vec::new() };
            let found = self.scan_layers(state, key, &|_| true).await;
            Advice { state, app, spec, found: &found }.for_removal()
        })
    }

    /// For work that replaces the selected instances of any app, such as a drain, a move or a restore.
    pub(crate) fn replacement_warnings<'a>(
        &'a self,
        state: &'a ClusterState,
        is_selected: Filter<'a>,
    ) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut apps: BTreeSet<&AppKey> =
                state.instances().filter(|it| is_selected(it)).map(|instance| &instance.app).collect();
            apps.retain(|app| auth::sees_app(app));
            let scans: Vec<_> =
                apps.into_iter().map(|app| self.replacement_findings(state, app, is_selected)).collect();
            let findings = join_all(scans).await.into_iter().flatten();
            findings.filter(|it| it.level == Level::Warning).map(|finding| finding.sentence()).collect()
        })
    }

    /// For `status`.
    pub(crate) fn layer_warnings<'a>(
        &'a self,
        state: &'a ClusterState,
        app: &'a App,
    ) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let Some(spec) = current_spec(state, app) else { return Vec::new() };
            let found = self.scan_layers(state, &app.key, &|_| true).await;
            Advice { state, app, spec, found: &found }.for_status()
        })
    }

    /// The instances with data, by process and slot.
    pub(crate) async fn scan_layers<'a>(
        &self,
        state: &'a ClusterState,
        app: &'a AppKey,
        is_selected: Filter<'_>,
    ) -> Vec<(&'a Instance, LayerFiles)> {
        let found = self.scan_each(scanned_instances(state, app, is_selected), TIMEOUT).await;
        let skip = |error: Fault| tracing::debug!(%error, "could not scan an instance's layer");
        found
            .into_iter()
            .filter_map(|scan| scan.map_err(skip).ok())
            .filter(|(_, files)| !files.paths.is_empty())
            .collect()
    }

    /// As [`Api::scan_layers`], for a decision: fails unless every instance was scanned.
    pub(crate) async fn scan_layers_or_fail<'a>(
        &self,
        state: &'a ClusterState,
        app: &'a AppKey,
        is_selected: Filter<'_>,
    ) -> Result<Vec<(&'a Instance, LayerFiles)>, Fault> {
        self.scan_each(scanned_instances(state, app, is_selected), DECISION_TIMEOUT)
            .await
            .into_iter()
            .collect()
    }

    async fn scan_each<'a>(
        &self,
        instances: Vec<&'a Instance>,
        timeout: Duration,
    ) -> Vec<Result<(&'a Instance, LayerFiles), Fault>> {
        let mut scans = Vec::new();
        for instance in instances {
            scans.push(self.scan_one_layer(instance, timeout));
        }
        join_all(scans).await
    }

    async fn scan_one_layer<'a>(
        &self,
        instance: &'a Instance,
        timeout: Duration,
    ) -> Result<(&'a Instance, LayerFiles), Fault> {
        let cause = match tokio::time::timeout(timeout, self.host.scan_layer(instance.id)).await {
            Ok(Ok(files)) => return Ok((instance, files)),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "its node is too slow".to_owned(),
        };
        Err(Fault::Conflict(format!("could not look for data in {}: {cause}", instance.name())))
    }
}

/// Whether a move or a restore of these volumes replaces the instance.
pub(crate) fn mounts_any(state: &ClusterState, instance: &Instance, volumes: &[VolumeKey]) -> bool {
    volumes.iter().any(|key| {
        key.app.tenant == instance.app.tenant
            && state.spec_of(instance).is_some_and(|it| it.mounts_volume(&instance.app, instance.slot, key))
    })
}

/// The first few running instances of each process.
fn scanned_instances<'a>(
    state: &'a ClusterState,
    app: &'a AppKey,
    is_selected: Filter<'_>,
) -> Vec<&'a Instance> {
    let mut by_process = BTreeMap::<&ProcessName, BTreeMap<u32, &Instance>>::new();
    for instance in state.instances_of(app) {
        let is_up = state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up);
        let runs = instance.desired == Desired::Run && instance.observed.phase == Phase::Running;
        if is_up && runs && is_selected(instance) {
            by_process.entry(&instance.process).or_default().entry(instance.slot).or_insert(instance);
        }
    }
    by_process.into_values().flat_map(|slots| slots.into_values().take(INSTANCES_MAX)).collect()
}

fn current_spec<'a>(state: &'a ClusterState, app: &'a App) -> Option<&'a AppSpec> {
    target::release_of(state, app).map(|release| &*release.spec)
}

/// The layer in the trash that an export names. Without an `id`, it is the one that its owner most likely wants.
pub(super) fn find_kept(
    state: &ClusterState,
    tenant: TenantName,
    wanted: &VolumeSelector,
    id: Option<u64>,
) -> Result<VolumeRecord, Fault> {
    let app = AppKey { tenant, app: wanted.app.clone() };
    auth::check_app(&app)?;
    let is_wanted = |deleted: &DeletedVolume| {
        let key = &deleted.record.key;
        key.name == wanted.name
            && wanted.slot.is_none_or(|slot| slot == key.slot)
            && id.is_none_or(|id| id == deleted.id)
    };
    let mut found: Vec<_> = state.layers_under_name(&app).filter(|(deleted, _)| is_wanted(deleted)).collect();
    if found.iter().any(|(deleted, _)| !deleted.is_orphaned) {
        found.retain(|(deleted, _)| !deleted.is_orphaned);
    }

    let name = format!("{app}/{}", wanted.name);
    if found.is_empty() && state.lost_layers(&app).any(is_wanted) {
        return Err(Fault::NotFound(format!("{name} is lost, because its node has left the cluster")));
    }
    let Some(index) = most_wanted(&found.iter().map(|(_, layer)| &layer.files).collect::<Vec<_>>()) else {
        return Err(Fault::NotFound(format!(
            "the trash has no such entry of {name}: see `nodectl volume ls --deleted`; an instance's files arrive there \
             once it has stopped"
        )));
    };
    let record = &found[index].0.record;
    if found.iter().any(|(other, _)| other.record.key != record.key) {
        return Err(Fault::Invalid(format!("{name} has several slots: name one, such as {}", record.key)));
    }
    Ok(record.clone())
}
