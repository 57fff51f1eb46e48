//! The loop that moves the shims' output into the archive and applies retention.

use super::now_ms;
use super::spool_watch::SpoolWatch;
use nodectl_base::rest;
use nodectl_base::telemetry::Health;
use nodectl_logs::{Archive, Disk, Error};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// With the copy's own interval, a dead node loses about its last second.
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Behind a flood, the loop works and pauses this long in turn, so that it takes at most half a CPU.
const BUSY_PERIOD: Duration = Duration::from_millis(250);
/// Silent apps and those without instances only have files to expire.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(60);

pub(super) async fn run(archive: Arc<Archive>, data_dir: PathBuf) -> anyhow::Result<()> {
    // Dropping this future drops the sender, which ends the thread.
    let (_running, stopped) = mpsc::channel::<()>();

    // One thread throughout: each would keep its own heap of buffers.
    let work = tokio::task::spawn_blocking(move || {
        let mut health = Health::new("archiving logs");
        let mut last_scan = None::<Instant>;
        let mut watch = SpoolWatch::new(data_dir.join("logs"));
        loop {
            let is_full = last_scan.is_none_or(|at| at.elapsed() >= FULL_SCAN_INTERVAL);
            if is_full {
                last_scan = Some(Instant::now());
            }

            let (has_more, result) = step(&archive, &mut watch, &data_dir, is_full);
            health.record(result);
            let pause = match has_more {
                true => BUSY_PERIOD,
                // A lone server has nowhere to copy its lines.
                false if rest::is_resting() => rest::PERIOD,
                false => IDLE_PAUSE,
            };
            if stopped.recv_timeout(pause) != Err(mpsc::RecvTimeoutError::Timeout) {
                return;
            }
        }
    });
    Ok(work.await?)
}

/// Returns whether lines are still waiting, and the last error. One app's error does not stop the others.
fn step(
    archive: &Archive,
    watch: &mut SpoolWatch,
    data_dir: &Path,
    is_full: bool,
) -> (bool, Result<(), Error>) {
    let mut apps = watch.recently_changed(archive.active_apps(now_ms()), Instant::now());
    let mut result = Ok(());
    if is_full {
        result = archive.load(now_ms()).and(archive.spooled_apps()).map(|spooled| apps.extend(spooled));
    }

    let started = Instant::now();
    while !apps.is_empty() && started.elapsed() < BUSY_PERIOD {
        apps.retain(|app| {
            archive.collect(app, now_ms()).unwrap_or_else(|error| {
                result = Err(error);
                watch.mark_changed(app);
                false
            })
        });
    }

    apps.iter().for_each(|app| watch.mark_changed(app));
    let allowed_bytes = crate::storage::budget::log_bytes_max(data_dir, archive);
    (!apps.is_empty(), archive.enforce(Disk { allowed_bytes }, now_ms()).and(result))
}
