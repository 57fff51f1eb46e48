//! Writes to a plain TCP socket with fewer packets and copies than `AsyncWrite` allows.

use crate::cache::BodyFile;
use rustix::net::SendFlags;
use std::io;
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// The kernel holds an incomplete packet back for the next write, or for the shutdown.
pub fn poll_send_more(socket: &TcpStream, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
    poll_write_with(socket, cx, || rustix::net::send(socket, bytes, SendFlags::MORE | SendFlags::NOSIGNAL))
}

/// Writes the first of the slices. `None` if none of them is a part of the file's body.
pub fn poll_send_file(
    socket: &TcpStream,
    cx: &mut Context<'_>,
    slices: &[io::IoSlice<'_>],
    body: &BodyFile,
) -> Option<Poll<io::Result<usize>>> {
    let mut slices = slices.iter().filter(|slice| !slice.is_empty());
    let first: &[u8] = slices.next()?;
    if let Some(offset) = body.offset_of(first) {
        let send = || {
            let mut position = offset;
            rustix::fs::sendfile(socket, body.file(), Some(&mut position), first.len())
        };
        return Some(poll_write_with(socket, cx, send));
    }

    body.offset_of(slices.next()?)?;
    Some(poll_send_more(socket, cx, first))
}

fn poll_write_with(
    socket: &TcpStream,
    cx: &mut Context<'_>,
    write: impl Fn() -> rustix::io::Result<usize>,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(socket.poll_write_ready(cx))?;
        match socket.try_io(Interest::WRITABLE, || write().map_err(io::Error::from)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => return Poll::Ready(written),
        }
    }
}
