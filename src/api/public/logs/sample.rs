//! Reads a bounded part of an app's log during an incident and before it, whatever the size of the log.
//!
//! A small log is read whole. A large one is cut at the times at which the incident showed. Of each part, the nodes
//! send a fixed number of lines, and search on for problems until a deadline. No other work grows with the log.
//!
//! ```text
//!      the hour before      │ window                                              │
//!   ▒▒▒▒▒▒▒▒▒············███│▒▒▒······███┊███▒▒▒······┊███▒▒▒·······┊███▒▒▒·······│    █ sent  ▒ searched  ┊ a cut
//! ```

use super::nodes::{Nodes, Opened, next_page};
use super::redact::Redactor;
use super::request::created_ms;
use crate::{Api, Fault};
use futures_util::future::{join_all, try_join_all};
use nodectl_controller::history::log_lines::{Log, Sample, is_problem, problem_expression};
use nodectl_logs::{NANOS_PER_MS, Pattern, Query, Tail, TailScope};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A node sends this many lines of the hour before, and of an incident that has no more.
const LINES_MAX: usize = 2000;
/// The same for each part of a larger incident, and for each search for problems.
const PART_LINES_MAX: usize = 400;
/// The rest of a line does not change its pattern.
const LINE_BYTES_MAX: usize = 2000;
const ARCHIVE_LAG_MS: u64 = 3000;
/// The time for all searches for problems in one large log, in all incidents of a call.
const SEARCH_TIME_MAX: Duration = Duration::from_millis(700);

/// The reads of one call, which share their connections and their deadlines.
pub(crate) struct LogSampler<'a> {
    api: &'a Api,
    state: &'a ClusterState,
    nodes: Nodes,
    /// The end of all reads. Only an overloaded node or very many incidents reach it.
    deadline: Instant,
    /// The end of the searches in each log that has turned out to be large.
    search_deadlines: Mutex<BTreeMap<AppKey, Instant>>,
    /// The error of each node that has failed. It is not asked again, because each attempt may take seconds.
    failures: Mutex<BTreeMap<NodeId, String>>,
}

/// The times to read for one incident.
pub(crate) struct Schedule {
    /// The start of the lines that count as known.
    pub baseline_ms: u64,
    pub window: v1::TimePeriod,
    /// Sorted times within the window at which the incident showed.
    pub cuts_ms: Vec<u64>,
}

/// The lines of one search, each after its time.
struct Found {
    lines: Vec<(u64, String)>,
    is_partial: bool,
}

impl<'a> LogSampler<'a> {
    pub fn new(api: &'a Api, state: &'a ClusterState, deadline: Instant) -> Self {
        let nodes = Nodes::new(api.clone());
        Self { api, state, nodes, deadline, search_deadlines: Mutex::default(), failures: Mutex::default() }
    }

    /// Whether the time of the call, or that for the app's large log, is used up.
    pub fn is_exhausted(&self, app: &AppKey) -> bool {
        Instant::now() >= self.search_deadlines().get(app).copied().unwrap_or(self.deadline)
    }

    /// Returns the log without a name, and the error of each node that could not be read, by the node's name.
    pub async fn read(
        &self,
        app: &AppKey,
        nodes: Vec<NodeId>,
        schedule: &Schedule,
    ) -> (Log, BTreeMap<String, String>) {
        let nodes: Vec<_> = nodes.iter().filter_map(|id| self.state.nodes.get(id)).collect();
        let mut reads = Vec::new();
        for node in &nodes {
            reads.push(self.read_node(node, app, schedule));
        }
        let results = join_all(reads).await;

        let mut log = Log::default();
        let mut failures = BTreeMap::new();
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Some((before, during)) => {
                    log.before.merge(before);
                    log.during.merge(during);
                }
                None => drop(failures.insert(node.name.to_string(), self.failures()[&node.id].clone())),
            }
        }

        let mut redactor = Redactor::new(self.api, app);
        for (_, line) in log.before.lines.iter_mut().chain(&mut log.during.lines) {
            *line = redactor.hide_text(line);
        }
        (log, failures)
    }

    /// The lines before the window and in it. `None` for a node that is now among the failures.
    async fn read_node(&self, node: &Node, app: &AppKey, schedule: &Schedule) -> Option<(Sample, Sample)> {
        if self.failures().contains_key(&node.id) {
            return None;
        }

        let before = from_the_end(self.query(app, schedule.baseline_ms, schedule.window.from_ms), LINES_MAX);
        let samples = tokio::try_join!(
            self.sample(node, app, before, LINES_MAX),
            self.sample_window(node, app, schedule)
        );
        match samples {
            Ok(samples) => Some(samples),
            Err(fault) => {
                self.failures().insert(node.id, fault.to_string());
                None
            }
        }
    }

    async fn sample_window(&self, node: &Node, app: &AppKey, schedule: &Schedule) -> Result<Sample, Fault> {
        let v1::TimePeriod { from_ms, until_ms } = schedule.window;
        let whole = self.search(node, self.query(app, from_ms, until_ms), LINES_MAX, self.deadline).await?;
        if whole.lines.len() < LINES_MAX {
            return Ok(whole.into_sample());
        }

        let bounds_ms = [&[from_ms], &schedule.cuts_ms[..], &[until_ms]].concat();
        let mut parts = Vec::new();
        for (index, bounds) in bounds_ms.windows(2).enumerate() {
            // A cause that came before the first sign of the incident is at the end of the first part.
            let query = self.query(app, bounds[0], bounds[1]);
            let query = if index == 0 { from_the_end(query, PART_LINES_MAX) } else { query };
            parts.push(self.sample(node, app, query, PART_LINES_MAX));
        }

        let mut total = Sample::default();
        try_join_all(parts).await?.into_iter().for_each(|part| total.merge(part));
        Ok(total)
    }

    async fn sample(
        &self,
        node: &Node,
        app: &AppKey,
        query: Query,
        lines_max: usize,
    ) -> Result<Sample, Fault> {
        let found = self.search(node, query.clone(), lines_max, self.deadline).await?;
        if found.lines.len() < lines_max {
            return Ok(found.into_sample());
        }

        // A tail would read the whole period in search of rare matches before it sent anything.
        let pattern = Pattern { text: problem_expression(), ..Pattern::default() };
        let query = Query { pattern, tail: None, ..query };
        let problems = self.search(node, query, PART_LINES_MAX, self.search_deadline(app)).await?;

        let searched_until_ms = problems.lines.last().map(|(at_ms, _)| *at_ms);
        let mut lines = found.lines;
        lines.retain(|(at_ms, text)| Some(*at_ms) > searched_until_ms || !is_problem(text));
        lines.extend(problems.lines);
        Ok(Sample { lines, lacks_ordinary: true, lacks_problems: problems.is_partial })
    }

    /// Returns the lines that have arrived by the `deadline`.
    async fn search(
        &self,
        node: &Node,
        query: Query,
        lines_max: usize,
        deadline: Instant,
    ) -> Result<Found, Fault> {
        let mut found = Found { lines: Vec::new(), is_partial: true };
        if Instant::now() >= deadline {
            return Ok(found);
        }
        let now_nanos = self.api.store.now().unix_ms * NANOS_PER_MS;
        let until_nanos = query.until_nanos.unwrap_or(now_nanos).min(now_nanos);
        let opening = Box::pin(self.nodes.open(node, query));
        let Ok(opened) = timeout_at(deadline, opening).await else { return Ok(found) };
        let Opened { summary, mut pages } = opened?;

        while found.lines.len() < lines_max {
            let Ok(page) = timeout_at(deadline, next_page(&mut pages)).await else { break };
            let Some(page) = page? else {
                // An open gap means that the latest lines are not archived, which is always so for the last moments.
                found.is_partial = summary.gaps.iter().any(|gap| {
                    gap.until_nanos == u64::MAX
                        && gap.from_nanos + ARCHIVE_LAG_MS * NANOS_PER_MS < until_nanos
                });
                break;
            };
            for line in page.lines.into_iter().take(lines_max - found.lines.len()) {
                let text = String::from_utf8_lossy(&line.line[..line.line.len().min(LINE_BYTES_MAX)]);
                found.lines.push((line.at_unix_nanos / NANOS_PER_MS, text.into_owned()));
            }
        }
        Ok(found)
    }

    /// The first search in a log starts its time.
    fn search_deadline(&self, app: &AppKey) -> Instant {
        let deadline = self.deadline.min(Instant::now() + SEARCH_TIME_MAX);
        *self.search_deadlines().entry(app.clone()).or_insert(deadline)
    }

    /// Leaves out the lines at `until_ms`, so that the parts of a period share none.
    fn query(&self, app: &AppKey, from_ms: u64, until_ms: u64) -> Query {
        Query {
            app: app.dotted(),
            created_ms: created_ms(self.state, app),
            since_nanos: from_ms.saturating_mul(NANOS_PER_MS),
            until_nanos: Some(until_ms.saturating_mul(NANOS_PER_MS).saturating_sub(1)),
            is_hurried: true,
            ..Query::default()
        }
    }

    fn search_deadlines(&self) -> MutexGuard<'_, BTreeMap<AppKey, Instant>> {
        self.search_deadlines.lock().expect("no panic while it is locked")
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.failures.lock().expect("no panic while it is locked")
    }
}

impl Found {
    fn into_sample(self) -> Sample {
        Sample { lines: self.lines, lacks_ordinary: self.is_partial, lacks_problems: self.is_partial }
    }
}

fn from_the_end(query: Query, lines: usize) -> Query {
    Query { tail: Some(Tail { lines: lines as u32, scope: TailScope::All }), ..query }
}
