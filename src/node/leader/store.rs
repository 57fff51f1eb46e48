//! Adapts the replicated store for the controller.

use crate::controller::{self, Applied, Wake};
use crate::model::ClusterState;
use crate::model::command::{Action, Change};
use crate::model::time::Timestamp;
use crate::raft;

/// The controller's view of the replicated state.
pub struct Controlled {
    raft: raft::Handle,
    views: raft::Subscription,
    leadership: tokio::sync::watch::Receiver<raft::Leadership>,
}

impl Controlled {
    pub fn new(raft: raft::Handle) -> Self {
        let (views, leadership) = (raft.subscribe(), raft.leadership());
        Self { raft, views, leadership }
    }
}

impl controller::Store for Controlled {
    fn state(&self) -> ClusterState {
        self.raft.view().state
    }

    fn leadership(&self) -> controller::Leadership {
        let raft::Leadership { term, is_leader } = *self.leadership.borrow();
        controller::Leadership { term, is_leader }
    }

    fn now(&self) -> Timestamp {
        self.raft.now()
    }

    async fn changed(&mut self) -> Result<Wake, controller::Closed> {
        tokio::select! {
            changed = self.views.changed() => match changed {
                Ok((_, touched)) => Ok(Wake::Changed(touched)),
                Err(_) => Err(controller::Closed),
            },
            changed = self.leadership.changed() => match changed {
                Ok(()) => Ok(Wake::Leadership),
                Err(_) => Err(controller::Closed),
            },
        }
    }

    async fn apply(&self, term: u64, changes: Vec<Change>) -> Result<Applied, controller::ProposeError> {
        let proposed = self.raft.propose_outcome("controller", Action::Apply { term, changes }).await;
        match proposed {
            Ok(outcome) => Ok(Applied { refused: outcome.refused }),
            Err(error) => Err(controller::ProposeError(Box::new(error))),
        }
    }
}
