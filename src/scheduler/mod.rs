//! The scheduler: pure placement and rollout decisions over one snapshot of the state. No clock, no
//! IO, no async; integers and ordered maps only, so that equal input gives equal output on every
//! machine. Nothing here remembers anything: each rollout is derived from the state anew, every
//! time.
//!
//! ```text
//!            rollout/goal.rs       what the app wants now, and how each instance stands to that
//!               |
//! plan/mod.rs --> rollout/mod.rs   per process: which to stop, how many to start, in which slots
//!    |          |
//!    |       placement/pool.rs       which node: free room, zones in balance (placement/filter.rs says why not)
//!    |
//!    +-----> rollout/stage.rs      whether a deployment's next stage is due, or its end (rollout/verdict.rs says how)
//! ```
//!
//! `work_queue.rs` keeps what has to be planned again; `explain/mod.rs` answers `why`.
//! Start with [`plan`].

mod context;
pub mod explain;
mod extent;
pub mod impact;
pub(crate) mod jobs;
mod placement;
mod plan;
pub(crate) mod rebalance;
mod rollout;
pub mod simulate;
pub(crate) mod task;
#[cfg(test)]
pub(crate) mod tests;
mod work_queue;

pub use extent::wanted;
pub use placement::refusal::{Kind, Reason, Refusal, Remedy, Shortage};
pub use placement::unplaced::Unplaced;
pub use plan::{MAX_CHANGES, Plan, plan};
pub use work_queue::WorkQueue;

#[doc(hidden)]
pub use self::WorkQueue as Agenda;
