//! The calls that the network policy has denied in the last hour, for `why` and for failed rehearsals.

use super::{History, INTERVAL, RETENTION};
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::routes::policy::BlockedCall;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use std::collections::BTreeMap;

/// More lines would explain nothing, and an app that scans its tenant must not fill a server's memory.
const CALLS_PER_APP_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct BlockedCalls {
    /// The time of the last report of each call, by its caller.
    by_app: BTreeMap<AppKey, BTreeMap<BlockedCall, Timestamp>>,
    /// The number of reports from each node.
    reports: BTreeMap<NodeId, u64>,
}

impl History {
    /// The app's blocked calls that were reported at `since` or later.
    pub fn blocked_calls(&self, app: &AppKey, since: Timestamp) -> Vec<BlockedCall> {
        let samples = self.lock();
        let calls = samples.blocked.by_app.get(app).into_iter().flatten();
        calls.filter(|(_, at)| **at >= since).map(|(call, _)| call.clone()).collect()
    }

    /// Waits for a report that the node has begun after this call. The next one may be on its way already.
    pub(crate) async fn await_fresh_report(&self, node: NodeId) {
        let count = || self.lock().blocked.reports.get(&node).copied().unwrap_or(0);
        let wanted = count() + 2;
        while count() < wanted {
            tokio::time::sleep(INTERVAL / 4).await;
        }
    }
}

impl BlockedCalls {
    pub fn record(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        reported: Vec<v1::BlockedCall>,
        now: Timestamp,
    ) {
        *self.reports.entry(node).or_default() += 1;

        let calls = reported.into_iter().filter_map(|call| BlockedCall::try_from(call).ok());
        for call in calls.filter(|call| state.app(&call.caller).is_some()) {
            let of_app = self.by_app.entry(call.caller.clone()).or_default();
            of_app.insert(call, now);
            if of_app.len() > CALLS_PER_APP_MAX
                && let Some(oldest) = of_app.iter().min_by_key(|(_, at)| **at).map(|(call, _)| call.clone())
            {
                of_app.remove(&oldest);
            }
        }
    }

    pub fn expire(&mut self, state: &ClusterState, now: Timestamp) {
        self.reports.retain(|node, _| state.nodes.contains_key(node));
        self.by_app.retain(|app, calls| {
            calls.retain(|_, at| now.since(*at) < RETENTION);
            !calls.is_empty() && state.app(app).is_some()
        });
    }
}
