//! The leader's loops. They are level-triggered, so startup, failover and normal operation share one path.
//! `leader/mod.rs` lists and starts them all.
//!
//! This file has the main one, which watches the state, runs the scheduler and proposes its changes. All its
//! decisions are made by `scheduler`, including the cleanup of finished instances and removed apps.
//!
//! ```text
//!  store.changed() --+                                   +--> store.apply(term, changes)
//!  wake_at ----------+--> `step.rs`: plan what is dirty --+
//!  leadership -------+                                   +--> next wake_at
//! ```
//!
//! Start with [`run`]. Its decisions are in `step.rs`, which is public so that the simulator can drive the
//! same steps under virtual time.

mod acme;
pub mod addresses;
pub mod alert;
pub mod answers;
pub mod archive;
pub mod autoscale;
pub mod backups;
pub mod canary_analysis;
pub mod counts;
pub mod databases;
pub mod detector;
pub mod dns;
pub mod drills;
pub mod evidence;
pub mod fault;
pub mod gauges;
pub mod history;
pub mod jobs;
pub mod keys;
pub mod leader;
pub mod membership;
pub mod nodes;
pub mod operations;
pub mod outside;
pub mod ports;
mod rebalance;
pub mod replicas;
mod rewind;
pub mod services;
pub mod settings;
pub mod step;
pub mod store;
#[cfg(test)]
mod tests;
pub mod uptests;
pub mod usage;
pub mod vault;
pub mod volume_sizes;
mod waits;

pub use acme::{account_url as acme_account_url, admit as admit_on_demand_name};

use canary_analysis::Counts;
use nodectl_base::telemetry::figures;
use nodectl_model::ClusterState;
use nodectl_model::command::{Change, Touched};
use nodectl_model::time::Timestamp;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use step::{Controller, Next};
use tokio_util::sync::CancellationToken;

/// The failure of an effect that the API or the node supplies. Loops only log it and retry.
pub type EffectError = Box<dyn std::error::Error + Send + Sync>;

/// Whether this node is the leader, and the current term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub is_leader: bool,
}

/// The event that woke the loop.
#[derive(Clone, Debug)]
pub enum Wake {
    /// Commands were applied. Holds everything they touched since the last call.
    Changed(Touched),
    /// Leadership was gained or lost, or the term changed.
    Leadership,
}

/// The result of a proposal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The number of changes rejected because the state they depended on had changed.
    pub refused: u32,
}

/// The store is closing: the loop ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store is closed")]
pub struct Closed;

/// The proposal was not confirmed (no leader, no quorum, or a timeout). It may still be applied.
#[derive(Debug, thiserror::Error)]
#[error("could not propose changes")]
pub struct ProposeError(#[source] pub Box<dyn std::error::Error + Send + Sync>);

/// The replicated store, as far as the controller needs it: `nodectl_raft::Handle` and its
/// subscription in production, a value in tests.
pub trait Store: Send {
    /// The last applied state. Never older than the changes that `changed` has reported.
    fn state(&self) -> ClusterState;
    fn leadership(&self) -> Leadership;
    /// The wall clock, as a value.
    fn now(&self) -> Timestamp;
    /// Waits for the next change.
    ///
    /// # Errors
    /// The store is closing.
    ///
    /// # Cancel safety
    /// Must be cancel safe: the next call returns any change that a cancelled call did not.
    fn changed(&mut self) -> impl Future<Output = Result<Wake, Closed>> + Send;
    /// Proposes the changes in one command, and waits until it is applied here.
    ///
    /// # Errors
    /// The command was not confirmed as applied.
    fn apply(
        &self,
        term: u64,
        changes: Vec<Change>,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send;
}

/// How long a proposal may take: several elections. After that the loop replans.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until `shutdown` or until the store closes. Idle while another node is the leader. `counts` supplies
/// the request counters for canary analysis.
pub async fn run(mut store: impl Store, counts: Arc<dyn Counts>, shutdown: CancellationToken) {
    let mut controller = Controller::new(counts);
    let begun = tokio::time::Instant::now();
    loop {
        let now = store.now();
        let began = std::time::Instant::now();
        let next = controller.step(&store.state(), store.leadership(), now, begun.elapsed());
        if store.leadership().is_leader {
            figures::PLANS.took(began.elapsed());
        }

        let wait = match next {
            Next::Propose { term, changes } => {
                let count = changes.len() as u64;
                let proposed = tokio::time::timeout(PROPOSE_TIMEOUT, store.apply(term, changes));
                let outcome = tokio::select! {
                    () = shutdown.cancelled() => return,
                    outcome = proposed => outcome,
                };
                match outcome {
                    Ok(Ok(applied)) => {
                        let refused = u64::from(applied.refused);
                        figures::CHANGES.add(count.saturating_sub(refused));
                        figures::CHANGES_REFUSED.add(refused);
                        controller.applied(&applied, begun.elapsed());
                    }
                    Ok(Err(error)) => {
                        tracing::warn!(error = &error as &dyn std::error::Error, "replanning");
                        controller.failed();
                    }
                    Err(_) => {
                        tracing::warn!("timed out committing changes; replanning");
                        controller.failed();
                    }
                }

                controller.pause()
            }
            Next::WaitUntil(at) => at.map(|at| at.since(now)),
        };

        let woken = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            // Polled before the timer, so that the next plan includes all touched apps.
            woken = store.changed() => woken,
            () = sleep(wait) => continue,
        };
        match woken {
            Ok(Wake::Changed(touched)) => controller.touch(&store.state(), &touched, begun.elapsed()),
            Ok(Wake::Leadership) => {}
            Err(Closed) => return,
        }
    }
}

/// Sleeps forever if `wait` is `None`.
async fn sleep(wait: Option<Duration>) {
    match wait {
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
