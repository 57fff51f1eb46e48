//! Sends a leader's heartbeats on the node's shared tick, which slows down on a lone, idle server. openraft's own
//! timer would keep waking that server.

use super::handle::{Handle, Inner};
use nodectl_base::rest;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Weak;
use std::time::Duration;

/// Runs as long as Raft does.
pub(super) async fn send(weak: Weak<Inner>, heartbeat_interval: Duration) {
    loop {
        rest::poll(heartbeat_interval).await;
        let Some(store) = weak.upgrade().map(Handle::of) else { return };
        let engine = store.engine();

        let is_leader = engine.metrics().borrow_watched().state == ServerState::Leader;
        // Other nodes are watched by timers.
        if !is_leader || store.shared_view().state.nodes.len() != 1 {
            rest::postpone();
        }

        #[cfg(test)]
        if store.inner.is_silenced.load(std::sync::atomic::Ordering::Relaxed) {
            continue;
        }
        if is_leader && engine.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}
