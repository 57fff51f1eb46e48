//! The `Controls` service: maintenance mode and blocked clients. See `model::ingress::controls`.

mod blocks;
mod busiest;
pub(crate) mod maintenance;

use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ingress::controls::{self, InvalidNetwork, Network};
use nodectl_proto::v1;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// With the commit, a command returns within two seconds even if a node hangs.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(1500);
/// Each attempt fails only because another change succeeded.
const ATTEMPTS_MAX: u32 = 50;

/// A change of a control, and the reply to its request.
struct Planned {
    writes: Vec<SettingWrite>,
    summary: String,
    warnings: Vec<String>,
}

#[nodectl_macros::async_impl]
impl v1::controls_server::Controls for Api {
    async fn set_maintenance(
        &self,
        request: Request<v1::SetMaintenanceRequest>,
    ) -> Result<Response<v1::ControlReply>, Status> {
        let request = request.into_inner();
        let by = self.by();
        let plan = |state: &ClusterState, now_ms: u64| maintenance::plan(state, &request, &by, now_ms);
        Ok(Response::new(self.change_control(&plan).await?))
    }

    async fn add_blocks(
        &self,
        request: Request<v1::AddBlocksRequest>,
    ) -> Result<Response<v1::ControlReply>, Status> {
        let request = request.into_inner();
        let plan = |state: &ClusterState, now_ms: u64| blocks::plan_add(state, &request, now_ms);
        Ok(Response::new(self.change_control(&plan).await?))
    }

    async fn remove_blocks(
        &self,
        request: Request<v1::RemoveBlocksRequest>,
    ) -> Result<Response<v1::ControlReply>, Status> {
        let request = request.into_inner();
        let plan = |state: &ClusterState, now_ms: u64| blocks::plan_removal(state, &request, now_ms);
        Ok(Response::new(self.change_control(&plan).await?))
    }

    async fn list_blocks(
        &self,
        request: Request<v1::ListBlocksRequest>,
    ) -> Result<Response<v1::BlockList>, Status> {
        let state = self.view(false).await?.state;
        Ok(Response::new(blocks::list(&state, request.get_ref(), self.store.now().unix_ms)?))
    }
}

impl Api {
    async fn change_control(
        &self,
        plan: &(dyn Fn(&ClusterState, u64) -> Result<Planned, Fault> + Sync),
    ) -> Result<v1::ControlReply, Fault> {
        let mut attempts = 0;
        loop {
            let state = self.view(false).await?.state;
            let Planned { mut writes, summary, mut warnings } = plan(&state, self.store.now().unix_ms)?;

            let changed = !writes.is_empty();
            if changed {
                attempts += 1;
                writes.push(controls::next_version());
                match self.write_settings(writes).await {
                    Err(Fault::Conflict(_)) if attempts < ATTEMPTS_MAX => continue,
                    result => result?,
                }
            }

            let controls_version = self.store.view().state.setting_version(controls::VERSION_KEY);
            warnings.extend(
                self.await_proxies(v1::AwaitProxyRequest { controls_version, routes_index: 0 }).await,
            );
            return Ok(v1::ControlReply { changed, summary, warnings });
        }
    }

    /// Waits until the proxies of all reachable nodes have a change. Returns a warning that names the other nodes.
    pub(crate) async fn await_proxies(&self, request: v1::AwaitProxyRequest) -> Option<String> {
        if self.is_dry_run {
            return None;
        }

        let state = self.store.view().state;
        let mut calls = Vec::new();
        for node in state.nodes.values().filter(|node| !node.witness) {
            let is_up = node.status == NodeStatus::Up;
            let name = node.name.to_string();
            let node = self.host.node(Some(node.id));
            calls.push(async move {
                let call = node.await_proxy(request);
                let is_confirmed =
                    is_up && matches!(tokio::time::timeout(CONFIRMATION_TIMEOUT, call).await, Ok(Ok(_)));
                (!is_confirmed).then_some(name)
            });
        }

        let mut missing: Vec<String> = join_all(calls).await.into_iter().flatten().collect();
        missing.sort();
        (!missing.is_empty()).then(|| {
            format!("not confirmed by {}: a node applies the change once it is reachable", missing.join(", "))
        })
    }
}

/// The sentences of a dry run. Its caller has made the change, and so may see it.
pub(crate) fn effects(before: &ClusterState, after: &ClusterState) -> Vec<String> {
    let mut effects = Vec::new();
    if before.setting_version(controls::VERSION_KEY) == after.setting_version(controls::VERSION_KEY) {
        return effects;
    }

    effects.extend(blocks::effect(before, after, None));
    for app in after.apps.keys() {
        effects.extend(blocks::effect(before, after, Some(app)));
        effects.extend(maintenance::effect(before, after, app));
    }
    effects
}

fn parse_networks(texts: &[String]) -> Result<Vec<Network>, Fault> {
    let networks: Result<Vec<Network>, InvalidNetwork> = texts.iter().map(|text| text.parse()).collect();
    networks.map_err(|error| Fault::Invalid(error.to_string()))
}

/// The networks, or their number if there are many.
fn describe_networks(networks: &[Network]) -> String {
    match networks.len() {
        ..=5 => networks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        count => format!("{count} networks"),
    }
}
