//! Measures the member's connections, size and transactions beside the supervisor's loop, which never waits for it.

use crate::layout::Layout;
use crate::session::Session;
use nodectl_model::database::usage::Usage;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_secs(1);
/// Measuring the size reads every file's length, and may take one part in this many of the time.
const SIZE_PAUSE_FACTOR: u32 = 1000;

#[derive(Default)]
pub(crate) struct Meter {
    usage: Option<Usage>,
    size_bytes: Option<u64>,
    query: Periodic<Option<Usage>>,
    size: Periodic<u64>,
}

/// A task that is started again after a pause.
#[derive(Default)]
pub(crate) struct Periodic<T> {
    /// Returns its result and the pause.
    task: Option<JoinHandle<(T, Duration)>>,
    due_at: Option<Instant>,
}

impl Meter {
    /// Returns the latest measurements; `None` while Postgres does not answer.
    pub async fn update(&mut self, layout: &Layout, session: Option<Arc<Session>>) -> Option<Usage> {
        let Some(session) = session else {
            self.usage = None;
            return None;
        };

        let query = || tokio::spawn(async move { (session.usage().await.ok(), INTERVAL) });
        if let Some(usage) = self.query.poll(query).await {
            self.usage = usage;
        }

        // `pg_database_size` does the same, but would hold up the session that failovers depend on.
        let databases = layout.data.join("base");
        let size = || {
            tokio::task::spawn_blocking(move || {
                let started = Instant::now();
                (size_of(&databases), INTERVAL.max(started.elapsed() * SIZE_PAUSE_FACTOR))
            })
        };
        self.size_bytes = self.size.poll(size).await.or(self.size_bytes);

        let space = rustix::fs::statvfs(&layout.volume).ok()?;
        Some(Usage {
            size_bytes: self.size_bytes?,
            disk_free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
            disk_bytes: space.f_blocks.saturating_mul(space.f_frsize),
            ..self.usage.clone()?
        })
    }
}

impl<T> Periodic<T> {
    /// Returns the result of a run that has ended, or starts one that is due.
    pub async fn poll(&mut self, spawn: impl FnOnce() -> JoinHandle<(T, Duration)>) -> Option<T> {
        if let Some(task) = self.task.take_if(|task| task.is_finished()) {
            let (value, pause) = task.await.ok()?;
            self.due_at = Some(Instant::now() + pause);
            return Some(value);
        }

        if self.task.is_none() && self.due_at.is_none_or(|at| at <= Instant::now()) {
            self.task = Some(spawn());
        }
        None
    }
}

/// Files may vanish meanwhile, and then count as empty.
fn size_of(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_of(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}
