//! The input of a node's start, and its report once it is up.

use crate::network::ingress::DevHttps;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Node startup options.
#[derive(Clone, Debug)]
pub struct Options {
    pub data_dir: PathBuf,
    pub part: Part,
    /// SIGTERM stops only the node process; its workloads keep running and the next start adopts them.
    /// Intended for service managers, which send SIGTERM to restart or upgrade the node.
    pub leave_running: bool,
    /// The port that clients use to reach the proxy, if it is forwarded from another port. Used in the
    /// addresses shown to users.
    pub people_port: Option<u16>,
    /// `None` outside `nodectl dev`.
    pub dev_https: Option<DevHttps>,
}

/// Whether the node is standalone or a cluster member.
#[derive(Clone, Debug)]
pub enum Part {
    /// A single-node cluster with no cluster network.
    Alone {
        /// The proxy's listen address.
        http: SocketAddr,
    },
    /// A cluster member, configured by its enrolment.
    Member,
}

/// Details of a started node, passed to `on_up`.
#[derive(Clone, Debug)]
pub struct Up {
    pub socket: PathBuf,
    pub http: SocketAddr,
    /// `None` if HTTPS is off.
    pub https_port: Option<u16>,
    /// `None` for a standalone node.
    pub standing: Option<Standing>,
    /// Warnings for the operator, as sentences.
    pub warnings: Vec<String>,
}

/// A node's identity and role in its cluster.
#[derive(Clone, Debug)]
pub struct Standing {
    pub name: String,
    pub zone: String,
    pub advertise: SocketAddr,
    /// `voter 2 of 3`, `server`, `worker`.
    pub role: String,
    /// This is the only node in the cluster.
    pub is_first: bool,
}
