//! Relays one round of a volume's copy from its node to the destination. `node::storage::moves` has both ends.

use crate::{Api, Fault};
use nodectl_base::clock;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_operations::effect::Round;
use nodectl_proto::v1;
use nodectl_proto::v1::volume_copy_request::Action;
use prost::Message;
use std::time::Duration;
use tokio::time::Instant;

/// A request may sync a disk or list a whole volume. Keepalive pings detect a dead node much sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(10);

/// The two ends of a copy.
pub(super) struct Relay {
    pub original: VolumeRecord,
    pub copy: VolumeRecord,
    pub standby: Option<v1::VolumeStandby>,
}

impl Relay {
    /// In the round of a standby, `is_complete` marks the end of each volume.
    pub async fn start(&self, api: &Api, is_final: bool) -> Result<Round, Fault> {
        let Self { original, copy, standby } = self;
        let id = u64::from_le_bytes(clock::random_bytes::<8>()).max(1);
        let reply = request_for(api, copy, id, Action::StartReceiving(true), standby.as_ref()).await?;
        if !reply.is_sealed {
            let start = v1::VolumeCopyStart { base_round: reply.completed_round, is_final };
            request_for(api, original, id, Action::StartSending(start), standby.as_ref()).await?;
        }
        Ok(Round { id, is_complete: reply.is_sealed, ..Round::default() })
    }

    /// Relays one batch. After an error, only a new round can continue the copy.
    pub async fn advance(&self, api: &Api, round: &mut Round) -> Result<(), Fault> {
        let began = Instant::now();
        let wanted_offsets = std::mem::take(&mut round.wanted_offsets);
        let read = v1::VolumeCopyRead { bytes_max: round.pacer.batch_bytes, wanted_offsets };
        let batch = request_for(api, &self.original, round.id, Action::Read(read), self.standby.as_ref())
            .await?
            .batch;
        let batch = batch.ok_or_else(|| Fault::Internal("the volume's node sent no batch".into()))?;

        let bytes = batch.encoded_len() as u64;
        let is_last = batch.is_last;
        round.wanted_offsets =
            request_for(api, &self.copy, round.id, Action::Write(batch), self.standby.as_ref())
                .await?
                .wanted_offsets;
        round.is_complete = is_last;
        round.pacer.observe(bytes, began.elapsed());
        round.sent_bytes += bytes;
        Ok(())
    }

    pub async fn seal(&self, api: &Api, round: &Round) -> Result<(), Fault> {
        request_for(api, &self.copy, round.id, Action::Seal(true), self.standby.as_ref()).await.map(drop)
    }
}

/// Calls the node of `record`. Fails with [`Fault::Unavailable`] if another round may succeed.
pub(super) async fn request(
    api: &Api,
    record: &VolumeRecord,
    round: u64,
    action: Action,
) -> Result<v1::VolumeCopyReply, Fault> {
    request_for(api, record, round, action, None).await
}

/// Fails with [`Fault::TooLarge`] if the node of a standby has no space for the round.
pub(super) async fn request_for(
    api: &Api,
    record: &VolumeRecord,
    round: u64,
    action: Action,
    standby: Option<&v1::VolumeStandby>,
) -> Result<v1::VolumeCopyReply, Fault> {
    let fills_standby =
        standby.is_some() && matches!(action, Action::StartReceiving(_) | Action::Write(_) | Action::Seal(_));
    let message = v1::VolumeCopyRequest {
        volume: Some(record.into()),
        round,
        action: Some(action),
        standby: standby.cloned(),
    };
    let node = api.host.node(Some(record.node));
    let result = tokio::time::timeout(REQUEST_TIMEOUT, node.copy_volume(message)).await;

    let describe = |problem: &str| {
        let state = api.store.view().state;
        let node = state.nodes.get(&record.node).map_or("a former node", |node| node.name.as_str());
        format!("the copy of volume {} stopped on {node}: {problem}", record.key)
    };
    match result {
        Ok(Ok(reply)) if reply.failure.is_empty() => Ok(reply),
        Ok(Ok(reply)) if reply.is_out_of_space && fills_standby => {
            Err(Fault::TooLarge(describe(&reply.failure)))
        }
        Ok(Ok(reply)) => Err(Fault::Conflict(describe(&reply.failure))),
        Ok(Err(error)) => Err(Fault::Unavailable(describe(&error.to_string()))),
        Err(_) => Err(Fault::Unavailable(describe("the node does not answer"))),
    }
}
