//! The leader's writes to the DNS provider, and its messages to the webhook for load balancers.
//!
//! ```text
//! state ─► addresses.rs  (A, AAAA) ─┐               ┌─ rfc2136.rs
//! acme ──► challenges.rs (TXT) ─────┴─► client.rs ──┼─ cloudflare.rs
//! state ─► notify.rs ───────────────────────────────┴─ webhook.rs
//! ```
//! `hidden.rs` finds the hosts that the wildcard does not reach, and adds them to the names.
//!
//! Each write is recorded in the replicated state before it is sent (`model::dns::records`). A deposed leader
//! cannot record one, and its successor knows everything that may be in the zone.

mod addresses;
pub(crate) mod challenges;
mod client;
mod cloudflare;
mod departure;
mod hidden;
mod http;
mod notify;
mod rfc2136;
mod webhook;

pub use client::{Client, Credentials, Error};
pub use departure::announce_stop;
pub use notify::check as check_notify;

use crate::store::StoreError;
use crate::vault::Vault;
use nodectl_model::backoff::Backoff;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_raft::Handle;
use std::time::Duration;

/// A small part of the five seconds in which DNS should follow a failed node.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const AFTER_FAILURE: Backoff = Backoff::from_secs(1, 30);
/// Bounds a nonsensical `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// Keeps the provider and the webhook current during one term. Never returns.
pub(crate) async fn run(raft: Handle, vault: Vault) {
    tokio::join!(
        Box::pin(addresses::run(&raft, &vault)),
        Box::pin(challenges::remove_obsolete(&raft, &vault)),
        Box::pin(notify::run(&raft, &vault)),
    );
}

/// Fails on a server that is no longer the leader.
async fn write(raft: &Handle, changes: Vec<SettingChange>) -> Result<(), StoreError> {
    let proposed = raft.propose_as_leader("dns", Action::ChangeSettings(changes)).await;
    proposed.map(drop).map_err(|error| StoreError::Failed(error.to_string()))
}
