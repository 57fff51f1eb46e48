//! Reads a stream on one thread and consumes it on another, so that decompression overlaps unpacking.

use super::streams::BUFFER_BYTES;
use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

/// Chunks that the reader may be ahead of the consumer.
const CHUNKS_AHEAD: usize = 2;

/// The consumer's end. It yields the source's bytes, and then its error if it had one.
pub(crate) struct Piped {
    chunks: Receiver<io::Result<Vec<u8>>>,
    current: Cursor<Vec<u8>>,
}

impl Read for Piped {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64 {
            let Ok(chunk) = self.chunks.recv() else { return Ok(0) };
            self.current = Cursor::new(chunk?);
        }
        self.current.read(buffer)
    }
}

/// Reads `source` on this thread until it ends, fails or `consume` returns.
///
/// # Errors
/// The thread for `consume` could not be started.
pub(crate) fn pipe<T: Send>(source: impl Read, consume: impl FnOnce(Piped) -> T + Send) -> io::Result<T> {
    let (sender, chunks) = sync_channel(CHUNKS_AHEAD);
    thread::scope(|scope| {
        let piped = Piped { chunks, current: Cursor::default() };
        let consumer = thread::Builder::new().name("unpack".into()).spawn_scoped(scope, || consume(piped))?;
        send_chunks(source, sender);
        Ok(consumer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn send_chunks(mut source: impl Read, sender: SyncSender<io::Result<Vec<u8>>>) {
    loop {
        let mut chunk = Vec::with_capacity(BUFFER_BYTES);
        let read = source.by_ref().take(BUFFER_BYTES as u64).read_to_end(&mut chunk);
        if sender.send(Ok(chunk)).is_err() {
            return;
        }
        match read {
            Ok(BUFFER_BYTES) => {}
            Ok(_) => return,
            Err(error) => return drop(sender.send(Err(error))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Broken;

    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::ConnectionReset.into())
        }
    }

    fn read_all(mut piped: Piped) -> (Vec<u8>, Option<io::ErrorKind>) {
        let mut bytes = Vec::new();
        let error = piped.read_to_end(&mut bytes).err();
        (bytes, error.map(|error| error.kind()))
    }

    #[test]
    fn consumer_gets_every_byte_and_then_the_error() {
        for size in [0, 1, BUFFER_BYTES, 5 * BUFFER_BYTES + 7] {
            let content: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
            assert!(pipe(content.as_slice(), read_all).unwrap() == (content.clone(), None), "{size}");

            let broken = pipe(content.as_slice().chain(Broken), read_all).unwrap();
            assert!(broken == (content, Some(io::ErrorKind::ConnectionReset)), "{size}");
        }
    }

    #[test]
    fn endless_source_is_left_when_the_consumer_returns() {
        let first = pipe(io::repeat(7), |mut piped| {
            let mut byte = [0];
            piped.read_exact(&mut byte).map(|()| byte)
        });
        assert_eq!(first.unwrap().unwrap(), [7]);
    }
}
