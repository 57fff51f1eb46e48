//! DNS for containers: answers `internal.` from the routing table and forwards other queries to the
//! host's name servers. Runs in the proxy process, on sockets created by the node.
//!
//! ```text
//! container ─ gateway:53 ─(nft)─► serve.rs ─► answer.rs ─ ours ────► names.rs: the table's apps
//!                                    │           └──────── not ours ► upstream.rs: the host's servers
//!                                    └ UDP, and tcp.rs
//! ```
//! An app's name never goes stale: it resolves to the app's address, which does not change, and the proxy picks
//! an instance for each connection. The decisions are pure, in `names.rs` and `answer.rs`. This module does
//! not know which addresses it listens on or how packets reach them.

mod answer;
mod instances;
mod names;
mod projects;
mod serve;
mod tcp;
mod upstream;

#[cfg(test)]
mod tests;

pub(crate) use names::{Found, Names};
pub(crate) use serve::run_for_callers;
pub use serve::{Sockets, run};

use std::time::Duration;

/// Concurrency limits and timeouts.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum queries waiting for the host's name servers.
    pub waiting: usize,
    /// The same limit per container.
    pub waiting_of_one: usize,
    /// Maximum TCP connections.
    pub connections: usize,
    pub connections_of_one: usize,
    /// Time allowed for the next TCP query to arrive in full.
    pub idle: Duration,
    /// Time allowed for one name server to respond.
    pub server: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // Each takes a socket and some hundred bytes.
            waiting: 1024,
            waiting_of_one: 256,
            connections: 256,
            connections_of_one: 16,
            // RFC 7766 leaves this to the server; resolvers send their query at once and close.
            idle: Duration::from_secs(5),
            // glibc retries after five seconds, so two servers can be tried before that.
            server: Duration::from_secs(2),
        }
    }
}
