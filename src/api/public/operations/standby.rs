//! The calls to the nodes of a standby, which `operations::standby` requests.

use super::volume_copy::{Relay, request_for};
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::standby::{PREFIX, Standby};
use nodectl_operations::Reply;
use nodectl_operations::effect::StandbyEffect;
use nodectl_operations::standby::address;
use nodectl_proto::v1::volume_copy_request::Action;
use nodectl_proto::v1::{VolumeCopyTrash, VolumeStandby};
use std::time::Duration;

/// The sweep delays the record of a round.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn perform(
    api: &Api,
    state: &ClusterState,
    standby: Standby,
    effect: StandbyEffect,
) -> Result<Reply, Fault> {
    let source = address(&standby, standby.source);
    let copy = address(&standby, standby.node);
    let sealed_index = standby.sealed.map_or(u64::MAX, |sealed| sealed.index);
    let mut target = VolumeStandby { id: standby.id, ..Default::default() };

    match effect {
        StandbyEffect::Round { max_pause } => {
            target.volumes = standby.originals(state).iter().map(Into::into).collect();
            target.index = state.index;
            target.max_pause_ms = max_pause.as_millis() as u64;

            let mut volumes_left = target.volumes.len();
            let relay = Relay { original: source, copy, standby: Some(target) };
            let mut round = relay.start(api, false).await?;
            while volumes_left > 0 {
                relay.advance(api, &mut round).await?;
                volumes_left -= usize::from(round.is_complete);
            }
            relay.seal(api, &round).await?;
        }
        StandbyEffect::SweepOrphans => {
            let result = tokio::time::timeout(SWEEP_TIMEOUT, sweep_orphans(api, &standby)).await;
            tracing::debug!(volume = %standby.name(), ?result, "swept standbys without a record");
        }
        StandbyEffect::Promote(records) => {
            target.volumes = records.iter().map(Into::into).collect();
            target.index = sealed_index;
            request_for(api, &copy, 0, Action::Promote(true), Some(&target)).await?;
        }
        StandbyEffect::Trash(record) => {
            let position = standby.volumes.keys().take_while(|name| **name != record.key.name).count();
            let trash = VolumeCopyTrash { position: position as u64, incarnation: state.incarnation };
            target.volumes = vec![(&*record).into()];
            target.index = sealed_index;
            request_for(api, &copy, 0, Action::Trash(trash), Some(&target)).await?;
        }
        StandbyEffect::CloseSource => {
            request_for(api, &source, 0, Action::Close(true), Some(&target)).await?;
        }
        StandbyEffect::DiscardCopy => {
            request_for(api, &copy, 0, Action::Discard(true), Some(&target)).await?;
        }
    }
    Ok(Reply::Done)
}

/// Asks the nodes to delete the copies that no record names. `standby` has just sealed a round, so none of them is
/// the last copy of its volumes.
async fn sweep_orphans(api: &Api, standby: &Standby) -> Result<(), Fault> {
    let state = api.view(false).await?.state;
    // From the keys, so that unreadable records count.
    let recorded_ids: Vec<u64> =
        state.settings_under(PREFIX).filter_map(|(key, _)| u64::from_str_radix(key, 16).ok()).collect();
    let volumes = standby.originals(&state).iter().map(Into::into).collect();
    let target = VolumeStandby { volumes, recorded_ids, ..Default::default() };

    let nodes: Vec<VolumeRecord> = state
        .nodes
        .values()
        .filter(|node| node.down_since.is_none())
        .map(|node| address(standby, node.id))
        .collect();
    let mut requests = Vec::new();
    for node in &nodes {
        requests.push(request_for(api, node, 0, Action::Close(true), Some(&target)));
    }
    futures_util::future::join_all(requests).await.into_iter().try_for_each(|result| result.map(drop))
}
