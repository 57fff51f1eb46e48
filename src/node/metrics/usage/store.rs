//! The loop that feeds a server's stored history with the cluster's state, and writes it to disk.

use nodectl_base::clock;
use nodectl_base::telemetry::Health;
use nodectl_controller::history::Store;
use nodectl_model::time::Timestamp;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Also the wait for the first removal, because the state is incomplete just after start-up.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(3600);
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(
    raft: nodectl_raft::Handle,
    store: Arc<Store>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let Some(started_at) = shutdown.run_until_cancelled(start_time(&raft)).await else { return Ok(()) };
    {
        let view = raft.view();
        store.tick(&view.state, &view.events, started_at);
    }

    let mut health = Health::new("storing the history of metrics and events");
    let mut last_removal = Instant::now();
    loop {
        let is_last = shutdown.run_until_cancelled(clock::tick(super::INTERVAL)).await.is_none();
        let view = raft.view();
        let has_step_ended = store.tick(&view.state, &view.events, raft.now());
        if !has_step_ended && !is_last {
            continue;
        }

        let removes = last_removal.elapsed() >= REMOVAL_INTERVAL;
        if removes {
            last_removal = Instant::now();
        }
        let store = store.clone();
        let written = tokio::task::spawn_blocking(move || {
            let removed = if removes { store.remove_orphans(&view.state) } else { Ok(()) };
            store.flush().and(removed)
        });
        health.record(written.await?);
        if is_last {
            return Ok(());
        }
    }
}

/// The cluster time of this call. Until the servers have compared their clocks, cluster time continues from the last
/// write, which would hide an outage of all servers.
async fn start_time(raft: &nodectl_raft::Handle) -> Timestamp {
    let started = Instant::now();
    while raft.clock_time().is_none() {
        tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
    }
    Timestamp::from_unix_ms(raft.now().unix_ms.saturating_sub(started.elapsed().as_millis() as u64))
}
