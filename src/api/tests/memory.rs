//! An in-memory store with one voter, which is the leader unless `is_leaderless` is set.

use crate::{Leader, Store, StoreError, Watch};
use nodectl_controller::store::{audit, holds};
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Command, Rejection, Reply};
use nodectl_model::ids::RaftId;
use nodectl_model::time::Timestamp;
use nodectl_proto::{levels, v1};
use nodectl_raft::View;
use prost::Message;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

#[derive(Default)]
pub struct Memory {
    view: watch::Sender<View>,
    pub is_leaderless: AtomicBool,
    pub awaits_time: AtomicBool,
    /// Whether the leader changes during each command, before this server has applied it.
    pub loses_outcomes: AtomicBool,
    /// Whether a command with a field above the feature level is refused, as the real store does.
    pub refuses_newer_fields: AtomicBool,
    /// The view of a server that has not applied the latest changes. A read ends the lag.
    lagging: std::sync::Mutex<Option<View>>,
    fails: std::sync::Mutex<Option<String>>,
}

impl Memory {
    pub fn apply(&self, by: &str, action: Action) -> Result<Reply, Rejection> {
        self.apply_command(Command::new(Timestamp::default(), by, action))
    }

    fn apply_command(&self, command: Command) -> Result<Reply, Rejection> {
        if self.refuses_newer_fields.load(Ordering::Relaxed) {
            let bytes = v1::Command::from(&command).encode_to_vec();
            if let Some(member) = levels::first_above(&bytes, self.state().feature_level) {
                return Err(Rejection::Conflict(format!("{} needs level {}", member.name, member.level)));
            }
        }

        let mut result = None;
        self.view.send_modify(|view| {
            let index = view.state.index + 1;
            let command = Command { at: Timestamp::from_unix_ms(index), ..command };
            let (outcome, events) = view.state.apply(index, &command);
            for event in events {
                view.events.push(event);
            }
            result = Some(outcome.into_result());
        });

        result.expect("applied")
    }

    pub fn state(&self) -> ClusterState {
        self.view.borrow().state.clone()
    }

    /// Transactions then count as too large, so that each deploy is a command of its own.
    pub fn fail_deploys_of(&self, app: &str) {
        *self.fails.lock().expect("sound") = Some(app.to_owned());
    }

    /// Hides later changes from `view` until the next `read`.
    pub fn lag(&self) {
        self.lag_at(self.view.borrow().clone());
    }

    pub fn lag_at(&self, view: View) {
        *self.lagging.lock().expect("sound") = Some(view);
    }

    /// Modifies the state directly, for changes that no command makes.
    pub fn change(&self, change: impl FnOnce(&mut ClusterState)) {
        self.view.send_modify(|view| change(&mut view.state));
    }

    fn check_leader(&self) -> Result<(), StoreError> {
        if self.is_leaderless.load(Ordering::Relaxed) {
            return Err(StoreError::NoLeader("the cluster has no leader now".into()));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Store for Memory {
    async fn propose(&self, by: &str, action: Action) -> Result<Reply, StoreError> {
        self.check_leader()?;
        if self.loses_outcomes.load(Ordering::Relaxed) {
            return Err(StoreError::NoLeader("the leader changed".into()));
        }
        if matches!(action, Action::Transaction { .. }) && self.fails.lock().expect("sound").is_some() {
            return Err(StoreError::TooLarge("the change is too large".into()));
        }
        if let Action::Deploy { app, .. } = &action
            && self.fails.lock().expect("sound").as_deref() == Some(app.app.as_str())
        {
            return Err(StoreError::Failed("the disk is full".into()));
        }
        let command = Command::new(Timestamp::default(), by, action);
        let state = self.view().state;
        let command = holds::admit(&state, command)?;
        Ok(audit::with_entry(&state, command, |command| async { self.apply_command(command) }).await?)
    }
    fn view(&self) -> View {
        self.lagging.lock().expect("sound").clone().unwrap_or_else(|| self.view.borrow().clone())
    }
    async fn read(&self) -> Result<View, StoreError> {
        self.check_leader()?;
        *self.lagging.lock().expect("sound") = None;
        Ok(self.view())
    }
    fn watch(&self) -> Box<dyn Watch> {
        let mut view = self.view.subscribe();
        view.mark_changed();
        Box::new(MemoryWatch(view))
    }
    fn shared_view(&self) -> std::sync::Arc<View> {
        self.view().into()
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
    fn voters(&self) -> Vec<RaftId> {
        vec![RaftId(1)]
    }
    fn now(&self) -> Timestamp {
        self.state().now
    }
    fn is_time_known(&self) -> bool {
        !self.awaits_time.load(Ordering::Relaxed)
    }
    fn leader(&self) -> Leader {
        Leader {
            term: 3,
            raft_id: self.check_leader().is_ok().then_some(RaftId(1)),
            is_this: self.check_leader().is_ok(),
        }
    }
}

struct MemoryWatch(watch::Receiver<View>);

#[tonic::async_trait]
impl Watch for MemoryWatch {
    async fn changed(&mut self) -> Option<View> {
        self.0.changed().await.ok()?;
        Some(self.0.borrow_and_update().clone())
    }
}
