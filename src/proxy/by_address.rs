//! Carries a connection to the address of a container on another node, or on this one if its kernel has no direct path.
//!
//! The caller's proxy knows only the node that has the subnet. It therefore sends the caller's identity over the hop,
//! and the receiving proxy applies the network policy for as long as the connection lasts.

use super::client_address::{self, Source};
use super::inside::Entered;
use super::worker::Worker;
use super::{access, hop, stream};
use ipnet::Ipv4Net;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::policy::Caller;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::rc::Rc;
use std::sync::Arc;
use tokio::net::TcpStream;

/// The container subnets of all nodes.
#[derive(Debug)]
pub struct Subnets(BTreeMap<Ipv4Net, NodeId>);

/// A connection that a hop requests by address.
#[derive(Debug)]
pub struct Call {
    pub to: SocketAddrV4,
    pub caller: Caller,
}

/// An admitted call, which a change of the policy may revoke.
pub struct Grant {
    worker: Rc<Worker>,
    app_number: u16,
    call: Rc<Call>,
}

impl Call {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(self.to, &self.caller)).expect("a call serializes to JSON")
    }

    pub fn decode(json: &[u8]) -> serde_json::Result<Self> {
        let (to, caller): (SocketAddrV4, Caller) = serde_json::from_slice(json)?;
        Ok(Self { to, caller })
    }
}

impl Subnets {
    pub fn of(table: &RoutingTable) -> Self {
        let peers =
            table.peers.iter().filter_map(|(node, peer)| Some((peer.endpoints.subnet.network()?, *node)));
        Self(peers.chain(table.subnet.network().zip(table.node)).collect())
    }

    fn find(&self, address: Ipv4Addr) -> Option<(Ipv4Net, NodeId)> {
        let (subnet, node) = self.0.range(..=Ipv4Net::from(address)).next_back()?;
        subnet.contains(&address).then_some((*subnet, *node))
    }
}

/// The caller's side: serves one connection until it ends.
pub async fn serve(worker: &Rc<Worker>, client: TcpStream, entered: &Entered, to: SocketAddrV4) {
    let Some(caller) = entered.wait_for_caller(worker).await else { return };
    let caller = Arc::unwrap_or_clone(caller);
    if worker.has_container(*to.ip()) {
        return serve_local(worker, client, Call { to, caller }).await;
    }
    let Some((_, node)) = worker.subnet_with(*to.ip()) else { return };
    let peer = worker.hops.peer(node);
    if let Some(opened) = hop::open_call(worker, &peer, Call { to, caller }, entered.source(worker)).await {
        hop::join(client, opened, Rc::default()).await;
    }
}

async fn serve_local(worker: &Rc<Worker>, client: TcpStream, call: Call) {
    let Some((app, grant)) = admit(worker, Rc::new(call), None).await else { return };
    // This traffic belongs to no service, so it must not keep one awake or scale it.
    let counters = Default::default();
    tokio::select! {
        () = revocation(Some(grant)) => {}
        () = stream::join(client, app, &counters) => {}
    }
}

/// The receiving side: connects to the container, if there is one and its app accepts the caller.
pub async fn admit(worker: &Rc<Worker>, call: Rc<Call>, source: Source) -> Option<(TcpStream, Grant)> {
    let to = call.to;
    let grant = Grant { worker: Rc::clone(worker), app_number: app_at(worker, *to.ip())?, call };
    if grant.is_denied() {
        return None;
    }
    let app = client_address::connect(worker, to.into(), source).await.ok()?;
    Some((stream::configure(app).ok()?, grant))
}

/// Returns once the policy denies the call; never without one.
pub async fn revocation(grant: Option<Grant>) {
    let Some(grant) = grant else { return std::future::pending().await };
    loop {
        let changed = grant.worker.policy_changed.notified();
        if grant.is_denied() {
            return;
        }
        changed.await;
    }
}

/// The number of the app that has a container at `address`. As on the direct path, jobs and one-off commands are
/// reachable only in a project, and builds never.
fn app_at(worker: &Worker, address: Ipv4Addr) -> Option<u16> {
    let container = worker.callers.borrow().get(&IpAddr::V4(address)).cloned()?;
    let app = AppKey { tenant: container.tenant.clone(), app: container.app.clone()? };
    worker.table()?.number_of(&app).filter(|_| container.is_instance() || container.project.is_some())
}

impl Grant {
    /// Counts a denial.
    fn is_denied(&self) -> bool {
        let Some(table) = self.worker.table() else { return false };
        let app = table.inside(self.app_number);
        app.is_some_and(|app| access::check_caller(&self.worker, app, Some(&self.call.caller)).is_err())
    }
}

impl Worker {
    /// Whether a container of this node has the address.
    pub fn has_container(&self, address: Ipv4Addr) -> bool {
        self.callers.borrow().contains_key(&IpAddr::V4(address))
    }

    /// The assigned subnet that has the address, and its node.
    pub fn subnet_with(&self, address: Ipv4Addr) -> Option<(Ipv4Net, NodeId)> {
        self.table()?.subnets.find(address)
    }
}
