//! Bridges between blocking archive code and asynchronous byte streams.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use nodectl_base::chunks;
use std::io::{self, Read, Write};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// A byte stream. An error is its last item.
pub type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Each chunk wakes two threads.
const CHUNK_BYTES: usize = 256 << 10;
/// Enough to keep the disk and the network busy together.
const CHUNKS_AHEAD: usize = 2;

/// Streams the output of `write`, which starts on a blocking thread at the first poll and gets an
/// error once the stream is dropped.
pub fn produce(write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> Chunks {
    let start = async move {
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let task = tokio::task::spawn_blocking(move || {
            let send = |chunk| sender.blocking_send(chunk).map_err(|_| io::ErrorKind::BrokenPipe.into());
            let mut out = chunks::Writer::new(CHUNK_BYTES, send);
            write(&mut out).and_then(|()| out.flush())
        });
        let failure = async move { task.await.unwrap_or_else(|panic| Err(panic.into())).err().map(Err) };
        ReceiverStream::new(receiver).map(Ok).chain(stream::once(failure).flat_map(stream::iter))
    };

    stream::once(start).flatten().boxed()
}

/// Reads a stream from one of tokio's blocking threads.
pub struct Reader(Box<dyn Read + Send>);

impl Reader {
    pub fn new(mut chunks: Chunks) -> Self {
        let next_chunk = move || tokio::runtime::Handle::current().block_on(chunks.next()).transpose();
        Self(Box::new(chunks::Reader::new(next_chunk)))
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

/// Splits a stream for use as a gRPC request, which cannot carry errors: returns its data, and a
/// future that drives it and completes only with an error. The receiver notices the truncation by
/// the archive's missing end.
pub fn split_error(mut chunks: Chunks) -> (ReceiverStream<Bytes>, impl Future<Output = io::Error>) {
    let (sender, data) = mpsc::channel(CHUNKS_AHEAD);
    let pump = async move {
        while let Some(chunk) = chunks.next().await {
            match chunk {
                Ok(chunk) => {
                    if sender.send(chunk).await.is_err() {
                        break;
                    }
                }
                Err(error) => return error,
            }
        }

        drop(sender);
        std::future::pending().await
    };

    (ReceiverStream::new(data), pump)
}
