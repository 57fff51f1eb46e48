//! A store that applies proposals to a private copy of the state.

use crate::{Leader, Store, StoreError, View, Watch};
use nodectl_controller::store::holds;
use nodectl_model::command::{Action, Command, Reply};
use nodectl_model::ids::{NodeId, RaftId};
use nodectl_model::time::Timestamp;
use std::sync::Arc;
use tokio::sync::watch;

pub(super) struct StoreCopy {
    /// Answers the questions about Raft and the time.
    original: Arc<dyn Store>,
    view: watch::Sender<Arc<View>>,
}

impl StoreCopy {
    pub fn new(original: Arc<dyn Store>, view: View) -> Self {
        Self { original, view: watch::Sender::new(Arc::new(view)) }
    }
}

#[tonic::async_trait]
impl Store for StoreCopy {
    async fn propose(&self, by: &str, action: Action) -> Result<Reply, StoreError> {
        let mut view = self.view();
        let command = holds::admit(&view.state, Command::new(self.now(), by, action))?;
        let index = view.state.index + 1;
        let reply = view.state.apply(index, &command).0.into_result()?;
        self.view.send_replace(Arc::new(view));
        Ok(reply)
    }

    fn view(&self) -> View {
        View::clone(&self.shared_view())
    }

    fn shared_view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    async fn read(&self) -> Result<View, StoreError> {
        Ok(self.view())
    }

    fn watch(&self) -> Box<dyn Watch> {
        let mut receiver = self.view.subscribe();
        receiver.mark_changed();
        Box::new(Changes(receiver))
    }

    fn leader(&self) -> Leader {
        self.original.leader()
    }

    fn voters(&self) -> Vec<RaftId> {
        self.original.voters()
    }

    fn awaits_vote(&self) -> bool {
        self.original.awaits_vote()
    }

    async fn lost_quorum(&self) -> Option<Vec<RaftId>> {
        self.original.lost_quorum().await
    }

    fn cut_off_servers(&self) -> Option<Vec<NodeId>> {
        self.original.cut_off_servers()
    }

    fn now(&self) -> Timestamp {
        self.original.now()
    }

    fn is_time_known(&self) -> bool {
        self.original.is_time_known()
    }
}

struct Changes(watch::Receiver<Arc<View>>);

#[tonic::async_trait]
impl Watch for Changes {
    async fn changed(&mut self) -> Option<View> {
        // Only the handler changes the copy, so it must not wait for anybody else.
        let has_changed = self.0.has_changed().ok()?;
        has_changed.then(|| View::clone(&self.0.borrow_and_update()))
    }
}
