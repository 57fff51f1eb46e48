//! Deletes copies of volumes that a crash or a lost connection left in the staging area.

use crate::serve::local_host::LocalHost;
use crate::state::source::StateSource;
use crate::storage::moves::standby::{self, Standbys};
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_runtime::volumes::Volumes;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// A server commits the copies of an instance once the last is complete. This is
/// far beyond the time that a proposal can take.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

pub(crate) fn spawn(tasks: &mut Tasks, host: &LocalHost) {
    let (volumes, source) = (host.containers.volumes().clone(), host.state_source.clone());
    let moves = host.moves.clone();
    let standbys = host.standbys.clone();
    let work = async move {
        let mut first_seen = BTreeMap::new();
        loop {
            moves.close_idle();
            if let Err(error) = sweep(&volumes, &standbys, &source, &mut first_seen).await {
                tracing::warn!("could not delete abandoned copies of volumes: {error:#}");
            }
            clock::tick(SWEEP_INTERVAL).await;
        }
    };
    tasks.spawn_until_shutdown("staged volumes", Policy::Essential, work);
}

async fn sweep(
    volumes: &Volumes,
    standbys: &Standbys,
    source: &StateSource,
    first_seen: &mut BTreeMap<PathBuf, Instant>,
) -> anyhow::Result<()> {
    let sweeper = volumes.clone();
    let standbys = standbys.clone();
    let list = move || -> std::io::Result<Vec<PathBuf>> {
        standbys.release_space(&sweeper);
        let mut complete = Vec::new();
        for copy in sweeper.sweep_staged(&[])? {
            if !standby::is_promoted(&sweeper, &copy)? {
                complete.push(copy);
            }
        }
        Ok(complete)
    };
    let complete = tokio::task::spawn_blocking(list).await??;
    if volumes.is_receiving() {
        first_seen.clear();
    }
    let since = |copy: &PathBuf| first_seen.get(copy).copied().unwrap_or_else(Instant::now);
    *first_seen = complete.iter().map(|copy| (copy.clone(), since(copy))).collect();

    let mut abandoned = complete;
    abandoned.retain(|copy| first_seen[copy].elapsed() >= ABANDONED_AFTER);
    if abandoned.is_empty() {
        return Ok(());
    }

    // A committed copy may be the only one, and this node's own view may not show the commit yet.
    let committed = confirmed_volumes(volumes, source).await?;
    abandoned.retain(|copy| committed.iter().all(|record| volumes.staged(record) != *copy));
    let sweeper = volumes.clone();
    tokio::task::spawn_blocking(move || sweeper.sweep_staged(&abandoned)).await??;
    Ok(())
}

/// This node's volumes, including those in the trash, as a quorum confirms them now.
async fn confirmed_volumes(volumes: &Volumes, source: &StateSource) -> anyhow::Result<Vec<VolumeRecord>> {
    match source {
        StateSource::Worker(link) => link.confirm_volumes().await,
        StateSource::Server(store) => {
            let state = store.read().await?.state;
            Ok(state.volumes_kept_on(volumes.node).cloned().collect())
        }
    }
}
