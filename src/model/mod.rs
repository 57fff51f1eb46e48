//! Values and pure rules. No clock, no randomness, no IO, no generated types.
//! Start with `state.rs` (what the cluster knows), then `command.rs` (what may change it)
//! and `apply.rs` (how).

pub mod app;
mod apply;
pub mod calls;
mod changes;
pub mod cluster;
pub mod command;
pub mod common;
pub mod config;
mod configs;
mod deploy;
pub mod describe;
pub mod edge;
pub mod event;
pub(crate) mod features;
mod holders;
pub mod ids;
pub(crate) mod ingress;
pub mod instance;
pub mod internal;
pub mod manifest;
pub mod members;
pub mod near;
pub mod node;
pub mod placement;
pub mod planted;
pub mod project;
pub mod quantity;
pub mod resources;
pub mod routes;
mod routing; // routes to ordered rules
pub mod secret;
mod secrets;
pub mod settings;
pub mod shared;
mod stages;
pub mod state;
pub mod target;
pub(crate) mod task; // one-off commands and builds
pub mod time;
mod traffic;
pub mod trial;
pub mod volume;
mod volumes;

pub use configs::{Configured, Missing};
pub use state::ClusterState;
