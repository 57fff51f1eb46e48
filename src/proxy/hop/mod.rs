//! Hops: forwarding a request to an instance on another node through that node's proxy.
//!
//! ```text
//! client ─► our proxy ── one HTTP/2 stream, mTLS ──► owner's proxy ── gate ──► the app
//!           send.rs          nodectl-hop:             take.rs          HTTP/1.1
//!           pool: peer.rs    INSTANCE.ATTEMPT
//! ```
//! A hop names (instance, attempt), never an address. The owner admits or refuses it before the
//! app has seen a byte; what it refuses, or could not hand over, it answers with a header that
//! only a proxy may send (`head.rs`), and with the version of its table: so the sender knows for
//! sure that nothing was processed, and asks another instance, whatever the method. (RST_STREAM
//! with REFUSED_STREAM says the same, but carries no version and no reason; who gets that from
//! HTTP/2 itself, with too many streams or at an end, treats it alike.)
//!
//! Bodies need no round trip for that: the owner takes nothing from a stream that it has not
//! admitted, so no more than its window is on the way, and that much the sender keeps.
//!
//! A connection that left HTTP (WebSocket) is a request whose body does not end: `raw.rs`; one that
//! never was HTTP, to a TCP service, likewise: `bytes.rs`.
//! Who is known, and who is connected, is in `hops.rs`. Whether a peer is there is found out for the whole process by `ping.rs`. Who may speak at
//! all is in `identity.rs`.

mod bytes;
mod head;
mod heard;
mod hops;
mod identity;
mod peer;
mod ping;
mod raw;
mod send;
mod take;

pub use bytes::{Opened, join, open};
pub use head::{is_ours, upgraded_to};
pub use hops::Hops;
pub use identity::Tls;
pub use peer::{Peer, Stream};
pub use ping::Pinger;
pub use raw::{Feed, Raw, carry};
pub use send::attempt;
pub use take::accept;

use super::http::connection::LocalExecutor;
use hyper::client::conn::http2 as client;
use hyper::server::conn::http2 as server;
use hyper_util::rt::TokioTimer;
use std::time::Duration;

/// What one stream may have on the way. As at the edge: a quarter of a megabyte for each round
/// trip is more than most uploads need, and little enough to be kept for a second attempt.
pub const STREAM_WINDOW: u32 = 256 * 1024;
/// At a time on one connection; a sender opens another before.
const MAX_STREAMS: u32 = 256;
/// Room for every stream's: else a few slow readers would hold up all others of the connection.
const CONNECTION_WINDOW: u32 = MAX_STREAMS * STREAM_WINDOW;
/// What the edge lets in, and what it adds.
const MAX_REQUEST_HEAD: u32 = 128 * 1024;
/// An app's head may be as large as hyper reads them, some 400 KB.
const MAX_RESPONSE_HEAD: u32 = 512 * 1024;
/// Clients that go away take their streams with them, thousands at once when one of them is
/// another proxy; beyond this a peer makes us work for nothing (CVE-2023-44487).
const MAX_RESET_STREAMS: usize = 1024;
/// A connection whose other end has vanished: the pings of `ping.rs` find that out earlier, this
/// frees what it held.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(10));
/// Both sides of TLS and the way there and back twice; ours take milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

fn server_builder() -> server::Builder<LocalExecutor> {
    let mut builder = server::Builder::new(LocalExecutor);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_RESET_STREAMS)
        .max_local_error_reset_streams(MAX_RESET_STREAMS)
        .max_header_list_size(MAX_REQUEST_HEAD)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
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
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(STREAM_WINDOW as usize)
        .keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1);
    builder
}
