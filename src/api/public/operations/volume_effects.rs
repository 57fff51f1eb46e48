//! The effects of operations on volumes.

use super::volume_copy::{Relay, request};
use crate::host::{HostError, VolumeUsage};
use crate::{Api, Fault};
use nodectl_controller::backups::Runner;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::project::Volume;
use nodectl_model::ids::NodeId;
use nodectl_model::operation::SwapTarget;
use nodectl_operations::Reply;
use nodectl_operations::backups::is_up;
use nodectl_operations::effect::{Usage, VolumeEffect};
use nodectl_operations::project_data::check_target_node;
use nodectl_proto::v1;
use nodectl_proto::v1::volume_copy_request::Action;
use std::time::Duration;
use tokio::time::Instant;

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// A node deletes a staged copy after ten minutes without a renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_mins(1);
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn perform(api: &Api, state: &ClusterState, effect: VolumeEffect) -> Result<Reply, Fault> {
    match effect {
        VolumeEffect::Measure(record) => {
            let usage = api.host.volume_usage(&record).await?;
            Ok(Reply::Usage(usage.map(|VolumeUsage { bytes, files }| Usage { bytes, files })))
        }
        VolumeEffect::CheckSpace(record, Usage { bytes, files }) => {
            match api.host.check_volume_space(&record, VolumeUsage { bytes, files }).await {
                Err(HostError::Exhausted(reason)) => Ok(Reply::Problem(Some(reason))),
                _ => Ok(Reply::Problem(None)),
            }
        }
        VolumeEffect::CheckMove(volumes, node) => {
            let node =
                state.nodes.get(&node).ok_or_else(|| Fault::NotFound(format!("there is no node {node}")))?;
            api.check_space(&volumes, node).await.map(Reply::Number)
        }
        VolumeEffect::Copy { original, copy, is_final, round, duration } => {
            let began = Instant::now();
            let relay = Relay { original, copy, standby: None };
            let mut round = match round {
                Some(round) => round,
                None => relay.start(api, is_final).await?,
            };
            while !round.is_complete && began.elapsed() < duration {
                relay.advance(api, &mut round).await?;
            }
            Ok(Reply::Round(round))
        }
        VolumeEffect::Seal { copy, round } => {
            request(api, &copy, round, Action::Seal(true)).await.map(|_| Reply::Done)
        }
        VolumeEffect::Close(record) => clean_up(api, &record, Action::Close(true)).await,
        VolumeEffect::Discard(record) => clean_up(api, &record, Action::Discard(true)).await,
        VolumeEffect::AwaitUnused(keys, timeout) => {
            let _ = tokio::time::timeout(timeout, until_unused(api, &keys)).await;
            Ok(Reply::Done)
        }
        VolumeEffect::Stage { volume, target, earlier } => tokio::select! {
            result = stage(api, &volume, &target) => result.map(Reply::Lines),
            fault = keep_staged(api, &earlier) => Err(fault),
        },
        VolumeEffect::DiscardStaged(record) => {
            Runner::discard_staged(api, &record).await;
            Ok(Reply::Done)
        }
    }
}

async fn clean_up(api: &Api, record: &VolumeRecord, action: Action) -> Result<Reply, Fault> {
    match tokio::time::timeout(CLEANUP_TIMEOUT, request(api, record, 0, action)).await {
        Ok(result) => result.map(|_| Reply::Done),
        Err(_) => Err(Fault::Unavailable(format!("the node of a copy of {} does not answer", record.key))),
    }
}

async fn until_unused(api: &Api, keys: &[VolumeKey]) {
    let mut changes = api.store.watch();
    while changes.changed().await.is_some_and(|view| !view.state.users_of_any(keys.iter()).is_empty()) {}
}

/// Returns the job's warnings. For a copy that is already staged, the job only renews it.
async fn stage(api: &Api, volume: &Volume, target: &SwapTarget) -> Result<Vec<String>, Fault> {
    check_target_node(&api.store.shared_view().state, target, api.store.now())?;

    let request = v1::backup_job::Operation::RestoreVolume(v1::RestoreVolumeJob {
        repository: volume.repository.clone(),
        snapshot: volume.backup_id.clone(),
        record: Some((&target.record()).into()),
    });
    let access = api.open_backup(&api.store.view().state, &volume.repository, &volume.backup_id)?;
    let job = access.unchecked_job(request);
    let cause = tokio::select! {
        outcome = api.host.run_backup_job(Some(target.node), job) => match outcome {
            Ok(reply) => return Ok(reply.warnings),
            // The node may be restarting, and then continues the copy.
            Err(failure) if failure.kind() == v1::backup_job_failure::Kind::Node => {
                return Err(Fault::Unavailable(failure.message));
            }
            Err(failure) => failure.message,
        },
        () = until_down(api, target.node) => return Err(Fault::Unavailable("a node went down".into())),
    };
    Err(Fault::Conflict(format!("could not restore {}: {cause}", target.key)))
}

async fn until_down(api: &Api, node: NodeId) {
    while is_node_up(api, node) {
        tokio::time::sleep(NODE_POLL_INTERVAL).await;
    }
}

fn is_node_up(api: &Api, node: NodeId) -> bool {
    is_up(&api.store.shared_view().state, node)
}

async fn keep_staged(api: &Api, staged: &[(Volume, SwapTarget)]) -> Fault {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if let Err(fault) = renew(api, staged).await {
            return fault;
        }
    }
}

async fn renew(api: &Api, staged: &[(Volume, SwapTarget)]) -> Result<(), Fault> {
    for (volume, target) in staged {
        stage(api, volume, target).await?;
    }
    Ok(())
}
