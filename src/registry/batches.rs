//! Joins the pieces of an upload into large writes. A TLS record has 16 kB, and a wake-up of the writing
//! thread for each would cost more than hashing it.

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;

const BATCH_BYTES: usize = 512 << 10;
/// The longest that received bytes wait for more, so that a slow client also learns early of a refusal.
const BATCH_WITHIN: Duration = Duration::from_millis(20);

/// Sends `pieces` in batches, until they end or fail or the receiver is gone. The bytes before a failure are
/// sent too.
pub(super) async fn send_in_batches<E>(
    pieces: impl Stream<Item = Result<Bytes, E>>,
    sender: mpsc::Sender<Bytes>,
) -> Result<(), E> {
    let mut pieces = pin!(pieces.fuse());
    loop {
        let first = tokio::select! {
            first = pieces.next() => first,
            () = sender.closed() => None,
        };
        let Some(first) = first.transpose()? else { return Ok(()) };

        let mut batch = BytesMut::from(&first[..]);
        let fill = async {
            while batch.len() < BATCH_BYTES
                && let Some(piece) = pieces.next().await
            {
                batch.extend_from_slice(&piece?);
            }
            Ok::<(), E>(())
        };
        let filled = tokio::time::timeout(BATCH_WITHIN, fill).await;

        if sender.send(batch.freeze()).await.is_err() {
            return Ok(());
        }
        filled.unwrap_or(Ok(()))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;

    #[tokio::test]
    async fn bytes_before_a_failure_are_sent_in_order() {
        let content: Vec<u8> = (0..3 * BATCH_BYTES + 9).map(|index| (index % 251) as u8).collect();
        let pieces = content.chunks(BATCH_BYTES / 4).map(|piece| Ok(Bytes::copy_from_slice(piece)));
        let (sender, mut receiver) = mpsc::channel(100);
        let sent = send_in_batches(stream::iter(pieces.chain([Err("broken")])), sender).await;

        let mut batches = Vec::new();
        receiver.recv_many(&mut batches, 100).await;
        assert_eq!((sent, batches.len()), (Err("broken"), 4));
        assert!(batches.concat() == content);
    }

    #[tokio::test]
    async fn stalled_body_is_passed_on_and_left_when_the_writer_refuses() {
        let pieces = stream::iter([Ok::<_, ()>(Bytes::from("start"))]).chain(stream::pending());
        let (sender, mut receiver) = mpsc::channel(1);
        let (sent, received) =
            tokio::join!(send_in_batches(pieces, sender), async move { receiver.recv().await });
        assert_eq!((sent, received), (Ok(()), Some(Bytes::from("start"))));
    }
}
