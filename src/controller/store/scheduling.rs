//! Implements the scheduling loop's [`Store`] for Raft.

use crate::{Applied, Closed, Leadership, ProposeError, Store, Wake};
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Change};
use nodectl_model::time::Timestamp;

/// The controller's view of the replicated state.
pub struct RaftStore {
    raft: nodectl_raft::Handle,
    views: nodectl_raft::Subscription,
    leadership: tokio::sync::watch::Receiver<nodectl_raft::Leadership>,
}

impl RaftStore {
    pub fn new(raft: nodectl_raft::Handle) -> Self {
        let (views, leadership) = (raft.subscribe(), raft.leadership());
        Self { raft, views, leadership }
    }
}

impl Store for RaftStore {
    fn state(&self) -> ClusterState {
        self.raft.view().state
    }

    fn leadership(&self) -> Leadership {
        let nodectl_raft::Leadership { term, is_leader } = *self.leadership.borrow();
        Leadership { term, is_leader: is_leader && !self.raft.shared_view().state.is_below_floor() }
    }

    fn now(&self) -> Timestamp {
        self.raft.now()
    }

    async fn changed(&mut self) -> Result<Wake, Closed> {
        tokio::select! {
            changed = self.views.changed() => match changed {
                Ok((_, touched)) => Ok(Wake::Changed(touched)),
                Err(_) => Err(Closed),
            },
            changed = self.leadership.changed() => match changed {
                Ok(()) => Ok(Wake::Leadership),
                Err(_) => Err(Closed),
            },
        }
    }

    async fn apply(&self, term: u64, changes: Vec<Change>) -> Result<Applied, ProposeError> {
        let proposed = self.raft.propose_outcome("controller", Action::Apply { term, changes }).await;
        match proposed {
            Ok(outcome) => Ok(Applied { refused: outcome.refused }),
            Err(error) => Err(ProposeError(Box::new(error))),
        }
    }
}
