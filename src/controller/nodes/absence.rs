//! On the leader: asks every server to connect to a node that has just gone down, and declares the node gone
//! if they agree. The rule is in `model::cluster::absence`.

use super::{POLL_INTERVAL, Peers};
use futures_util::future::join_all;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::absence::Contact;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::probe;
use nodectl_proto::v1;
use nodectl_raft::Handle;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The duration of a probe, in heartbeats: 1 s on a LAN.
const WINDOW_HEARTBEATS: u32 = 2;
/// Each node takes eight sockets on every server.
const NODES_PER_ROUND: usize = 32;

pub(crate) async fn run(store: Handle, peers: Peers) {
    let window = peers.heartbeat_interval * WINDOW_HEARTBEATS;
    // A stalled process does not empty its accept queue, and a full queue looks like a dead host.
    let mut probed_at: BTreeMap<NodeId, Instant> = BTreeMap::new();
    loop {
        rest::poll(POLL_INTERVAL).await;
        probed_at.retain(|_, at| at.elapsed() < window);

        let (state, now) = (store.view().state, store.now());
        let mut due: Vec<&Node> = Vec::new();
        for node in state.nodes.values() {
            if state.needs_absence_probe(node, now) && !probed_at.contains_key(&node.id) {
                due.push(node);
            }
        }
        due.truncate(NODES_PER_ROUND);

        let mut checks = Vec::new();
        for node in due {
            probed_at.insert(node.id, Instant::now());
            checks.push(check(&store, &peers, &state, node, window));
        }
        join_all(checks).await;
    }
}

async fn check(store: &Handle, peers: &Peers, state: &ClusterState, node: &Node, window: Duration) {
    let addresses = state.unshared_addresses(node);
    let servers: Vec<NodeId> =
        state.servers().filter(|server| server.status == NodeStatus::Up).map(|server| server.id).collect();
    let probes: Vec<_> = servers.iter().map(|server| contact(peers, *server, &addresses, window)).collect();
    let results = join_all(probes).await;
    let mut contacts: BTreeMap<NodeId, Contact> = servers.iter().copied().zip(results).collect();

    if peers.heartbeats.last(node.id).is_some_and(|beat| peers.is_recent(&beat)) {
        contacts.insert(peers.node, Contact::Accepted);
    }
    let Some(report) = state.judge_absence(node, &contacts) else {
        tracing::debug!(node = %node.name, ?contacts, "the node is down, but not known to be gone");
        return;
    };

    tracing::info!(node = %node.name, "declaring the node gone");
    let action = Action::Maintain(Maintenance::DeclareGone(report));
    if let Err(error) = store.propose_as_leader("controller", action).await {
        tracing::debug!(%error, node = %node.name, "could not declare the node gone");
    }
}

/// The result of the attempts of `server` to connect to `addresses`.
async fn contact(peers: &Peers, server: NodeId, addresses: &[String], window: Duration) -> Contact {
    if server == peers.node {
        return probe::contact(addresses, window).await;
    }

    let mut client = v1::machine_client::MachineClient::new(peers.dialer.channel(server));
    let timeout_ms = u32::try_from(window.as_millis()).unwrap_or(u32::MAX);
    let request = v1::ProbePortRequest { addresses: addresses.to_vec(), timeout_ms, repeats: true };
    let Ok(Ok(reply)) = tokio::time::timeout(window * 2, client.probe_port(request)).await else {
        return Contact::Unknown;
    };

    match reply.into_inner() {
        v1::ProbePortReply { is_open: true, .. } => Contact::Accepted,
        v1::ProbePortReply { is_closed: true, .. } => Contact::Failed,
        _ => Contact::Unknown,
    }
}
