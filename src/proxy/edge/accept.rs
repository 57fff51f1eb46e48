//! Takes a public connection from its listener to the HTTP server or to a TCP service.

use super::listeners::{Listener, ListenerSet, Protocol};
use super::proxy_protocol::{self, ProxyHeader};
use super::{Edge, on_demand};
use crate::http::connection;
use crate::http::guard::Watched;
use crate::http::headers::Peer;
use crate::http::pages::Problem;
use crate::http::signals::Signals;
use crate::stream;
use crate::tls::ACME_ALPN;
use crate::worker::{self, ConnectionRegistration, Worker};
use nodectl_model::routes::clients;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};
use tokio_util::task::AbortOnDropHandle;

/// One worker's accept loops for the listeners that change at run time.
#[derive(Default)]
pub struct AcceptLoops {
    /// Until the first routing table, clients wait in the listeners' queues.
    is_open: watch::Sender<bool>,
    loops: BTreeMap<SocketAddr, (Arc<Listener>, AbortOnDropHandle<()>)>,
}

impl AcceptLoops {
    pub fn open(&self) {
        self.is_open.send_replace(true);
    }

    /// Starts and stops loops to match `listeners`. Established connections are not affected.
    pub fn update(&mut self, worker: &Rc<Worker>, worker_index: usize, mut listeners: ListenerSet) {
        self.loops.retain(|address, (running, _)| {
            listeners.get(address).is_some_and(|new| Arc::ptr_eq(new, running))
        });
        listeners.retain(|address, _| !self.loops.contains_key(address));

        for (address, listener) in listeners {
            let socket = match listener.socket_of(worker_index).try_clone().and_then(TcpListener::from_std) {
                Ok(socket) => socket,
                Err(error) => {
                    tracing::error!(%error, %address, "could not take over a listener");
                    continue;
                }
            };

            let (worker, protocol, mut is_open) =
                (Rc::clone(worker), listener.protocol, self.is_open.subscribe());
            let task = tokio::task::spawn_local(async move {
                if is_open.wait_for(|is_open| *is_open).await.is_ok() {
                    worker::accept(worker, socket, protocol).await;
                }
            });
            self.loops.insert(address, (listener, AbortOnDropHandle::new(task)));
        }
    }
}

/// Spawns the task for an accepted connection.
pub fn dispatch(worker: &Rc<Worker>, protocol: Protocol, stream: TcpStream, from: IpAddr) {
    if crate::access::denies_public_client(worker, from) {
        return stream::cut(&stream);
    }

    let edge = worker.edge();
    let is_trusted = is_trusted_peer(worker, from);
    match protocol {
        Protocol::Tcp => serve_tcp(worker, &edge, stream, from),
        Protocol::Http if !(is_trusted && edge.proxy_protocol) => {
            worker.spawn_connection(|registration, watched, signals| {
                connection::serve(
                    registration,
                    stream,
                    Peer::with(from, false, is_trusted),
                    None,
                    watched,
                    signals,
                )
            })
        }
        Protocol::Http | Protocol::Https => worker.spawn_connection(|registration, watched, signals| {
            serve_negotiated(registration, stream, from, protocol == Protocol::Https, watched, signals)
        }),
    }
}

/// Raw streams have no idle timeout, so together they get at most a quarter of a worker's
/// connections and cannot lock HTTP clients out.
fn serve_tcp(worker: &Rc<Worker>, edge: &Edge, stream: TcpStream, from: IpAddr) {
    let has_capacity =
        Rc::strong_count(&worker.public_streams) <= worker.limits().max_connections.div_ceil(4);
    let target = stream.local_addr().ok().and_then(|local| edge.tcp.get(&local.port()).copied());
    let Some(target) = target.filter(|_| has_capacity) else { return stream::cut(&stream) };
    if edge.controls.refusal(from, || Some(target.app_number)) == Some(Problem::Blocked) {
        return stream::cut(&stream);
    }
    // No public client may pass for a container.
    let is_container = worker.callers.borrow().contains_key(&from.to_canonical())
        || worker.subnet_with(clients::source_of(from)).is_some();
    let source = Some(if is_container { clients::substitute(from) } else { clients::source_of(from) });
    let to = stream::Destination { app_number: target.app_number, index: None, port: target.port, source };

    let slot = Rc::clone(&worker.public_streams);
    worker.spawn_connection(|registration, watched, _| async move {
        stream::serve_at(registration, stream, to, watched).await;
        drop(slot);
    });
}

/// A network such as 10.0.0.0/8 also covers this node's containers, which must not forge client addresses.
fn is_trusted_peer(worker: &Worker, from: IpAddr) -> bool {
    worker.edge().is_trusted(from) && !worker.callers.borrow().contains_key(&from.to_canonical())
}

enum Negotiated {
    Plain(TcpStream, Peer),
    Tls(Box<TlsStream<TcpStream>>, Peer),
}

async fn serve_negotiated(
    registration: ConnectionRegistration,
    stream: TcpStream,
    from: IpAddr,
    is_tls: bool,
    watched: Arc<Watched>,
    signals: Rc<Signals>,
) {
    // Boxed, so that an established connection does not keep the memory of its handshake.
    let is_trusted = is_trusted_peer(&registration.worker, from);
    let negotiation = Box::pin(negotiate(Rc::clone(&registration.worker), stream, from, is_trusted, is_tls));
    let negotiated = tokio::select! {
        negotiated = tokio::time::timeout(registration.worker.limits().head_timeout, negotiation) => negotiated.ok().flatten(),
        () = signals.finishing() => None,
    };
    match negotiated {
        Some(Negotiated::Plain(stream, peer)) => {
            connection::serve(registration, stream, peer, None, watched, signals).await
        }
        Some(Negotiated::Tls(stream, peer)) => {
            connection::serve(registration, stream, peer, None, watched, signals).await
        }
        // Scanners fail handshakes all day; logging them would only fill the disk.
        None => {}
    }
}

async fn negotiate(
    worker: Rc<Worker>,
    mut stream: TcpStream,
    from: IpAddr,
    mut is_trusted: bool,
    is_tls: bool,
) -> Option<Negotiated> {
    let edge = Arc::clone(&worker.edge());
    let mut client = from;
    if is_trusted && edge.proxy_protocol {
        match proxy_protocol::read(&mut stream).await.ok()? {
            ProxyHeader::Absent => {}
            // A TCP load balancer relays HTTP headers unchecked, so trust now depends on its client.
            ProxyHeader::Complete { source, .. } => {
                client = source.unwrap_or(from).to_canonical();
                is_trusted = source.is_some() && edge.is_trusted(client);
            }
            ProxyHeader::Incomplete | ProxyHeader::Invalid => return None,
        }
    }

    let peer = Peer::with(client, is_tls, is_trusted);
    if !is_tls {
        return Some(Negotiated::Plain(stream, peer));
    }

    let stream = match edge.has_on_demand || edge.certificates.has_pending_hosts() {
        true => Box::pin(accept_on_demand(&worker, stream)).await?,
        false => TlsAcceptor::from(edge.tls.clone()?).accept(stream).await.ok()?,
    };
    let is_validation = stream.get_ref().1.alpn_protocol() == Some(ACME_ALPN);
    (!is_validation).then(|| Negotiated::Tls(Box::new(stream), peer))
}

/// Reads the client's server name first, and may ask for its certificate and wait for it.
async fn accept_on_demand(worker: &Worker, stream: TcpStream) -> Option<TlsStream<TcpStream>> {
    let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await.ok()?;
    let host = {
        let hello = start.client_hello();
        let is_validation = hello.alpn().is_some_and(|protocols| protocols.eq([ACME_ALPN]));
        hello
            .server_name()
            .filter(|_| !is_validation)
            .map(|name| name.trim_end_matches('.').to_ascii_lowercase())
    };
    if let Some(host) = host {
        on_demand::prepare_handshake(worker, &host).await;
    }

    let config = worker.edge().tls.clone()?;
    start.into_stream(config).await.ok()
}
