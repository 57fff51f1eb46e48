//! The byte relay of `nodectl_base`, with the proxy's counters.

use crate::stats::count;
use std::cell::Cell;
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};

pub use nodectl_base::relay::{BUFFER_BYTES, DELIVERY_TIMEOUT, ReadToEnd, close, deliver, reset};

/// Counts the bytes from a connection, and those to it.
pub type Counters<'a> = (&'a Cell<u64>, &'a Cell<u64>);

/// Runs [`nodectl_base::relay::copy`]. `counters` are those of `client`.
pub fn copy(
    client: impl AsyncRead + AsyncWrite + Unpin,
    server: impl AsyncRead + AsyncWrite + Unpin,
    counters: Counters<'_>,
) -> impl Future<Output = io::Result<()>> {
    let count_in = move |bytes: u64| count(counters.0, bytes);
    let count_out = move |bytes: u64| count(counters.1, bytes);
    nodectl_base::relay::copy(client, server, count_in, count_out)
}
