//! Boxed response streams that end with an error when the server stops.

use super::{Api, Fault, auth};
use futures_util::{Stream, StreamExt, stream};
use std::pin::Pin;
use tonic::Status;

pub(super) type Reply<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Api {
    /// Wraps a stream so that it ends with an error when the server stops. A watch would otherwise block
    /// shutdown forever, and a client must not mistake the shutdown for the stream's normal end.
    pub(super) fn until_stopped<T: Send + 'static>(
        &self,
        inner: impl Stream<Item = Result<T, Fault>> + Send + 'static,
    ) -> Reply<T> {
        let stopping = self.stopping.clone();
        // The transport polls the stream after the handler has returned.
        let call = auth::Captured::current();
        Box::pin(stream::unfold(Some(Box::pin(inner)), move |inner| {
            let stopping = stopping.clone();
            call.scope(async move {
                let mut inner = inner?;
                tokio::select! {
                    biased;
                    item = inner.next() => match item? {
                        Ok(item) => Some((Ok(item), Some(inner))),
                        Err(fault) => Some((Err(fault.into()), None)),
                    },
                    () = stopping.cancelled() => Some((Err(stopped().into()), None)),
                }
            })
        }))
    }
}

pub(super) fn stopped() -> Fault {
    Fault::Unavailable("the node is stopping: watch again when it is back".into())
}
