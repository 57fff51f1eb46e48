//! Proxies a TCP service connection to a local or remote instance, or to an outside server.
//!
//! ```text
//! pick a backend ─► connects ─► joined until both directions have ended, or one broke
//!       ▲              │ no
//!       ├─ the next ◄──┤
//!       └─ a newer table, or a moment later ◄── none left, but one is expected: wait, with a timeout
//! ```
//! A clean close is never confused with an abort, because a database client must be able to tell them apart.
//! A half-close is forwarded as such, and anything else as a reset. Sockets are set to reset on close until
//! both directions end cleanly, so the kernel resets them if this process dies.

use super::cancel::{self, Opening};
use super::client_address::{self, Source};
use super::hop;
use super::http::guard::Watched;
use super::outside::tcp::Declared;
use super::project::Target;
use super::relay;
use super::stats::{ServiceCounters, count};
use super::table::Service;
use super::upstream::backend::{Backend, StreamLease, Way};
use super::worker::{ConnectionRegistration, Worker};
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::InstanceId;
use socket2::{SockRef, TcpKeepalive};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Time that a client waits for an expected instance: the default stop grace period, plus time for the next
/// instance to start.
const PATIENCE: Duration = Duration::from_secs(15);
/// Backoff between attempts while backends refuse connections, as they do during an in-place restart.
const RETRY: Backoff = Backoff::from_millis(20, 500);
/// Maximum backends tried for one connection in one round.
pub(super) const MAX_TRIED: usize = 24;

/// The backend side of a proxied connection. An instance that is not ready has no lease.
pub(super) enum UpstreamConnection {
    Here(TcpStream, Option<StreamLease>),
    There(hop::Opened, Option<StreamLease>),
}

impl UpstreamConnection {
    pub(super) fn leased_instance(&self) -> Option<InstanceId> {
        let (Self::Here(_, lease) | Self::There(_, lease)) = self;
        lease.as_ref().map(|lease| lease.instance())
    }
}

/// A TCP service, at its app's address or at the one with `index`.
#[derive(Clone, Copy, Debug)]
pub struct Destination {
    pub app_number: u16,
    pub index: Option<u16>,
    pub port: u16,
    pub source: Source,
}

impl Destination {
    fn target(self, worker: &Worker) -> Option<Target> {
        Target::find(worker.table()?.inside(self.app_number)?, self.index, self.port)
    }

    /// The service, if this is the address of a database's standbys.
    fn standbys(self, worker: &Worker) -> Option<Rc<Service>> {
        self.index.and_then(|_| self.target(worker)?.service).filter(|service| service.chosen.is_some())
    }
}

/// Serves one client's connection until it ends.
pub async fn serve_at(
    registration: ConnectionRegistration,
    mut client: TcpStream,
    to: Destination,
    watched: Arc<Watched>,
) {
    watched.becomes_raw();
    resets_when_dropped(&client);
    let worker = Rc::clone(&registration.worker);

    let mut pinned = None;
    if let Some(standbys) = to.standbys(&worker) {
        match (Box::pin(cancel::inspect(&worker, &standbys, &mut client)).await, client.peer_addr()) {
            (Opening::Cancelled, _) => return,
            (Opening::Encrypted, Ok(from)) => {
                pinned = cancel::pin(&worker, &standbys, from.ip(), to.app_number)
            }
            _ => {}
        }
    }

    let reached = tokio::select! {
        reached = reach(&worker, to, pinned.as_deref().copied()) => reached,
        // The client has gone.
        _ = client.ready(Interest::ERROR) => None,
    };
    let Some((reached, service)) = reached else { return };

    let instance = reached.leased_instance();
    let has_roles = service.as_ref().is_some_and(|service| service.chosen.is_some());
    let declared = service.as_deref().zip(instance).and_then(|(service, id)| Declared::of(service, id));
    // The service belongs to one table, which a long connection must not keep in memory.
    let counters = service.map(|service| Rc::clone(&service.counters)).unwrap_or_default();

    let carry = async move {
        match reached {
            UpstreamConnection::Here(backend, lease) => {
                let _lease = lease;
                join(client, backend, &counters).await;
            }
            UpstreamConnection::There(opened, lease) => {
                let _lease = lease;
                hop::join(client, opened, counters).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = carry => {}
        () = withdrawal(&worker, to, instance, declared.as_ref()), if has_roles || declared.is_some() => {}
    }
}

/// Completes when a database no longer sends this destination's clients to the instance, or an outside service loses
/// the address. A frozen primary or a replaced server would never close their connections itself.
async fn withdrawal(
    worker: &Worker,
    to: Destination,
    instance: Option<InstanceId>,
    declared: Option<&Declared>,
) {
    let is_kept = |target: Target| match declared {
        Some(declared) => target.service.is_some_and(|service| declared.is_in(&service)),
        None => target.allows(instance),
    };
    loop {
        let changed = worker.table_changed.notified();
        if !to.target(worker).is_some_and(is_kept) {
            return;
        }
        changed.await;
    }
}

/// Makes the connection close with a reset when it is dropped.
pub fn cut(stream: &TcpStream) {
    resets_when_dropped(stream);
}

/// Makes any close of this socket send a reset, including a close by the kernel.
pub fn resets_when_dropped(stream: &TcpStream) {
    // Fails only if this is not a TCP socket.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Restores a normal close once both directions have ended, so that pending data is still sent.
pub fn ends_well(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(None);
}

/// Opens a connection to an instance, ready to be joined with a client's.
///
/// # Errors
/// As [`Backend::connect_port`].
pub async fn connect(worker: &Worker, backend: &Backend, source: Source) -> std::io::Result<TcpStream> {
    if let Some(server) = &backend.outside {
        return configure(Box::pin(server.connect_stream(worker)).await?);
    }
    let Way::Here(address) = backend.way else { return Err(std::io::ErrorKind::AddrNotAvailable.into()) };
    configure(client_address::connect(worker, address, source).await?)
}

/// Prepares a new connection to an instance for being joined with a client's.
pub fn configure(stream: TcpStream) -> std::io::Result<TcpStream> {
    resets_when_dropped(&stream);
    // The same settings that client connections inherit from the listeners.
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(10))
        .with_retries(6);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    Ok(stream)
}

/// Connects to an instance, first to the `pinned` one. Returns `None` if there is none, or none became ready in time.
async fn reach(
    worker: &Rc<Worker>,
    to: Destination,
    pinned: Option<InstanceId>,
) -> Option<(UpstreamConnection, Option<Rc<Service>>)> {
    let began = Instant::now();
    let mut held = None;
    let mut pause = RETRY.first;
    loop {
        let changed = worker.table_changed.notified();
        tokio::pin!(changed);

        // Register now, so that a table that arrives during the attempt is not missed.
        changed.as_mut().enable();
        let target = to.target(worker)?;
        let service = target.service.as_ref();
        if let Some(reached) = target.connect(worker, pinned, to.source).await {
            // The roles may have changed during the attempt.
            if to.target(worker)?.allows(reached.leased_instance()) {
                return Some((reached, service.cloned()));
            }
            continue;
        }
        if !target.may_come() {
            return None;
        }

        if let Some(service) = service {
            worker.wake(service);
        }
        if held.is_none() {
            held = Some(worker.inside.hold()?);
        }
        tokio::select! {
            () = changed => {}
            () = tokio::time::sleep(pause) => pause = RETRY.after(pause),
        }
        let with_own_timeout = service.filter(|service| service.on_demand || service.chosen.is_some());
        if began.elapsed() >= with_own_timeout.map_or(PATIENCE, |service| service.wake_timeout) {
            return None;
        }
    }
}

/// Tries backends until one accepts the connection.
pub(super) async fn connect_backend(
    worker: &Rc<Worker>,
    service: &Service,
    pinned: Option<InstanceId>,
    source: Source,
) -> Option<UpstreamConnection> {
    let mut tried = Vec::new();
    let drawn = service.backends.draw(None);
    for _ in 0..MAX_TRIED {
        let backend = pinned.and_then(|instance| service.backends.pinned(instance, &tried));
        let backend = backend.or_else(|| service.backends.pick(drawn, &tried, || worker.random()))?;
        let lease = backend.lease_stream();
        count(&backend.requests, 1);

        match &backend.way {
            Way::Here(_) => match connect(worker, &backend, source).await {
                // The gate may have closed while the connection was made.
                Ok(stream) if backend.is_open() => {
                    backend.answered();
                    return Some(UpstreamConnection::Here(stream, Some(lease)));
                }
                Ok(_) => {}
                Err(error) => worker.refused(&backend, || format!("could not connect: {error}")),
            },
            Way::There(peer) => {
                if let Some(opened) = hop::open(worker, &backend, peer, source).await {
                    return Some(UpstreamConnection::There(opened, Some(lease)));
                }
            }
        }
        tried.push(backend.key);
    }

    None
}

/// Copies bytes both ways until both directions end. On error, both connections are reset.
pub async fn join(mut client: TcpStream, mut backend: TcpStream, counters: &ServiceCounters) {
    if relay::copy(&mut client, &mut backend, (&counters.bytes_in, &counters.bytes_out)).await.is_ok() {
        ends_well(&client);
        ends_well(&backend);
    } else {
        Box::pin(futures_util::future::join(relay::reset(client), relay::reset(backend))).await;
    }
}
