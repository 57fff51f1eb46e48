//! The leader's periodic cleanup of delegated tasks. It deletes logs that no record refers to,
//! cancels lost job tasks whose node has returned, and records results that a server missed.

use super::Jobs;
use futures_util::future::join_all;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::task::State;
use nodectl_model::task::job::{ACTIVE_PREFIX, HISTORY_PREFIX};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(15);
/// A younger task may not have reached its worker, which would then report it as lost.
const INSPECT_AFTER_MS: u64 = 30_000;

impl Jobs {
    pub async fn sweep_periodically(self) {
        // Nodes that may have logs, even if no record names them any more.
        let mut with_logs = BTreeSet::new();
        loop {
            clock::tick(INTERVAL).await;
            let Ok(view) = self.store.read().await else { continue };
            let (state, now_ms) = (view.state.clone(), self.store.now().unix_ms);
            let Ok(mut requests) = tokio::task::spawn_blocking(move || plan(&state, now_ms)).await else {
                continue;
            };

            for node in with_logs {
                requests.entry(node).or_default();
            }

            let nodes =
                requests.into_iter().filter_map(|(id, request)| Some((view.state.nodes.get(&id)?, request)));
            let sweeps: Vec<_> =
                nodes.map(|(node, request)| self.sweep_one(node.id, node.status, request)).collect();
            with_logs = join_all(sweeps).await.into_iter().flatten().collect();
        }
    }

    /// Returns the node if it may still have logs.
    async fn sweep_one(
        &self,
        node: NodeId,
        status: NodeStatus,
        request: v1::SweepTasksRequest,
    ) -> Option<NodeId> {
        if status != NodeStatus::Up {
            return Some(node);
        }

        let keeps_logs = !request.keep.is_empty();
        let Some(reply) = self.executors.sweep(node, v1::SweepTasksRequest { prune: true, ..request }).await
        else {
            return Some(node);
        };

        for (id, outcome) in reply.ended {
            let task = self.store.view().state.task(&id);
            let Some(mut task) = task.filter(|task| task.state == State::Running) else { continue };
            task.end(outcome, self.store.now().unix_ms);
            // The next sweep tries again.
            match self.store.propose(&task.created_by, Action::ChangeSettings(vec![task.write()])).await {
                Ok(_) => {
                    tracing::info!(task = id, state = ?task.state, "recorded the end of a task that nobody followed")
                }
                Err(error) => tracing::debug!(%error, task = id, "could not record the end of a task"),
            }
        }

        (keeps_logs || reply.has_garbage).then_some(node)
    }
}

fn plan(state: &ClusterState, now_ms: u64) -> BTreeMap<NodeId, v1::SweepTasksRequest> {
    let mut requests = BTreeMap::<NodeId, v1::SweepTasksRequest>::new();
    for task in state.tasks().into_iter().filter(|task| task.is_delegated) {
        let request = requests.entry(task.node()).or_default();
        if task.state == State::Running && task.created_at_ms + INSPECT_AFTER_MS < now_ms {
            request.inspect.push(task.id.clone());
        }
        request.keep.push(task.id);
    }

    let runs = state.all_job_runs(ACTIVE_PREFIX).chain(state.all_job_runs(HISTORY_PREFIX));
    for task in runs.flat_map(|(_, run)| run.tasks) {
        let request = requests.entry(task.node()).or_default();
        if task.state == State::Lost {
            request.cancel.push(task.id.clone());
        }
        request.keep.push(task.id);
    }

    requests
}
