//! Adapts sources and sinks of byte chunks, such as channels and gRPC streams, to blocking `Read` and `Write`.
//!
//! The caller supplies one closure that receives or sends a chunk, and with it the timeouts and the
//! errors. A broken stream never looks like a clean end: [`Reader`] repeats its error, and
//! [`Writer`] sends nothing when dropped.

use bytes::{Buf, Bytes, BytesMut};
use std::io::{self, ErrorKind, Read, Write};

/// Reads the chunks that a closure returns.
pub struct Reader<F> {
    next_chunk: F,
    chunk: Bytes,
    state: State,
}

enum State {
    Open,
    Ended,
    Failed(ErrorKind, String),
}

impl<F: FnMut() -> io::Result<Option<Bytes>>> Reader<F> {
    /// `next_chunk` returns `None` only at the confirmed end of the data. It is not called again
    /// after that or after an error. Chunks may be empty.
    pub fn new(next_chunk: F) -> Self {
        Self { next_chunk, chunk: Bytes::new(), state: State::Open }
    }

    fn receive(&mut self) -> io::Result<()> {
        match (self.next_chunk)() {
            Ok(Some(chunk)) => self.chunk = chunk,
            Ok(None) => self.state = State::Ended,
            Err(error) => {
                // Callers retry after `Interrupted`, and would do so forever.
                let kind =
                    if error.kind() == ErrorKind::Interrupted { ErrorKind::Other } else { error.kind() };
                self.state = State::Failed(kind, error.to_string());
                return Err(error);
            }
        }

        Ok(())
    }
}

impl<F: FnMut() -> io::Result<Option<Bytes>>> Read for Reader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match &self.state {
                State::Open => self.receive()?,
                State::Ended => return Ok(0),
                State::Failed(kind, message) => return Err(io::Error::new(*kind, message.clone())),
            }
        }

        let length = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// Collects bytes into chunks of one size and passes them to a closure.
///
/// Call `flush` to send the last, shorter chunk. Unlike `BufWriter`, dropping discards it, because
/// it may hold the end marker that `tar::Builder` writes even after a failure.
pub struct Writer<F> {
    send: F,
    buffer: BytesMut,
    chunk_bytes: usize,
}

impl<F: FnMut(Bytes) -> io::Result<()>> Writer<F> {
    pub fn new(chunk_bytes: usize, send: F) -> Self {
        Self { send, buffer: BytesMut::new(), chunk_bytes }
    }
}

impl<F: FnMut(Bytes) -> io::Result<()>> Write for Writer<F> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let room = self.chunk_bytes - self.buffer.len();
        let length = data.len().min(room);
        self.buffer.reserve(room);
        self.buffer.extend_from_slice(&data[..length]);

        if length == room {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        (self.send)(self.buffer.split().freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(items: Vec<io::Result<&'static str>>) -> impl Read {
        let mut items = items.into_iter();
        Reader::new(move || items.next().map(|item| item.map(Bytes::from)).transpose())
    }

    #[test]
    fn an_empty_chunk_is_not_the_end() {
        assert_eq!(io::read_to_string(reader(vec![Ok("ab"), Ok(""), Ok("c")])).unwrap(), "abc");
    }

    #[test]
    fn every_read_after_a_failure_fails() {
        let mut reader = reader(vec![Ok("ab"), Err(io::Error::new(ErrorKind::TimedOut, "silent")), Ok("c")]);
        assert_eq!(reader.read(&mut [0; 8]).unwrap(), 2);

        for _ in 0..3 {
            let error = reader.read(&mut [0; 8]).unwrap_err();
            assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::TimedOut, "silent"));
        }
    }

    #[test]
    fn an_interrupted_stream_fails_a_caller_that_retries() {
        assert!(io::read_to_string(reader(vec![Ok("ab"), Err(ErrorKind::Interrupted.into())])).is_err());
    }

    #[test]
    fn only_a_flush_sends_a_short_chunk() {
        let mut sent = Vec::new();
        let mut writer = Writer::new(4, |chunk| {
            sent.push(chunk);
            Ok(())
        });

        writer.write_all(b"ab").unwrap();
        writer.write_all(b"cdefghi").unwrap();
        writer.flush().unwrap();
        writer.write_all(b"j").unwrap();
        drop(writer);

        assert_eq!(sent, ["abcd", "efgh", "i"]);
    }
}
