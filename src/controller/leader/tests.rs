//! Tests of when leader loops run, and of what their failure means.

use super::*;
use crate::jobs::{Command, Swept};
use crate::store::{Leader, StoreError, Watch};
use nodectl_model::cluster::features::FLOOR;
use nodectl_model::command::{Action, Reply};
use nodectl_model::ids::{Digest, NodeId, RaftId};
use nodectl_model::task::Outcome;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use nodectl_raft::View;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// A store whose leadership and feature level the test sets. Watching it panics.
#[derive(Default)]
struct FakeStore(Mutex<(Leader, View)>);

impl FakeStore {
    fn leading() -> Arc<Self> {
        let store = Arc::new(Self::default());
        store.set(1, true, FLOOR);
        store
    }

    fn set(&self, term: u64, is_this: bool, feature_level: u32) {
        let mut view = View::default();
        view.state.feature_level = feature_level;
        *self.0.lock().unwrap() = (Leader { term, raft_id: None, is_this }, view);
    }
}

#[tonic::async_trait]
impl Store for FakeStore {
    async fn propose(&self, _: &str, _: Action) -> Result<Reply, StoreError> {
        Err(StoreError::ShuttingDown)
    }

    fn view(&self) -> View {
        self.0.lock().unwrap().1.clone()
    }

    async fn read(&self) -> Result<View, StoreError> {
        Ok(self.view())
    }

    fn watch(&self) -> Box<dyn Watch> {
        panic!("planted bug")
    }

    fn leader(&self) -> Leader {
        self.0.lock().unwrap().0
    }

    fn shared_view(&self) -> Arc<View> {
        Arc::new(self.view())
    }

    fn awaits_vote(&self) -> bool {
        false
    }

    async fn lost_quorum(&self) -> Option<Vec<RaftId>> {
        None
    }

    fn cut_off_servers(&self) -> Option<Vec<nodectl_model::ids::NodeId>> {
        Some(Vec::new())
    }

    fn is_time_known(&self) -> bool {
        true
    }

    fn voters(&self) -> Vec<RaftId> {
        Vec::new()
    }

    fn now(&self) -> Timestamp {
        Timestamp::default()
    }
}

struct NoExecutors;

#[tonic::async_trait]
impl Executors for NoExecutors {
    async fn is_reachable(&self, _: NodeId) -> bool {
        false
    }

    async fn prefetch_image(&self, _: &Digest, _: NodeId) -> Result<(), crate::EffectError> {
        Ok(())
    }

    async fn execute(&self, _: NodeId, _: &str, _: Option<Command<'_>>) -> Option<Outcome> {
        None
    }

    async fn sweep(&self, _: NodeId, _: v1::SweepTasksRequest) -> Option<Swept> {
        None
    }
}

async fn soon<T>(event: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), event).await.expect("it happens")
}

/// Starts a loop that sends its term, and a channel that closes when the loop is dropped.
fn spawn_observed(tasks: &mut Tasks, leader: LeaderWatch) -> mpsc::Receiver<(u64, oneshot::Receiver<()>)> {
    let (sender, starts) = mpsc::channel(8);
    spawn_while_leader(tasks, "observed", Policy::Essential, leader, move |term| {
        let sender = sender.clone();
        async move {
            let (_running, dropped) = oneshot::channel();
            sender.send((term, dropped)).await.unwrap();
            std::future::pending().await
        }
    });

    starts
}

#[tokio::test]
async fn panic_in_the_jobs_loop_is_reported_as_a_node_failure() {
    let (mut tasks, mut failures) = Tasks::new();
    spawn_job_loops(&mut tasks, FakeStore::leading(), Arc::new(NoExecutors));

    let failure = soon(failures.recv()).await.unwrap();
    assert!(failure.starts_with("jobs: ") && failure.contains("planted bug"), "{failure}");
}

#[tokio::test]
async fn loop_that_returns_on_the_leader_is_reported_as_a_node_failure() {
    let (mut tasks, mut failures) = Tasks::new();
    let leader = LeaderWatch::of_store(FakeStore::leading());
    spawn_while_leader(&mut tasks, "brief", Policy::Essential, leader, |_| async {});

    assert_eq!(soon(failures.recv()).await.unwrap(), "brief ended");
}

#[tokio::test]
async fn loop_restarts_with_each_term_and_stops_with_the_leadership() {
    let (store, (mut tasks, mut failures)) = (FakeStore::leading(), Tasks::new());
    let mut starts = spawn_observed(&mut tasks, LeaderWatch::of_store(store.clone()));
    let (term, dropped) = soon(starts.recv()).await.unwrap();
    assert_eq!(term, 1);

    store.set(2, true, FLOOR);
    soon(dropped).await.unwrap_err();
    let (term, dropped) = soon(starts.recv()).await.unwrap();
    assert_eq!(term, 2);

    store.set(3, false, FLOOR);
    soon(dropped).await.unwrap_err();
    store.set(4, true, FLOOR);
    let (term, dropped) = soon(starts.recv()).await.unwrap();
    assert_eq!(term, 4);

    tasks.finish(Duration::from_secs(30)).await;
    soon(dropped).await.unwrap_err();
    assert_eq!(failures.recv().await, None);
}

#[tokio::test]
async fn loop_waits_for_the_feature_floor_unless_it_opts_out() {
    let (store, (mut tasks, _failures)) = (FakeStore::leading(), Tasks::new());
    store.set(1, true, FLOOR - 1);
    let leader = LeaderWatch::of_store(store.clone());
    let mut gated = spawn_observed(&mut tasks, leader.clone());
    // Spawned second, so its start shows that the gated loop has seen term 1.
    let mut ungated = spawn_observed(&mut tasks, leader.also_below_floor());
    assert_eq!(soon(ungated.recv()).await.unwrap().0, 1);

    store.set(2, true, FLOOR);
    assert_eq!(soon(gated.recv()).await.unwrap().0, 2);
}

#[tokio::test]
async fn loop_waits_for_the_end_of_a_rehearsal_unless_it_opts_out() {
    let (store, (mut tasks, _failures)) = (FakeStore::leading(), Tasks::new());
    {
        let state = &mut store.0.lock().unwrap().1.state;
        let action = Action::ChangeSettings(vec![nodectl_model::cluster::gate::set_rehearsal(true)]);
        let command = nodectl_model::command::Command::new(state.now, "test", action);
        state.apply(1, &command).0.into_result().unwrap();
    }
    let leader = LeaderWatch::of_store(store.clone());
    let mut gated = spawn_observed(&mut tasks, leader.clone());
    let mut ungated = spawn_observed(&mut tasks, leader.also_in_rehearsal());
    assert_eq!(soon(ungated.recv()).await.unwrap().0, 1);

    // A state without the mark.
    store.set(2, true, FLOOR);
    assert_eq!(soon(gated.recv()).await.unwrap().0, 2);
}
