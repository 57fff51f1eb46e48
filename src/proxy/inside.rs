//! Accepts container connections to internal app addresses, redirected here by the firewall. The
//! kernel supplies the original destination. Port 80 is proxied as HTTP and other ports as TCP
//! (`stream.rs`), as is every port of an instance's own address (`direct.rs`) and of an app's address in its
//! project (`project.rs`). `by_address.rs` takes those to a container's own address, and `api.rs` those to the API.
//! A connection that was not redirected is the node's own (`node_calls.rs`), or is closed.

use super::client_address::Source;
use super::http::connection;
use super::http::headers::Peer;
use super::worker::Worker;
use super::{access, api, by_address, direct, node_calls, stream};
use nodectl_model::routes::instances;
use nodectl_model::routes::internal::{API_ADDRESS, HTTP_PORT, number_of};
use nodectl_model::routes::policy::{Caller, Callers};
use socket2::SockRef;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Containers get at most 1/`SHARE` of a worker's connection slots, so they cannot lock out public clients.
const SHARE: usize = 2;
/// Maximum connections per worker that wait for an instance.
const HELD_MAX: usize = 256;

/// Open connections per container.
#[derive(Debug, Default)]
pub struct ContainerConnections {
    count: Rc<RefCell<(usize, HashMap<IpAddr, usize>)>>,
    held: Rc<Cell<usize>>,
}

/// An admitted container connection.
#[derive(Debug)]
pub struct Entered {
    /// The number of the destination app; 0 for the API, and if only another node knows it.
    pub number: u16,
    /// Its requests are logged only if they fail.
    pub is_quiet: bool,
    from: IpAddr,
    caller: OnceCell<Arc<Caller>>,
    count: Rc<RefCell<(usize, HashMap<IpAddr, usize>)>>,
}

/// A connection that waits for an instance.
#[derive(Debug)]
pub struct PendingConnection(Rc<Cell<usize>>);

pub async fn accept(worker: Rc<Worker>, listener: TcpListener) {
    loop {
        while worker.is_full() || worker.inside.is_full(most(&worker)) {
            tokio::select! {
                () = worker.next_end() => {}
                () = worker.drain_begins() => return,
            }
        }

        let accepted = tokio::select! {
            biased;
            () = worker.drain_begins() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => take(&worker, stream, peer),
            // The client disconnected before it was accepted.
            Err(e)
                if matches!(e.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {}
            // Out of descriptors or memory. The connection stays queued, so retrying at once would spin.
            Err(e) => {
                tracing::warn!(error = %e, "could not accept a connection from a container");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

fn take(worker: &Rc<Worker>, stream: TcpStream, peer: SocketAddr) {
    let meant = original_destination(&stream);
    if let Some(to) = meant.filter(|to| *to.ip() == API_ADDRESS) {
        return match worker.inside.enter(most(worker), api::NUMBER, peer.ip()) {
            Some(entered) => api::take(worker, stream, entered, to.port()),
            None => stream::cut(&stream),
        };
    }

    let Some(((number, index), port)) = meant.and_then(|to| Some((app_at(*to.ip())?, to.port()))) else {
        if peer.ip().is_loopback() {
            return node_calls::take(worker, stream);
        }
        return take_by_address(worker, stream, peer);
    };
    match worker.inside.enter(most(worker), number, peer.ip()) {
        Some(entered) => spawn(worker, stream, entered, index, port),
        None => stream::cut(&stream),
    }
}

/// Serves a connection of the node as that of a container which is `caller`.
pub fn take_from_node(
    worker: &Rc<Worker>,
    stream: TcpStream,
    to: SocketAddrV4,
    caller: Arc<Caller>,
    is_quiet: bool,
) {
    let Some((number, index)) = app_at(*to.ip()) else { return stream::cut(&stream) };
    let Some(mut entered) = worker.inside.enter(most(worker), number, Ipv4Addr::LOCALHOST.into()) else {
        return stream::cut(&stream);
    };
    entered.caller = OnceCell::from(caller);
    entered.is_quiet = is_quiet;
    spawn(worker, stream, entered, index, to.port());
}

fn spawn(worker: &Rc<Worker>, stream: TcpStream, entered: Entered, index: Option<u16>, port: u16) {
    let number = entered.number;
    if port == HTTP_PORT && index.is_none() {
        let peer = Peer::new(entered.from);
        worker.spawn_connection(|registration, watched, signals| {
            connection::serve(registration, stream, peer, Some(entered), watched, signals)
        });
    } else {
        // A drain does not ask a TCP connection to close; it gets the same time as a request.
        worker.spawn_connection(|registration, watched, _| async move {
            let worker = Rc::clone(&registration.worker);
            stream::resets_when_dropped(&stream);
            let is_service = |index| {
                worker
                    .table()
                    .is_some_and(|it| it.inside(number).is_some_and(|app| app.is_service_address(index)))
            };
            let instance_index = index.filter(|index| !is_service(*index));
            let source = entered.source(&worker);
            let carry = async move {
                match instance_index {
                    None => {
                        let to = stream::Destination { app_number: number, index, port, source };
                        stream::serve_at(registration, stream, to, watched).await;
                    }
                    Some(index) => {
                        let to = direct::Destination { app_number: number, index, port, source };
                        direct::serve(registration, stream, to, watched).await;
                    }
                }
            };
            tokio::select! {
                biased;
                () = access::denial(&worker, &entered) => {}
                () = carry => {}
            }
        });
    }
}

fn take_by_address(worker: &Rc<Worker>, stream: TcpStream, peer: SocketAddr) {
    stream::resets_when_dropped(&stream);
    let is_remote = |to: &SocketAddrV4| is_own_subnet(worker, *to.ip()) == Some(false);
    let is_local = |to: &SocketAddrV4| {
        let is_redirected = stream.local_addr().is_ok_and(|own| own != SocketAddr::V4(*to));
        is_redirected && worker.has_container(*to.ip())
    };
    let Some(to) = original_destination(&stream).filter(|to| is_remote(to) || is_local(to)) else { return };
    let Some(entered) = worker.inside.enter(most(worker), 0, peer.ip()) else { return };

    worker.spawn_connection(move |registration, watched, _| async move {
        watched.becomes_raw();
        by_address::serve(&registration.worker, stream, &entered, to).await;
        drop(registration);
    });
}

/// `None` if the address is in no node's assigned subnet.
fn is_own_subnet(worker: &Worker, address: Ipv4Addr) -> Option<bool> {
    Some(worker.subnet_with(address)?.1 == worker.table()?.node?)
}

fn original_destination(stream: &TcpStream) -> Option<SocketAddrV4> {
    SockRef::from(stream).original_dst_v4().ok()?.as_socket_ipv4()
}

/// Returns the app's number, and the slot's index if the address is an instance's. `None` for any other address.
fn app_at(address: Ipv4Addr) -> Option<(u16, Option<u16>)> {
    match instances::parse_address(address) {
        Some((number, index)) => Some((number, Some(index))),
        None => Some((number_of(address)?, None)),
    }
}

fn most(worker: &Worker) -> usize {
    (worker.limits().max_connections / SHARE).max(1)
}

impl ContainerConnections {
    fn is_full(&self, most: usize) -> bool {
        self.count.borrow().0 >= most
    }

    /// Admits a connection if its container holds fewer slots than remain free. Containers that take all they
    /// can thus leave room for the next one.
    fn enter(&self, most: usize, number: u16, from: IpAddr) -> Option<Entered> {
        let mut count = self.count.borrow_mut();
        let of_one = count.1.get(&from).copied().unwrap_or(0);
        if of_one >= most.saturating_sub(count.0).max(1) {
            return None;
        }
        count.0 += 1;
        count.1.insert(from, of_one + 1);
        Some(Entered {
            number,
            is_quiet: false,
            from,
            caller: OnceCell::new(),
            count: Rc::clone(&self.count),
        })
    }

    /// Reserves a slot for waiting, which is released on drop.
    pub fn hold(&self) -> Option<PendingConnection> {
        (self.held.get() < HELD_MAX).then(|| {
            self.held.set(self.held.get() + 1);
            PendingConnection(Rc::clone(&self.held))
        })
    }
}

impl Entered {
    /// The container's address on this node.
    pub fn address(&self) -> IpAddr {
        self.from
    }

    /// The container's address, unless another node may have the same one.
    pub fn source(&self, worker: &Worker) -> Source {
        let IpAddr::V4(address) = self.from else { return None };
        is_own_subnet(worker, address)?.then_some(address)
    }

    /// The result of an earlier call of [`Self::caller`].
    pub fn known_caller(&self) -> Option<Arc<Caller>> {
        self.caller.get().cloned()
    }

    /// As [`Self::caller`], for a container that may have started a moment before the proxy learns of it.
    pub async fn wait_for_caller(&self, worker: &Worker) -> Option<Arc<Caller>> {
        let mut callers = worker.callers.clone();
        let identified =
            async { while self.caller(&callers).is_none() && callers.changed().await.is_ok() {} };
        _ = tokio::time::timeout(worker.limits().connect_timeout, identified).await;
        self.known_caller()
    }

    /// Returns the container that connected. The first result is cached, since the address may be reassigned.
    pub fn caller(&self, callers: &watch::Receiver<Callers>) -> Option<&Caller> {
        if let Some(caller) = self.caller.get() {
            return Some(caller.as_ref());
        }
        let caller = callers.borrow().get(&self.from).cloned()?;
        Some(self.caller.get_or_init(|| caller).as_ref())
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        let mut count = self.count.borrow_mut();
        count.0 -= 1;
        if let Some(of_one) = count.1.get_mut(&self.from) {
            *of_one -= 1;
            if *of_one == 0 {
                count.1.remove(&self.from);
            }
        }
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_container_cannot_exhaust_the_connection_limit() {
        const MOST: usize = 100;

        let crowd = ContainerConnections::default();
        let mut entered = Vec::new();
        for container in 1..=5 {
            let from = IpAddr::from([10, 0, 0, container]);
            let before = entered.len();
            entered.extend((0..1000).map_while(|_| crowd.enter(MOST, 1, from)));
            assert!(entered.len() > before && !crowd.is_full(MOST), "container {container}: {before} inside");
        }

        assert_eq!(entered.iter().filter(|one| one.from == IpAddr::from([10, 0, 0, 1])).count(), MOST / 2);
        entered.clear();
        assert_eq!(*crowd.count.borrow(), (0, HashMap::new()));
    }
}
