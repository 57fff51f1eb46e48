//! The VolumeLifecycle service: the trash, `volume reset`, and previews of changes that leave data behind.

use super::volume_data::check_readable;
use super::volume_warnings;
use super::volumes::{VolumeSelector, find, shown};
use crate::host::HostError;
use crate::public::cluster::nodes;
use crate::public::dry_runs::forecast;
use crate::public::workloads::rollout::rules::routes::removed;
use crate::public::workloads::target;
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::copies::Kind;
use nodectl_model::app::volume::trash::{DeletedVolume, Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::finding::{Finding, code};
use nodectl_model::ids::AppKey;
use nodectl_model::inventory::Removal;
use nodectl_operations::node_leave;
use nodectl_proto::v1;
use nodectl_scheduler::standby::last_copies_on;
use nodectl_scheduler::volume_drain::{Group, groups_on};
use nodectl_scheduler::volume_move::unmovable_instances;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Well below a client's timeout.
const STANDBY_WAIT: Duration = Duration::from_secs(20);

type ChangeResult = Result<Response<v1::ChangeReply>, Status>;

#[nodectl_macros::async_impl]
impl v1::volume_lifecycle_server::VolumeLifecycle for Api {
    async fn list_deleted(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Result<Response<v1::ListDeletedVolumesReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let only = match request.app.as_str() {
            "" => None,
            name => Some(AppKey { tenant: tenant.clone(), app: target::app_name(name)? }),
        };
        only.iter().try_for_each(auth::check_app)?;

        let state = self.view(request.stale).await?.state;
        let is_visible = |deleted: &&Arc<DeletedVolume>| {
            let app = &deleted.record.key.app;
            app.tenant == tenant && only.as_ref().is_none_or(|only| only == app) && auth::sees_app(app)
        };
        let visible: Vec<_> = state.deleted_volumes(self.store.now()).filter(is_visible).collect();
        let views: Vec<_> = visible.into_iter().map(|deleted| self.show_deleted(&state, deleted)).collect();
        let volumes = futures_util::future::join_all(views).await;
        Ok(Response::new(v1::ListDeletedVolumesReply { volumes }))
    }

    async fn undelete(&self, request: Request<v1::UndeleteVolumeRequest>) -> ChangeResult {
        let request = request.into_inner();
        let selection = select(&request.tenant, &request.volume, request.id)?;
        let state = self.view(false).await?.state;

        let chosen = state.newest_deleted(&selection, self.store.now()).map_err(Fault::from)?;
        let mut replaced: Vec<Arc<VolumeRecord>> = Vec::new();
        for deleted in &chosen {
            let record = &deleted.record;
            self.wait_for_standby(record).await;
            if self.is_missing(&state, record).await? {
                return Err(
                    Fault::NotFound(format!("cannot undelete volume {}: {EVICTED}", record.key)).into()
                );
            }
            if let Some(current) = state.volumes.get(&record.key).filter(|_| request.replace) {
                self.wait_for_stop(current).await;
                replaced.push(current.clone());
            }
        }

        if let Some(newest) = chosen.iter().map(|deleted| deleted.deleted_at.unix_ms).max() {
            let time = format_time(newest, "UTC");
            forecast::set_summary(format!(
                "Gives {selection} back the data that went to the trash on {time}."
            ));
        }

        let change = VolumeChange::Undelete { selection, replace: request.replace };
        let mut reply = self.change_volumes(change).await?;
        let after = self.store.view().state;
        let notes = &mut reply.get_mut().notes;
        for old in &replaced {
            let mut copies = after.copies_of(&old.key, after.now).into_iter();
            match copies
                .find(|copy| matches!(&copy.kind, Kind::Trash(it) if it.is_replaced && it.record == **old))
            {
                // Its id in the trash is the command's log index, which a dry run cannot know.
                Some(_) if self.is_dry_run => {}
                Some(copy) => notes.push(format!(
                    "warning: the replaced volume {} goes to the trash; {}",
                    old.key,
                    copy.advice(&after)
                )),
                None => notes.extend(volume_warnings::deleted(&state, [old], "the replaced volume")),
            }
        }
        notes
            .extend(chosen.iter().filter_map(|deleted| volume_warnings::split_slot(&after, &deleted.record)));
        Ok(reply)
    }

    async fn purge(&self, request: Request<v1::PurgeVolumeRequest>) -> ChangeResult {
        let request = request.into_inner();
        let selection = select(&request.tenant, &request.volume, request.id)?;
        let state = self.view(false).await?.state;

        let live: Vec<_> = state
            .volumes_of(&selection.app)
            .filter(|record| selection.contains(&record.key))
            .cloned()
            .collect();
        if selection.id.is_none() {
            self.wait_for_last_use(&live).await;
        }
        let (records, action) = if live.is_empty() || selection.id.is_some() {
            let found = state.find_deleted(&selection, self.store.now()).map_err(Fault::from)?;
            let records = found.iter().map(|deleted| Arc::new(deleted.record.clone())).collect();
            (records, maintain(VolumeChange::PurgeDeleted(selection)))
        } else {
            (live, maintain(VolumeChange::Purge(selection)))
        };

        let mut reply = self.change(action).await?;
        reply.get_mut().notes = volume_warnings::purged(&records);
        Ok(reply)
    }

    async fn purge_app(&self, request: Request<v1::AppRequest>) -> ChangeResult {
        let request = request.into_inner();
        let (tenant, name) = (tenant(&request.tenant)?, target::app_name(&request.app)?);
        let state = self.view(false).await?.state;
        let app = target::app(&state, &tenant, &name)?.key.clone();
        crate::public::forge::check_removable(&state, &app)?;

        let notes = volume_warnings::purged(&state.volumes_removed_with(&app));
        let mut reply = self.change(maintain(VolumeChange::PurgeApp(app))).await?;
        reply.get_mut().notes = notes;
        Ok(reply)
    }

    async fn reset(&self, request: Request<v1::VolumeRequest>) -> ChangeResult {
        let request = request.into_inner();
        let selection = select(&request.tenant, &request.volume, None)?;
        let state = self.view(false).await?.state;
        let records = find(&state, &selection.app.tenant, &VolumeSelector::read(&request.volume)?)?;

        for record in &records {
            if !self.is_missing(&state, record).await? {
                return Err(Fault::Conflict(format!(
                    "volume {0} is not missing: to discard its data, stop the app and run `nodectl volume rm {0}`",
                    record.key
                ))
                .into());
            }
        }
        let mut reply = self.change_volumes(VolumeChange::Reset(selection)).await?;
        let after = self.store.view().state;
        let copies = records.iter().filter_map(|record| after.best_fallback(&record.key, after.now));
        reply.get_mut().notes.extend(copies.map(|copy| copy.advice(&after)));
        Ok(reply)
    }

    async fn list_on_node(
        &self,
        request: Request<v1::NodeVolumesRequest>,
    ) -> Result<Response<v1::NodeVolumesReply>, Status> {
        let state = self.view(false).await?.state;
        let node = nodes::find(&state, &request.get_ref().node)?;
        let leave_findings = node_leave::losses(&state, &node_leave::plan(&state, node, false));
        let removal_findings = state.losses(&Removal::Node(node.id), state.now);

        let last_copies = leave_findings.iter().filter(|finding| finding.code == code::LOST_LAST_COPY);
        let standbys = last_copies_on(&state, node.id);
        let records = state.volumes_on(node.id).map(|record| &**record).chain(&standbys);
        let volumes = records.map(|record| shown(&state, record)).collect();
        let unmovable_instances = u32::try_from(unmovable_instances(&state, node.id)).unwrap_or(u32::MAX);
        let databases = crate::public::cluster::database_losses::on_node(&state, node.id);

        let mut groups = groups_on(&state, node);
        let mut obstacles: Vec<String> = groups.iter().filter_map(Group::obstacle).collect();
        obstacles.extend(last_copies.map(Finding::sentence));
        groups.retain(|group| group.obstacle().is_none());
        let mut movable_volumes = Vec::new();
        for (position, record) in (0_u32..).zip(state.volumes_on(node.id)) {
            if groups.iter().flat_map(|group| &group.volumes).any(|moving| moving.key == record.key) {
                movable_volumes.push(position);
            }
        }
        Ok(Response::new(v1::NodeVolumesReply {
            volumes,
            unmovable_instances,
            databases,
            movable_volumes,
            obstacles,
            leave_findings: leave_findings.iter().map(v1::Finding::from).collect(),
            removal_findings: removal_findings.iter().map(v1::Finding::from).collect(),
        }))
    }

    async fn preview_rollback(
        &self,
        request: Request<v1::RollbackRequest>,
    ) -> Result<Response<v1::VolumeWarnings>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let app = target::app(&state, &tenant, &target::app_name(&request.app)?)?;

        // The rollback itself explains a release that does not exist.
        let Ok(target) = Box::pin(self.choose_rollback(&state, app, &request)).await else {
            return Ok(Response::new(v1::VolumeWarnings::default()));
        };
        let spec = &target.release.spec;
        let mut warnings = volume_warnings::unmounted(&state, &app.key, spec);
        if let Some(serving) = app.serving.and_then(|number| state.release(&app.key, number)) {
            warnings.extend(removed::between(&serving.spec, spec).iter().map(|finding| finding.text.clone()));
        }
        Ok(Response::new(v1::VolumeWarnings { warnings }))
    }
}

const EVICTED: &str = "its data is not on its node: the disk ran low on space, or is not mounted";

impl Api {
    async fn change_volumes(&self, change: VolumeChange) -> ChangeResult {
        self.change(maintain(change)).await
    }

    /// Waits for a standby that is moving to the trash as `record`. If it takes too long, `apply` explains that.
    async fn wait_for_standby(&self, record: &VolumeRecord) {
        let is_moving = |state: &ClusterState| state.volume_standbys().any(|it| it.is_trashed_as(record));
        let mut watch = self.store.watch();
        let moved = async { while watch.changed().await.is_some_and(|view| is_moving(&view.state)) {} };
        let _ = tokio::time::timeout(STANDBY_WAIT, moved).await;
    }

    /// Asks the volume's node whether it has lost the data.
    async fn is_missing(&self, state: &ClusterState, record: &VolumeRecord) -> Result<bool, Fault> {
        check_readable(state, record)?;
        match self.host.volume_usage(record).await {
            Ok(_) => Ok(false),
            Err(HostError::NotFound(_)) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    async fn show_deleted(&self, state: &ClusterState, deleted: &DeletedVolume) -> v1::DeletedVolumeView {
        let record = &deleted.record;
        let usage = match check_readable(state, record) {
            Ok(()) => self.host.volume_usage(record).await,
            Err(_) => Err(HostError::Unable("its node is down".into())),
        };
        let (usage, usage_unknown) = match usage.map(Option::unwrap_or_default) {
            Ok(usage) => (Some(v1::VolumeUsage { bytes: usage.bytes, files: usage.files }), String::new()),
            Err(HostError::NotFound(_)) => (None, "no longer on its node's disk".to_owned()),
            Err(error) => (None, error.to_string()),
        };

        v1::DeletedVolumeView {
            record: Some(record.into()),
            id: deleted.id,
            deleted_at_ms: deleted.deleted_at.unix_ms,
            expires_at_ms: deleted.expires_at().unix_ms,
            node: state.nodes.get(&record.node).map(|node| node.name.to_string()).unwrap_or_default(),
            usage,
            usage_unknown,
            is_protected: deleted.is_protected,
            is_replaced: deleted.is_replaced,
            paths: deleted.layer.iter().flat_map(|it| &it.files.paths).map(|it| it.path.clone()).collect(),
        }
    }
}

/// Parses `APP/NAME[.SLOT]`, and authorizes its tenant and app.
fn select(tenant_name: &str, volume: &str, id: Option<u64>) -> Result<Selection, Fault> {
    let tenant = tenant(tenant_name)?;
    let VolumeSelector { app, name, slot } = VolumeSelector::read(volume)?;
    let app = AppKey { tenant, app };
    auth::check_app(&app)?;
    Ok(Selection { app, name, slot, id })
}

fn maintain(change: VolumeChange) -> Action {
    Action::Maintain(Maintenance::ChangeVolumes(change))
}
