//! Reads the rest of an HTTP/2 request body that its handler has dropped, as a refusal does.
//!
//! Otherwise the stream is reset, and curl before version 8 reports an error in place of the response.

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;

/// Past either limit the stream is reset, so that a refused upload ends.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
const DISCARD_BYTES_MAX: usize = 1 << 20;

pub(super) fn discard_on_drop(body: Body) -> Body {
    Body::new(DiscardOnDrop { body, is_finished: false })
}

struct DiscardOnDrop {
    body: Body,
    is_finished: bool,
}

impl http_body::Body for DiscardOnDrop {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.is_finished = !matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for DiscardOnDrop {
    fn drop(&mut self) {
        if self.is_finished || self.body.is_end_stream() {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        let mut rest = Limited::new(std::mem::take(&mut self.body), DISCARD_BYTES_MAX);
        runtime.spawn(async move {
            let discard = async { while let Some(Ok(_)) = rest.frame().await {} };
            tokio::time::timeout(DISCARD_TIMEOUT, discard).await
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::StreamBody;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    #[tokio::test]
    async fn dropped_body_is_read_up_to_the_size_limit() {
        let (sender, receiver) = mpsc::channel::<Result<Frame<Bytes>, Status>>(1);
        drop(discard_on_drop(Body::new(StreamBody::new(ReceiverStream::new(receiver)))));

        let (chunk, mut sent) = (Bytes::from(vec![0; DISCARD_BYTES_MAX / 4]), 0);
        while sender.send(Ok(Frame::data(chunk.clone()))).await.is_ok() {
            sent += 1;
        }
        // The fifth exceeds the limit, and a sixth may be queued.
        assert!((5..=6).contains(&sent), "{sent}");
    }
}
