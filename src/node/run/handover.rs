//! The work before a planned stop of the containers: other nodes take over the clients, the primaries, the instances
//! of apps that would be down, and the leadership. The node keeps serving meanwhile, and every wait is bounded.

use super::{Context, Node, departure, systemd};
use crate::instances::handover::hand_over_primaries;
use crate::member::identity::WithSession;
use crate::member::{Cluster, leadership};
use crate::state::source::StateSource;
use nodectl_controller::nodes::handover::hand_over;
use nodectl_model::cluster::{Session, handover};
use nodectl_model::ids::NodeId;
use nodectl_proto::v1::departures_client::DeparturesClient;
use nodectl_proto::v1::{self, HandOverReply};
use nodectl_raft::Handle;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Added to the time of an election, for one call. A call that takes longer means that there is no quorum.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// For a call while most servers are stopping too. They respond until they have stopped.
const STOPPING_QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Node {
    /// `may_leave`: the machine is not about to start again. Returns the last step of a disposable worker that leaves.
    pub(super) async fn hand_over(&self, may_leave: bool) -> Option<Disposal> {
        let context = &self.context;
        systemd::extend_stop_timeout();
        // The floating addresses go first, because the webhook is also told about their new holders.
        self.floating.hand_over(false).await;

        let (is_final, (), ()) = tokio::join!(
            Box::pin(move_instances(context, may_leave)),
            Box::pin(departure::announce_and_wait(context)),
            Box::pin(hand_over_primaries(context, &self.containers)),
        );
        // Last, because a change of leader would delay the other steps.
        resign(context).await;
        let StateSource::Worker(link) = &context.state_source else { return None };
        let cluster = context.cluster.clone().filter(|_| is_final)?;
        Some(Disposal { cluster, session: link.session.current })
    }
}

/// The removal of this worker from the cluster.
pub(super) struct Disposal {
    cluster: Cluster,
    session: Session,
}

impl Disposal {
    /// Call once the node has stopped. After a failure, the leader removes the worker when it is down.
    pub(super) async fn perform(self) -> anyhow::Result<()> {
        let Self { cluster, session } = self;
        let limit = cluster.pace.raft_election + CALL_TIMEOUT;
        let call = cluster.servers.call(limit, |channel| async move {
            DeparturesClient::with_interceptor(channel, WithSession(session)).dispose(v1::Nothing {}).await
        });
        if !matches!(timeout(limit, Box::pin(call)).await, Ok(Ok(_))) {
            tracing::warn!(
                "could not report the stop; the cluster removes this disposable worker once it is down"
            );
            return Ok(());
        }

        tracing::info!("this disposable worker has left the cluster");
        cluster.mark_removed()
    }
}

/// Returns whether the handover is final.
async fn move_instances(context: &Context, may_leave: bool) -> bool {
    let Some(cluster) = &context.cluster else { return false };
    let Some(mut reply) = poll(context, cluster, may_leave).await else {
        tracing::warn!("no quorum of servers responds; stopping without a handover");
        return false;
    };

    let began = Instant::now();
    if !reply.pending.is_empty() {
        tracing::info!("waiting until other nodes take over {}", reply.pending.join(", "));
    }
    while !reply.pending.is_empty() {
        if began.elapsed() >= handover::TIMEOUT {
            tracing::warn!("stopping although {} did not move in time", reply.pending.join(", "));
            break;
        }
        sleep(POLL_INTERVAL).await;
        let Some(next) = poll(context, cluster, may_leave).await else {
            tracing::warn!("the quorum is lost; stopping before the handover has finished");
            return reply.is_final;
        };
        reply = next;
    }

    // The other nodes may be stopping too, and then the notice serves nobody.
    let noticed_at = began + Duration::from_millis(reply.notice_ms);
    while reply.notice_ms > 0 && Instant::now() < noticed_at {
        sleep_until(noticed_at.min(Instant::now() + POLL_INTERVAL)).await;
        let Some(next) = poll(context, cluster, may_leave).await else { break };
        reply = next;
    }
    reply.is_final
}

/// `None` without a quorum.
async fn poll(context: &Context, cluster: &Cluster, may_leave: bool) -> Option<HandOverReply> {
    let limit = cluster.pace.raft_election + CALL_TIMEOUT;
    let call = async {
        let session = match &context.state_source {
            StateSource::Server(store) => {
                return tokio::select! {
                    reply = hand_over(store, context.node, may_leave) => reply.ok(),
                    () = quorum_stopped(store, context.node) => None,
                };
            }
            StateSource::Worker(link) => link.session.current,
        };

        let reply = cluster.servers.call(limit, |channel| async move {
            let mut client = DeparturesClient::with_interceptor(channel, WithSession(session));
            client.hand_over(v1::HandOverRequest { may_leave }).await
        });
        reply.await.ok()
    };
    timeout(limit, Box::pin(call)).await.ok()?
}

/// Completes if too many other servers are known to be down or stopping, so that no election is worth a wait.
async fn quorum_stopped(store: &Handle, own: NodeId) {
    loop {
        sleep(STOPPING_QUORUM_TIMEOUT).await;
        let state = store.view().state;
        let staying = state.servers().filter(|server| server.id == own || server.stays_up());
        if staying.count() * 2 <= state.servers().count() {
            return;
        }
    }
}

/// Returns when another server leads, because the election may need this server's vote.
async fn resign(context: &Context) {
    let Some((raft, cluster)) = context.state_source.store().zip(context.cluster.as_ref()) else { return };
    if !leadership::transfer(raft).await {
        return;
    }

    tracing::info!("handing over the leadership");
    let deadline = Instant::now() + cluster.pace.raft_election + CALL_TIMEOUT;
    while raft.metrics().leader.is_none_or(|leader| leader == raft.raft_id()) && Instant::now() < deadline {
        sleep(POLL_INTERVAL / 10).await;
    }
}
