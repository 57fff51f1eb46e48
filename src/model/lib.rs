//! Values and pure rules. No clock, no randomness, no IO, no generated types.
//! Start with `state.rs` (what the cluster knows), then `command.rs` (what may change it)
//! and `apply/mod.rs` (how).

#[doc(hidden)]
pub mod address;
pub mod app;
mod apply;
#[doc(hidden)]
pub mod audit;
#[doc(hidden)]
pub mod backoff;
#[doc(hidden)]
pub mod backup;
pub mod cluster;
pub mod command;
#[doc(hidden)]
pub mod database;
#[doc(hidden)]
pub mod dependencies;
#[doc(hidden)]
pub mod dns;
pub mod edge;
pub mod event;
#[doc(hidden)]
pub mod forge;
pub mod idempotency;
pub mod ids;
#[doc(hidden)]
pub mod ingress;
pub mod instance;
pub mod internal;
pub mod manifest;
#[doc(hidden)]
pub mod operation;
#[doc(hidden)]
pub mod outside;
pub mod planted;
pub mod project;
#[doc(hidden)]
pub mod reason;
pub mod resources;
pub mod routes;
#[doc(hidden)]
pub mod sign_in;
#[doc(hidden)]
pub mod stack;
pub mod state;
pub mod syntax;
#[doc(hidden)]
pub mod task; // one-off commands and builds
#[doc(hidden)]
pub mod tenant;
pub mod time;

pub use apply::configs::{Configured, Missing};
#[doc(hidden)]
pub use apply::{configs::SETS_MAX, secrets::TENANT_BYTES_MAX};
pub use state::ClusterState;

// Paths of version 0.1.
#[doc(hidden)]
pub use app::canary as trial;
#[doc(hidden)]
pub use app::config;
#[doc(hidden)]
pub use app::describe;
#[doc(hidden)]
pub use app::placement;
#[doc(hidden)]
pub use app::secret;
#[doc(hidden)]
pub use app::volume;
#[doc(hidden)]
pub use cluster::members;
#[doc(hidden)]
pub use cluster::node;
#[doc(hidden)]
pub use idempotency as calls;
#[doc(hidden)]
pub use project::common;
#[doc(hidden)]
pub use project::shared;
#[doc(hidden)]
pub use syntax::quantity;
#[doc(hidden)]
pub use syntax::suggest as near;
#[doc(hidden)]
pub use syntax::target;
