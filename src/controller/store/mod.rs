//! The interface through which the API and the leader's loops use the replicated state. Nodes use
//! `raft::Handle`; tests use an in-memory store with the same `ClusterState::apply`.

pub mod audit;
mod changed_variables;
mod handle;
pub mod holds;
pub mod request;
pub(crate) mod scheduling;

use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::ids::{NodeId, RaftId};
use nodectl_model::time::Timestamp;
use nodectl_raft::View;
use std::sync::Arc;

/// The Raft leader, as this node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leader {
    pub term: u64,
    /// `None` if there is no leader.
    pub raft_id: Option<RaftId>,
    /// Whether this node is the leader.
    pub is_this: bool,
}

/// The replicated state.
#[tonic::async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns when the change is durable, applied, and seen by [`Store::view`].
    async fn propose(&self, by: &str, action: Action) -> Result<Reply, StoreError>;
    /// The state that this node has applied; may lag behind the leader.
    fn view(&self) -> View;
    /// Like [`Store::view`], and cheaper, for checks that every request makes.
    fn shared_view(&self) -> Arc<View>;
    /// A linearizable read: the view includes every change acknowledged before the call.
    async fn read(&self) -> Result<View, StoreError>;
    fn watch(&self) -> Box<dyn Watch>;
    fn leader(&self) -> Leader;
    /// The Raft ids of the voters.
    fn voters(&self) -> Vec<RaftId>;
    /// Whether this server has yet to get a vote that the cluster needs.
    fn awaits_vote(&self) -> bool;
    /// The unreachable voters, if too few are left for a quorum.
    async fn lost_quorum(&self) -> Option<Vec<RaftId>>;
    /// On the leader, the servers that have not acknowledged it lately. `None` if the others are no quorum.
    fn cut_off_servers(&self) -> Option<Vec<NodeId>>;

    /// Cluster time, as this node would stamp it.
    fn now(&self) -> Timestamp;
    /// Whether the servers have compared their clocks. Until then, [`Store::now`] may be behind.
    fn is_time_known(&self) -> bool;
}

/// A subscription to state changes.
#[tonic::async_trait]
pub trait Watch: Send {
    /// Waits for a change and returns the latest view, skipping intermediate ones. The first call returns at
    /// once. Returns `None` when the store is closed.
    ///
    /// # Cancel safety
    /// A dropped call loses nothing: the next returns a view at least as new.
    async fn changed(&mut self) -> Option<View>;
}

/// Why a proposal or a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The message names the unreachable servers, if they are known.
    #[error("{0}")]
    NoLeader(String),
    #[error("{0}")]
    TooLarge(String),
    /// Outdated nodes keep the feature level too low. Unlike a conflict, a retry does not end it.
    #[error("{0}")]
    FeatureLevel(Rejection),
    #[error("this node is shutting down: retry when it is back, or use another node")]
    ShuttingDown,
    /// A local failure of the disk or the log.
    #[error("{0}")]
    Failed(String),
}
