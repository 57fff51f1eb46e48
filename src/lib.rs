//! nodectl: run web applications on your own machines.
//!
//! One crate, one binary. Each module has one purpose; imports go one way, and `tests/tidy.rs`
//! holds them to the table in ARCHITECTURE.md.

mod acme; // obtains and renews certificates
pub mod agent; // makes this host match its assignments
mod alert; // evaluates and delivers alerts
pub mod api; // the gRPC server and the HTTP endpoints on its port
mod background; // named background tasks with a failure policy
pub mod backup; // state and keys in one encrypted file
pub mod build; // builds images from Dockerfiles, buildpacks and static sites
pub mod cli; // the command-line client
pub mod clock; // the source of time, randomness and new ids
mod cluster; // a node's enrolment, certificates, recovery and state source
pub mod controller; // leader-only loops: watch, plan, propose
mod dashboard; // the web dashboard, a client of the API
pub mod devcluster; // several nodes on one machine, with fault injection
pub mod discovery; // DNS for containers
pub mod git; // deploys by git push
mod host; // this machine's adapters, health checks, metrics and loops
pub mod images; // content-addressed blobs, import, unpacking
pub mod mesh; // authenticated connections between members
pub mod model; // pure: ClusterState::apply, projections, the manifest
pub mod node; // start-up and shutdown order
pub mod pki; // the cluster CA, identities, tokens and TLS settings
pub mod proto; // the generated wire types, and their mapping to the model
pub mod proxy; // the process that faces the internet
pub mod raft; // makes the model durable and replicated
mod registry; // pure: URLs, records and retention of the cluster's OCI registry
pub mod runtime; // containers on this host: shims, networks, logs, exec
pub mod scheduler; // pure: placement, rollouts and explanations
pub mod task; // runs one-off commands and builds
pub mod telemetry; // logging and metric primitives
pub mod upgrade; // replaces a running node's binary
pub mod usage; // recent CPU, memory and request metrics
pub mod vault; // encrypts secrets at rest and for delivery to nodes

#[doc(hidden)]
pub use devcluster as stage;

#[cfg(test)]
#[path = "../tests/support/skipped.rs"]
mod skipped;
