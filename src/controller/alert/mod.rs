//! Evaluates and delivers alerts on the leader.
//!
//! ```text
//! state ─► rules ─► lifecycle ─► records (in the state) ─► outbox ─► send (one task per receiver)
//!                       ▲                                    │ ▲            │
//!                       └──────── accepted deliveries ───────┘ └── result ──┘
//! ```
//! An alert is committed before it is sent, and a delivery is committed after the receiver accepts
//! it. A new leader therefore sends everything that is unconfirmed, at worst a second time. Only
//! timers and retry counters are in memory. `rules`, `lifecycle`, `outbox` and `message` are pure,
//! as are `chat`, the table of chat services, and `deploys`, which adds the notices of deployments.

mod chat;
mod deploys;
pub mod destination;
mod down_apps;
mod lifecycle;
mod message;
mod outbox;
mod quorum;
pub mod receiver;
pub mod records;
pub(crate) mod rules;
mod send;
#[cfg(test)]
mod tests;

pub use down_apps::describe_down_apps;
pub(crate) use quorum::watch as watch_quorum;
pub use rules::{DATABASE_DOWN, DATABASE_LOCKED, DATABASE_MEMORY, fix, rule_names};
pub(crate) use send::readable;
pub use send::{BLOCKED, is_blocked, send_test};

use crate::services;
use crate::usage::History;
use crate::vault::Vault;
use lifecycle::Tracker;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::services::Service;
use nodectl_model::time::Timestamp;
use nodectl_raft::Handle;
use outbox::Outbox;
use records::Records;
use rules::{Certificates, Inputs, Observation};
use send::Sender;
use std::time::Duration;

const TICK: Duration = Duration::from_secs(1);
/// With an unchanged state, only time and request counts can change the result of the rules.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Each evaluation visits every app, so a large cluster is evaluated less often.
const INTERVAL_PER_APP: Duration = Duration::from_millis(1);
/// Enough for the alerts of about 10,000 apps.
const COMMANDS_PER_TICK_MAX: usize = 20;
const AUTHOR: &str = "alerts";

/// Handles alerts during `term`. Never returns; dropping it cancels the deliveries in progress.
pub(crate) async fn run(raft: Handle, vault: Vault, usage: History, term: u64) {
    let mut leader = Leader { term, since: raft.now(), ..Leader::default() };
    loop {
        clock::tick(TICK).await;
        for (name, used, error) in leader.sender.collect(&mut leader.outbox, raft.now()).await {
            services::report(&raft, &used, Service::Receiver(name), error).await;
        }
        leader.record_transitions(&raft, &usage).await;
        leader.start_deliveries(&raft, &vault).await;
    }
}

/// The current term, if this server leads.
fn active_term(raft: &Handle) -> Option<u64> {
    let leadership = *raft.leadership().borrow();
    leadership.is_leader.then_some(leadership.term)
}

/// The in-memory state of one term.
#[derive(Default)]
struct Leader {
    term: u64,
    since: Timestamp,
    records: Records,
    certificates: Certificates,
    tracker: Tracker,
    outbox: Outbox,
    sender: Sender,
    observed: Vec<Observation>,
    /// The log index and the time of the last evaluation.
    evaluated: (u64, Timestamp),
}

impl Leader {
    async fn record_transitions(&mut self, raft: &Handle, usage: &History) {
        let (state, now) = self.refresh(raft);
        let busy_interval = INTERVAL_PER_APP.saturating_mul(state.apps.len() as u32).min(IDLE_INTERVAL);
        let interval = if state.index == self.evaluated.0 { IDLE_INTERVAL } else { busy_interval };
        if now.since(self.evaluated.1) >= interval {
            self.certificates.refresh(&state);
            self.observed = rules::evaluate(&Inputs {
                state: &state,
                time_since_oom_kill: &|instance| usage.time_since_oom_kill(instance),
                command_reading: &|process| usage.command_reading(&state, process),
                records: &self.records,
                certificates: &self.certificates,
                requests: &|app| usage.recent_requests(app),
                findings: usage.findings(),
                led_for: now.since(self.since),
                now,
            });
            self.evaluated = (state.index, now);

            if let Some(action) = deploys::plan(&state, &self.records, now) {
                if let Err(error) = raft.propose_as_leader(AUTHOR, action).await {
                    tracing::debug!(%error, "could not record the notices of deployments");
                }
                self.refresh(raft);
            }
        }

        for _ in 0..COMMANDS_PER_TICK_MAX {
            let accepted = self.outbox.unrecorded(&self.records);
            let Some(action) = self.tracker.plan(&self.records, &self.observed, accepted, now) else { break };
            if let Err(error) = raft.propose_as_leader(AUTHOR, action).await {
                return tracing::debug!(%error, "could not record alerts");
            }
            if !self.tracker.has_backlog {
                break;
            }
            self.refresh(raft);
        }
    }

    async fn start_deliveries(&mut self, raft: &Handle, vault: &Vault) {
        let (state, now) = self.refresh(raft);
        if state.is_rehearsal() {
            return;
        }
        let notifications = self.outbox.plan(&self.records, now);
        // A deposed leader must send neither outdated alerts nor heartbeats.
        if notifications.is_empty() || raft.read().await.is_err() || active_term(raft) != Some(self.term) {
            return;
        }
        for notification in notifications {
            self.outbox.begin(&notification);
            self.sender.start(&state, vault, notification);
        }
    }

    fn refresh(&mut self, raft: &Handle) -> (ClusterState, Timestamp) {
        let state = raft.view().state;
        self.records.refresh(&state);
        let now = raft.now().max(state.now);
        (state, now)
    }
}
