//! The scheduler: pure placement and rollout decisions over one snapshot of the state. No clock, no
//! IO, no async; integers and ordered maps only, so that equal input gives equal output on every
//! machine. Nothing here remembers anything: each rollout is derived from the state anew, every
//! time.
//!
//! ```text
//!            goal.rs       what the app wants now, and how each instance stands to that
//!               |
//! plan.rs --> rollout.rs   per process: which to stop, how many to start, in which slots
//!    |          |
//!    |       pool.rs       which node: free room, zones in balance (filter.rs says why not)
//!    |
//!    +-----> stage.rs      whether a deployment's next stage is due, or its end (verdict.rs says how)
//! ```
//!
//! `agenda.rs` keeps what has to be planned again; `explain.rs` answers `why`.
//! Start with [`plan`].

mod agenda;
mod ask;
mod context;
pub mod explain;
mod extent;
mod filter;
mod goal;
pub mod impact;
mod placer;
mod plan;
mod pool;
mod process;
pub(crate) mod rebalance;
mod refusal;
mod rollout;
pub mod simulate;
mod spread;
mod stage;
mod starts;
pub(crate) mod task;
mod unplaced;
mod verdict;

#[cfg(test)]
mod properties;
#[cfg(test)]
mod properties_placement;
#[cfg(test)]
mod properties_shared;
#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod script;
#[cfg(test)]
mod script_stages;
#[cfg(test)]
pub(crate) mod world;

pub use agenda::WorkQueue;
pub use extent::wanted;
pub use plan::{MAX_CHANGES, Plan, plan};
pub use refusal::{Kind, Reason, Refusal, Remedy, Shortage};
pub use unplaced::Unplaced;

#[doc(hidden)]
pub use self::WorkQueue as Agenda;
