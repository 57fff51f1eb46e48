//! Passing open descriptors over a Unix socket (SCM_RIGHTS, unix(7)).
//! A frame's descriptors travel beside its first bytes.

use super::wire;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// The kernel's own bound on one message (SCM_MAX_FD).
pub const MAX_DESCRIPTORS: usize = 253;

/// Sends the first part of `bytes` with `descriptors`; returns the number of bytes sent.
///
/// # Errors
/// As sendmsg(2); `WouldBlock` on a non-blocking socket.
pub fn send_first(socket: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "too many listeners for one message"));
    }
    Ok(sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
}

/// Sends a whole frame with its descriptors.
///
/// # Errors
/// The socket broke.
pub fn send_frame(
    mut socket: &UnixStream,
    body: wire::Body,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let bytes = wire::encode(body);
    let sent = send_first(socket, &bytes, descriptors)?;
    socket.write_all(&bytes[sent..])
}

/// Receives the next frame and its descriptors (close-on-exec).
///
/// # Errors
/// The socket closed, failed or timed out, or the data is not a valid frame.
pub fn receive_frame(socket: &UnixStream) -> io::Result<(Option<wire::Body>, Vec<OwnedFd>)> {
    let mut descriptors = Vec::new();
    let mut header = [0; wire::HEADER_BYTES];
    receive_exact(socket, &mut header, &mut descriptors)?;
    let mut bytes = vec![0; wire::frame_length(header)?];
    receive_exact(socket, &mut bytes, &mut descriptors)?;
    Ok((wire::decode(&bytes)?, descriptors))
}

/// [`send_frame`] for an async socket.
pub async fn write_frame(
    socket: &mut OwnedWriteHalf,
    body: wire::Body,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let bytes = wire::encode(body);
    let stream: &tokio::net::UnixStream = socket.as_ref();
    let sent = stream.async_io(Interest::WRITABLE, || send_first(stream, &bytes, descriptors)).await?;
    socket.write_all(&bytes[sent..]).await
}

/// [`receive_frame`] for an async socket. Not cancel safe.
pub async fn read_frame(socket: &mut OwnedReadHalf) -> io::Result<(Option<wire::Body>, Vec<OwnedFd>)> {
    let (mut first, mut descriptors) = ([0], Vec::new());
    let stream: &tokio::net::UnixStream = socket.as_ref();
    stream.async_io(Interest::READABLE, || receive_exact(stream, &mut first, &mut descriptors)).await?;
    let body = wire::read(&mut tokio::io::AsyncReadExt::chain(&first[..], socket)).await?;
    Ok((body, descriptors))
}

fn receive_exact(socket: &impl AsFd, mut into: &mut [u8], descriptors: &mut Vec<OwnedFd>) -> io::Result<()> {
    while !into.is_empty() {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        let received = match recvmsg(socket, &mut [IoSliceMut::new(into)], &mut control, flags) {
            Ok(message) => message.bytes,
            Err(rustix::io::Errno::INTR) => continue,
            Err(e) => return Err(e.into()),
        };

        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(passed) = message {
                descriptors.extend(passed);
            }
        }

        if received == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        into = &mut into[received..];
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn listener_fd_is_passed_over_the_unix_socket() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let body = wire::Body::Ping(wire::Number { value: 5 });
        send_frame(&ours, body.clone(), &[listener.as_fd()]).unwrap();
        let (received, mut descriptors) = receive_frame(&theirs).unwrap();
        assert_eq!(received, Some(body));

        let passed = TcpListener::from(descriptors.pop().unwrap());
        assert_eq!(passed.local_addr().unwrap(), listener.local_addr().unwrap());
        drop(ours);
        assert!(receive_frame(&theirs).is_err());
    }
}
