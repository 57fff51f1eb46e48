//! Sends this node's newest log blocks to the server that keeps their copy.

use super::{Configs, now_ms};
use anyhow::Context as _;
use nodectl_base::rest;
use nodectl_base::telemetry::Health;
use nodectl_logs::{Archive, CopyPositions};
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::Dialer;
use nodectl_proto::v1;
use nodectl_proto::v1::node_logs_client::NodeLogsClient;
use std::sync::Arc;
use std::time::Duration;

/// Together these limit the traffic to 2 MiB a second, compressed, on a link and a disk that Raft also uses.
const INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_BYTES: usize = 1 << 20;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

pub(super) async fn run(archive: Arc<Archive>, configs: Configs, dialer: Dialer) -> anyhow::Result<()> {
    let (mut holder, mut positions) = (None::<NodeId>, CopyPositions::new());
    let mut health = Health::new("copying logs to a server");
    loop {
        rest::poll(INTERVAL).await;
        let wanted =
            configs.borrow().as_ref().and_then(|config| config.copy_to.as_ref()?.parse::<NodeId>().ok());
        if wanted != holder {
            tracing::info!(server = wanted.map(|id| id.to_string()), "the server for log copies has changed");
            (holder, positions) = (wanted, CopyPositions::new());
        }

        if let Some(server) = holder {
            let sent = send(archive.clone(), positions.clone(), &dialer, server).await;
            health.record(sent.map(|advanced| positions = advanced));
        }
    }
}

/// Returns the positions after the blocks that the server has stored.
async fn send(
    archive: Arc<Archive>,
    mut positions: CopyPositions,
    dialer: &Dialer,
    server: NodeId,
) -> anyhow::Result<CopyPositions> {
    let read = move || (archive.blocks_to_copy(&mut positions, REQUEST_BYTES, now_ms()), positions);
    let (blocks, positions) = tokio::task::spawn_blocking(read).await?;
    let blocks: Vec<v1::LogCopyBlock> =
        blocks?.into_iter().map(|(app, block)| v1::LogCopyBlock { app, block: block.into() }).collect();

    if !blocks.is_empty() {
        let mut client = NodeLogsClient::new(dialer.channel(server));
        let call = client.store_copy(v1::LogCopy { blocks });
        tokio::time::timeout(ANSWER_WITHIN, call).await.context("the server does not answer")??;
    }
    Ok(positions)
}
