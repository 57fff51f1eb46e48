//! Collects the actions of one call on a copy of the state, and commits them as one command.

use crate::{Api, StoreError};
use nodectl_controller::store::holds;
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::command::{Action, Command, Rejection, Reply};
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;

#[derive(Clone)]
pub(crate) struct Transaction {
    before: Box<ClusterState>,
    after: Box<ClusterState>,
    steps: Vec<Action>,
    by: String,
    now: Timestamp,
}

impl Transaction {
    /// Applies `action` to the copy, which checks it. A rejected action is not added.
    pub fn add(&mut self, action: Action) -> Result<Reply, Rejection> {
        // Callers retry a conflict of the commit, which would hide this one.
        self.before.check_holds(&action, &holds::actor())?;

        let command = Command::new(self.now, self.by.clone(), action);
        let index = self.after.index + 1;
        let reply = self.after.apply(index, &command).0.into_result()?;
        self.steps.push(command.action);
        Ok(reply)
    }

    /// As [`Self::add`] for each action, but the copy applies them as one command. All are added, or none.
    pub fn add_all(&mut self, actions: Vec<Action>) -> Result<(), Rejection> {
        if actions.is_empty() {
            return Ok(());
        }

        let together = Action::Transaction { reads: BTreeMap::new(), steps: actions.clone() };
        self.add(together)?;
        // Transactions do not nest.
        self.steps.pop();
        self.steps.extend(actions);
        Ok(())
    }

    /// The state with the actions so far.
    pub fn state(&self) -> &ClusterState {
        &self.after
    }

    /// One action for all steps, followed by `last`.
    pub fn into_action(mut self, last: Action) -> Action {
        if self.steps.is_empty() {
            return last;
        }
        self.steps.push(last);

        // A deploy has read the configs of the copy, whose log indexes are not the real ones.
        let mut reads = BTreeMap::<ConfigKey, u64>::new();
        for step in &mut self.steps {
            let Action::Deploy { reads: of_step, .. } = step else { continue };
            for key in std::mem::take(of_step).into_keys() {
                let modified = self.before.config(&key).map_or(0, |record| record.modified);
                reads.insert(key, modified);
            }
        }
        Action::Transaction { reads, steps: self.steps }
    }
}

impl Api {
    pub(crate) fn transaction(&self, state: &ClusterState) -> Transaction {
        Transaction {
            before: Box::new(state.clone()),
            after: Box::new(state.clone()),
            steps: Vec::new(),
            by: self.by(),
            now: self.store.now(),
        }
    }

    pub(crate) async fn commit(&self, mut transaction: Transaction) -> Result<(), StoreError> {
        let Some(last) = transaction.steps.pop() else { return Ok(()) };
        self.propose_with_baselines(transaction.into_action(last)).await.map(drop)
    }
}
