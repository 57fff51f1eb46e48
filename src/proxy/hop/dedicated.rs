//! Gives a TCP connection to a remote instance a mutual TLS connection of its own, without HTTP/2.
//!
//! ```text
//! sender ── ALPN nodectl-tcp/3 ──► owner        an older owner chooses h2, and `bytes.rs` takes over
//!        ── instance, attempt, port, source, call ──►  version 2 has no call, and 1 no source
//!        ◄── admitted, or why not ──
//!        ◄══ frames.rs ══►                      then the next request, or a close
//! ```
//! A connection whose stream ended cleanly is kept for a moment, so that short streams need no handshake each.

use super::HANDSHAKE_TIMEOUT;
use super::bytes::{self, Admitted, Request};
use super::frames;
use super::head::Word;
use super::hops::PeerRegistration;
use super::identity::{Tls, dedicated_version, is_dedicated};
use super::peer::Peer;
use crate::by_address::{self, Call};
use crate::http::signals::Signals;
use crate::relay::Counters;
use crate::stream::resets_when_dropped;
use crate::tick;
use crate::worker::Worker;
use nodectl_model::ids::{InstanceId, ViewVersion};
use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{client, server};

/// The sender drops an idle connection well before the owner does.
const IDLE_MS: u64 = 4_000;
const OWNER_IDLE: Duration = Duration::from_secs(10);
/// Idle connections for each peer and worker.
const IDLE_MAX: usize = 32;
/// The time until a peer that declined is tried again. It may have been upgraded, or have capacity again.
const DECLINED_MS: u64 = 30_000;

// The first byte of an answer. The version of the owner's table follows.
const ADMITTED: u8 = 0;
const GONE: u8 = 1;
const UNREACHABLE: u8 = 2;
/// The owner has too many connections from peers.
const DECLINED: u8 = 3;

type Connection = Box<client::TlsStream<TcpStream>>;

/// One worker's idle connections to a peer.
#[derive(Debug, Default)]
pub(super) struct Pool {
    /// Each with the time since which it is idle, oldest first.
    idle: RefCell<Vec<(Connection, u64)>>,
    declined_until_ms: Cell<u64>,
}

/// A connection to a remote instance whose app has accepted it.
#[derive(Debug)]
pub struct Stream {
    connection: Connection,
    peer: Rc<Peer>,
}

pub(super) enum Answer {
    Admitted(Stream),
    Refused(Word, Option<ViewVersion>),
    /// The app has seen no data, and HTTP/2 may work.
    Unavailable,
}

impl Pool {
    pub fn sweep(&self) {
        let now_ms = tick::now_ms();
        self.idle.borrow_mut().retain(|(_, since_ms)| now_ms.saturating_sub(*since_ms) < IDLE_MS);
    }

    pub fn clear(&self) {
        self.idle.borrow_mut().clear();
    }

    fn take(&self) -> Option<Connection> {
        self.idle.borrow_mut().pop().map(|(connection, _)| connection)
    }

    fn put(&self, connection: Connection) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_MAX {
            idle.push((connection, tick::now_ms()));
        }
    }

    fn note_declined(&self, peer: &Peer) -> Answer {
        tracing::debug!(node = %peer.node, "a peer declined a dedicated connection; using HTTP/2");
        self.declined_until_ms.set(tick::now_ms() + DECLINED_MS);
        Answer::Unavailable
    }
}

impl Stream {
    /// Copies bytes between a client and the instance until both directions end, or the peer is lost.
    pub(super) async fn join(mut self, client: TcpStream, counters: Counters<'_>) {
        let carried = tokio::select! {
            biased;
            carried = frames::carry(client, &mut self.connection, counters) => carried,
            () = self.peer.until_lost() => return,
        };
        if carried.is_ok() {
            self.peer.dedicated.put(self.connection);
        }
    }

    pub(super) async fn notify(self, message: &[u8]) -> io::Result<()> {
        frames::notify(self.connection, message).await
    }
}

/// Asks `peer` for a connection to one of its instances.
pub(super) async fn open(worker: &Worker, peer: &Rc<Peer>, request: &Request) -> Answer {
    let pool = &peer.dedicated;
    let tls = worker.hops.tls().filter(|tls| !tls.is_expired());
    let Some(tls) = tls.filter(|_| pool.declined_until_ms.get() <= tick::now_ms()) else {
        return Answer::Unavailable;
    };

    // The owner may have closed an idle one.
    while let Some(connection) = pool.take() {
        if let Ok(answer) = ask(peer, connection, request).await {
            return answer;
        }
    }

    let answer = match connect(peer, &tls, worker.limits().connect_timeout).await {
        Ok(connection) if is_dedicated(connection.get_ref().1.alpn_protocol()) => {
            ask(peer, connection, request).await
        }
        Ok(_) => Ok(pool.note_declined(peer)),
        Err(error) => Err(error),
    };
    answer.unwrap_or_else(|error| {
        tracing::debug!(node = %peer.node, %error, "could not open a dedicated connection");
        Answer::Unavailable
    })
}

/// The owner's side: serves one stream after another, until the connection is idle or is asked to finish.
pub(super) async fn serve(
    registration: PeerRegistration,
    sender: Rc<Peer>,
    mut connection: server::TlsStream<TcpStream>,
    signals: Rc<Signals>,
) {
    let worker = &registration.worker;
    let counters = (&worker.hop_counters.bytes_out, &worker.hop_counters.bytes_in);
    let version = dedicated_version(connection.get_ref().1.alpn_protocol());
    loop {
        let request = tokio::select! {
            biased;
            () = signals.finishing() => return,
            request = timeout(OWNER_IDLE, read_request(&mut connection, version)) => request,
        };
        let Ok(Ok(request)) = request else { return };

        let admitted = match worker.hops.is_crowded(worker.limits()) {
            true => Err(DECLINED),
            false => bytes::admit(worker, request).await.map_err(code_of),
        };
        let code = admitted.as_ref().err().copied().unwrap_or(ADMITTED);
        if frames::send(&mut connection, &encode_answer(worker, code)).await.is_err() {
            return;
        }

        let Ok(Admitted { app, lease: _lease, grant }) = admitted else { continue };
        let carried = tokio::select! {
            biased;
            () = by_address::revocation(grant) => return,
            carried = frames::carry(app, &mut connection, counters) => carried,
            () = sender.until_lost() => return,
        };
        if carried.is_err() {
            return;
        }
    }
}

async fn connect(peer: &Peer, tls: &Tls, connect_timeout: Duration) -> io::Result<Connection> {
    peer.addresses().race(|address| connect_at(address, peer, tls, connect_timeout)).await
}

async fn connect_at(
    address: SocketAddr,
    peer: &Peer,
    tls: &Tls,
    connect_timeout: Duration,
) -> io::Result<Connection> {
    let stream = timeout(connect_timeout, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    // The frames tell a clean end from an abort, and a reset leaves no port in TIME_WAIT.
    resets_when_dropped(&stream);

    let (connection, _) = timeout(HANDSHAKE_TIMEOUT, tls.connect_dedicated(peer.node, stream)).await??;
    Ok(Box::new(connection))
}

async fn ask(peer: &Rc<Peer>, mut connection: Connection, request: &Request) -> io::Result<Answer> {
    let version = dedicated_version(connection.get_ref().1.alpn_protocol());
    frames::send(&mut connection, &encode_request(request, version)?).await?;
    let code = connection.read_u8().await?;
    let (incarnation, index) = (connection.read_u64().await?, connection.read_u64().await?);

    let word = match code {
        ADMITTED => return Ok(Answer::Admitted(Stream { connection, peer: Rc::clone(peer) })),
        GONE => Word::Gone,
        UNREACHABLE => Word::Unreachable,
        _ => return Ok(peer.dedicated.note_declined(peer)),
    };
    peer.dedicated.put(connection);
    Ok(Answer::Refused(word, Some(ViewVersion { incarnation, index, own: 0 })))
}

fn encode_request(request: &Request, version: usize) -> io::Result<Vec<u8>> {
    let (instance, attempt) = request.backend;
    let has_port = [u8::from(request.port.is_some())];
    let port = request.port.unwrap_or(0).to_be_bytes();
    let mut bytes = [&instance.0.to_be_bytes()[..], &attempt.to_be_bytes(), &has_port, &port].concat();
    if version >= 2 {
        bytes.extend(request.source.map_or(0, u32::from).to_be_bytes());
    }
    if version >= 3 {
        let call = request.call.as_deref().map_or_else(Vec::new, Call::encode);
        bytes.extend(u16::try_from(call.len()).map_err(io::Error::other)?.to_be_bytes());
        bytes.extend(call);
    }
    Ok(bytes)
}

async fn read_request(connection: &mut (impl AsyncRead + Unpin), version: usize) -> io::Result<Request> {
    let backend = (InstanceId(connection.read_u64().await?), connection.read_u32().await?);
    let has_port = connection.read_u8().await? != 0;
    let port = connection.read_u16().await?;
    let source = if version >= 2 { connection.read_u32().await? } else { 0 };

    let call_bytes = if version >= 3 { connection.read_u16().await? } else { 0 };
    let mut call = None;
    if call_bytes > 0 {
        let mut json = vec![0; usize::from(call_bytes)];
        connection.read_exact(&mut json).await?;
        call = Some(Rc::new(Call::decode(&json)?));
    }
    Ok(Request {
        backend,
        port: has_port.then_some(port),
        source: (source != 0).then(|| source.into()),
        call,
    })
}

fn encode_answer(worker: &Worker, code: u8) -> Vec<u8> {
    let version = worker.table().map(|table| table.version).unwrap_or_default();
    [&[code][..], &version.incarnation.to_be_bytes(), &version.index.to_be_bytes()].concat()
}

fn code_of(word: Word) -> u8 {
    if word == Word::Gone { GONE } else { UNREACHABLE }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_version_adds_to_the_request() {
        let request = Request {
            backend: (InstanceId(7), 1),
            port: Some(25),
            source: Some([192, 0, 2, 2].into()),
            call: None,
        };
        let bytes: [u8; 19] = [0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 1, 1, 0, 25, 192, 0, 2, 2];
        assert_eq!(encode_request(&request, 2).unwrap(), bytes);
        assert_eq!(encode_request(&request, 1).unwrap(), bytes[..15]);
        assert_eq!(read_request(&mut &bytes[..], 2).await.unwrap().source, request.source);
        assert_eq!(read_request(&mut &bytes[..15], 1).await.unwrap().source, None);

        let json = br#"["10.209.132.2:6379",{"tenant":"default","app":"shop","depends_on":[]}]"#;
        let with_call = [&bytes[..], &[0, json.len() as u8], &json[..]].concat();
        let read = read_request(&mut &with_call[..], 3).await.unwrap();
        assert_eq!(read.call.as_ref().unwrap().to.port(), 6379);
        assert_eq!(encode_request(&read, 3).unwrap(), with_call);
    }
}
