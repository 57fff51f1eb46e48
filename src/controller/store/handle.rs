//! Implements [`Store`] for `raft::Handle` and translates its errors for API clients.

use super::{Leader, Store, StoreError, Watch, audit, holds};
use nodectl_model::cluster::condition::Condition;
use nodectl_model::command::{Action, Command, Reply};
use nodectl_model::ids::{NodeId, RaftId};
use nodectl_model::resources::Bytes;
use nodectl_model::time::Timestamp;
use nodectl_raft::{Handle, ProposeError, ReadError, Subscription, View};
use std::sync::Arc;
use std::time::Duration;

/// In a one-way partition the voters answer probes although nothing commits, and with WAN timing Raft waits for a
/// minute. This is below a client's deadline of 30 s, so that the client learns the cause.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);

#[tonic::async_trait]
impl Store for Handle {
    async fn propose(&self, by: &str, action: Action) -> Result<Reply, StoreError> {
        let is_leaderless = |error: &ProposeError| matches!(error, ProposeError::NoLeader { .. });
        let command = Command::new(Handle::now(self), by, action);
        let view = Handle::shared_view(self);
        let command = holds::admit(&view.state, command)?;
        let proposed = audit::with_entry(&view.state, command, |command| async move {
            Ok(self.propose_command(command).await?.into_result()?)
        });
        let proposed = unless_lost(self, proposed, is_leaderless).await;
        let proposed = proposed.map_err(|missing| {
            let reason = self.no_quorum(&missing);
            StoreError::NoLeader(format!(
                "{reason}. This change may still take effect when the quorum returns"
            ))
        })?;

        proposed.map_err(|error| match error {
            ProposeError::Rejected(rejection) => StoreError::Rejected(rejection),
            ProposeError::FeatureLevel(rejection) => StoreError::FeatureLevel(rejection),
            ProposeError::NoLeader { leader } => StoreError::NoLeader(self.no_leader(leader)),
            ProposeError::NoQuorum { missing } => StoreError::NoLeader(self.no_quorum(&missing)),
            ProposeError::TooLarge { size_bytes, limit_bytes } => StoreError::TooLarge(format!(
                "the change is {} when stored, and the limit is {}: keep large files in \
                 the image, not in the manifest",
                Bytes(size_bytes),
                Bytes(limit_bytes)
            )),
            // Not a client error, and the outcome is unknown; the message says so.
            error @ ProposeError::Unknown => StoreError::NoLeader(error.to_string()),
            ProposeError::ShuttingDown => StoreError::ShuttingDown,
            error @ ProposeError::Storage(_) => StoreError::Failed(error.to_string()),
        })
    }

    async fn read(&self) -> Result<View, StoreError> {
        let is_leaderless = |error: &ReadError| matches!(error, ReadError::NoLeader { .. });
        let read = unless_lost(self, Handle::read(self), is_leaderless).await;
        read.unwrap_or_else(|missing| Err(ReadError::NoQuorum { missing })).map_err(|error| match error {
            ReadError::NoLeader { leader } => StoreError::NoLeader(self.no_leader(leader)),
            ReadError::NoQuorum { missing } => StoreError::NoLeader(self.no_quorum(&missing)),
            ReadError::ShuttingDown => StoreError::ShuttingDown,
            ReadError::Storage(_) => StoreError::Failed(error.to_string()),
        })
    }

    fn view(&self) -> View {
        Handle::view(self)
    }

    fn shared_view(&self) -> Arc<View> {
        Handle::shared_view(self)
    }

    fn watch(&self) -> Box<dyn Watch> {
        Box::new(self.subscribe())
    }

    fn voters(&self) -> Vec<RaftId> {
        self.metrics().voters.into_iter().map(RaftId).collect()
    }

    fn awaits_vote(&self) -> bool {
        crate::membership::awaits_own_vote(self)
    }

    async fn lost_quorum(&self) -> Option<Vec<RaftId>> {
        Some(Handle::lost_quorum(self).await?.into_iter().map(RaftId).collect())
    }

    fn cut_off_servers(&self) -> Option<Vec<NodeId>> {
        Handle::cut_off_servers(self)
    }

    fn is_time_known(&self) -> bool {
        self.clock_time().is_some()
    }

    fn now(&self) -> Timestamp {
        Handle::now(self)
    }

    fn leader(&self) -> Leader {
        let metrics = self.metrics();
        Leader { term: metrics.term, raft_id: metrics.leader.map(RaftId), is_this: metrics.is_leader }
    }
}

#[tonic::async_trait]
impl Watch for Subscription {
    async fn changed(&mut self) -> Option<View> {
        Subscription::changed(self).await.ok().map(|(view, _)| view)
    }
}

/// Awaits a store operation, or returns the unreachable voters if the quorum is lost. After a no-leader
/// error, it takes a moment longer to check whether a lost quorum is the cause.
async fn unless_lost<T, E>(
    store: &Handle,
    call: impl Future<Output = Result<T, E>>,
    is_leaderless: impl Fn(&E) -> bool,
) -> Result<Result<T, E>, Vec<u64>> {
    let done = tokio::select! {
        done = call => done,
        missing = store.majority_lost() => return Err(missing),
        () = quorum_timeout(store) => return Err(Vec::new()),
    };
    match done {
        Err(error) if is_leaderless(&error) => match Handle::lost_quorum(store).await {
            Some(missing) => Err(missing),
            None => Ok(Err(error)),
        },
        done => Ok(done),
    }
}

/// Never completes on a single server, which can only be slow.
async fn quorum_timeout(store: &Handle) {
    tokio::time::sleep(QUORUM_TIMEOUT).await;
    if store.metrics().voters.len() < 2 {
        std::future::pending().await
    }
}

/// Turns Raft errors into messages that name nodes.
trait ErrorContext {
    /// The node name of the server with this Raft id.
    fn named(&self, id: u64) -> String;
    /// Names the unreachable leader or, if there is none, the servers needed to elect one.
    fn no_leader(&self, leader: Option<u64>) -> String;
    /// Names the unreachable servers, if they are known.
    fn no_quorum(&self, missing: &[u64]) -> String;
    /// States the quorum size and names the voters.
    fn needed(&self) -> String;
}

impl ErrorContext for Handle {
    fn named(&self, id: u64) -> String {
        let state = Handle::view(self).state;
        let node = state.nodes.values().find(|node| node.raft_id == Some(RaftId(id)));
        node.map_or_else(|| format!("server {id}"), |node| node.name.to_string())
    }

    fn no_leader(&self, leader: Option<u64>) -> String {
        match leader {
            Some(id) => format!(
                "the leader, {}, does not answer this node: try again in a moment, or ask another server",
                self.named(id)
            ),
            None => format!("the cluster has no leader now, try again in a moment{}", self.needed()),
        }
    }

    fn no_quorum(&self, missing: &[u64]) -> String {
        let missing: Vec<RaftId> = missing.iter().copied().map(RaftId).collect();
        let lost = Condition::quorum_lost(&Handle::view(self).state, &missing, self.metrics().voters.len());
        format!(
            "{}. Running apps keep serving, and `--stale` shows this node's last known state. If only this server \
             is cut off, use another. To fix it, {}",
            lost.message,
            lost.kind.fix()
        )
    }

    fn needed(&self) -> String {
        let voters = self.metrics().voters;
        if voters.len() < 2 {
            return String::new();
        }
        let names: Vec<String> = voters.iter().map(|id| self.named(*id)).collect();
        format!("; it needs {} of its {} servers: {}", names.len() / 2 + 1, names.len(), names.join(", "))
    }
}
