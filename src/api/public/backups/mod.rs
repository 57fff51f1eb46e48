//! The Backups service. Handlers authorize a request and queue operations; the leader's loop in
//! `controller::backups` carries them out through this module's [`Runner`].

mod built_in;
pub(crate) mod moment;
mod password;
mod progress;
mod promotion;
mod requests;
mod room;
mod select;
mod show;
mod source;
mod standbys;
mod store;

pub(crate) use show::{explain, explain_removed, overview};

use super::scope::Scope;
use crate::public::cluster::backup::describe_omitted_artifact;
use crate::{Api, Fault};
use nodectl_base::background::Tasks;
use nodectl_controller::backups::operation::Operation;
use nodectl_controller::backups::series::Series;
use nodectl_controller::backups::{Access, Backups, Outcome, Runner};
use nodectl_controller::leader;
use nodectl_images::registry::catalog;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backup::Subject;
use nodectl_model::ids::NodeId;
use nodectl_proto::v1;
use select::Selector;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

#[nodectl_macros::async_impl]
impl v1::backups_server::Backups for Api {
    async fn set_store(&self, request: Request<v1::SetBackupStoreRequest>) -> Reply<v1::BackupStoreView> {
        Ok(Response::new(Box::pin(self.set_backup_store(request.into_inner())).await?))
    }

    async fn get_store(&self, _: Request<v1::GetBackupStoreRequest>) -> Reply<v1::BackupStoreView> {
        let store = self.store_or_built_in(&self.view(false).await?.state).unwrap_or_default();
        Ok(Response::new(show::store(&store)))
    }

    async fn turn_off(&self, _: Request<v1::TurnOffBackupsRequest>) -> Reply<v1::ChangeReply> {
        let changed = self.turn_backups_off().await?;
        Ok(Response::new(v1::ChangeReply {
            changed,
            index: self.store.view().state.index,
            notes: Vec::new(),
        }))
    }

    async fn get_password(&self, _: Request<v1::GetBackupPasswordRequest>) -> Reply<v1::BackupPassword> {
        let access = self.open_backup_store(&self.view(false).await?.state)?;
        let password = String::from_utf8_lossy(access.password.expose()).into_owned();
        Ok(Response::new(v1::BackupPassword { password }))
    }

    async fn list(&self, request: Request<v1::ListBackupsRequest>) -> Reply<v1::ListBackupsReply> {
        let request = request.into_inner();
        let selector = Selector::read(&request.tenant, &request.volume, request.all_tenants)?;
        // A status must work while the store is out of reach.
        let is_local = request.source.is_empty() && (request.latest_only || request.stale);
        let catalogues = if is_local { None } else { self.read_source(&request.source, &selector).await? };
        let state = self.with_catalogues(&self.view(request.stale).await?.state, catalogues.as_ref())?;
        let store = self.store_or_built_in(&state).unwrap_or_default();
        let now_ms = self.store.now().unix_ms;

        let mut reply = v1::ListBackupsReply { is_on: store.is_on, now_ms, ..Default::default() };
        for subject in selector.find(&state)? {
            let view =
                show::series(&state, &Series::of(&state, &store, &subject, now_ms), request.latest_only);
            match subject {
                Subject::Cluster => reply.cluster = Some(with_omitted_artifacts(&state, view)),
                Subject::Volume(_) => reply.volumes.push(view),
            }
        }
        Ok(Response::new(reply))
    }

    async fn run(&self, request: Request<v1::BackupSelection>) -> Reply<v1::BackupOperations> {
        let selector = Selector::of(request.get_ref())?;
        self.await_built_in_store().await?;
        let now_ms = self.store.now().unix_ms;
        Ok(Response::new(
            self.queue_backup_work(false, &|state| requests::back_up(state, &selector, now_ms)).await?,
        ))
    }

    async fn verify(&self, request: Request<v1::BackupSelection>) -> Reply<v1::BackupOperations> {
        let selector = Selector::of(request.get_ref())?;
        self.await_catalogues().await?;
        Ok(Response::new(self.queue_backup_work(false, &|state| requests::verify(state, &selector)).await?))
    }

    async fn restore(&self, request: Request<v1::RestoreBackupRequest>) -> Reply<v1::BackupOperations> {
        let mut request = request.into_inner();
        request.dry_run |= self.is_dry_run;
        let selector = Selector::read(&request.tenant, &request.volume, true)?;
        moment::check_not_future(request.at_ms, self.store.now())?;
        self.await_catalogues().await?;
        if let Some(reply) = self.restore_with_standbys(&selector, &request).await? {
            return Ok(Response::new(reply));
        }
        let catalogues = self.read_source(&request.source, &selector).await?;
        let queued = self
            .queue_restore(&request, &|state| {
                requests::restore(&self.with_catalogues(state, catalogues.as_ref())?, &selector, &request)
            })
            .await?;
        Ok(Response::new(queued))
    }

    async fn remove(&self, request: Request<v1::RemoveBackupsRequest>) -> Reply<v1::BackupOperations> {
        let request = request.into_inner();
        let selector = Selector::read(&request.tenant, &request.volume, false)?;
        Ok(Response::new(
            self.queue_backup_work(false, &|state| requests::remove(state, &selector, &request)).await?,
        ))
    }

    async fn get_operations(
        &self,
        request: Request<v1::GetBackupOperationsRequest>,
    ) -> Reply<v1::BackupOperations> {
        let request = request.into_inner();
        let scope = Scope::of(&request.tenant)?;
        let state = self.view(false).await?.state;

        let mut found = match request.ids.is_empty() {
            true => Operation::all(&state),
            false => request.ids.iter().filter_map(|id| Operation::get(&state, id)).collect(),
        };
        found.retain(|operation| is_visible(&state, &scope, operation));
        let views: Vec<_> = found.iter().map(|operation| self.operation_view(&state, operation)).collect();
        let operations = futures_util::future::join_all(views).await;
        Ok(Response::new(v1::BackupOperations { operations, notes: Vec::new() }))
    }
}

fn is_visible(state: &ClusterState, scope: &Scope, operation: &Operation) -> bool {
    operation.task.subjects().iter().all(|subject| match subject.app() {
        None => scope.is_cluster(),
        // An earlier tenant may have had the name.
        Some(app) => {
            let created_ms = state.tenant_created_at(&app.tenant).map_or(0, |at| at.unix_ms);
            scope.shows(app) && created_ms <= operation.requested_at_ms
        }
    })
}

impl Api {
    pub(crate) fn spawn_backup_loop(&self, tasks: &mut Tasks) {
        if let Some(vault) = self.vault.clone() {
            let backups = Backups {
                store: self.store.clone(),
                vault,
                runner: Arc::new(self.clone()),
                has_built_in_store: self.host.has_built_in_store(),
            };
            leader::spawn_backup_loop(tasks, backups);
        }
    }

    /// Access to the store that has this backup, which may be an earlier one.
    pub(crate) fn open_backup(&self, state: &ClusterState, path: &str, id: &str) -> Result<Access, Fault> {
        Access::open_backup(state, self.vault()?, path, id)
            .map_err(|failure| Fault::Conflict(failure.message))
    }

    pub(crate) fn open_backup_store(&self, state: &ClusterState) -> Result<Access, Fault> {
        Access::open(state, self.vault()?).map_err(|failure| Fault::Conflict(failure.message))
    }
}

#[nodectl_macros::async_impl]
impl Runner for Api {
    async fn run_job(&self, node: Option<NodeId>, job: v1::BackupJob) -> Outcome {
        self.host.run_backup_job(node, job).await
    }

    async fn save_cluster(
        &self,
        job: v1::BackupJob,
        labels: BTreeMap<String, String>,
    ) -> Result<v1::StoredSnapshot, v1::BackupJobFailure> {
        self.back_up_cluster(job, labels).await
    }

    async fn discard_staged(&self, record: &VolumeRecord) {
        if let Err(error) = self.host.discard_staged_volume(record).await {
            tracing::warn!(volume = %record.key, %error, "could not delete an unused copy of a volume");
        }
    }
}

/// A scheduled backup has no other place to say what it lacks.
fn with_omitted_artifacts(state: &ClusterState, mut view: v1::BackupSeries) -> v1::BackupSeries {
    let names = catalog::artifacts(state);
    if let Some(first) = names.first() {
        let separator = if view.warning.is_empty() { "" } else { "; " };
        view.warning += &format!("{separator}{}", describe_omitted_artifact(first));
    }
    if names.len() > 1 {
        view.warning += &format!(" (`nodectl backups run --cluster` names all {})", names.len());
    }
    view
}
