//! The process that faces the internet: the same binary, started as `nodectl proxy`, without
//! privileges, and with no keys but those for hops and HTTPS. It serves its last routing table whether or not a node
//! process is there.
//!
//! ```text
//!  node process (root)                         proxy process (its own user, no privileges)
//!  Supervisor ── control socket, frames ─────► control ──► worker per core: accept, route,
//!     │  keeps every listening socket,            │          balance, forward
//!     │  so none is lost when a side dies         └──────── gates, statistics
//!     └─ control/spawn.rs: start or adopt                 │  ▲
//!                                                 ▼  │ hops: HTTP/2 over mTLS
//!                                          the proxies of other nodes
//! ```
//! Read `control/supervisor.rs` for the node's side, `process.rs` for the proxy's, then `worker.rs`,
//! `http/forward.rs` and `upstream/exchange.rs` for a request's way, `hop/` for the way to another node. What a
//! rule matches is in `model::routes`; where tables come from is not known here. `edge/` and `tls/`
//! handle a public connection before its first request.

mod access;
mod by_release;
mod confine;
mod control;
mod edge;
mod hop;
pub mod http;
mod inside;
mod process;
mod routing;
mod stats;
mod stream;
mod table;
mod tick;
mod tls;
mod upstream;
mod worker;

pub use by_release::ReleaseStats;
pub use control::sockets::{INSIDE_PORT, Inside, NAMES_PORT};
pub use control::supervisor::{Event, GateClosed, Supervisor};
pub(crate) use edge::listeners::Protocol as ListenerProtocol;
#[doc(hidden)]
pub use edge::proxy_protocol::ProxyHeader;
pub use process::main;
pub use routing::access_log::{AccessEntry, AccessPage, AccessQuery};
pub use stats::{InstanceStats, LATENCY_BOUNDS_US, ServiceStats, Stats};

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The user that the proxy becomes when the node is root: far above what distributions,
/// systemd's dynamic users (61184–65519), container runtimes (524,288 and up, in blocks) and
/// 65534 (shared with whatever else has nothing better) use.
pub const DEFAULT_UID: u32 = 1_879_000_001;

/// What the node wants of its proxy.
#[derive(Clone, Debug)]
pub struct Config {
    /// A folder of this node alone, for the control socket, the pid file and the log.
    pub run_dir: PathBuf,
    /// nodectl's own binary.
    pub program: PathBuf,
    /// Where to listen; port 0 picks a free one.
    pub http: Vec<SocketAddr>,
    /// Where to take hops of other nodes' proxies; nobody is served there until
    /// [`Supervisor::set_identity`] was called. Empty: nowhere.
    pub hop: Vec<SocketAddr>,
    /// The gateway of this node's containers: their connections to apps' addresses, and their
    /// questions for names, are taken at ports of it that [`Supervisor::inside`] says. It need not
    /// be there yet. `None`: there are no containers.
    pub inside: Option<IpAddr>,
    /// User and group that the proxy becomes if the node is root; else it stays what it is.
    pub uid: u32,
    /// Threads, each with its own listening sockets; 0 means one for each processor.
    pub workers: usize,
    pub limits: Limits,
}

/// How long the proxy waits, and for how much.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// From the first byte of a request's head to its last: a slow client is closed.
    pub head_timeout: Duration,
    /// A connection without a request.
    pub idle_timeout: Duration,
    /// Without one byte of a body that the client owes, or of a response that it should read.
    pub stall_timeout: Duration,
    pub connect_timeout: Duration,
    /// From the request sent to the head of the response.
    pub response_timeout: Duration,
    /// Clients' connections at a time; 0 means as many as open files allow.
    pub max_connections: usize,
    /// How long a proxy that was asked to end finishes what it has.
    pub shutdown_drain: Duration,
    /// How long a request waits for an instance that is on its way.
    pub instance_timeout: Duration,
    /// How often each peer is asked whether it is there.
    pub ping_interval: Duration,
    /// A peer that was silent for this long is not chosen while there are others.
    pub suspect_after: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // A head is one packet; fifteen seconds cover the worst mobile link.
            head_timeout: Duration::from_secs(15),
            // As nginx; browsers give up on their own after about a minute or two.
            idle_timeout: Duration::from_secs(75),
            stall_timeout: Duration::from_secs(60),
            // Backends are on this machine or one hop away.
            connect_timeout: Duration::from_secs(1),
            response_timeout: Duration::from_secs(60),
            max_connections: 0,
            shutdown_drain: Duration::from_secs(10),
            // Longer than a start takes, shorter than people and most programs wait.
            instance_timeout: Duration::from_secs(10),
            ping_interval: Duration::from_millis(250),
            suspect_after: Duration::from_secs(1),
        }
    }
}

impl Limits {
    /// For nodes that are tens or hundreds of milliseconds apart, on links that lose packets.
    pub fn wan() -> Self {
        Self {
            connect_timeout: Duration::from_secs(3),
            ping_interval: Duration::from_secs(1),
            suspect_after: Duration::from_secs(4),
            ..Self::default()
        }
    }
}

/// A proxy answers in milliseconds; a machine that swaps takes longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// For its first answer its program is read from the disk, too.
const READY_WITHIN: Duration = Duration::from_secs(30);

/// Why the node has no proxy, or no answer from it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("port {port} is in use{by}: choose another with --http, or stop the process using it", port = .address.port())]
    PortInUse { address: SocketAddr, by: String },
    #[error("could not listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("could not {doing} {path}")]
    Folder { doing: &'static str, path: PathBuf, source: std::io::Error },
    #[error("could not start the proxy from {program}")]
    Start { program: PathBuf, source: std::io::Error },
    #[error("the proxy exited during startup: {0}")]
    EndedAtStart(String),
    #[error(
        "the program with id {pid} answers on the proxy's control socket in {run_dir}, but \
         {why}: end it, or use another directory"
    )]
    Stranger { pid: u32, run_dir: PathBuf, why: String },
    #[error("the proxy was not ready within {} s: is this machine overloaded?", READY_WITHIN.as_secs())]
    Slow,
    #[error("could not talk to the proxy")]
    Link(#[source] std::io::Error),
    #[error("the proxy did not answer in time")]
    NoAnswer,
    #[error("the proxy's supervisor has ended")]
    Ended,
}
