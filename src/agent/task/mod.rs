//! Runs tasks on this node: commands (`run.rs`) and builds (`build.rs`).
//!
//! Both execute commands through `sandbox.rs`, and write their output to a [`Session`]. Placement
//! and the task's record are handled in `api/tasks`. `executor.rs` runs the commands that a server
//! delegates to a node: the tasks of jobs, and one-off commands on workers.

mod build;
mod command_line;
mod download;
mod drill;
mod executor;
mod memory;
mod memory_guard;
mod redact;
mod run;
mod sandbox;
mod session;

pub use build::{Build, Method};
pub use download::is_closed_to_containers;
pub use drill::run_drill;
pub use executor::{Executor, outcome_of};
pub use run::Run;
pub use session::{Input, Session};

use crate::containers;
use memory_guard::MemoryGuard;
use nodectl_base::fair_queue::{FairQueue, Limits};
use nodectl_build::cache::{Cache, LazyCache};
use nodectl_build::executor::{Failure, Result};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

/// Few, since each build may use all cores and half of the memory.
const BUILDS: Limits = Limits { per_tenant: 2, total: 6, reserve: 0 };

/// The task executor of one node.
pub struct Runner {
    containers: containers::Host,
    images: nodectl_images::Store,
    directory: PathBuf,
    cache: Arc<LazyCache>,
    builds: FairQueue,
    memory_guard: MemoryGuard,
    sessions: Mutex<BTreeMap<String, Weak<Session>>>,
}

impl Runner {
    pub fn new(containers: containers::Host, images: nodectl_images::Store, data_dir: &Path) -> Self {
        Self {
            containers,
            images,
            directory: data_dir.join("tasks"),
            cache: Arc::new(LazyCache::in_data_dir(data_dir)),
            builds: FairQueue::new(BUILDS),
            memory_guard: MemoryGuard::default(),
            sessions: Mutex::default(),
        }
    }

    /// Shares the build cache with the node, which shrinks it when it needs space.
    pub fn with_cache(self, cache: Arc<LazyCache>) -> Self {
        Self { cache, ..self }
    }

    /// Marks a task as running here until the session is dropped.
    pub fn register(&self, id: &str, session: Session) -> Result<Arc<Session>> {
        let session = Arc::new(session);
        self.sessions().retain(|_, session| session.strong_count() > 0);
        self.sessions().insert(id.to_owned(), Arc::downgrade(&session));
        std::fs::create_dir_all(self.log_path(""))?;
        session.log_to(Some(std::fs::File::create_new(self.log_path(id))?));
        Ok(session)
    }

    /// Gives the node's reserve to a command with volumes, because an owner frees a full disk with one. Call before
    /// its log is created.
    pub fn make_room_for_command(&self, volume_count: usize) {
        if volume_count > 0 {
            crate::disk::reserve::release_if_full(self.containers.volumes().data_dir());
        }
    }

    pub fn session(&self, id: &str) -> Option<Arc<Session>> {
        self.sessions().get(id)?.upgrade()
    }

    pub fn log_path(&self, id: &str) -> PathBuf {
        self.directory.join("logs").join(id)
    }

    /// Deletes the logs of tasks that are neither running nor recorded.
    pub fn prune_logs(&self, is_recorded: impl Fn(&str) -> bool) {
        for log in std::fs::read_dir(self.log_path("")).into_iter().flatten().flatten() {
            if log.file_name().to_str().is_some_and(|id| self.session(id).is_none() && !is_recorded(id)) {
                let _ = std::fs::remove_file(log.path());
            }
        }
    }

    /// Empties a namespace of the build cache and returns the bytes freed.
    pub async fn prune_cache(&self, namespace: String) -> Result<u64> {
        let cache = self.cache().await?;
        blocking(move || Ok(cache.evict_from(&namespace, 0))).await
    }

    async fn cache(&self) -> Result<Arc<Cache>> {
        let cache = self.cache.clone();
        blocking(move || Ok(cache.open()?)).await
    }

    fn sessions(&self) -> MutexGuard<'_, BTreeMap<String, Weak<Session>>> {
        self.sessions.lock().expect("no panic while it is held")
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    nodectl_base::background::blocking(work, Failure).await
}
