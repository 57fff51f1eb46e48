//! Export, import and move of volumes. New content is staged on its node first and then committed
//! with one command, so a failed copy changes nothing (see `runtime::volumes::staging`).

use super::layer_files;
use super::volumes::{VolumeSelector, find};
use crate::public::cluster::nodes;
use crate::public::workloads::target;
use crate::stream::Reply;
use crate::{Api, Fault, StoreError, tenant};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::layer_files::is_trash_name;
use nodectl_model::app::volume::trash::{StagedCopy, VolumeChange};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::instance::{Desired, Instance};
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proto::v1;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};

/// `nodectl app stop` returns before the instance has ended; this covers ordinary grace periods.
const STOP_WAIT: Duration = Duration::from_secs(60);

#[nodectl_macros::async_impl]
impl v1::volume_data_server::VolumeData for Api {
    type ExportStream = Reply<v1::ArchiveChunk>;

    async fn export(
        &self,
        request: Request<v1::VolumeRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let state = self.view(false).await?.state;
        let v1::VolumeRequest { tenant: tenant_name, volume, id, can_restart } = request.into_inner();
        let wanted = VolumeSelector::read(&volume)?;
        if is_trash_name(&wanted.name) {
            let record = layer_files::find_kept(&state, tenant(&tenant_name)?, &wanted, id)?;
            return Ok(Response::new(self.export_layer(&state, record).await?));
        }
        if id.is_some() {
            let text = format!(
                "only a container's files are exported by ID: run `nodectl volume undelete {volume}` first"
            );
            return Err(Fault::Invalid(text).into());
        }

        let record = existing(&state, &tenant_name, &volume)?;
        check_readable(&state, &record)?;
        self.wait_for_stop(&record).await;

        let before = self.store.view().state;
        let tar = self.export_one(&before, &record, can_restart).await.map_err(Fault::from)?;
        let name = record.key.clone();
        let tar = tar
            .map_ok(|data| v1::ArchiveChunk { data, warnings: Vec::new() })
            .map_err(move |error| Status::failed_precondition(format!("could not export {name}: {error}")));
        let api = self.clone();
        let verdict = async move {
            api.check_export(&before, &record)
                .await
                .map(|()| v1::ArchiveChunk::default())
                .map_err(Status::from)
        };

        Ok(Response::new(tar.chain(futures_util::stream::once(verdict)).boxed()))
    }

    async fn import(
        &self,
        request: Request<Streaming<v1::ImportVolumeRequest>>,
    ) -> Result<Response<v1::VolumeLocation>, Status> {
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap_or_default();
        let target =
            first.target.ok_or_else(|| Fault::Invalid("the first message must name the volume".into()))?;
        let state = self.view(false).await?.state;
        let record = match existing(&state, &target.tenant, &target.volume) {
            Err(fault @ Fault::NotFound(_)) => declared(&state, &target).ok_or(fault)?,
            found => found?,
        };
        state.check_not_member_data(&record.key.app).map_err(Fault::from)?;

        let home = state.nodes.get(&record.node);
        if let Some(home) = home.filter(|_| !first.force) {
            return Err(Fault::Conflict(format!(
                "volume {} exists on {}: add --force to replace its data",
                record.key, home.name
            ))
            .into());
        }

        let default = home.or_else(|| state.nodes.get(&self.node?)).filter(|_| target.node.is_empty());
        let node = default.map_or_else(|| nodes::find(&state, &target.node), Ok)?;
        let tar = to_chunks(messages, |message| message.data);
        let copy = self.plan_copy(&record, node).await?;
        self.host.stage_volume(&copy.record, tar).await.map_err(Fault::from)?;

        let StagedCopy { record: staged, app_modified } = copy.clone();
        let change = if record.node != node.id && (state.can_trash(&record) || state.protects_replaced_data())
        {
            Maintenance::ChangeVolumes(VolumeChange::Overwrite { record: staged, app_modified })
        } else {
            Maintenance::BindVolume { record: staged, app_modified }
        };
        self.commit_staged(&[copy], change).await?;

        let mut notes = nodectl_operations::volume_move::warnings(&state, &record, node);
        let undo = self.store.view().state.undo_command(&record.key);
        notes.extend(undo.map(|command| format!("to undo: {command}")));
        Ok(Response::new(v1::VolumeLocation { notes, ..location(&record, node) }))
    }

    async fn r#move(
        &self,
        request: Request<v1::VolumeLocation>,
    ) -> Result<Response<v1::VolumeLocation>, Status> {
        crate::public::operations::volume_move::run(self, request.into_inner()).await.map(Response::new)
    }
}

impl Api {
    async fn export_layer(
        &self,
        state: &ClusterState,
        record: VolumeRecord,
    ) -> Result<Reply<v1::ArchiveChunk>, Fault> {
        check_readable(state, &record)?;
        let tar = to_reply(self.host.export_volume(&record).await?);
        let api = self.clone();
        // Its node may have deleted the files while they were being read.
        let verdict = async move {
            match api.host.volume_usage(&record).await {
                Ok(_) => Ok(v1::ArchiveChunk::default()),
                Err(error) => Err(Status::aborted(format!("the archive may be incomplete: {error}"))),
            }
        };
        Ok(tar.chain(futures_util::stream::once(verdict)).boxed())
    }

    /// Waits until the volume is unused, and describes its new content on `node`.
    pub(in crate::public::workloads) async fn plan_copy(
        &self,
        old: &VolumeRecord,
        node: &Node,
    ) -> Result<StagedCopy, Fault> {
        check_destination(node)?;
        self.wait_for_stop(old).await;
        let state = self.store.view().state;
        state.check_volume_unused(old)?;
        state.check_no_app_mounts(&old.key)?;
        let app_modified = state.users_modified(&old.key);
        // The creation time distinguishes the new content from the old.
        let created_at = self.store.now().max(old.created_at.saturating_add(Duration::from_millis(1)));
        let record = VolumeRecord { node: node.id, created_at, ..old.clone() };
        Ok(StagedCopy { record, app_modified })
    }

    /// Commits staged copies, or deletes them if the cluster rejects them. After any other error the command may
    /// still take effect, so the copies are left to their node's sweep.
    pub(in crate::public::workloads) async fn commit_staged(
        &self,
        copies: &[StagedCopy],
        change: Maintenance,
    ) -> Result<(), Fault> {
        let proposed = self.store.propose(&self.by(), Action::Maintain(change)).await;
        if matches!(proposed, Err(StoreError::Rejected(_))) {
            self.discard_copies(copies).await;
        }
        proposed?;
        Ok(())
    }

    pub(in crate::public::workloads) async fn discard_copies(&self, copies: &[StagedCopy]) {
        for StagedCopy { record, .. } in copies {
            if let Err(error) = self.host.discard_staged_volume(record).await {
                tracing::warn!(volume = %record.key, %error, "could not delete an unused copy of a volume");
            }
        }
    }

    /// Waits for an instance that uses the volume, if it has been told to stop.
    pub(crate) async fn wait_for_stop(&self, record: &VolumeRecord) {
        let is_stopping = |state: &ClusterState| {
            let users = state.users_of(&record.key);
            let mut stopping = users.iter().map(|user| {
                user.desired == Desired::Stop || state.app(&user.app).is_some_and(|app| app.stopped)
            });
            check_readable(state, record).is_ok()
                && !users.is_empty()
                && stopping.all(|is_stopping| is_stopping)
        };
        self.wait_while(is_stopping).await;
    }

    /// Waits for the instances that use the volumes, if all are stopping and none will have a successor with its
    /// volume. In a restart, a volume is unused only until the successor starts.
    pub(super) async fn wait_for_last_use(&self, records: &[Arc<VolumeRecord>]) {
        self.wait_while(|state| {
            let mut uses = records
                .iter()
                .flat_map(|record| state.users_of(&record.key).into_iter().map(move |user| (record, user)))
                .peekable();
            uses.peek().is_some() && uses.all(|(record, user)| is_last_use(state, record, user))
        })
        .await;
    }

    async fn wait_while(&self, is_stopping: impl Fn(&ClusterState) -> bool) {
        let mut watch = self.store.watch();
        let stopped = async { while watch.changed().await.is_some_and(|view| is_stopping(&view.state)) {} };
        let _ = tokio::time::timeout(STOP_WAIT, stopped).await;
    }
}

fn is_last_use(state: &ClusterState, record: &VolumeRecord, user: &Instance) -> bool {
    let Some(app) = state.app(&user.app) else { return false };
    let mut processes = state.current_releases(app).flat_map(|release| release.spec.processes.values());
    let is_dropped = !processes.any(|process| process.mounts_volume(&app.key, user.slot, &record.key));

    check_readable(state, record).is_ok() && (app.stopped || (is_dropped && user.desired == Desired::Stop))
}

pub(crate) fn check_destination(node: &Node) -> Result<(), Fault> {
    if node.status != NodeStatus::Up || node.witness {
        let problem = if node.witness { "is a witness and runs nothing" } else { "is down" };
        return Err(Fault::Conflict(format!("node {} {problem}: choose another node", node.name)));
    }
    Ok(())
}

pub(crate) fn location(record: &VolumeRecord, node: &Node) -> v1::VolumeLocation {
    v1::VolumeLocation {
        tenant: record.key.app.tenant.to_string(),
        volume: record.key.to_string(),
        node: node.name.to_string(),
        ..Default::default()
    }
}

pub(crate) fn existing(state: &ClusterState, tenant_name: &str, volume: &str) -> Result<VolumeRecord, Fault> {
    match &find(state, &tenant(tenant_name)?, &VolumeSelector::read(volume)?)?[..] {
        [one] => Ok(VolumeRecord::clone(one)),
        _ => Err(Fault::Invalid(format!("{volume} has several slots: name one, such as {volume}.1"))),
    }
}

/// A record, on no node, for a volume that the app's manifest declares but no instance has used.
fn declared(state: &ClusterState, location: &v1::VolumeLocation) -> Option<VolumeRecord> {
    let wanted = VolumeSelector::read(&location.volume).ok().filter(|wanted| wanted.slot != Some(0))?;
    let app = target::app(state, &tenant(&location.tenant).ok()?, &wanted.app).ok()?;
    let processes = &target::release_of(state, app)?.spec.processes;
    let key = VolumeKey { app: app.key.clone(), name: wanted.name, slot: wanted.slot.unwrap_or(1) };
    let (process, _) = processes.iter().find(|(_, spec)| spec.mounts_volume(&app.key, key.slot, &key))?;
    Some(VolumeRecord {
        key,
        process: process.clone(),
        node: NodeId(0),
        created_at: state.now,
        modified: 0,
        former_apps: Vec::new(),
    })
}

pub(crate) fn check_readable(state: &ClusterState, record: &VolumeRecord) -> Result<(), Fault> {
    let place = match state.nodes.get(&record.node) {
        Some(node) if node.status == NodeStatus::Up => return Ok(()),
        Some(node) => format!("{}, which is down", node.name),
        None => "a node that left the cluster: see `nodectl help volume adopt`".to_owned(),
    };
    Err(Fault::Conflict(format!("volume {} is on {place}", record.key)))
}

pub(crate) fn to_reply(tar: Chunks) -> Reply<v1::ArchiveChunk> {
    tar.map_ok(|data| v1::ArchiveChunk { data, warnings: Vec::new() })
        .map_err(|error| Status::internal(error.to_string()))
        .boxed()
}

pub(crate) fn to_chunks<M: Send + 'static>(messages: Streaming<M>, data: fn(M) -> Bytes) -> Chunks {
    messages.map_ok(data).map_err(|status| std::io::Error::other(status.message().to_owned())).boxed()
}
