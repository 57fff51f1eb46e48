//! The leader's view of the nodes.

mod heartbeats;

pub use heartbeats::{Heartbeat, Heartbeats};
