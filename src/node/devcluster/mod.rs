//! The local development cluster behind `nodectl dev --nodes` and `nodectl cluster chaos`. Each node is
//! this binary, run normally on a machine simulated with namespaces. This module only starts nodes
//! and injects faults.
//!
//! ```text
//!  run          startup and shutdown (the parent, in its own network namespace)
//!   machines    all machines: enrollment, startup, readiness and fault injection
//!   machine     one machine from outside: its processes, network link and cuts
//!   inner       one machine from inside: PID 1, which starts and restarts the node
//!   chaos       resolves names to machines and partitions (pure); control: its gRPC service
//!   forward     forwards client connections to any live proxy
//!   trial       replaces the namespaces in trial mode
//!   ask         the parent's requests to nodes
//! ```
//!
//! Only the listener is created in the caller's namespaces. When the parent exits for any reason, the kernel
//! kills the machines and removes their network.

mod api_socket;
mod chaos;
mod client;
mod control;
mod forward;
mod inner;
mod machine;
mod machines;
mod run;
mod trial;

pub use inner::{inside_main, outside_main};
pub use run::{Options, Up, main};

/// The hidden subcommands.
pub const OUTSIDE: &str = "stage-machine";
pub const INSIDE: &str = "stage-init";
/// The socket in the data directory that `chaos` connects to.
pub const SOCKET: &str = "chaos.sock";

/// Tells a node the HTTP port that clients use on the host. Its proxy's port is internal to the machine.
pub const PEOPLE_PORT: &str = "NODECTL_PEOPLE_PORT";
/// The same for HTTPS; unset if HTTPS is off.
pub const PUBLIC_HTTPS_PORT: &str = "NODECTL_DEV_HTTPS_PORT";
/// Tells a node the directory of the local CA that all nodes share.
pub const LOCAL_CA_DIR: &str = "NODECTL_DEV_CA_DIR";

/// Tells a node the directory of `--no-isolation`; empty without that flag.
const HOST_DIRECTORY: &str = "NODECTL_DEV_HOST_DIRECTORY";

/// The directory of `--no-isolation`, if this process is a node of `dev --nodes`. A user's own `init` or `join`
/// has another parent.
pub fn inherited_host_directory() -> Option<String> {
    let directory = std::env::var(HOST_DIRECTORY).ok().filter(|directory| !directory.is_empty())?;
    let parent = std::fs::read(format!("/proc/{}/cmdline", std::os::unix::process::parent_id())).ok()?;
    (parent.split(|byte| *byte == 0).nth(1) == Some(INSIDE.as_bytes())).then_some(directory)
}

/// A node's data directory within the cluster's data directory.
pub fn node_dir(data_dir: &std::path::Path, name: &str) -> std::path::PathBuf {
    data_dir.join("nodes").join(name)
}
