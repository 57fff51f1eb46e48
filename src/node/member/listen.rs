//! The mesh listener, and the rules for who may connect to it.

use super::Cluster;
use anyhow::Context;
use nodectl_api::{ApiListener, is_member};
use nodectl_model::ids::NodeId;
use nodectl_model::ingress::options::IngressOption;
use nodectl_pki::Role;
use nodectl_pki::mesh::{self, Caller, Entry};
use std::sync::Arc;
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;

const BACKLOG: u32 = 1024;

fn bind_both_families(port: u16) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((std::net::Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

impl Cluster {
    /// Binds the mesh listener. Callers that are not in the cluster state are refused on accept.
    ///
    /// # Errors
    /// The port is in use, or the data directory is a copy of a running node's: both would vote under the
    /// same identity.
    pub async fn listen(&self) -> anyhow::Result<TcpListener> {
        self.check_no_duplicate(&self.dir).await?;
        let address = self.settings().listen;
        if address.ip().is_unspecified() {
            match bind_both_families(address.port()) {
                Ok(listener) => return Ok(listener),
                Err(error) => tracing::debug!(%error, "could not listen on both IPv4 and IPv6"),
            }
        }

        TcpListener::bind(address).await.with_context(|| {
            format!(
                "could not listen on {address} for the other nodes: choose another with \
             --listen, or stop the process using it"
            )
        })
    }

    /// Accepts mesh connections on a server.
    pub fn accept(
        &self,
        listener: TcpListener,
        raft: &nodectl_raft::Handle,
        shutdown: CancellationToken,
    ) -> ApiListener {
        let store = raft.clone();
        let addresses = move || -> Vec<std::net::IpAddr> {
            let state = store.view().state;
            let advertised = state.nodes.values().flat_map(|node| &node.addresses);
            let of_nodes =
                advertised.filter_map(|address| Some(address.parse::<std::net::SocketAddr>().ok()?.ip()));
            let configured =
                IngressOption::ApiAddresses.get(&state).into_iter().flat_map(|list| list.split(','));
            let public = state.servers().flat_map(|node| node.labelled_ips());
            configured.filter_map(|address| address.parse().ok()).chain(public).chain(of_nodes).collect()
        };
        let store = raft.clone();
        let lineage = move || -> Vec<Vec<u8>> {
            let rotation = store.shared_view().state.key_rotation().unwrap_or_default();
            rotation.lineage.into_iter().map(|certificate| certificate.0).collect()
        };
        let web = self.keys.clone().map(|keys| nodectl_pki::WebIssuer {
            keys,
            lineage: Arc::new(lineage),
            addresses: Arc::new(addresses),
        });

        let store = raft.clone();
        let catch_up = move || {
            let store = store.clone();
            futures_util::FutureExt::boxed(async move { nodectl_api::catch_up(&store).await })
        };

        let raft = raft.clone();
        let is_member = move |caller: &Caller| may_connect(&raft, caller);
        ApiListener::Mesh(mesh::accept(
            listener,
            &self.credentials,
            self.lifelines.clone(),
            is_member,
            mesh::Options { servers: None, web, catch_up: Some(Arc::new(catch_up)) },
            shutdown,
        ))
    }

    /// Accepts connections on a worker: servers are admitted, and clients that need a server are forwarded.
    pub fn accept_at_worker(&self, listener: TcpListener, shutdown: CancellationToken) -> ApiListener {
        let may_connect = |caller: &Caller| match caller.identity().map(|identity| identity.role) {
            Some(Role::Server) => Entry::AsItself,
            Some(Role::Operator | Role::User) => Entry::AsStranger,
            _ => Entry::Never,
        };
        let cluster = self.clone();
        let servers =
            move || cluster.servers.addresses().into_iter().flat_map(|(_, addresses)| addresses).collect();
        let servers: mesh::Servers = Arc::new(servers);
        let lifelines = self.lifelines.clone();

        ApiListener::Mesh(mesh::accept(
            listener,
            &self.credentials,
            lifelines,
            may_connect,
            mesh::Options { servers: Some(servers), ..Default::default() },
            shutdown,
        ))
    }
}

/// Whether a caller may connect at all. The access table decides which requests it may make.
fn may_connect(raft: &nodectl_raft::Handle, caller: &Caller) -> Entry {
    let peer = match caller {
        Caller::Local | Caller::Stranger => return Entry::AsItself,
        Caller::Member(peer) => peer,
    };
    let state = raft.view().state;

    // A proxy connects only to relay the dashboard's host.
    if peer.identity.role == Role::Proxy {
        let may_relay =
            state.dashboard_address().is_some() && !peer.expired && is_member(&state, &peer.identity);
        return if may_relay { Entry::AsItself } else { Entry::Never };
    }

    // An operator may log in again; a node that was removed while offline stops when it learns of that.
    let was_member = peer.identity.role.is_login()
        || peer.identity.cluster == state.cluster_id
            && state.removed_nodes.contains(&NodeId(peer.identity.id));
    match admits(&state, &peer.identity) {
        true => Entry::AsItself,
        false if was_member => Entry::AsStranger,
        false => Entry::Never,
    }
}

/// Admits members, and servers that are neither known nor removed. Such a server joined or was promoted after
/// this copy of the state, and may be the leader and thus the only source of updates.
pub(super) fn admits(state: &nodectl_model::ClusterState, identity: &nodectl_pki::Identity) -> bool {
    let is_newer = identity.role == Role::Server
        && state.nodes.get(&NodeId(identity.id)).is_none_or(|node| node.health.joined_as_standby)
        && !state.removed_nodes.contains(&NodeId(identity.id));
    is_newer || is_member(state, identity)
}
