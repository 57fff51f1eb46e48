//! Searches all nodes at once and merges their lines by time.
//!
//! A search is one round: ask every node, read a server's copy for those that do not answer, and merge.
//! Following repeats the round for the lines after each node's last position, so it needs no separate path for
//! restarts, moves or new nodes.

use super::nodes::{Nodes, Opened, next_page};
use crate::peer::logs::Pages;
use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_base::background;
use nodectl_logs::{CopyInfo, Gap, Merge, NANOS_PER_MS, Query, Surplus, Tail, TailScope};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Every five seconds, following also asks the nodes that have failed or have no instance of the app.
const FULL_ROUND_EVERY: u32 = 20;
/// Following continues this long after `until`, because the nodes' clocks differ.
const UNTIL_GRACE_MS: u64 = 1000;
const REPLY_BYTES: usize = 256 << 10;
/// The size of a line on the wire besides its text.
const LINE_OVERHEAD: usize = 128;

pub(super) struct Plan {
    pub app: AppKey,
    pub query: Query,
    /// A node's name; it may have been removed.
    pub node: Option<String>,
    pub follows: bool,
    /// `node` is known not to answer.
    pub reads_only_copies: bool,
    /// The error to end with if the target has no logs either.
    pub unknown_target: Option<Fault>,
    pub expired: Option<v1::MissingLogs>,
}

type Replies = mpsc::Sender<Result<v1::SearchLogsReply, Fault>>;

/// The search ends when the stream is dropped.
pub(super) fn start(api: Api, plan: Plan) -> ReceiverStream<Result<v1::SearchLogsReply, Fault>> {
    // One reply is prepared while another is sent.
    let (replies, receiver) = mpsc::channel(1);
    let mut search = Search {
        nodes: Nodes::new(api.clone()),
        started_ms: api.store.now().unix_ms,
        api,
        plan,
        replies: replies.clone(),
        positions: BTreeMap::new(),
        failed: BTreeSet::new(),
        reported: BTreeSet::new(),
        reply: v1::SearchLogsReply::default(),
    };

    background::spawn(async move {
        let result = tokio::select! {
            result = Box::pin(search.run()) => result,
            () = replies.closed() => Ok(()),
        };
        if let Err(fault) = result {
            let _ = replies.send(Err(fault)).await;
        }
    });
    ReceiverStream::new(receiver)
}

struct Search {
    api: Api,
    nodes: Nodes,
    plan: Plan,
    started_ms: u64,
    replies: Replies,
    /// Each node's next sequence number.
    positions: BTreeMap<NodeId, u64>,
    /// The nodes that did not answer their last request.
    failed: BTreeSet<NodeId>,
    /// The node, start and reason of each gap that was reported.
    reported: BTreeSet<(String, u64, String)>,
    /// Not sent yet.
    reply: v1::SearchLogsReply,
}

/// The lines of one node.
struct Input {
    node: NodeId,
    name: String,
    opened: Opened,
}

impl Search {
    async fn run(&mut self) -> Result<(), Fault> {
        self.reply.missing.extend(self.plan.expired.take());
        let state = self.api.store.view().state;
        let inputs = self.open_stored(&state).await?;

        let has_logs = inputs.iter().any(|input| input.opened.summary.end > 0);
        let sent = self.merge(inputs, self.plan.query.tail).await?;
        let is_removed = state.app(&self.plan.app).is_none();
        if let Some(fault) = self.plan.unknown_target.take()
            && sent == 0
            && !(is_removed && has_logs)
        {
            return Err(fault);
        }

        if self.plan.follows && !is_removed { self.follow().await } else { Ok(()) }
    }

    async fn follow(&mut self) -> Result<(), Fault> {
        let mut hosts = BTreeSet::<NodeId>::new();
        for round in 1u32.. {
            tokio::time::sleep(ROUND_INTERVAL).await;
            let state = self.api.store.view().state;
            let past_nanos = self.api.store.now().unix_ms.saturating_sub(UNTIL_GRACE_MS) * NANOS_PER_MS;
            let is_last = state.app(&self.plan.app).is_none()
                || self.plan.query.until_nanos.is_some_and(|until| until < past_nanos);

            let is_full = is_last || round % FULL_ROUND_EVERY == 0;
            if is_full {
                hosts.clear();
            }
            hosts.extend(state.instances_of(&self.plan.app).map(|instance| instance.node));
            let mut nodes = self.selected(&state);
            nodes.retain(|node| is_full || (hosts.contains(&node.id) && !self.failed.contains(&node.id)));

            let (inputs, failures) = self.open(nodes, true).await?;
            self.failed.retain(|node| !inputs.iter().any(|input| input.node == *node));
            for (node, fault) in failures {
                self.report_failure(node.id, node.name.as_str(), None, fault.to_string());
            }
            self.merge(inputs, None).await?;
            if is_last {
                break;
            }
        }

        Ok(())
    }

    /// Opens the stored lines of each selected node, or else a copy of them.
    async fn open_stored(&mut self, state: &ClusterState) -> Result<Vec<Input>, Fault> {
        let nodes = if self.plan.reads_only_copies { Vec::new() } else { self.selected(state) };
        let (mut inputs, failures) = self.open(nodes, false).await?;

        let mut copies = newest_copies(&inputs);
        if self.plan.node.is_some() && inputs.is_empty() {
            let servers = self.ask_servers_for_copies(state).await;
            copies = newest_copies(&servers);
        }
        let mut reasons: BTreeMap<NodeId, (String, String)> = failures
            .into_iter()
            .map(|(node, fault)| (node.id, (node.name.to_string(), fault.to_string())))
            .collect();

        for (node, (name, holder, copy)) in copies {
            let is_wanted = self.plan.node.as_ref().is_none_or(|wanted| *wanted == name)
                && !inputs.iter().any(|input| input.node == node)
                && copy.until_nanos / NANOS_PER_MS >= self.plan.query.created_ms;
            let Some(holder) = state.nodes.get(&holder).filter(|_| is_wanted) else { continue };
            let query = Query { copy_of: Some(copy.origin.clone()), ..self.plan.query.clone() };
            let Ok(opened) = self.nodes.open(holder, query).await else { continue };

            let cause = reasons.remove(&node).map_or_else(|| "the node was removed".to_owned(), |it| it.1);
            let reason = format!("{cause}; {} has a copy of its last minutes", holder.name);
            if self.plan.query.tail.is_none() && self.plan.query.since_nanos < copy.from_nanos {
                self.report(
                    &name,
                    Gap { from_nanos: 0, until_nanos: copy.from_nanos, reason: reason.clone() },
                );
            }
            if self.plan.query.overlaps(copy.until_nanos, u64::MAX) {
                self.report_failure(node, &name, Some(copy.until_nanos / NANOS_PER_MS), reason);
            }
            inputs.push(Input { node, name, opened });
        }

        if inputs.is_empty()
            && reasons.is_empty()
            && let Some(name) = &self.plan.node
        {
            return Err(no_node(state, name));
        }
        for (node, (name, reason)) in reasons {
            self.report_failure(node, &name, None, reason);
        }
        Ok(inputs)
    }

    /// The nodes that may have lines. A witness runs no apps, but it may have copies.
    fn selected(&self, state: &ClusterState) -> Vec<Arc<Node>> {
        let is_selected =
            |node: &&Arc<Node>| self.plan.node.as_ref().is_none_or(|name| name == node.name.as_str());
        state.nodes.values().filter(is_selected).cloned().collect()
    }

    /// Returns the nodes that answered, and the others with their errors.
    async fn open(
        &self,
        nodes: Vec<Arc<Node>>,
        is_following: bool,
    ) -> Result<(Vec<Input>, Vec<(Arc<Node>, Fault)>), Fault> {
        let mut calls = Vec::new();
        for node in &nodes {
            let query = if is_following { self.continuation(node.id) } else { self.plan.query.clone() };
            calls.push(self.nodes.open(node, query));
        }
        let results = join_all(calls).await;

        let (mut inputs, mut failures) = (Vec::new(), Vec::new());
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Ok(opened) => inputs.push(Input { node: node.id, name: node.name.to_string(), opened }),
                Err(fault @ Fault::Invalid(_)) => return Err(fault),
                Err(_) if node.witness => {}
                Err(fault) => failures.push((node.clone(), fault)),
            }
        }
        Ok((inputs, failures))
    }

    /// The query for the lines of `node` that were not sent yet.
    fn continuation(&self, node: NodeId) -> Query {
        let mut query = Query { tail: None, ..self.plan.query.clone() };
        match self.positions.get(&node) {
            Some(position) => query.from = *position,
            None if self.plan.query.tail.is_some() => {
                query.since_nanos = query.since_nanos.max(self.started_ms * NANOS_PER_MS);
            }
            None => {}
        }
        query
    }

    /// Searches the servers for no lines, which leaves their summaries.
    async fn ask_servers_for_copies(&self, state: &ClusterState) -> Vec<Input> {
        let query = Query { tail: Some(Tail { lines: 0, scope: TailScope::All }), ..self.plan.query.clone() };
        let mut servers: Vec<Arc<Node>> = state.nodes.values().cloned().collect();
        servers
            .retain(|node| node.raft_id.is_some() && self.plan.node.as_deref() != Some(node.name.as_str()));

        let mut calls = Vec::new();
        for node in &servers {
            calls.push(self.nodes.open(node, query.clone()));
        }
        let results = join_all(calls).await;

        let mut inputs = Vec::new();
        for (node, result) in servers.iter().zip(results) {
            inputs.extend(result.ok().map(|opened| Input {
                node: node.id,
                name: node.name.to_string(),
                opened,
            }));
        }
        inputs
    }

    /// Sends the inputs' lines in time order, and returns their number.
    async fn merge(&mut self, inputs: Vec<Input>, tail: Option<Tail>) -> Result<u64, Fault> {
        let (mut merge, mut surplus) = (Merge::<v1::FoundLogLine>::new(inputs.len()), Surplus::new(tail));
        let mut sources: Vec<(NodeId, String, u64, Pages)> = Vec::new();
        for Input { node, name, opened: Opened { summary, pages } } in inputs {
            surplus.expect(&summary.counts);
            summary.gaps.into_iter().for_each(|gap| self.report(&name, gap));
            sources.push((node, name, summary.end, pages));
        }

        let (mut sent, mut bytes) = (0u64, 0usize);
        while let Some(index) = merge.starved() {
            let (node, name, end, pages) = &mut sources[index];
            match next_page(pages).await {
                Ok(Some(page)) => {
                    page.summary.into_iter().flat_map(|it| it.gaps).for_each(|gap| self.report(name, gap));
                    let named = |line: v1::FoundLogLine| {
                        (line.at_unix_nanos, v1::FoundLogLine { node: name.clone(), ..line })
                    };
                    merge.feed(index, page.lines.into_iter().map(named));
                }
                Ok(None) => {
                    merge.close(index);
                    self.positions.insert(*node, *end);
                }
                Err(fault) => {
                    merge.close(index);
                    self.report_failure(*node, name, None, fault.to_string());
                }
            }

            while let Some(line) = merge.pop() {
                if tail.is_none()
                    || surplus.admits(line.target.split_once('/').unwrap_or_default().1, line.instance)
                {
                    (sent, bytes) = (sent + 1, bytes + line.line.len() + LINE_OVERHEAD);
                    self.reply.lines.push(line);
                }
                if bytes >= REPLY_BYTES {
                    bytes = 0;
                    self.flush().await;
                }
            }
        }

        self.flush().await;
        Ok(sent)
    }

    /// Reports a node once for each outage.
    fn report_failure(&mut self, node: NodeId, name: &str, from_ms: Option<u64>, reason: String) {
        if self.failed.insert(node) {
            self.reply.missing.push(v1::MissingLogs {
                node: name.to_owned(),
                from_ms,
                until_ms: None,
                reason,
            });
        }
    }

    fn report(&mut self, node: &str, gap: Gap) {
        if self.reported.insert((node.to_owned(), gap.from_nanos, gap.reason.clone())) {
            self.reply.missing.push(v1::MissingLogs {
                node: node.to_owned(),
                from_ms: (gap.from_nanos > 0).then_some(gap.from_nanos / NANOS_PER_MS),
                until_ms: (gap.until_nanos < u64::MAX).then_some(gap.until_nanos / NANOS_PER_MS),
                reason: gap.reason,
            });
        }
    }

    async fn flush(&mut self) {
        if !self.reply.lines.is_empty() || !self.reply.missing.is_empty() {
            let reply = std::mem::take(&mut self.reply);
            // A closed channel ends the search where it was started.
            let _ = self.replies.send(Ok(reply)).await;
        }
    }
}

/// For each node that has copies: its name, and the server and description of the latest one.
fn newest_copies(servers: &[Input]) -> BTreeMap<NodeId, (String, NodeId, CopyInfo)> {
    let mut newest: BTreeMap<NodeId, (String, NodeId, CopyInfo)> = BTreeMap::new();
    for server in servers {
        for copy in &server.opened.summary.copies {
            let Some((id, name)) = copy.origin.split_once('.') else { continue };
            let Ok(id) = id.parse::<NodeId>() else { continue };
            if newest.get(&id).is_none_or(|(_, _, known)| known.until_nanos < copy.until_nanos) {
                newest.insert(id, (name.to_owned(), server.node, copy.clone()));
            }
        }
    }
    newest
}

fn no_node(state: &ClusterState, name: &str) -> Fault {
    let hint = match nearest(name, state.nodes.values().map(|node| node.name.as_str())) {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => "`nodectl status` names the nodes of an app".to_owned(),
    };
    Fault::NotFound(format!("there is no node {name}: {hint}"))
}
