//! Copies bytes in both directions after a 101 response, propagating half-close.

use crate::stats::{ServiceCounters, count};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use std::rc::Rc;
use tokio::io::{AsyncRead, AsyncWrite};

/// Large enough for a stream of frames, small enough for thousands of quiet sockets.
const BUFFER_BYTES: usize = 16 * 1024;

/// Waits for hyper to hand over a connection after its 101 response.
///
/// # Errors
/// The connection ended before that.
pub async fn upgraded(connection: OnUpgrade) -> hyper::Result<TokioIo<Upgraded>> {
    connection.await.map(TokioIo::new)
}

/// Copies between the two sides once both have upgraded. The request counts as in flight until the copy ends.
pub fn spawn<Held: 'static>(
    client: OnUpgrade,
    backend: impl Future<Output = hyper::Result<impl AsyncRead + AsyncWrite + Unpin>> + 'static,
    counters: Rc<ServiceCounters>,
    held: Held,
) {
    tokio::task::spawn_local(async move {
        let _held = held;
        let Ok((mut client, mut backend)) = futures_util::try_join!(upgraded(client), backend) else {
            return;
        };
        let copied =
            tokio::io::copy_bidirectional_with_sizes(&mut client, &mut backend, BUFFER_BYTES, BUFFER_BYTES)
                .await;
        if let Ok((up, down)) = copied {
            count(&counters.bytes_in, up);
            count(&counters.bytes_out, down);
        }
    });
}
