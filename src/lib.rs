//! nodectl: run web applications on your own machines.
//!
//! One crate, one binary. Each room below has one purpose; imports go one way, and
//! `tests/tidy.rs` holds them to the table in ARCHITECTURE.md. In reading order:

mod acme; // obtains and renews certificates
pub mod agent; // makes this host match its assignments
pub mod api; // the gRPC server
pub mod backup; // state and keys in one sealed file
pub mod build; // source -> image: static sites
pub mod cli; // one file for each verb; talks only gRPC
pub mod clock; // where time, randomness and fresh ids enter
pub mod controller; // leader-only loops: watch, plan, propose
pub mod devcluster; // several nodes on one machine, with fault injection
pub mod discovery; // names inside containers: DNS
pub mod git; // deploys by git push
pub mod images; // content-addressed blobs, import, unpacking
pub mod mesh; // connections between members: dialled by identity, accepted with it
pub mod model; // values and pure rules: ClusterState::apply, projections, the manifest
pub mod node; // the composition root
pub mod pki; // who is who on the wire: authority, identities, tokens, TLS
pub mod proto; // the generated wire types, and their mapping to the model
pub mod proxy; // the process that faces the internet
pub mod raft; // makes the model durable and replicated
mod registry; // pure: URLs, records and retention of the cluster's OCI registry
pub mod runtime; // containers on this host: shims, networks, logs, exec
pub mod scheduler; // pure: what should run where, and why not
pub mod task; // runs one-off commands and builds
pub mod telemetry; // what the node says of itself
pub mod upgrade; // replaces a running node's binary
pub mod vault; // secrets: sealed at rest, and to the node that is to have them

#[doc(hidden)]
pub use devcluster as stage;

#[cfg(test)]
#[path = "../tests/support/skipped.rs"]
mod skipped;
