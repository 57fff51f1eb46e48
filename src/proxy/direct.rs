//! Carries a connection to an instance's own address: to exactly that instance, on the port that the caller chose.
//!
//! Readiness, gates and balancing do not apply, since members of a cluster need each other while they start and
//! stop. The table names the instance and its node. That node's list of containers has the address, from before
//! the container's first packet. A failure resets the connection at once, because there is no other backend.

use super::client_address::{self, Source};
use super::http::guard::Watched;
use super::stats::ServiceCounters;
use super::worker::{ConnectionRegistration, Worker};
use super::{hop, stream};
use nodectl_model::ids::{InstanceId, NodeId};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use tokio::net::TcpStream;

/// The original destination of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Destination {
    pub app_number: u16,
    pub index: u16,
    pub port: u16,
    pub source: Source,
}

/// Serves one client's connection until it ends. The caller has applied the network policy.
pub async fn serve(
    registration: ConnectionRegistration,
    client: TcpStream,
    to: Destination,
    watched: Arc<Watched>,
) {
    watched.becomes_raw();
    let worker = &registration.worker;
    let target = worker.table().and_then(|table| table.inside(to.app_number)?.slots.get(&to.index)?.instance);
    if let Some(target) = target {
        carry(worker, client, target, to.port, to.source).await;
    }
}

/// Joins a client with a port of an instance, on any node.
pub async fn carry(
    worker: &Rc<Worker>,
    client: TcpStream,
    (instance, node): (InstanceId, NodeId),
    port: u16,
    source: Source,
) {
    // This traffic belongs to no service, so it must not keep one awake or scale it.
    let counters: Rc<ServiceCounters> = Rc::default();
    let is_here = worker.table().is_some_and(|table| table.node == Some(node));
    if is_here {
        if let Some(app) = connect(worker, instance, port, None).await {
            stream::join(client, app, &counters).await;
        }
    } else if let Some(opened) =
        hop::open_direct(worker, &worker.hops.peer(node), instance, port, source).await
    {
        hop::join(client, opened, counters).await;
    }
}

/// Connects to an instance on this node; `None` if it has no container or does not accept the connection.
pub async fn connect(worker: &Worker, instance: InstanceId, port: u16, source: Source) -> Option<TcpStream> {
    let address = {
        let containers = worker.callers.borrow();
        *containers.iter().find(|(_, container)| container.instance == Some(instance))?.0
    };

    let to = SocketAddr::new(address, port);
    let app = client_address::connect(worker, to, source).await.ok()?;
    stream::configure(app).ok()
}
