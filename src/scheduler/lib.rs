//! The scheduler: pure placement and rollout decisions over one snapshot of the state. No clock, no
//! IO, no async; integers and ordered maps only, so that equal input gives equal output on every
//! machine. The scheduler is stateless: every plan derives each rollout from the cluster state.
//!
//! ```text
//!            rollout/goal.rs       the app's desired state, and each instance's status against it
//!               |
//! plan/mod.rs --> rollout/mod.rs   per process: which to stop, how many to start, in which slots
//!    |          |                  (which must wait for a successor's place: rollout/succession.rs)
//!    |       placement/pool.rs       node choice by capacity and zone (rejections: placement/filter.rs)
//!    |
//!    +-----> rollout/stage.rs      when a deployment advances or ends (outcome: rollout/verdict.rs)
//! ```
//!
//! `preemption/mod.rs` makes room for the instances that remain unplaced.
//! `work_queue.rs` tracks the apps that need replanning; `explain/mod.rs` implements `why`. Start with
//! [`plan`].

mod context;
pub mod explain;
mod extent;
pub mod handover;
pub mod impact;
pub mod jobs;
mod placement;
mod plan;
mod preemption;
pub mod rebalance;
mod rollout;
pub mod simulate;
pub mod split;
pub mod standby;
pub mod task;
pub mod testing;
#[cfg(test)]
mod tests;
pub mod volume_drain;
pub mod volume_move;
mod work_queue;

pub use extent::wanted;
pub use placement::refusal::{Kind, Reason, Refusal, Remedy, Shortage};
pub use placement::unplaced::Unplaced;
pub use plan::{MAX_CHANGES, Plan, plan};
pub use rollout::verdict::{describe_crashes, on_node, quote_log};
pub use rollout::watch::{awaits_volume_search, crash_loop_revert, may_have_migrated, needs_evidence};
pub use work_queue::WorkQueue;
