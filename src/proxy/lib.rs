//! The internet-facing process: the same binary, started as `nodectl proxy`, without privileges and with no
//! keys except those for hops and HTTPS. It keeps serving its last routing table when the node process is
//! down.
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
//! Read `control/supervisor.rs` for the node's side and `process.rs` for the proxy's. Then follow a request
//! through `worker.rs`, `http/forward.rs` and `upstream/exchange.rs`, and to another node through `hop/`.
//! Rule matching is in `nodectl_model::routes`; this module does not know where tables come from. `edge/` and `tls/`
//! handle a public connection before its first request.

mod access;
mod account;
mod api;
mod by_address;
mod by_release;
mod cache;
mod cancel;
mod client_address;
mod confine;
mod control;
mod dashboard;
mod direct;
pub mod discovery;
mod edge;
mod hop;
pub mod http;
mod inside;
mod long_responses;
mod node_calls;
mod outside;
mod process;
mod project;
mod relay;
mod routing;
mod stats;
mod stream;
mod table;
mod tick;
mod tls;
mod upstream;
mod worker;

pub use account::report::Accounts;
pub use by_release::ReleaseStats;
pub use confine::confine;
pub use control::changed_entries::ChangedEntries;
pub use control::dialer::AppDialer;
pub use control::sockets::{INSIDE_PORT, Inside, NAMES_PORT};
pub use control::spawn::stop_left_running;
pub use control::supervisor::{Event, GateClosed, Supervisor};
pub use control::wire::EndlessStreams;
pub use edge::listeners::Protocol as ListenerProtocol;
pub use edge::proxy_protocol::ProxyHeader;
pub use process::main;
pub use routing::access_log::{AccessEntry, AccessPage, AccessQuery};
pub use routing::backlog::{RequestClass, ServiceBacklog};
pub use routing::unrouted::UnroutedHosts;
pub use stats::{InstanceStats, LATENCY_BOUNDS_US, ServiceStats, Stats};
pub use upstream::http1::fuzz::parse_response;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The proxy's user id when the node runs as root. Far above the ids used by distributions, systemd's dynamic
/// users (61184–65519), container runtimes (524,288 and up, in blocks) and the shared 65534.
pub const DEFAULT_UID: u32 = 1_879_000_001;

/// The proxy configuration that the node requests.
#[derive(Clone, Debug)]
pub struct Config {
    /// A directory private to this node, for the control socket, the pid file and the log.
    pub run_dir: PathBuf,
    /// nodectl's own binary.
    pub program: PathBuf,
    /// HTTP listen addresses; port 0 picks a free port.
    pub http: Vec<SocketAddr>,
    /// Listen addresses for hops from other nodes' proxies; may be empty. No hop is served before
    /// [`Supervisor::set_identity`] is called.
    pub hop: Vec<SocketAddr>,
    /// The gateway address of this node's containers, which need not exist yet. The proxy accepts their
    /// connections to apps and their DNS queries there, on the ports in [`Supervisor::inside`]. `None` if the
    /// node has no containers.
    pub inside: Option<IpAddr>,
    /// The user and group id that the proxy switches to if the node is root; ignored otherwise.
    pub uid: u32,
    /// Number of threads, each with its own listening sockets; 0 means one per CPU.
    pub workers: usize,
    pub limits: Limits,
}

/// The proxy's timeouts and connection limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Time from the first to the last byte of a request head; slower clients are disconnected.
    pub head_timeout: Duration,
    /// Time that a connection may stay open without a request.
    pub idle_timeout: Duration,
    /// Time that a client may go without sending a byte of its body or reading a byte of the response.
    pub stall_timeout: Duration,
    pub connect_timeout: Duration,
    /// Time from sending the request to receiving the response head.
    pub response_timeout: Duration,
    /// Maximum concurrent client connections; 0 derives it from the open file limit.
    pub max_connections: usize,
    /// Time allowed for requests in flight to finish at shutdown.
    pub shutdown_drain: Duration,
    /// Time that a request waits for an expected instance to become ready.
    pub instance_timeout: Duration,
    /// Interval between pings to each peer.
    pub ping_interval: Duration,
    /// A peer that is silent for this long is avoided while others are available.
    pub suspect_after: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // A head is one packet; fifteen seconds cover the worst mobile link.
            head_timeout: Duration::from_secs(15),
            // As in nginx; browsers close idle connections after a minute or two anyway.
            idle_timeout: Duration::from_secs(75),
            stall_timeout: Duration::from_secs(60),
            // Backends are on this machine or one hop away.
            connect_timeout: Duration::from_secs(1),
            response_timeout: Duration::from_secs(60),
            max_connections: 0,
            shutdown_drain: Duration::from_secs(10),
            // Longer than a typical start, shorter than users and most programs wait.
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

/// A proxy responds in milliseconds; this allows for a machine that is swapping.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than [`ANSWER_TIMEOUT`], because startup also reads the binary from disk.
const READY_WITHIN: Duration = Duration::from_secs(30);

/// An error starting the proxy or communicating with it.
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
