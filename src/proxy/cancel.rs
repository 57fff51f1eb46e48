//! Passes a Postgres client's cancel request on to every standby.
//!
//! The request comes on a new connection, which may lead to another standby than the query's. It names its session
//! by a secret key, so the other members ignore it. The messages are in the chapter "Frontend/Backend Protocol" of
//! Postgres's manual.

use super::hop;
use super::stream::{UpstreamConnection, connect, ends_well};
use super::table::Service;
use super::upstream::backend::{Backend, Way};
use super::worker::Worker;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const CANCEL_REQUEST: u32 = 80_877_102;
const SSL_REQUEST: u32 = 80_877_103;
const GSS_REQUEST: u32 = 80_877_104;
/// The length, the code, a process id, and a key of up to 256 bytes.
const CANCEL_BYTES_MAX: usize = 268;
/// For the client's first message, and for a standby's response.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Looks at the start of a connection, and leaves a cancel request unread for `upstream`. Returns `None` if the
/// connection broke.
pub(super) async fn broadcast(
    worker: &Rc<Worker>,
    service: &Service,
    client: &mut TcpStream,
    upstream: &mut UpstreamConnection,
) -> Option<()> {
    let mut buffer = [0; CANCEL_BYTES_MAX];
    loop {
        let Ok(peeked) = timeout(WAIT_MAX, client.peek(&mut buffer)).await else { return Some(()) };
        let message = &buffer[..peeked.ok()?];

        match code_of(message) {
            Some(CANCEL_REQUEST) => {
                let others =
                    service.backends.iter().filter(|it| Some(it.key.0) != upstream.leased_instance());
                let sent: Vec<_> =
                    others.map(|other| timeout(WAIT_MAX, send(worker, other, message))).collect();
                futures_util::future::join_all(sent).await;
                return Some(());
            }
            // A cancel request follows on the same connection if the member declines to encrypt.
            Some(SSL_REQUEST | GSS_REQUEST) if message.len() == 8 => {
                client.read_u64().await.ok()?;
                let response = exchange(upstream, message).await?;
                client.write_all(&response).await.ok()?;
                if response != b"N" {
                    return Some(());
                }
            }
            _ => return Some(()),
        }
    }
}

/// `None` unless the bytes are exactly one start-up message.
fn code_of(message: &[u8]) -> Option<u32> {
    let (length, rest) = message.split_first_chunk::<4>()?;
    let code = u32::from_be_bytes(*rest.first_chunk::<4>()?);
    (u32::from_be_bytes(*length) as usize == message.len()).then_some(code)
}

/// Returns once the member has closed the connection, which it does after acting on the request.
async fn send(worker: &Rc<Worker>, backend: &Rc<Backend>, message: &[u8]) -> Option<()> {
    let mut connection = match &backend.way {
        Way::Here(_) => UpstreamConnection::Here(connect(worker, backend).await.ok()?, None),
        Way::There(peer) => UpstreamConnection::There(hop::open(worker, backend, peer).await?, None),
    };
    exchange(&mut connection, message).await?;

    if let UpstreamConnection::Here(stream, _) = &connection {
        ends_well(stream);
    }
    Some(())
}

/// Sends a message, and returns the first bytes of the response; none if the member closes the connection.
async fn exchange(connection: &mut UpstreamConnection, message: &[u8]) -> Option<Vec<u8>> {
    match connection {
        UpstreamConnection::Here(stream, _) => {
            let mut response = Vec::with_capacity(CANCEL_BYTES_MAX);
            stream.write_all(message).await.ok()?;
            stream.read_buf(&mut response).await.ok().map(|_| response)
        }
        UpstreamConnection::There(opened, _) => opened.exchange(message).await,
    }
}
