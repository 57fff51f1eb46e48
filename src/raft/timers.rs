//! Stops openraft's timer while the cluster is healthy. It fires five times a heartbeat, only to find that
//! nothing is due.
//!
//! A leader needs nothing from it but heartbeats, which are sent from here. A follower needs it only for an
//! election, which cannot be due within two election timeouts of an append.

use super::handle::{Handle, Inner};
use nodectl_base::rest;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Weak;
use std::time::Duration;

/// Runs as long as Raft does.
pub(super) async fn keep(weak: Weak<Inner>, heartbeat_interval: Duration) {
    let mut is_ticking = true;
    loop {
        rest::poll(heartbeat_interval).await;
        let Some(store) = weak.upgrade().map(Handle::of) else { return };
        let engine = store.engine();

        let is_leader = engine.metrics().borrow_watched().state == ServerState::Leader;
        // Other nodes are watched by timers.
        if !is_leader || store.shared_view().state.nodes.len() != 1 {
            rest::postpone();
        }

        let is_following = store.other_leader().is_some() && store.inner.contact.is_recent();
        let needs_ticks = !is_leader && !is_following;
        if std::mem::replace(&mut is_ticking, needs_ticks) != needs_ticks {
            engine.runtime_config().tick(needs_ticks);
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
