//! The ProjectBackups service, which plans the backup or the restore of a project. `operations::project_data` has
//! their steps, and `content.rs` saves and installs everything but the volumes.

mod content;
mod databases;
mod effects;
mod index;
mod order;
mod prepare;
pub(super) mod scheduled;

pub(super) use effects::perform;
pub(super) use order::latest_rollout;

use super::start::{check_size, with_warnings};
use crate::public::dry_runs::{forecast, stored_work};
use crate::public::projects::record::{self, project_key};
use crate::{Api, Fault, auth};
use content::Content;
use nodectl_base::clock;
use nodectl_controller::backups::operation::{Task, enqueue};
use nodectl_controller::backups::retention::reached_manual_limit;
use nodectl_controller::backups::series::is_up;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::project::{ProjectBackup, path};
use nodectl_model::command::Action;
use nodectl_model::finding::Finding;
use nodectl_model::ids::{AppKey, AppName};
use nodectl_model::operation::{Operation, Plan, ProjectData, SwapTarget, VolumeSwap};
use nodectl_operations::backups::project::{catalogue, describe_moment, stored};
use nodectl_operations::project_data;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

/// Long enough for the services to start again.
const UNDO_WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

type Reply<T> = Result<Response<T>, Status>;

#[nodectl_macros::async_impl]
impl v1::project_backups_server::ProjectBackups for Api {
    async fn create(&self, request: Request<v1::BackUpProjectRequest>) -> Reply<v1::Operation> {
        let request = request.into_inner();
        let project = project_key(&request.tenant, &request.project)?;
        self.await_built_in_store().await?;
        let state = self.view(false).await?.state;
        let content = Content::capture(self, &state, &project)?;
        let plan = plan_backup(&state, &project, &content, &request, self.store.now().unix_ms)?;
        self.start_project_operation(&project, plan, &content).await
    }

    async fn list(&self, request: Request<v1::GetProjectRequest>) -> Reply<v1::ListProjectBackupsReply> {
        if request.get_ref().project.is_empty() {
            let tenant = auth::tenant(&request.get_ref().tenant)?;
            let projects = Vec::from_iter(self.view(false).await?.state.projects_with_backups(&tenant));
            return Ok(Response::new(v1::ListProjectBackupsReply { backups: Vec::new(), projects }));
        }

        let project = project_key(&request.get_ref().tenant, &request.get_ref().project)?;
        let state = self.view(false).await?.state;
        let default = index::choose(&state, &project, "");
        let view = |backup: ProjectBackup| v1::ProjectBackupView {
            status: index::status(&state, &backup).into(),
            kind: backup.kind.as_str().into(),
            is_default: default.as_ref().is_ok_and(|it| it.id == backup.id),
            volumes: u32::try_from(backup.volumes.len()).unwrap_or(u32::MAX),
            id: backup.id,
            at_ms: backup.at_ms,
            images: backup.images.into_values().collect(),
        };
        Ok(Response::new(v1::ListProjectBackupsReply {
            backups: state.project_backups(&project).into_iter().map(view).collect(),
            projects: Vec::new(),
        }))
    }

    async fn restore(&self, request: Request<v1::RestoreProjectRequest>) -> Reply<v1::Operation> {
        let request = request.into_inner();
        let source = project_key(&request.tenant, &request.project)?;
        let name = if request.new_name.is_empty() { &request.project } else { &request.new_name };
        let target = project_key(&request.tenant, name)?;
        self.await_catalogues().await?;
        if !self.is_dry_run {
            self.await_undo(&target).await;
        }
        Box::pin(scheduled::record_if_due(self, &source)).await;
        let state = self.view(false).await?.state;

        let backup = index::choose(&state, &source, request.id.trim())?;
        let mut content = Content::load(self, &state, &source, &backup.id)?;
        content.retarget(&state, &source, &target)?;
        if target != source && !request.share_databases {
            databases::check_copy(&state, &content)?;
        }
        let mut plan = plan_restore(&state, &target, &content, backup);
        plan.needs_urls =
            target != source && content.record.as_ref().is_some_and(|it| !it.template.is_empty());
        let same = Plan::ProjectData(Box::new(plan.clone()));
        if let Some(active) = self.join_operation(&state, Some(&target.tenant), &same).await? {
            return Ok(Response::new(active));
        }
        if target != source && record::exists(&state, &target) {
            return Err(
                Fault::Conflict(format!("project {name} has apps or volumes: choose another name")).into()
            );
        }

        let (targets, warnings) = self.rehearse_restore(&state, &target, &content, &mut plan)?;
        let mut pins = Vec::new();
        for service in content.services.values() {
            pins.extend(Box::pin(self.restore_images(&service.release)).await?);
        }
        let undeleted = prepare::replaced_volumes(&state, &target, &mut plan, request.partial)?;
        let swap = Box::pin(prepare::swap(self, &state, &target, &plan.backup, targets, &request)).await?;
        plan.swap = Some(VolumeSwap { undeleted, ..swap });

        if self.is_dry_run {
            let lines = describe_moment(&state, &target, &plan.backup);
            forecast::add_findings(&Vec::from_iter(lines.iter().map(|line| Finding::of_note(&target, line))));
        }

        let apps: Vec<AppName> = plan.services.values().chain(&plan.removed).cloned().collect();
        let started = self.start_project_operation(&target, plan, &content).await?;
        let started = Response::new(with_warnings(started.into_inner(), warnings));
        if self.is_dry_run {
            return Ok(started);
        }

        let detail = format!("project {name} operation {}", started.get_ref().id);
        for app in apps {
            self.audit.record_for_app(
                "ProjectBackups/Restore",
                &AppKey { tenant: target.tenant.clone(), app },
                &detail,
            );
        }
        Ok(started)
    }
}

#[nodectl_macros::async_impl]
impl v1::project_backup_lifecycle_server::ProjectBackupLifecycle for Api {
    async fn remove(&self, request: Request<v1::RemoveProjectBackupRequest>) -> Reply<v1::BackupOperations> {
        let request = request.into_inner();
        let project = project_key(&request.tenant, &request.project)?;
        if request.id.trim().is_empty() {
            return Err(Fault::Invalid("give the id of the backup to delete".into()).into());
        }
        self.await_catalogues().await?;
        let state = self.view(false).await?.state;
        let backup = index::find(&state, &project, request.id.trim())?;

        let tasks = plan_removal(&state, &project, &backup)?;
        forecast::add_effects([format!("Deletes backup {} of project {} for good.", backup.id, project.app)]);
        forecast::add_effects(tasks.iter().flat_map(|task| stored_work::of_backup_task(&state, task)));
        let new_id = || format!("{:016x}", clock::random_u64());
        let (jobs, mut changes) =
            enqueue(&state, tasks, new_id, self.store.now().unix_ms).map_err(Fault::from)?;
        changes.append(&mut state.project_backup_removal(&path(&project, &backup.id)));
        self.store.propose(&self.by(), Action::ChangeSettings(changes)).await.map_err(Fault::from)?;

        let mut operations = Vec::new();
        for job in &jobs {
            operations.push(self.operation_view(&state, job).await);
        }
        Ok(Response::new(v1::BackupOperations { operations, notes: Vec::new() }))
    }
}

impl Api {
    /// Waits briefly for a cancelled or failed backup or restore of the project to end. The same restore would
    /// otherwise join it, and fail with it.
    async fn await_undo(&self, project: &AppKey) {
        let is_undoing = |operation: Operation| {
            matches!(&operation.plan, Plan::ProjectData(plan) if plan.name == project.app.as_str())
                && operation.tenant.as_ref() == Some(&project.tenant)
                && operation.is_advancing()
                && operation.status == nodectl_model::operation::Status::Undoing
        };
        let deadline = Instant::now() + UNDO_WAIT;
        while Instant::now() < deadline && self.store.view().state.active_operations().any(is_undoing) {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn start_project_operation(
        &self,
        project: &AppKey,
        plan: ProjectData,
        content: &Content,
    ) -> Reply<v1::Operation> {
        let plan = Plan::ProjectData(Box::new(plan));
        check_size(&self.store.view().state, &plan, content.services.len())?;
        let input = content.encode()?;
        let started = self.start_operation(Some(&project.tenant), plan, &input).await?;
        Ok(Response::new(with_warnings(started, databases::omissions(&self.store.view().state, content))))
    }

    /// Installs and starts the releases in a copy of the state, so that a refusal comes before anything stops. That
    /// also shows the owner and the node of each volume, and the warnings about lost attachments.
    fn rehearse_restore(
        &self,
        state: &ClusterState,
        project: &AppKey,
        content: &Content,
        plan: &mut ProjectData,
    ) -> Result<(Vec<SwapTarget>, Vec<String>), Fault> {
        let set_suspended = |app: &AppName, suspended: bool| {
            let key = AppKey { tenant: project.tenant.clone(), app: app.clone() };
            state.suspension_action("rehearsal", &key, suspended)
        };

        let mut transaction = self.transaction(state);
        for app in &plan.stopped {
            if state.app(&AppKey { app: app.clone(), ..project.clone() }).is_some_and(|it| !it.removing) {
                transaction.add(set_suspended(app, true))?;
            }
        }
        content.install(self, &mut transaction, project, &plan.created)?;
        let with_new_apps = transaction.state().clone();
        for app in &plan.removed {
            transaction.add(Action::RemoveApp {
                app: AppKey { tenant: project.tenant.clone(), app: app.clone() },
                volumes: false,
            })?;
        }
        content.install(self, &mut transaction, project, &Vec::from_iter(plan.services.values().cloned()))?;
        for app in project_data::apps_to_start(plan) {
            transaction.add(set_suspended(&app, false))?;
        }

        forecast::expect_state(transaction.state());

        let members = record::members(transaction.state(), project);
        for volume in std::mem::take(&mut plan.backup.volumes) {
            let key = members.get(&volume.service).and_then(|release| {
                release
                    .spec
                    .processes
                    .values()
                    .flat_map(|it| it.volume_keys(&release.app, volume.slot))
                    .find(|key| key.name == volume.name)
            });
            // The backup for an undo also has the replaced volumes that no release mounted.
            let unmounted = || state.repository_subject(&volume.repository)?.volume().cloned();
            let is_own = |key: &VolumeKey| plan.services.values().any(|app| *app == key.app.app);
            if let Some(key) = key.or_else(|| unmounted().filter(is_own)) {
                plan.owners.push(key.app.app);
                plan.backup.volumes.push(volume);
            } else {
                plan.backup
                    .omitted_volumes
                    .push(unmounted().map_or_else(|| volume.name.clone(), |key| key.to_string()));
            }
        }
        let targets = project_data::targets(with_new_apps, project, plan, self.store.now().unix_ms)?;
        Ok((targets, databases::lost_attachments(transaction.state(), content)))
    }
}

fn new_plan(project: &AppKey, content: &Content) -> ProjectData {
    let services =
        content.services.iter().map(|(name, service)| (name.clone(), service.release.app.app.clone()));
    ProjectData {
        name: project.app.to_string(),
        services: services.collect(),
        dependencies: content.dependencies.clone(),
        ..ProjectData::default()
    }
}

fn plan_backup(
    state: &ClusterState,
    project: &AppKey,
    content: &Content,
    request: &v1::BackUpProjectRequest,
    now_ms: u64,
) -> Result<ProjectData, Fault> {
    let off = || {
        Fault::Conflict("backups are off: an administrator turns them on with `nodectl backups set`".into())
    };
    let store = state.backup_store().filter(|store| store.is_on).ok_or_else(off)?;
    let mut plan = new_plan(project, content);
    let volumes = index::volumes(state, &store, project);
    plan.backup = index::new_backup(state, &store, project, &volumes, now_ms);
    index::add_images(&mut plan.backup, content);

    let mut nodes = BTreeSet::new();
    for (key, volume) in &volumes {
        let earlier = catalogue(state, volume);
        if let Some(limit) = reached_manual_limit(&earlier, auth::is_administrator(), now_ms) {
            return Err(Fault::Conflict(format!("{key} has {limit} manual backups, which is the limit")));
        }
        let node = state.volumes.get(key).map(|volume| volume.node).filter(|node| is_up(state, *node));
        let down = || Fault::Conflict(format!("the node of volume {key} is down: see `nodectl node ls`"));
        nodes.insert(node.ok_or_else(down)?);
    }

    if needs_stop(request, nodes.len()) {
        let running =
            content.services.values().filter(|service| !service.is_stopped && !service.has_completed);
        let unready = running.clone().filter(|service| !project_data::is_ready(state, &service.release.app));
        plan.already_unready = unready.map(|service| service.release.app.app.clone()).collect();
        plan.stopped = running.map(|service| service.release.app.app.clone()).collect();
    }
    Ok(plan)
}

/// A node pauses its own containers together, but not at the same moment as another node.
fn needs_stop(request: &v1::BackUpProjectRequest, node_count: usize) -> bool {
    request.stop || (node_count > 1 && !request.no_stop)
}

fn plan_restore(
    state: &ClusterState,
    project: &AppKey,
    content: &Content,
    backup: ProjectBackup,
) -> ProjectData {
    let mut plan = ProjectData { is_restore: true, backup, ..new_plan(project, content) };
    plan.secrets = content.secret_names().cloned().collect();
    plan.created = plan.services.values().cloned().collect();
    for release in record::members(state, project).into_values() {
        let name = &release.app.app;
        plan.created.retain(|app| app != name);
        if state.app(&release.app).is_some_and(|app| !app.stopped) && !state.has_completed(&release.app) {
            plan.stopped.push(name.clone());
            plan.already_unready.extend((!project_data::is_ready(state, &release.app)).then(|| name.clone()));
        }
        if plan.services.values().all(|app| app != name) {
            plan.removed.push(name.clone());
        }
    }

    for service in content.services.values() {
        let key = &service.release.app;
        if service.has_completed || state.app(key).map_or(service.is_stopped, |app| app.stopped) {
            plan.kept_stopped.push(key.app.clone());
        }
    }
    plan
}

fn plan_removal(state: &ClusterState, project: &AppKey, backup: &ProjectBackup) -> Result<Vec<Task>, Fault> {
    // A blocked restore holds nothing, but these backups may be all that is left of its data.
    for operation in state.active_operations() {
        if let Plan::ProjectData(plan) = &operation.plan
            && operation.tenant.as_ref() == Some(&project.tenant)
            && (operation.id == backup.id || plan.backup.id == backup.id)
        {
            return Err(operation.refusal().into());
        }
    }

    let mut tasks = Vec::new();
    for volume in &backup.volumes {
        if let Some(subject) = state.repository_subject(&volume.repository)
            && stored(state, volume).is_some()
        {
            tasks.push(Task::Remove { subject, ids: vec![volume.backup_id.clone()] });
        }
    }
    if !tasks.is_empty() && state.backup_store().is_none_or(|store| !store.is_on) {
        return Err(Fault::Conflict(
            "backups are off, so the store is not changed: see `nodectl backups set`".into(),
        ));
    }
    Ok(tasks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_stops_a_project_whose_volumes_are_on_several_nodes() {
        let plain = v1::BackUpProjectRequest::default();
        assert!(!needs_stop(&plain, 1));
        assert!(needs_stop(&plain, 2));
        assert!(needs_stop(&v1::BackUpProjectRequest { stop: true, ..plain.clone() }, 1));
        assert!(!needs_stop(&v1::BackUpProjectRequest { no_stop: true, ..plain }, 2));
    }
}
