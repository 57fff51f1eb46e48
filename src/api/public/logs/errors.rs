//! Reads the error lines of an app within bounded time, for `history::log_errors`.
//!
//! It goes back from the end of the range in ever longer windows, and reads a fixed number of lines from the start of
//! each. So the newest errors are found first, and a flood of them does not hide its own beginning.

use super::nodes::{Nodes, Opened, next_page};
use super::redact::Redactor;
use super::request::created_ms;
use super::settings;
use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_controller::history::HOUR_MS;
use nodectl_controller::history::log_errors::{self, Line, LogErrors, Run};
use nodectl_logs::{NANOS_PER_MS, Pattern, Query};
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, NodeId};
use std::collections::BTreeSet;
use std::ops::Range;
use tokio::time::{Instant, timeout_at};

/// The errors of this long before the range count as known. It is over a day, because many tasks run daily.
const BASELINE_MS: u64 = 25 * HOUR_MS;
const FIRST_WINDOW_MS: u64 = 20_000;
const WINDOW_GROWTH: u64 = 3;
/// From each node, for each window.
const LINES_MAX: usize = 1000;
const LINE_BYTES_MAX: usize = 2000;

/// The searches of one call, which share their connections.
pub(crate) struct ErrorSearch<'a> {
    api: &'a Api,
    state: &'a ClusterState,
    nodes: Nodes,
}

/// The bursts that overlap the range.
#[derive(Default)]
pub(crate) struct Found {
    pub errors: Vec<LogErrors>,
    /// A node did not answer, or time ran out, so there may be more.
    pub is_partial: bool,
}

#[derive(Default)]
struct Read {
    lines: Vec<Line>,
    unread_ms: Vec<Range<u64>>,
    failed_nodes: BTreeSet<NodeId>,
    has_timed_out: bool,
}

impl<'a> ErrorSearch<'a> {
    pub fn new(api: &'a Api, state: &'a ClusterState) -> Self {
        Self { api, state, nodes: Nodes::new(api.clone()) }
    }

    /// False if the range certainly has no error on the nodes that answer. It takes one search on each.
    pub async fn may_have_errors(
        &self,
        app: &AppKey,
        runs: &[Run],
        range_ms: Range<u64>,
        deadline: Instant,
    ) -> bool {
        if self.api.host.log_archive().is_none() {
            return false;
        }

        let now = Instant::now();
        let deadline = now + deadline.saturating_duration_since(now) / 3;
        let mut read = Read::default();
        self.read_window(app, runs, range_ms, 1, deadline, &mut read).await;
        !read.lines.is_empty() || read.has_timed_out || !read.failed_nodes.is_empty()
    }

    pub async fn find(
        &self,
        app: &AppKey,
        mut runs: Vec<Run>,
        range_ms: Range<u64>,
        deadline: Instant,
    ) -> Result<Found, Fault> {
        let age_ms = settings::policy(self.state).of(&app.dotted()).age_ms;
        let expired_ms = self.api.store.now().unix_ms.saturating_sub(age_ms);
        let oldest_ms =
            range_ms.start.saturating_sub(BASELINE_MS).max(expired_ms).max(created_ms(self.state, app));

        let mut read = Read::default();
        let mut is_partial = false;
        let mut until_ms = range_ms.end;
        let mut length_ms = FIRST_WINDOW_MS;
        while until_ms > oldest_ms && !read.has_timed_out {
            let from_ms = until_ms.saturating_sub(length_ms).max(oldest_ms);
            self.read_window(app, &runs, from_ms..until_ms, LINES_MAX, deadline, &mut read).await;
            is_partial |= read.has_timed_out || (until_ms > range_ms.start && !read.failed_nodes.is_empty());
            runs.retain(|run| !read.failed_nodes.contains(&run.node));
            until_ms = from_ms;
            length_ms *= WINDOW_GROWTH;
        }
        read.unread_ms.push(0..until_ms);
        is_partial &= until_ms > range_ms.start || !read.failed_nodes.is_empty();

        let mut redactor = Redactor::new(self.api, app);
        for line in &mut read.lines {
            line.text = redactor.hide_text(&line.text);
        }
        let compare = move || log_errors::find(read.lines, &runs, &read.unread_ms);
        let mut errors = tokio::task::spawn_blocking(compare)
            .await
            .map_err(|error| Fault::Internal(format!("could not compare the logs: {error}")))?;
        errors.retain(|errors| errors.last_ms >= range_ms.start);
        Ok(Found { errors, is_partial })
    }

    async fn read_window(
        &self,
        app: &AppKey,
        runs: &[Run],
        window_ms: Range<u64>,
        lines_max: usize,
        deadline: Instant,
        total: &mut Read,
    ) {
        let overlaps =
            |run: &&Run| run.during_ms.start < window_ms.end && run.during_ms.end > window_ms.start;
        let nodes: BTreeSet<NodeId> = runs.iter().filter(overlaps).map(|run| run.node).collect();
        let mut reads = Vec::new();
        for node in &nodes {
            reads.push(timeout_at(
                deadline,
                Box::pin(self.read_node(app, *node, window_ms.clone(), lines_max)),
            ));
        }

        let results = join_all(reads).await;
        for (node, result) in nodes.into_iter().zip(results) {
            match result {
                Ok(Ok(read)) => {
                    total.lines.extend(read.lines);
                    total.unread_ms.extend(read.unread_ms);
                }
                Ok(Err(error)) => {
                    tracing::debug!(%app, %node, %error, "could not search a log for errors");
                    total.failed_nodes.insert(node);
                }
                Err(_) => {
                    total.has_timed_out = true;
                    total.unread_ms.push(window_ms.clone());
                }
            }
        }
    }

    async fn read_node(
        &self,
        app: &AppKey,
        node: NodeId,
        window_ms: Range<u64>,
        lines_max: usize,
    ) -> Result<Read, Fault> {
        let node =
            self.state.nodes.get(&node).ok_or_else(|| Fault::NotFound("the node was removed".into()))?;
        let query = Query {
            app: app.dotted(),
            created_ms: created_ms(self.state, app),
            since_nanos: window_ms.start * NANOS_PER_MS,
            until_nanos: Some((window_ms.end * NANOS_PER_MS).saturating_sub(1)),
            pattern: Pattern { text: log_errors::expression(), ..Pattern::default() },
            ..Query::default()
        };
        let Opened { summary, mut pages } = self.nodes.open(node, query).await?;

        let mut read = Read::default();
        for gap in summary.gaps {
            read.unread_ms.push(gap.from_nanos / NANOS_PER_MS..gap.until_nanos / NANOS_PER_MS);
        }
        while let Some(page) = next_page(&mut pages).await? {
            for line in page.lines {
                let at_ms = line.at_unix_nanos / NANOS_PER_MS;
                let instance = line.target.rsplit('/').next().unwrap_or_default();
                let process = instance.split('.').next().unwrap_or_default().to_owned();
                let text =
                    String::from_utf8_lossy(&line.line[..line.line.len().min(LINE_BYTES_MAX)]).into_owned();
                read.lines.push(Line { at_ms, process, text });
                if read.lines.len() == lines_max {
                    read.unread_ms.push(at_ms + 1..window_ms.end);
                    return Ok(read);
                }
            }
        }
        Ok(read)
    }
}
