//! A node's heartbeats. The leader's response carries the cluster time, and shows whether a server's state lags.

use super::Cluster;
use super::lag::Lag;
use nodectl_base::clock;
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use nodectl_proto::convert::trial::sums_to_wire;
use nodectl_proto::v1;
use std::time::Duration;

impl Cluster {
    /// Builds this node's heartbeat request.
    pub fn heartbeat(&self, wall_ms: u64) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest { wall_ms, counts: sums_to_wire(&self.counts.borrow()) }
    }

    /// Sends heartbeats to the leader.
    pub(super) async fn beat(&self, store: &nodectl_raft::Handle) -> anyhow::Result<()> {
        let mut due = tokio::time::sleep(Duration::ZERO);
        // The leader by another server's word, for a server that Raft's appends do not reach.
        let (mut turn, mut named) = (0usize, None::<NodeId>);
        let mut lag = Lag::default();
        loop {
            due.await;
            due = clock::tick(self.pace.heartbeat);
            let leader = store.metrics().leader.and_then(|leader| store.node_of(leader));
            let hint = named.take().filter(|node| *node != self.node);
            if leader == Some(self.node) {
                self.set_lagging(false);
                if nodectl_base::rest::is_resting() {
                    due = clock::tick(self.pace.heartbeat.max(nodectl_base::rest::PERIOD));
                }
                continue;
            }

            // A node that knows no leader may have been removed while offline; any server can report that.
            let others = self.servers.order();
            turn += 1;
            let target = hint.or(leader).or_else(|| others.get(turn % others.len().max(1)).copied());
            let Some(server) = target else { continue };

            let reply = self.send_heartbeat(server).await.unwrap_or_default();
            named = reply.leader_node_id.parse().ok().filter(|node| Some(*node) != leader);
            if let Some(now_ms) = reply.now_ms {
                store.set_time(Timestamp::from_unix_ms(now_ms));
            }

            let leader_index = (reply.from_leader && !reply.lacks_quorum).then_some(reply.applied_index);
            self.set_lagging(lag.handle_heartbeat(store.view().state.index, leader_index));
        }
    }

    async fn send_heartbeat(&self, server: NodeId) -> Option<v1::HeartbeatReply> {
        let mut client = v1::agents_client::AgentsClient::new(self.dialer.channel(server));
        let call = client.heartbeat(self.heartbeat(clock::now().unix_ms));
        let reply = tokio::time::timeout(self.pace.heartbeat, call).await.ok()?;
        reply.inspect_err(|status| self.handle_refusal(status)).ok().map(tonic::Response::into_inner)
    }

    fn set_lagging(&self, is_lagging: bool) {
        self.is_lagging.send_if_modified(|known| std::mem::replace(known, is_lagging) != is_lagging);
    }
}
