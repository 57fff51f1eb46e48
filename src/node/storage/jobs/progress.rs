//! The latest progress of the jobs that this node is running, by repository.

use nodectl_backup::Progress;
use nodectl_model::resources::Bytes;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

static LATEST: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Publishes a job's progress until it is dropped.
pub(super) struct Publisher {
    repositories: Vec<String>,
}

impl Publisher {
    pub fn new(repositories: Vec<String>) -> Self {
        Self { repositories }
    }

    pub fn publish(&self, text: &str) {
        latest().extend(self.repositories.iter().map(|path| (path.clone(), text.to_owned())));
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        latest().retain(|path, _| !self.repositories.contains(path));
    }
}

/// Empty unless a job on one of the repositories has reported something.
pub(super) fn read(repositories: &[String]) -> String {
    repositories.iter().find_map(|path| latest().get(path).cloned()).unwrap_or_default()
}

pub(super) fn describe(progress: &Progress) -> String {
    let Progress { uploaded_bytes, downloaded_bytes, restored_bytes, snapshot_bytes, delay } = progress;
    let done = match snapshot_bytes {
        0 => format!("{} uploaded, {} read", Bytes(*uploaded_bytes), Bytes(*downloaded_bytes)),
        total => format!("{} of {} restored", Bytes(*restored_bytes), Bytes(*total)),
    };
    match delay {
        Some(cause) => format!("{done}; retrying a request to the store: {cause}"),
        None => done,
    }
}

fn latest() -> MutexGuard<'static, BTreeMap<String, String>> {
    LATEST.lock().expect("no panic while it is held")
}
