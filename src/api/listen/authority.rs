//! Lets gRPC's C core, and so the clients for Python, Ruby, PHP and C++, use the Unix socket.
//!
//! They send the socket's percent-encoded path as `:authority`. RFC 3986 allows that, but the `http` crate does
//! not, so h2 resets the stream before any service sees it. If a connection's first request has such an authority,
//! [`Rewriter`] encodes all its headers again, with `localhost`. Other connections pass through unchanged.

use bytes::{BufMut, BytesMut};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tonic::transport::server::Connected;

// RFC 9113, sections 3.4, 4.1, 6.2 and 6.5.2.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const FRAME_BYTES_MAX: usize = 16_384;
const TABLE_BYTES_MAX: usize = 4_096;
const HEADERS: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// A connection on the Unix socket.
pub(super) struct LocalConnection {
    stream: UnixStream,
    rewriter: Rewriter,
}

impl LocalConnection {
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, rewriter: Rewriter::new() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Preface,
    FirstRequest,
    Rewriting,
    PassingThrough,
}

struct Rewriter {
    stage: Stage,
    decoder: loona_hpack::Decoder<'static>,
    input: BytesMut,
    output: BytesMut,
}

impl Rewriter {
    fn new() -> Self {
        let mut decoder = loona_hpack::Decoder::new();
        decoder.set_max_allowed_table_size(TABLE_BYTES_MAX);
        Self { stage: Stage::Preface, decoder, input: BytesMut::new(), output: BytesMut::new() }
    }

    /// Moves `bytes` to the output, except for an incomplete frame.
    fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.input.extend_from_slice(bytes);
        if self.stage == Stage::Preface {
            if self.input.starts_with(PREFACE) {
                self.output.put(self.input.split_to(PREFACE.len()));
                self.stage = Stage::FirstRequest;
            } else if !PREFACE.starts_with(&self.input) {
                self.stage = Stage::PassingThrough;
            }
        }

        while matches!(self.stage, Stage::FirstRequest | Stage::Rewriting)
            && let Some(frame) = self.take_frame()
        {
            let frame = if frame[3] == HEADERS { self.handle_headers(frame)? } else { frame };
            self.output.put(frame);
        }
        if self.stage == Stage::PassingThrough {
            self.output.put(self.input.split());
        }
        Ok(())
    }

    fn take_frame(&mut self) -> Option<BytesMut> {
        let &[high, middle, low] = self.input.first_chunk::<3>()?;
        let length = FRAME_HEADER_BYTES + u32::from_be_bytes([0, high, middle, low]) as usize;
        (self.input.len() >= length).then(|| self.input.split_to(length))
    }

    fn handle_headers(&mut self, frame: BytesMut) -> io::Result<BytesMut> {
        let rewritten = self.rewrite(&frame);
        if self.stage == Stage::FirstRequest {
            self.stage = Stage::PassingThrough;
            return Ok(frame);
        }
        rewritten
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid or oversized request headers"))
    }

    /// The frame with literal headers. `None` if they are invalid, or need a second frame, which is beyond the
    /// server's limit for headers.
    fn rewrite(&mut self, frame: &[u8]) -> Option<BytesMut> {
        let mut block = Vec::new();
        let decoded = self.decoder.decode_with_cb(header_block(frame)?, |name, value| {
            if *name == *b":authority" && http::uri::Authority::try_from(&*value).is_err() {
                self.stage = Stage::Rewriting;
                put_literal(&mut block, &name, b"localhost");
            } else if block.len() <= FRAME_BYTES_MAX {
                put_literal(&mut block, &name, &value);
            }
        });
        if decoded.is_err() || block.len() > FRAME_BYTES_MAX {
            return None;
        }

        let mut rewritten = BytesMut::new();
        rewritten.put_uint(block.len() as u64, 3);
        rewritten.put_slice(&[HEADERS, frame[4] & !(PADDED | PRIORITY)]);
        rewritten.put_slice(&frame[5..FRAME_HEADER_BYTES]);
        rewritten.put_slice(&block);
        Some(rewritten)
    }
}

fn header_block(frame: &[u8]) -> Option<&[u8]> {
    let flags = frame[4];
    let mut block = &frame[FRAME_HEADER_BYTES..];
    if flags & PADDED != 0 {
        let (&padding, rest) = block.split_first()?;
        block = &rest[..rest.len().checked_sub(padding.into())?];
    }
    if flags & PRIORITY != 0 {
        block = block.get(PRIORITY_BYTES..)?;
    }
    (flags & END_HEADERS != 0).then_some(block)
}

/// RFC 7541, section 6.2.2: a literal header field without indexing.
fn put_literal(block: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    block.push(0);
    for text in [name, value] {
        block.extend(loona_hpack::encoder::encode_integer(text.len(), 7));
        block.extend_from_slice(text);
    }
}

impl Connected for LocalConnection {
    type ConnectInfo = <UnixStream as Connected>::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for LocalConnection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, rewriter } = self.get_mut();
        while rewriter.output.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
            if rewriter.stage == Stage::PassingThrough || buffer.filled().len() == start {
                return Poll::Ready(Ok(()));
            }
            let fed = rewriter.feed(&buffer.filled()[start..]);
            buffer.set_filled(start);
            fed?;
        }

        let length = rewriter.output.len().min(buffer.remaining());
        buffer.put_slice(&rewriter.output.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LocalConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, buffers)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fed_bytewise(input: &[u8]) -> Vec<u8> {
        let mut rewriter = Rewriter::new();
        input.chunks(1).for_each(|byte| rewriter.feed(byte).unwrap());
        rewriter.output.to_vec()
    }

    #[test]
    fn encoded_path_is_replaced_also_when_a_later_request_refers_to_it() {
        let first = b"\0\0\x07\x01\x04\0\0\0\x01\x41\x05a%2Fb";
        let data = b"\0\0\x01\0\x01\0\0\0\x01x";
        let padded_second = b"\0\0\x04\x01\x0d\0\0\0\x03\x02\xbe\0\0";

        let output = fed_bytewise(&[PREFACE, first, data, padded_second].concat());

        let block = b"\0\x0a:authority\x09localhost";
        let expected =
            [PREFACE, b"\0\0\x16\x01\x04\0\0\0\x01", block, data, b"\0\0\x16\x01\x05\0\0\0\x03", block]
                .concat();
        assert_eq!(output, expected);
    }

    #[test]
    fn other_connections_are_unchanged() {
        let valid = [PREFACE, b"\0\0\x03\x01\x04\0\0\0\x01\x41\x01a and the rest"].concat();
        for input in [&valid[..], b"POST / HTTP/1.1\r\n\r\n"] {
            assert_eq!(fed_bytewise(input), input);
        }
    }
}
