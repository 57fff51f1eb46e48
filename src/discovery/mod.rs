//! DNS for containers: answers `internal.` from the routing table and forwards other queries to the
//! host's name servers. Runs in the proxy process, on sockets created by the node.
//!
//! ```text
//! container ─ gateway:53 ─(nft)─► serve.rs ─► answer.rs ─ ours ────► names.rs: the table's apps
//!                                    │           └──────── not ours ► upstream.rs: the host's servers
//!                                    └ UDP, and tcp.rs
//! ```
//! An answer is never stale: what a name means is the app's address, which it keeps; where its
//! instances are is for the proxy, at each connection (docs/design/0004). The decisions are in
//! `names.rs` and `answer.rs`, pure. What listens where, and how packets get here, is not known here.

mod answer;
mod names;
mod serve;
mod tcp;
mod upstream;

#[cfg(test)]
mod tests;

pub(crate) use serve::run_for_callers;
pub use serve::{Sockets, run};

use std::time::Duration;

/// What may be asked at a time, and for how long.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Questions that wait for the host's name servers.
    pub waiting: usize,
    /// Of one container.
    pub waiting_of_one: usize,
    /// TCP connections.
    pub connections: usize,
    pub connections_of_one: usize,
    /// For a question over TCP to come as a whole, and for the next one to begin.
    pub idle: Duration,
    /// For one name server to answer.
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
            // RFC 7766 leaves it to the server; resolvers ask at once and close.
            idle: Duration::from_secs(5),
            // glibc asks again after five seconds: two servers are tried before that.
            server: Duration::from_secs(2),
        }
    }
}
