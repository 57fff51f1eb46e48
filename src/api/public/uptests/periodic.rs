//! The leader's loop that repeats uptests. Due times follow from the recorded results, so a new
//! leader keeps the schedule.

use super::CONCURRENT_RUNS;
use crate::api::Api;
use crate::model::cluster::features::LEVEL_2;
use crate::model::command::Action;
use crate::model::ids::InstanceId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

/// Also the delay before an unreachable node is tried again.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const REMOVALS_PER_COMMAND: usize = 1000;
const AUTHOR: &str = "controller";

impl Api {
    /// Starts the loop that repeats uptests while this server is the leader.
    pub(crate) fn spawn_uptests(&self) {
        tokio::spawn(self.stopping.clone().run_until_cancelled_owned(self.clone().repeat_uptests()));
    }

    async fn repeat_uptests(self) {
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut queue, mut running) = (Vec::new(), BTreeSet::new());
        let mut runs: JoinSet<InstanceId> = JoinSet::new();
        loop {
            tokio::select! {
                _ = poll.tick() => {
                    queue = self.find_due_uptests().await;
                    queue.retain(|instance| !running.contains(instance));
                }
                Some(Ok(instance)) = runs.join_next() => {
                    running.remove(&instance);
                }
            }
            while runs.len() < CONCURRENT_RUNS
                && let Some(instance) = queue.pop()
            {
                running.insert(instance);
                runs.spawn(self.clone().repeat_for(instance));
            }
        }
    }

    /// Empty on a follower. The leader also drops the records of stopped instances.
    async fn find_due_uptests(&self) -> Vec<InstanceId> {
        let state = self.store.view().state;
        if !self.store.leader().is_this || state.feature_level < LEVEL_2 {
            return Vec::new();
        }
        let mut removals = state.plan_uptest_cleanup();
        removals.truncate(REMOVALS_PER_COMMAND);
        if !removals.is_empty()
            && let Err(error) = self.store.propose(AUTHOR, Action::ChangeSettings(removals)).await
        {
            tracing::debug!(%error, "could not drop old uptest results");
        }
        state.due_uptests(self.store.now())
    }

    async fn repeat_for(self, id: InstanceId) -> InstanceId {
        let Some(instance) = self.store.view().state.instance(id).cloned() else { return id };
        match self.clone().test_instance(instance).await {
            (instance, Ok(run)) => self.record_uptests(AUTHOR, &[(instance, run)], false).await,
            (instance, Err(error)) => {
                tracing::debug!(%error, instance = instance.name(), "could not repeat uptests");
            }
        }
        id
    }
}
