//! At start-up after a power cut, fetches this node's last lines from the servers that have a copy.

use super::now_ms;
use crate::member::{Cluster, RETRY_EVERY};
use futures_util::future::join_all;
use nodectl_base::background::{Policy, Tasks};
use nodectl_logs::Archive;
use nodectl_proto::v1;
use nodectl_proto::v1::node_logs_client::NodeLogsClient;
use std::fs;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;

/// Searches lack the newest lines for this long if a server is down.
const PATIENCE: Duration = Duration::from_secs(10);

/// Must precede the first collection.
pub(super) fn spawn(tasks: &mut Tasks, archive: Arc<Archive>, cluster: Option<Cluster>) {
    let (boot, shutdown) = (boot_name(), tasks.shutdown.clone());
    let was_cut = archive.begin_refill(&boot);
    // The stored assignments, which are those of the moment of the cut.
    let apps = archive.active_apps(now_ms());

    tasks.spawn("log refill", Policy::Finite, async move {
        if let Some(cluster) = cluster.filter(|_| was_cut) {
            tracing::info!("the host stopped abruptly: fetching the last log lines from their copy");
            let fetched = tokio::time::timeout(PATIENCE, fetch_from_all(&archive, &cluster));
            match shutdown.run_until_cancelled(fetched).await {
                Some(Ok(())) => {}
                Some(Err(_)) => tracing::warn!("not every server answered; some log lines may stay missing"),
                None => return Ok(()),
            }
        }

        let resumed = archive.clone();
        if let Err(error) =
            tokio::task::spawn_blocking(move || resumed.finish_refill(&boot, apps, now_ms())).await?
        {
            tracing::warn!(%error, "could not record this boot in the log archive");
        }

        shutdown.cancelled().await;
        archive.close();
        Ok(())
    });
}

/// Differs for each boot of the host. The start time of process 1 covers a host that is itself a container.
fn boot_name() -> String {
    let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let started = nodectl_base::process::stat(1).map(|stat| stat.starttime.to_string());
    format!("{} {}", kernel.trim(), started.unwrap_or_default())
}

/// Asks every server, because the holder of the copy may have changed since.
async fn fetch_from_all(archive: &Arc<Archive>, cluster: &Cluster) {
    let mut fetches = Vec::new();
    for server in cluster.servers.order() {
        let channel = cluster.dialer.channel(server);
        fetches.push(async move {
            while let Err(error) = fetch(archive, channel.clone()).await {
                tracing::debug!(%server, "could not fetch the copy of this node's logs: {error:#}");
                tokio::time::sleep(RETRY_EVERY).await;
            }
        });
    }
    join_all(fetches).await;
}

async fn fetch(archive: &Arc<Archive>, server: Channel) -> anyhow::Result<()> {
    let mut client = NodeLogsClient::new(server);
    loop {
        let own = archive.clone();
        let positions = tokio::task::spawn_blocking(move || own.refill_positions(now_ms())).await??;
        let blocks = client.fetch_copy(v1::FetchLogCopyRequest { positions }).await?.into_inner().blocks;
        if blocks.is_empty() {
            return Ok(());
        }

        let own = archive.clone();
        let store = move || blocks.iter().try_for_each(|copy| own.refill(&copy.app, &copy.block, now_ms()));
        tokio::task::spawn_blocking(store).await??;
    }
}
