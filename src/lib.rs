//! nodectl: run web applications on your own machines.
//!
//! The code is in the crates under `src/`, which ARCHITECTURE.md describes. This library gives
//! their public modules stable paths.

pub use nodectl_base::clock; // the source of time, randomness and new ids
pub use nodectl_base::telemetry; // logging and metric primitives
pub use nodectl_cli as cli; // the command-line client
pub use nodectl_model as model; // pure: ClusterState::apply, projections, the manifest
pub use nodectl_pki as pki; // the cluster CA, identities, tokens and TLS settings
pub use nodectl_pki::mesh; // authenticated connections between members
pub use nodectl_proto as proto; // the generated wire types, and their mapping to the model
pub use nodectl_proto::backup; // state and keys in one encrypted file
pub use nodectl_scheduler as scheduler; // pure: placement, rollouts and explanations

#[cfg(target_os = "linux")]
pub use linux::*;

/// The node's crates. On other systems the library is only the client.
#[cfg(target_os = "linux")]
mod linux {
    pub use nodectl_agent as agent; // makes this host match its assignments
    pub use nodectl_agent::task; // runs one-off commands and builds
    pub use nodectl_api as api; // the gRPC server and the HTTP endpoints on its port
    pub use nodectl_api::git; // deploys by git push
    pub use nodectl_build as build; // builds images from Dockerfiles, buildpacks and static sites
    pub use nodectl_controller as controller; // leader-only loops: watch, plan, propose
    pub use nodectl_controller::usage; // recent CPU, memory and request metrics
    pub use nodectl_controller::vault; // encrypts secrets at rest and for delivery to nodes
    pub use nodectl_images as images; // content-addressed blobs, import, unpacking
    pub use nodectl_node as node; // start-up and shutdown order
    pub use nodectl_node::devcluster; // several nodes on one machine, with fault injection
    pub use nodectl_node::upgrade; // replaces a running node's binary
    pub use nodectl_proxy as proxy; // the process that faces the internet
    pub use nodectl_proxy::discovery; // DNS for containers
    pub use nodectl_raft as raft; // makes the model durable and replicated
    pub use nodectl_runtime as runtime; // containers on this host: shims, networks, logs, exec

    pub use nodectl_node::devcluster as stage;
}
