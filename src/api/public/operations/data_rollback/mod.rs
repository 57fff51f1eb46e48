//! The DataRollbacks service, which plans and starts `rollback --with-data`. `operations::data_rollback` has its steps.

mod choice;
mod describe;

use super::start::check_size;
use crate::public::dry_runs::forecast;
use crate::public::workloads::target;
use crate::{Api, Fault, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::backup::project::{ProjectBackup, Volume};
use nodectl_model::backup::restore_point::RestorePoint;
use nodectl_model::ids::{AppKey, AppName, ReleaseNumber};
use nodectl_model::operation::{DataRollback, Operation, Plan, ProjectData, SwapTarget, VolumeSwap};
use nodectl_operations::{Reply, project_data};
use nodectl_proto::v1;
use prost::Message;
use std::collections::BTreeSet;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::data_rollbacks_server::DataRollbacks for Api {
    async fn plan(
        &self,
        request: Request<v1::RollbackRequest>,
    ) -> Result<Response<v1::DataRollbackPlan>, Status> {
        let (_, _, description) = Box::pin(self.plan_data_rollback(request.get_ref())).await?;
        Ok(Response::new(description))
    }

    async fn start(&self, request: Request<v1::RollbackRequest>) -> Result<Response<v1::Operation>, Status> {
        // Its plan names the point.
        let is_confirmed = self.is_confirmed(&request);
        let request = request.into_inner();
        let (app, plan, _) = Box::pin(self.plan_data_rollback(&request)).await?;
        if request.restore_point.is_empty() && !is_confirmed {
            let message = "name the restore_point that DataRollbacks/Plan returns, to consent to that plan";
            return Err(Fault::Invalid(message.into()).into());
        }

        let apps = plan.sharers.len();
        let plan = Plan::DataRollback(Box::new(plan));
        check_size(&self.store.view().state, &plan, apps)?;
        Ok(Response::new(self.start_operation(Some(&app.tenant), plan, &request.encode_to_vec()).await?))
    }
}

/// The effect that returns the suspended app to its release.
pub(super) async fn roll_back(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    app: AppKey,
    release: ReleaseNumber,
) -> Result<Reply, Fault> {
    let input = api.operation_input(state, operation)?;
    let options = v1::RollbackRequest::decode(input.as_slice())
        .map_err(|error| Fault::Internal(format!("could not read the options of the rollback: {error}")))?;
    Box::pin(api.roll_back(of_release(&options, &app, release))).await?;
    Ok(Reply::Done)
}

impl Api {
    /// Makes every check that is possible before the download, so that a refusal changes nothing.
    async fn plan_data_rollback(
        &self,
        request: &v1::RollbackRequest,
    ) -> Result<(AppKey, DataRollback, v1::DataRollbackPlan), Fault> {
        self.await_catalogues().await?;
        let state = self.view(false).await?.state;
        let app = target::app(&state, &tenant(&request.tenant)?, &target::app_name(&request.app)?)?;
        let key = &app.key;
        if request.run_release_command {
            return Err(Fault::Invalid("a rollback with data runs no release command".into()));
        }
        if let Some(active) = state.operation_on_app(key) {
            let plan = repeated(&active, key, request).ok_or_else(|| active.refusal())?;
            let description = describe::of_active(key, &plan, &active);
            return Ok((key.clone(), plan, description));
        }

        let (release, point) = choice::choose(&state, app, request)?;
        let plan = self.plan_swap(&state, app, release, &point).await?;
        check_may_stop(&state, key, &plan, request.force)?;

        let mut stopped = self.transaction(&state);
        stopped.add(state.suspension_action("rehearsal", key, true))?;
        let stopped_app = target::app(stopped.state(), &key.tenant, &key.app)?;
        let code_request =
            v1::RollbackRequest { restore_point: point.id.clone(), ..of_release(request, key, release) };
        let code = Box::pin(self.prepare_rollback(stopped.state(), stopped_app, &code_request)).await?;

        let mut description = describe::of_plan(&state, app, &plan, &point);
        if request.release.is_none() && request.restore_point.is_empty() {
            description.notes.extend(describe::same_image(&state, app, release));
        }
        if self.is_dry_run {
            let mut after = stopped.state().clone();
            self.apply_to_copy(&mut after, code.action.clone())?;
            let resumption = after.suspension_action("rehearsal", key, false);
            self.apply_to_copy(&mut after, resumption)?;
            forecast::expect_state(&after);
            forecast::set_summary(format!("Takes {key} and its data back to v{}.", plan.release));
            forecast::add_effects(description.notes.clone());
            forecast::add_losses([describe::lost_writes(&description)]);
            forecast::add_findings(&code.findings);
        }
        description.notes.extend(nodectl_model::finding::notes(&code.findings));
        Ok((key.clone(), plan, description))
    }

    async fn plan_swap(
        &self,
        state: &ClusterState,
        app: &App,
        release: ReleaseNumber,
        point: &RestorePoint,
    ) -> Result<DataRollback, Fault> {
        let key = &app.key;
        let content = point.content.as_ref().map_err(|missing| {
            Fault::Conflict(format!(
                "nothing was changed, because there is no restore point before {}: {missing}; `nodectl rollback \
                 {key} v{release}` returns only the code",
                point.occasion
            ))
        })?;

        let mut databases = Vec::new();
        for database in &content.databases {
            databases.push(self.plan_return_to(state, &key.tenant, database, point.at_ms).await?);
        }

        let backup = ProjectBackup {
            at_ms: point.at_ms,
            volumes: content.volumes.clone(),
            ..ProjectBackup::default()
        };
        let (backup, targets) = place_volumes(state, key, backup, self.store.now().unix_ms)?;
        let mut sharers = BTreeSet::new();
        for SwapTarget { key: volume, .. } in &targets {
            state.check_no_command_mounts(volume)?;
            sharers.insert(volume.app.app.clone());
            sharers.extend(state.sharers_of(volume).iter().map(|sharer| sharer.key.app.clone()));
        }
        sharers.remove(&key.app);

        let is_running = |name: &&AppName| state.app(&sibling(key, name)).is_some_and(|app| !app.stopped);
        let running = sharers.iter().chain([&key.app]).filter(is_running).cloned().collect();
        Ok(DataRollback {
            app: key.app.clone(),
            release: release.0,
            point: point.id.clone(),
            databases,
            backup,
            swap: VolumeSwap { targets, ..VolumeSwap::default() },
            sharers: Vec::from_iter(sharers),
            running,
            replaced: None,
        })
    }
}

/// Finds each volume under its owner's present name, and the node that gets its data.
fn place_volumes(
    state: &ClusterState,
    app: &AppKey,
    backup: ProjectBackup,
    now_ms: u64,
) -> Result<(ProjectBackup, Vec<SwapTarget>), Fault> {
    let owner = |volume: &Volume| {
        let owner =
            state.source_of_backup(volume).and_then(|subject| Some(subject.volume()?.app.app.clone()));
        owner.ok_or_else(|| Fault::NotFound(format!("the backup of volume {} is gone", volume.name)))
    };
    let owners = backup.volumes.iter().map(owner).collect::<Result<_, _>>()?;
    let restore = ProjectData { owners, backup, ..ProjectData::default() };
    let targets = project_data::targets(state.clone(), app, &restore, now_ms)?;
    Ok((restore.backup, targets))
}

/// Stopping an app cancels its rollout.
fn check_may_stop(state: &ClusterState, app: &AppKey, plan: &DataRollback, force: bool) -> Result<(), Fault> {
    let mut writers = plan.writers().filter_map(|name| state.app(&sibling(app, name)));
    match writers.find(|writer| writer.deployment.is_some() && !force) {
        Some(writer) => Err(Fault::Conflict(format!(
            "app {0} is being deployed: wait for it (`nodectl status {0} --watch`), or take over with --force",
            writer.key
        ))),
        None => Ok(()),
    }
}

/// The plan of the active operation, if the request asks for it again.
fn repeated(active: &Operation, app: &AppKey, request: &v1::RollbackRequest) -> Option<DataRollback> {
    let Plan::DataRollback(plan) = &active.plan else { return None };
    let is_same = plan.app == app.app
        && request.release.is_none_or(|release| release == plan.release)
        && (request.restore_point.is_empty() || request.restore_point == plan.point);
    is_same.then(|| DataRollback::clone(plan))
}

/// The part of the request that concerns the code.
fn of_release(request: &v1::RollbackRequest, app: &AppKey, release: ReleaseNumber) -> v1::RollbackRequest {
    v1::RollbackRequest {
        tenant: app.tenant.to_string(),
        app: app.app.to_string(),
        release: Some(release.0),
        restore_point: String::new(),
        ..request.clone()
    }
}

fn sibling(app: &AppKey, name: &AppName) -> AppKey {
    AppKey { tenant: app.tenant.clone(), app: name.clone() }
}
