//! Opens a search on one node: this one, another one, or one of a version without an archive.

use crate::host::{LogItem, LogQuery};
use crate::peer::logs::{self, Page, Pages, to_fault};
use crate::{Api, Fault, MESSAGE_BYTES_MAX, Remote};
use futures_util::{StreamExt, TryStreamExt};
use nodectl_logs::{Gap, NANOS_PER_MS, Query, Source, Summary};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::{LEVEL_3, supported_by};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_proto::v1;
use nodectl_proto::v1::node_logs_client::NodeLogsClient;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// A node sends a page after each short step, but searches take turns.
const PAGE_WITHIN: Duration = Duration::from_secs(60);
/// For each instance on a node without an archive. These lines are held in memory.
const UNARCHIVED_LINES_MAX: u64 = 100_000;

/// A search whose summary has arrived.
pub(super) struct Opened {
    pub summary: Summary,
    pub pages: Pages,
}

/// The nodes as one search reaches them.
pub(super) struct Nodes {
    api: Api,
    /// Connections of its own: a client that stops reading would fill the window of a shared one, and stall Raft.
    channels: Mutex<BTreeMap<NodeId, Channel>>,
}

pub(super) fn has_archive(node: &Node) -> bool {
    supported_by(&node.version) >= LEVEL_3
}

impl Nodes {
    pub fn new(api: Api) -> Self {
        Self { api, channels: Mutex::default() }
    }

    pub async fn open(
        &self,
        state: &ClusterState,
        node: &Node,
        app: &AppKey,
        query: Query,
    ) -> Result<Opened, Fault> {
        let wants_requests = query.requests.is_some();
        let mut pages = match self.channel(node.id) {
            None => {
                let archive = self.api.host.log_archive();
                logs::search(archive.ok_or_else(|| Fault::Conflict("it has no log archive".into()))?, query)
            }
            Some(_) if node.status != NodeStatus::Up => {
                return Err(Fault::Unavailable("the node is down".into()));
            }
            Some(channel) if has_archive(node) => search_remote(channel, &query).await?,
            Some(channel) => {
                let remote = Remote::new(channel, node.name.to_string());
                futures_util::stream::iter([Ok(read_unarchived(&remote, state, app, &query).await?)]).boxed()
            }
        };

        while let Some(page) = next_page(&mut pages).await? {
            if let Some(summary) = page.summary {
                if wants_requests && !summary.has_requests {
                    let reason =
                        "the node runs a nodectl older than 0.5, which keeps only its latest requests";
                    return Err(Fault::Unavailable(reason.into()));
                }
                let first = futures_util::stream::iter([Ok(Page { summary: None, lines: page.lines })]);
                return Ok(Opened { summary, pages: first.chain(pages).boxed() });
            }
        }
        Err(Fault::Unavailable("the node ended the search early".into()))
    }

    /// `None` for this node.
    fn channel(&self, node: NodeId) -> Option<Channel> {
        let dialer = self.api.dialer.as_ref().filter(|_| self.api.node != Some(node))?;
        let mut channels = self.channels.lock().expect("no panic while it is locked");
        Some(channels.entry(node).or_insert_with(|| dialer.fresh(node)).clone())
    }
}

pub(super) async fn next_page(pages: &mut Pages) -> Result<Option<Page>, Fault> {
    let page = tokio::time::timeout(PAGE_WITHIN, pages.next()).await;
    page.map_err(|_| Fault::Unavailable("the node stopped answering".into()))?.transpose()
}

pub(super) async fn within<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Fault> {
    match tokio::time::timeout(ANSWER_WITHIN, call).await {
        Ok(reply) => reply.map(Response::into_inner).map_err(from_status),
        Err(_) => Err(Fault::Unavailable("the node does not answer".into())),
    }
}

fn from_status(status: Status) -> Fault {
    match status.code() {
        Code::InvalidArgument => Fault::Invalid(status.message().to_owned()),
        Code::Unavailable | Code::Unknown | Code::Cancelled => {
            Fault::Unavailable("the node does not answer".into())
        }
        _ => Fault::Unavailable(status.message().to_owned()),
    }
}

async fn search_remote(channel: Channel, query: &Query) -> Result<Pages, Fault> {
    let query = serde_json::to_string(query).map_err(|error| Fault::Internal(error.to_string()))?;
    let mut client = NodeLogsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let pages = within(client.search(v1::NodeLogSearch { query })).await?;

    let to_page =
        |page: v1::NodeLogPage| Page { summary: serde_json::from_str(&page.summary).ok(), lines: page.lines };
    Ok(pages.map_err(from_status).map_ok(to_page).boxed())
}

/// Reads the files of a node that runs 0.1 or 0.2, and filters here. Times stand in for sequence numbers.
async fn read_unarchived(
    remote: &Remote,
    state: &ClusterState,
    app: &AppKey,
    query: &Query,
) -> Result<Page, Fault> {
    let matcher = query.pattern.compile().map_err(to_fault)?;
    let since = query.since_nanos.max(query.from).max(query.created_ms.saturating_mul(NANOS_PER_MS));
    let unavailable = |error: crate::HostError| Fault::Unavailable(error.to_string());

    let (mut lines, mut summary) = (Vec::new(), Summary { end: query.from, ..Summary::default() });
    for kept in remote.kept_logs_of(app).await.map_err(unavailable)? {
        let source = Source {
            process: kept.process.to_string(),
            slot: kept.slot,
            instance: kept.instance.0,
            attempt: 0,
            release: state.instance(kept.instance).map_or(0, |instance| instance.release.0),
            created_ms: u64::MAX,
            app_number: 0,
        };
        if !query.selects(&source) {
            continue;
        }

        let tail = Some(UNARCHIVED_LINES_MAX);
        let wanted = LogQuery { tail, since_unix_nanos: Some(since), follow: false, earlier_attempts: true };
        let mut items = remote.log(kept.instance, wanted).await.map_err(unavailable)?;
        while let Some(item) = items.next().await {
            let LogItem::Line(line) = item.map_err(unavailable)? else { continue };
            summary.end = summary.end.max(line.at_unix_nanos.saturating_add(1));
            if !query.overlaps(line.at_unix_nanos, line.at_unix_nanos) || !matcher.is_match(&line.line) {
                continue;
            }

            if let Some(tail) = query.tail {
                *summary.counts.entry(tail.scope.group(&source.label(), source.instance)).or_default() += 1;
            }
            lines.push(v1::FoundLogLine {
                target: format!("{}/{}", app.app, source.label()),
                at_unix_nanos: line.at_unix_nanos,
                stream: line.stream,
                line: line.line,
                partial: line.is_partial,
                instance: source.instance,
                attempt: line.attempt,
                release: source.release,
                node: String::new(),
            });
        }
    }

    lines.sort_by_key(|line| line.at_unix_nanos);
    let reason = "the node runs a nodectl older than 0.3, which keeps only its latest lines".into();
    summary.gaps.push(Gap { from_nanos: 0, until_nanos: u64::MAX, reason });
    Ok(Page { summary: Some(summary), lines })
}
