//! Hands an HTTP/1.1 connection to a WebSocket handler, after the server has sent the 101 response.

use nodectl_base::background;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::sync::oneshot;

const BUFFER_BYTES: usize = 16 << 10;

/// A server adds one to the extensions of each request on a connection.
///
/// Bytes that the server has read ahead are lost, which is safe because a WebSocket client must wait for
/// the response (RFC 6455, section 4.1).
#[derive(Clone, Default)]
pub struct Takeover(Arc<Mutex<Option<oneshot::Sender<DuplexStream>>>>);

impl Takeover {
    /// Passes on a connection that HTTP has finished with, or closes it if no handler has asked for it.
    pub fn offer(&self, mut connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let handler = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(handler) = handler else { return };

        let (mut ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
        if handler.send(theirs).is_ok() {
            background::spawn(async move { tokio::io::copy_bidirectional(&mut connection, &mut ours).await });
        }
    }

    pub(super) fn request(&self) -> oneshot::Receiver<DuplexStream> {
        let (sender, receiver) = oneshot::channel();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        receiver
    }
}
