//! The local development cluster behind `nodectl dev --nodes` and `nodectl chaos`. Each node is
//! this binary, run normally on a machine simulated with namespaces. This module only starts nodes
//! and injects faults.
//!
//! ```text
//!  run          the story of a start and a stop (parent, in a network namespace of its own)
//!   machines    which there are: enrolled, started, found ready; what is done to them
//!   machine     one: its processes seen from outside, its cable, its cuts
//!   inner       the same seen from inside: process 1, which starts the node and starts it again
//!   chaos       names to machines, cuts between them (pure); control: its gRPC service
//!   forward     people's connections to any proxy that lives
//!   ask         what the parent asks a node
//! ```
//!
//! Nothing is made in the caller's namespaces but the listener: when the parent dies, however it
//! dies, the kernel ends the machines and takes their network away.

mod api_socket;
mod ask;
mod chaos;
mod control;
mod forward;
mod inner;
mod machine;
mod machines;
mod run;

pub use inner::{inside_main, outside_main};
pub use run::{Options, Up, main};

/// The hidden verbs.
pub const OUTSIDE: &str = "stage-machine";
pub const INSIDE: &str = "stage-init";
/// In the data folder: where `chaos` asks.
pub const SOCKET: &str = "chaos.sock";

/// Tells a node where the stage takes people in for it: its own proxy's port is the machine's.
pub const PEOPLE_PORT: &str = "NODECTL_PEOPLE_PORT";
/// The same for HTTPS; unset if HTTPS is off.
pub const PUBLIC_HTTPS_PORT: &str = "NODECTL_DEV_HTTPS_PORT";
/// Tells a node the directory of the local CA that all nodes of a stage share.
pub const LOCAL_CA_DIR: &str = "NODECTL_DEV_CA_DIR";

/// The API's socket of a node in the data folder of a stage.
pub fn node_dir(data_dir: &std::path::Path, name: &str) -> std::path::PathBuf {
    data_dir.join("nodes").join(name)
}
