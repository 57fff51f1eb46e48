//! An app's latest responses to visitors, from the proxies' access logs, as evidence for a baseline.

use crate::Api;
use futures_util::future::join_all;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, ProcessName, ReleaseNumber};
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::time::Duration;

/// A sample is enough, and a deploy must not wait for a node that hangs.
const NODES_MAX: usize = 16;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A path is usual with this many successful requests, if they are at least one in twenty.
const USUAL_REQUESTS_MIN: usize = 5;
const USUAL_ONE_IN: usize = 20;
const USUAL_PATHS_MAX: usize = 3;
/// In the access log, for a client that left before the response.
const CLIENT_CLOSED: u16 = 499;

/// The requests that the app itself answered, oldest first.
pub(super) struct Visits(Vec<Visit>);

/// The fields of an access log entry.
#[derive(serde::Deserialize)]
struct Visit {
    method: String,
    /// With the query.
    path: String,
    status: u16,
    release: u64,
    /// Set if the proxy made the response.
    cause: Option<String>,
}

impl Visits {
    pub async fn read(api: &Api, state: &ClusterState, app: &AppKey, process: &ProcessName) -> Self {
        let query = v1::NodeAccessLogRequest {
            tenant: app.tenant.to_string(),
            app: app.app.to_string(),
            process: process.to_string(),
            // Older entries belong to a removed app of the same name.
            after_unix_nanos: state
                .app(app)
                .map_or(0, |app| app.created_at.unix_ms.saturating_mul(1_000_000)),
        };
        let mut calls = Vec::new();
        for node in state.nodes.values().filter(|node| node.status == NodeStatus::Up).take(NODES_MAX) {
            let node = api.host.node(Some(node.id));
            let query = query.clone();
            calls.push(tokio::time::timeout(READ_TIMEOUT, async move { node.access_log(query).await }));
        }

        let replies = join_all(calls).await;
        let mut entries: Vec<_> =
            replies.into_iter().flatten().flatten().flat_map(|reply| reply.entries).collect();
        entries.sort_by_key(|entry| entry.at_unix_nanos);
        Self::parse(entries.iter().map(|entry| entry.json.as_str()))
    }

    /// Skips the entries without a release, which reached no instance.
    fn parse<'a>(entries: impl Iterator<Item = &'a str>) -> Self {
        let visits = entries.filter_map(|json| serde_json::from_str::<Visit>(json).ok());
        Self(visits.filter(|visit| visit.cause.is_none() && visit.status != CLIENT_CLOSED).collect())
    }

    /// The status of the release's latest response to a GET of `path`.
    pub fn last_status(&self, release: ReleaseNumber, path: &str) -> Option<u16> {
        let visit = self.gets().rfind(|visit| visit.release == release.0 && visit.path == path);
        visit.map(|visit| visit.status)
    }

    /// The paths besides `/` whose GET often succeeded without a query, the most frequent first.
    pub fn usual_paths(&self) -> Vec<String> {
        let mut successes = BTreeMap::<&str, usize>::new();
        for visit in self.gets().filter(|visit| matches!(visit.status, 200..=299 | 304)) {
            *successes.entry(visit.path.as_str()).or_default() += 1;
        }
        let requests_min = (successes.values().sum::<usize>() / USUAL_ONE_IN).max(USUAL_REQUESTS_MIN);

        let mut usual = Vec::from_iter(successes);
        usual.retain(|(path, count)| *count >= requests_min && *path != "/" && !path.contains('?'));
        usual.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        usual.into_iter().take(USUAL_PATHS_MAX).map(|(path, _)| path.to_owned()).collect()
    }

    fn gets(&self) -> impl DoubleEndedIterator<Item = &Visit> {
        self.0.iter().filter(|visit| visit.method == "GET")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row is a count, a method, a path, a status and a release.
    fn visits(rows: &[(usize, &str, &str, u16, u64)]) -> Visits {
        let mut entries = Vec::new();
        for (count, method, path, status, release) in rows {
            let cause = (*status == 504).then_some("timeout");
            let entry = serde_json::json!(
                { "method": method, "path": path, "status": status, "release": release, "cause": cause }
            );
            entries.extend(vec![entry.to_string(); *count]);
        }
        Visits::parse(entries.iter().map(String::as_str))
    }

    #[test]
    fn usual_paths_are_frequent_successful_gets_without_a_query() {
        let visits = visits(&[
            (100, "GET", "/", 200, 1),
            (20, "GET", "/items", 200, 1),
            (40, "GET", "/users", 200, 1),
            (6, "GET", "/rare", 200, 1),
            (50, "GET", "/export?key=1", 200, 1),
            (50, "GET", "/broken", 500, 1),
            (50, "GET", "/private", 401, 1),
            (50, "POST", "/orders", 200, 1),
        ]);
        assert_eq!(visits.usual_paths(), ["/users", "/items"]);
    }

    #[test]
    fn last_status_is_that_of_the_release_itself() {
        let visits = visits(&[
            (1, "GET", "/", 500, 1),
            (1, "GET", "/", 200, 1),
            (1, "GET", "/", 499, 1),
            (1, "GET", "/", 504, 1),
            (1, "GET", "/", 404, 2),
        ]);
        assert_eq!(visits.last_status(ReleaseNumber(1), "/"), Some(200));
        assert_eq!(visits.last_status(ReleaseNumber(3), "/"), None);
    }
}
