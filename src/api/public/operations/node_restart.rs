//! The NodeMaintenance service, and the effects of operations on nodes.

use super::start::check_size;
use super::volume_move;
use crate::public::cluster::nodes;
use crate::public::dry_runs::forecast;
use crate::{Api, Fault};
use nodectl_base::background;
use nodectl_controller::replicas;
use nodectl_model::ClusterState;
use nodectl_model::operation::{NodeLeave, NodeRestart, Plan};
use nodectl_operations::effect::{BinaryStatus, BootStatus, NodeEffect};
use nodectl_operations::{Reply, node_leave};
use nodectl_proto::v1;
use nodectl_proto::v1::reboots_server::Reboots;
use nodectl_proto::v1::upgrades_server::Upgrades;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Response, Status};

const DEFAULT_TIMEOUT: Duration = Duration::from_mins(15);
const DEFAULT_JOB_TIMEOUT: Duration = Duration::from_hours(1);
/// A machine that is off refuses nothing, so calls to it only time out.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
/// A node hashes and tests a binary before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// This server's services that restart it, and that forward the requests for other nodes.
pub trait Restarter: Reboots + Upgrades {}

impl<T: Reboots + Upgrades> Restarter for T {}

#[nodectl_macros::async_impl]
impl v1::node_maintenance_server::NodeMaintenance for Api {
    async fn reboot(
        &self,
        request: Request<v1::RestartNodesRequest>,
    ) -> Result<Response<v1::Operation>, Status> {
        start(self, request.into_inner(), None).await.map(Response::new)
    }

    async fn upgrade(
        &self,
        request: Request<v1::RestartNodesRequest>,
    ) -> Result<Response<v1::Operation>, Status> {
        let request = request.into_inner();
        let sha256 = request.sha256.to_ascii_lowercase();
        if sha256.len() != 64 || hex::decode(&sha256).is_err() {
            return Err(
                Fault::Invalid("sha256 must be the staged binary's digest, in 64 hex digits".into()).into()
            );
        }
        start(self, request, Some(sha256)).await.map(Response::new)
    }

    async fn move_volume(
        &self,
        request: Request<v1::VolumeLocation>,
    ) -> Result<Response<v1::MoveVolumeReply>, Status> {
        volume_move::start(self, request.into_inner()).await.map(Response::new)
    }

    async fn leave(&self, request: Request<v1::LeaveNodeRequest>) -> Result<Response<v1::Operation>, Status> {
        let request = request.into_inner();
        let state = self.view(false).await?.state;
        let node = nodes::find(&state, &request.node)?;
        let accepted = request.accepted_findings;
        let plan = NodeLeave { accepted, ..node_leave::plan(&state, node, request.force) };
        if self.is_dry_run {
            forecast::add_findings(&node_leave::losses(&state, &plan));
        }
        Ok(Response::new(self.start_operation(None, Plan::NodeLeave(plan), &[]).await?))
    }
}

async fn start(
    api: &Api,
    request: v1::RestartNodesRequest,
    sha256: Option<String>,
) -> Result<v1::Operation, Status> {
    let state = api.view(false).await?.state;
    let is_reboot = sha256.is_none();
    let mut names = Vec::new();
    let mut disposable = BTreeMap::new();
    for given in &request.nodes {
        let node = nodes::find(&state, given)?;
        if !names.contains(&node.name) {
            names.push(node.name.clone());
        }
        if !is_reboot && node.is_disposable() {
            disposable.insert(node.name.clone(), node.id);
        }
    }
    if names.is_empty() {
        return Err(Fault::Invalid("name at least one node: see `nodectl node ls`".into()).into());
    }

    let job_timeout = request.job_timeout_ms.map_or(DEFAULT_JOB_TIMEOUT, Duration::from_millis);
    let plan = Plan::NodeRestart(NodeRestart {
        nodes: names.clone(),
        sha256,
        timeout: request.timeout_ms.map_or(DEFAULT_TIMEOUT, Duration::from_millis),
        job_timeout: (!request.interrupt_jobs).then_some(job_timeout),
        disposable,
        ..Default::default()
    });
    if let Some(active) = api.join_operation(&state, None, &plan).await? {
        return Ok(active);
    }

    check_size(&state, &plan, 0)?;
    if is_reboot {
        for name in &names {
            let status = reboot_status(api, name.as_str()).await;
            let refusal = status.map_or_else(|fault| fault.to_string(), |status| status.refusal);
            if !refusal.is_empty() {
                return Err(Fault::Conflict(format!("cannot reboot {name}: {refusal}")).into());
            }
        }
    }
    Ok(api.start_operation(None, plan, &[]).await?)
}

pub(super) async fn perform(api: &Api, state: &ClusterState, effect: NodeEffect) -> Result<Reply, Fault> {
    match effect {
        NodeEffect::BootStatus(node) => {
            let v1::RebootStatus { boot_id, is_settled, .. } = reboot_status(api, node.as_str()).await?;
            Ok(Reply::BootStatus(BootStatus { boot_id, is_settled }))
        }
        NodeEffect::BinaryStatus(node) => {
            let v1::UpgradeStatus { sha256, version, is_settled, failure, .. } =
                upgrade_status(api, node.as_str()).await?;
            Ok(Reply::BinaryStatus(BinaryStatus { sha256, version, is_settled, failure }))
        }
        NodeEffect::Reboot { node, boot_id } => {
            let service = restarter(api)?;
            let request =
                Request::new(v1::RebootRequest { node: node.to_string(), boot_id, uncordon: false });
            call(REQUEST_TIMEOUT, async move { service.reboot(request).await }).await?;
            Ok(Reply::Done)
        }
        NodeEffect::Activate { node, sha256 } => {
            let service = restarter(api)?;
            let request =
                Request::new(v1::UpgradeRequest { node: node.to_string(), sha256, feature_level: 0 });
            call(REQUEST_TIMEOUT, async move { service.activate(request).await }).await?;
            Ok(Reply::Done)
        }
        NodeEffect::DescribeStaying(node) => {
            let mut lines = api.split_by_drain(node).await?;
            lines.extend(api.staying(state, node).await?);
            Ok(Reply::Lines(lines))
        }
        NodeEffect::ListVoters => Ok(Reply::Voters(api.store.voters())),
        NodeEffect::ListImageCopies => {
            let steps = replicas::steps(state, api.store.now(), &replicas::Avoid::new());
            let images = steps.into_iter().filter_map(|step| match step {
                replicas::Step::Copy { image, .. } => Some(image),
                _ => None,
            });
            Ok(Reply::Images(images.collect()))
        }
        NodeEffect::CopyBackups { holder, keeper } => {
            // `state` may be from before the keeper was enlisted.
            let access = api.open_backup_store(&api.view(false).await?.state)?.on_holder(keeper);
            let former_holders = state.holders_kept_by(holder).map(|id| id.to_string()).collect();
            let copy = v1::CopyHolderJob { holder: holder.to_string(), former_holders };
            let job = access.job(v1::backup_job::Operation::CopyHolder(copy));
            Ok(Reply::Problem(api.host.run_backup_job(None, job).await.err().map(|failure| failure.message)))
        }
        NodeEffect::FetchImage(node, image) => {
            api.host.prefetch_image(&image, node).await?;
            Ok(Reply::Done)
        }
    }
}

fn restarter(api: &Api) -> Result<Arc<dyn Restarter>, Fault> {
    api.restarter.clone().ok_or_else(|| Fault::Conflict("this server cannot restart nodes".into()))
}

async fn reboot_status(api: &Api, node: &str) -> Result<v1::RebootStatus, Fault> {
    let service = restarter(api)?;
    let request = Request::new(v1::RebootRequest { node: node.into(), ..Default::default() });
    call(STATUS_TIMEOUT, async move { Reboots::status(&*service, request).await }).await
}

async fn upgrade_status(api: &Api, node: &str) -> Result<v1::UpgradeStatus, Fault> {
    let service = restarter(api)?;
    let request = Request::new(v1::UpgradeRequest { node: node.into(), ..Default::default() });
    call(REQUEST_TIMEOUT, async move { Upgrades::status(&*service, request).await }).await
}

/// Runs in a task of its own, because a leader that restarts itself first hands over, which drops the step.
async fn call<T: Send + 'static>(
    timeout: Duration,
    request: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
) -> Result<T, Fault> {
    match background::spawn(tokio::time::timeout(timeout, request)).await {
        Ok(Ok(Ok(reply))) => Ok(reply.into_inner()),
        Ok(Ok(Err(status))) if matches!(status.code(), Code::FailedPrecondition | Code::NotFound) => {
            Err(Fault::Conflict(status.message().to_owned()))
        }
        _ => Err(Fault::Unavailable("it does not answer".into())),
    }
}
