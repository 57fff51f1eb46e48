//! Values and pure rules. No clock, no randomness, no IO, no generated types.
//! Start with `state.rs` (what the cluster knows), then `command.rs` (what may change it)
//! and `apply/mod.rs` (how).

pub mod address;
pub mod app;
mod apply;
pub mod audit;
pub mod backoff;
pub mod backup;
pub mod cluster;
pub mod command;
pub mod database;
pub mod dependencies;
pub mod dns;
pub mod edge;
pub mod event;
pub mod finding;
pub mod forge;
pub mod idempotency;
pub mod ids;
pub mod ingress;
pub mod instance;
pub mod internal;
pub mod inventory;
pub mod manifest;
pub mod operation;
pub mod outside;
pub mod planted;
pub mod project;
pub mod reason;
pub mod resources;
pub mod routes;
pub mod sign_in;
pub mod stack;
pub mod state;
pub mod syntax;
pub mod task; // one-off commands and builds
pub mod tenant;
pub mod time;
pub mod time_zones;

pub use apply::configs::SETS_MAX;
pub use apply::configs::{Configured, Missing};
pub use state::ClusterState;
