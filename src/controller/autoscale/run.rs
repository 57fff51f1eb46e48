//! The leader's loop that steps the autoscaler and commits its decisions.

use super::{Autoscaler, Measurements};
use crate::usage::{History, INTERVAL};
use nodectl_base::clock;
use nodectl_base::telemetry::Health;
use nodectl_model::command::Action;
use nodectl_model::ids::ProcessKey;
use nodectl_raft::Handle;
use std::time::Duration;
use tokio::time::Instant;

/// The author of the autoscaler's commands.
pub const AUTHOR: &str = "autoscaler";
/// A longer pause between two steps is a gap in the metrics.
const STEP_GAP_MAX: Duration = Duration::from_secs(4);

pub(crate) async fn run(raft: Handle, history: History) {
    let (started, mut last_step) = (Instant::now(), Duration::ZERO);
    let mut autoscaler = Autoscaler::default();
    let mut health = Health::new("committing the autoscaler's decisions");
    loop {
        clock::tick(INTERVAL).await;
        let (state, now) = (raft.view().state, started.elapsed());
        if now - std::mem::replace(&mut last_step, now) > STEP_GAP_MAX {
            tracing::info!("the autoscaler was interrupted, and measures the load again");
            autoscaler = Autoscaler::default();
        }

        let decisions = {
            let load = |key: &ProcessKey| history.load(&state, key);
            let can_wake = history.silent_nodes(&state).is_empty();
            autoscaler.step(&state, &Measurements { load: &load, can_wake, now })
        };
        if !decisions.is_empty() {
            health.record(raft.propose_as_leader(AUTHOR, Action::Autoscale(decisions)).await);
        }
    }
}
