//! Ends the largest command when the host is about to run out of memory.
//!
//! The kernel's OOM killer would choose the same one, but only once it has nothing left to evict. Until then it
//! drops and rereads the code of every program, which can stall the node, the proxy and the apps for a minute.

use super::memory::{choose_victim, is_exhausted};
use nodectl_runtime::Container;
use nodectl_runtime::cgroup::memory::available_with_swap_bytes;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// Short, so that the loop's own code is among the last that the kernel evicts.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The containers of the running commands, by key.
#[derive(Default)]
pub(super) struct MemoryGuard(Mutex<BTreeMap<String, Container>>);

impl MemoryGuard {
    pub fn register<'a>(&'a self, container: &'a Container) -> Registration<'a> {
        self.containers().insert(container.key().to_owned(), container.clone());
        Registration { guard: self, container }
    }

    fn victim(&self) -> Option<String> {
        choose_victim(self.containers().iter().map(|(key, it)| (key, it.stats().memory_bytes))).cloned()
    }

    fn containers(&self) -> MutexGuard<'_, BTreeMap<String, Container>> {
        self.0.lock().expect("no panic while it is locked")
    }
}

/// Keep this until the container is dead, or the next largest command is chosen before the memory is freed.
pub(super) struct Registration<'a> {
    guard: &'a MemoryGuard,
    container: &'a Container,
}

impl Registration<'_> {
    /// Returns once this command must be killed.
    pub async fn chosen(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let available = [available_with_swap_bytes(), self.container.shared_headroom_bytes()];
            if available.into_iter().flatten().any(is_exhausted)
                && self.guard.victim().is_some_and(|victim| victim == self.container.key())
            {
                return;
            }
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.guard.containers().remove(self.container.key());
    }
}
