//! Hops: forwarding a request to an instance on another node through that node's proxy.
//!
//! ```text
//! client ─► our proxy ── one HTTP/2 stream, mTLS ──► owner's proxy ── gate ──► the app
//!           send.rs          nodectl-hop:             receive.rs       HTTP/1.1
//!           pool: peer.rs    INSTANCE.ATTEMPT
//! ```
//! An HTTP hop names (instance, attempt), never an address. The owner admits or refuses it before the app has seen
//! a byte. If the owner refuses a request or cannot deliver it, it responds with a header that only a proxy
//! may send (`head.rs`) and with its table version. The sender then knows that nothing was processed and
//! retries on another instance, whatever the method. (RST_STREAM with REFUSED_STREAM means the same but
//! carries no version or reason. The sender handles it alike when HTTP/2 itself sends it, at the stream limit
//! or at shutdown.)
//!
//! Request bodies need no extra round trip: the owner reads nothing from a stream before admitting it, so at
//! most one flow-control window is in flight, and the sender buffers that much.
//!
//! An upgraded connection (WebSocket) travels as a request with an unbounded body (`raw.rs`). A connection to a
//! TCP service gets a connection of its own (`dedicated.rs`), or else a stream (`bytes.rs`). `hops.rs` tracks known
//! and connected peers, `ping.rs` detects peer failures for the whole process, `interest.rs` chooses the peers to
//! ping, and `identity.rs` authenticates peers.

mod addresses;
mod bytes;
mod dedicated;
mod first_bytes;
mod frames;
mod head;
mod hops;
mod identity;
mod interest;
mod monitored;
mod peer;
mod ping;
mod raw;
mod receive;
mod send;

pub use bytes::{Opened, join, open, open_call, open_direct};
pub use head::{is_ours, upgraded_to};
pub use hops::Hops;
pub use identity::Tls;
pub use monitored::MonitoredPeers;
pub use peer::{Peer, Stream};
pub use ping::Pinger;
pub use raw::{Feed, Raw, carry};
pub use receive::accept;
pub use send::attempt;

use super::http::connection::LocalExecutor;
use hyper::client::conn::http2 as client;
use hyper::server::conn::http2 as server;
use hyper_util::rt::TokioTimer;
use nodectl_base::http2::{connection_window, stream_window};
use std::time::Duration;

/// A stream's flow-control window until the owner reads from it: small enough to buffer for a retry.
pub const STREAM_WINDOW: u32 = crate::http::window::STREAM_WINDOW;
/// Concurrent streams per connection; a sender opens another connection before reaching this.
const MAX_STREAMS: u32 = 256;
/// Covers every stream's window, so that a few slow readers cannot block the rest of the connection.
const CONNECTION_WINDOW: u32 = MAX_STREAMS * STREAM_WINDOW;
/// The largest head that the edge accepts, plus the headers it adds.
const MAX_REQUEST_HEAD: u32 = 128 * 1024;
/// An app's response head can be as large as hyper accepts, about 400 KB.
const MAX_RESPONSE_HEAD: u32 = 512 * 1024;
/// A client that disconnects resets its streams, thousands at once if it is another proxy. Beyond this limit,
/// resets only waste our work (CVE-2023-44487).
const MAX_RESET_STREAMS: usize = 1024;
/// Keep-alive interval and timeout. `ping.rs` detects a dead peer sooner; this frees the connection's
/// resources.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(10));
/// Covers TLS on both sides and two round trips, which normally take milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

fn server_builder() -> server::Builder<LocalExecutor> {
    let mut builder = server::Builder::new(LocalExecutor);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_RESET_STREAMS)
        .max_local_error_reset_streams(MAX_RESET_STREAMS)
        .max_header_list_size(MAX_REQUEST_HEAD)
        .initial_stream_window_size(stream_window(STREAM_WINDOW))
        .initial_connection_window_size(connection_window(CONNECTION_WINDOW))
        .max_send_buf_size(STREAM_WINDOW as usize)
        .keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1);

    builder
}

fn client_builder() -> client::Builder<LocalExecutor> {
    let mut builder = client::Builder::new(LocalExecutor);
    builder
        .timer(TokioTimer::new())
        .max_header_list_size(MAX_RESPONSE_HEAD)
        .max_concurrent_reset_streams(MAX_RESET_STREAMS)
        .initial_stream_window_size(stream_window(STREAM_WINDOW))
        .initial_connection_window_size(connection_window(CONNECTION_WINDOW))
        .max_send_buf_size(STREAM_WINDOW as usize)
        .keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1);

    builder
}
