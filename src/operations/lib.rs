//! The decisions of operations: work of several steps that the leader advances.
//!
//! ```text
//! start::admit ─► stored record ─► Driver::next_request ─► Request ─► the leader or the simulator
//!                                  Driver::handle ◄─────── Outcome ◄──────────┘
//! ```
//! Each kind has a module with its steps, their undo, and its `next` function. `kinds.rs` lists them, and `replay.rs`
//! explains how a step uses the result of an effect. `model::operation` has the record and the holds, which `apply`
//! needs.

#![forbid(unsafe_code)]

mod attempt;
pub mod backups;
mod data_rollback;
pub mod database;
mod driver;
pub mod effect;
mod error;
mod kinds;
pub mod node_leave;
mod node_mode;
mod node_restart;
pub mod pacer;
pub mod project_data;
pub mod project_rollout;
mod replay;
pub mod standby;
pub mod start;
#[cfg(test)]
mod tests;
pub mod transitions;
pub mod volume_move;

pub use driver::{Driver, Leader, Next};
pub use effect::{Effect, Outcome, Reply, Request};
pub use error::Error;
