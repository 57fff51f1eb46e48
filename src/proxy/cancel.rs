//! Gets a Postgres client's cancel request to the standby that runs its query.
//!
//! The request comes on a new connection, which could lead to another standby. A plain one is sent to all: it names
//! its session by a secret key, so the others ignore it. An encrypted one cannot be recognized, so all encrypted
//! connections of a client go to one standby. The messages are in the chapter "Frontend/Backend Protocol" of
//! Postgres's manual.

use super::hop;
use super::stream::{connect, ends_well};
use super::table::Service;
use super::upstream::backend::{Backend, Way};
use super::worker::Worker;
use nodectl_model::ids::InstanceId;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const CANCEL_REQUEST: u32 = 80_877_102;
const SSL_REQUEST: u32 = 80_877_103;
const GSS_REQUEST: u32 = 80_877_104;
/// The first byte of a TLS handshake, with which a client may also begin.
const TLS_HANDSHAKE: u8 = 0x16;
/// The length, the code, a process id, and a key of up to 256 bytes.
const CANCEL_BYTES_MAX: usize = 268;
/// For the client's first message, and for a standby's response.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The standby of each client and database, while the client has encrypted connections to it. All workers share it,
/// because any of them may accept the cancel request.
static PINS: Mutex<BTreeMap<(IpAddr, u16), Weak<InstanceId>>> = Mutex::new(BTreeMap::new());

/// The start of a connection to the standbys.
pub(super) enum Opening {
    /// A cancel request, which has been delivered.
    Cancelled,
    Encrypted,
    Plain,
}

/// Reads nothing but a cancel request from the client.
pub(super) async fn inspect(worker: &Rc<Worker>, service: &Service, client: &mut TcpStream) -> Opening {
    let mut buffer = [0; CANCEL_BYTES_MAX];
    let Ok(Ok(length)) = timeout(WAIT_MAX, client.peek(&mut buffer)).await else { return Opening::Plain };
    let message = &mut buffer[..length];

    match code_of(message) {
        Some(CANCEL_REQUEST) => {
            let _ = client.read_exact(message).await;
            let message = &*message;
            let sent: Vec<_> = service
                .backends
                .iter()
                .map(|standby| timeout(WAIT_MAX, send(worker, standby, message)))
                .collect();
            futures_util::future::join_all(sent).await;
            ends_well(client);
            Opening::Cancelled
        }
        Some(SSL_REQUEST | GSS_REQUEST) => Opening::Encrypted,
        _ if message.first() == Some(&TLS_HANDSHAKE) => Opening::Encrypted,
        _ => Opening::Plain,
    }
}

/// Returns the standby for a client's encrypted connection, which must hold the value while it is open.
pub(super) fn pin(
    worker: &Worker,
    service: &Service,
    client: IpAddr,
    app_number: u16,
) -> Option<Arc<InstanceId>> {
    let (mut pins, backends) = (PINS.lock().unwrap_or_else(PoisonError::into_inner), &service.backends);
    let known = pins.get(&(client, app_number)).and_then(Weak::upgrade);
    if let Some(known) = known.filter(|known| backends.iter().any(|backend| backend.key.0 == **known)) {
        return Some(known);
    }

    let new = Arc::new(backends.pick(backends.draw(None), &[], || worker.random())?.key.0);
    pins.retain(|_, pin| pin.strong_count() > 0);
    pins.insert((client, app_number), Arc::downgrade(&new));
    Some(new)
}

/// `None` unless the bytes are exactly one start-up message.
fn code_of(message: &[u8]) -> Option<u32> {
    let (length, rest) = message.split_first_chunk::<4>()?;
    let code = u32::from_be_bytes(*rest.first_chunk::<4>()?);
    (u32::from_be_bytes(*length) as usize == message.len()).then_some(code)
}

/// Returns once the member has closed the connection, which it does after acting on the request.
async fn send(worker: &Rc<Worker>, backend: &Rc<Backend>, message: &[u8]) -> Option<()> {
    if let Way::There(peer) = &backend.way {
        return hop::open(worker, backend, peer, None).await?.notify(message).await;
    }

    let mut stream = connect(worker, backend, None).await.ok()?;
    stream.write_all(message).await.ok()?;
    stream.read_u8().await.ok().map(drop)
}
