//! The Volumes service: list, inspect and delete.

use super::volume_warnings;
use crate::host::HostError;
use crate::public::workloads::target;
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::{Source, VolumeKey, VolumeRecord};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The volumes of other apps that the app mounts.
pub(crate) fn shared_by(state: &ClusterState, app: &AppKey) -> BTreeSet<VolumeKey> {
    let releases = state.app(app).into_iter().flat_map(|app| state.current_releases(app));
    let keys = releases.flat_map(|release| release.spec.shared_volumes(app));
    keys.filter(|key| key.app != *app && state.volumes.contains_key(key)).collect()
}

#[nodectl_macros::async_impl]
impl v1::volumes_server::Volumes for Api {
    async fn list(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Result<Response<v1::ListVolumesReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let only = match request.app.as_str() {
            "" => None,
            name => Some(target::app_name(name)?),
        };
        if let Some(app) = &only {
            auth::check_app(&AppKey { tenant: tenant.clone(), app: app.clone() })?;
        }

        let view = self.view(request.stale).await?;
        let shared = only.clone().map(|app| shared_by(&view.state, &AppKey { tenant: tenant.clone(), app }));
        let shared = shared.unwrap_or_default();
        let own = view.state.volumes.values().filter(|record| {
            let app = &record.key.app;
            let is_selected =
                only.as_ref().is_none_or(|only| *only == app.app) || shared.contains(&record.key);
            app.tenant == tenant && is_selected && auth::sees_app(app)
        });
        let volumes = own.map(|record| shown(&view.state, record)).collect();
        Ok(Response::new(v1::ListVolumesReply { volumes, index: view.state.index }))
    }

    async fn inspect(
        &self,
        request: Request<v1::VolumeRequest>,
    ) -> Result<Response<v1::InspectVolumesReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let view = self.view(false).await?;
        let records = find(&view.state, &tenant, &VolumeSelector::read(&request.volume)?)?;
        let calls = records.iter().map(|record| async {
            let mut view = shown(&view.state, record);
            let down = || match view.node.as_str() {
                "" => HostError::Unable("its node is no longer in the cluster".into()),
                node => HostError::Unable(format!("node {node} is down")),
            };
            let usage = match view.node_is_up {
                true => self.host.volume_usage(record).await,
                false => Err(down()),
            };
            match usage {
                Ok(usage) => {
                    let usage = usage.unwrap_or_default();
                    view.usage = Some(v1::VolumeUsage { bytes: usage.bytes, files: usage.files });
                }
                Err(error) => view.usage_unknown = error.to_string(),
            }

            view
        });

        let volumes = futures_util::future::join_all(calls).await;
        Ok(Response::new(v1::InspectVolumesReply { volumes }))
    }

    async fn remove(&self, request: Request<v1::VolumeRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let wanted = VolumeSelector::read(&request.volume)?;
        let view = self.view(false).await?;
        let records = find(&view.state, &tenant, &wanted)?;
        self.wait_for_last_use(&records).await;

        let app = AppKey { tenant, app: wanted.app };
        let mut reply =
            self.change(Action::RemoveVolume { app, name: wanted.name, slot: wanted.slot }).await?;
        reply.get_mut().notes = volume_warnings::deleted(&view.state, &records, "volume");
        Ok(reply)
    }
}

/// `shop/data`, `shop/data.2`.
pub(crate) struct VolumeSelector {
    pub app: nodectl_model::ids::AppName,
    pub name: String,
    pub slot: Option<u32>,
}

impl VolumeSelector {
    pub fn read(text: &str) -> Result<Self, Fault> {
        let bad = || {
            Fault::Invalid(format!(
                "invalid volume {text:?}: use APP/NAME or APP/NAME.SLOT, such as shop/data.1"
            ))
        };

        let (app, rest) = text.split_once('/').ok_or_else(bad)?;
        let (name, slot) = match rest.rsplit_once('.') {
            Some((name, slot)) => (name, Some(slot.parse().map_err(|_| bad())?)),
            None => (rest, None),
        };
        if name.is_empty() || name.contains('/') {
            return Err(bad());
        }

        Ok(VolumeSelector { app: target::app_name(app)?, name: name.to_owned(), slot })
    }
}

pub(crate) fn find(
    state: &ClusterState,
    tenant: &TenantName,
    wanted: &VolumeSelector,
) -> Result<Vec<Arc<VolumeRecord>>, Fault> {
    let app = AppKey { tenant: tenant.clone(), app: wanted.app.clone() };
    auth::check_app(&app)?;
    let of_app: Vec<_> = state.volumes_of(&app).cloned().collect();
    let is_wanted = |record: &&Arc<VolumeRecord>| {
        record.key.name == wanted.name && wanted.slot.is_none_or(|slot| slot == record.key.slot)
    };
    let found: Vec<_> = of_app.iter().filter(is_wanted).cloned().collect();
    if !found.is_empty() {
        return Ok(found);
    }

    // The data of an app that is gone may be here still.
    if of_app.is_empty() && state.app(&app).is_none() {
        return Err(target::no_app(state, tenant, &wanted.app));
    }

    let slots: Vec<String> = of_app
        .iter()
        .filter(|record| record.key.name == wanted.name)
        .map(|record| record.key.slot.to_string())
        .collect();
    let slot = wanted.slot.map(|slot| format!(".{slot}")).unwrap_or_default();

    let hint = match nearest(&wanted.name, of_app.iter().map(|record| record.key.name.as_str())) {
        _ if !slots.is_empty() => format!("there is {}", slots.join(", ")),
        Some(suggestion) => format!("did you mean {app}/{suggestion}?"),
        None if of_app.is_empty() => "it has none".into(),
        None => format!("see `nodectl volume ls {app}`"),
    };
    Err(Fault::NotFound(format!("app {app} has no volume {}{slot}: {hint}", wanted.name)))
}

pub(in crate::public::workloads) fn shown(state: &ClusterState, record: &VolumeRecord) -> v1::VolumeView {
    let node = state.nodes.get(&record.node);
    let app = state.app(&record.key.app);
    // The record names the process that created the volume, which may have been renamed since.
    let processes = app.and_then(|app| target::release_of(state, app)).map(|release| &release.spec.processes);
    let mut mounts = processes
        .into_iter()
        .flatten()
        .flat_map(|(name, spec)| spec.mounts.iter().map(move |mount| (name, mount)));
    let (process, mount) =
        mounts.find(|(_, mount)| mount.volume_name() == Some(record.key.name.as_str())).unzip();
    let record = &VolumeRecord { process: process.unwrap_or(&record.process).clone(), ..record.clone() };

    let reserved_bytes = mount.and_then(|mount| match mount.source {
        Source::Volume { size_bytes, .. } => size_bytes,
        Source::Shared { .. } | Source::Tmpfs { .. } | Source::Host { .. } => None,
    });

    let mut users: Vec<String> = state.users_of(&record.key).iter().map(|user| user.name()).collect();
    if users.is_empty() {
        users.extend(
            state.possible_user(&record.key).map(|(app, process)| format!("{app}/{process} (not running)")),
        );
    }

    let standby = state.standby_of(record);
    let standby_node = standby.as_ref().and_then(|standby| state.nodes.get(&standby.node));

    v1::VolumeView {
        standby_node: standby_node.map(|node| node.name.to_string()).unwrap_or_default(),
        standby_at_ms: standby.and_then(|standby| standby.sealed).map(|sealed| sealed.at.unix_ms),
        record: Some(record.into()),
        node: node.map(|node| node.name.to_string()).unwrap_or_default(),
        zone: node.map(|node| node.zone.to_string()).unwrap_or_default(),
        node_is_up: node.is_some_and(|node| node.status == NodeStatus::Up),
        used_by: users.join(", "),
        path: mount.map(|mount| mount.path.clone()).unwrap_or_default(),
        reserved_bytes,
        usage: None,
        usage_unknown: String::new(),
        project: state.project_of(&record.key.app).map(|name| name.to_string()).unwrap_or_default(),
    }
}
