//! Opens a search on one node: this one or another one.

use crate::peer::logs::{self, Page, Pages};
use crate::{Api, Fault, MESSAGE_BYTES_MAX};
use futures_util::{StreamExt, TryStreamExt};
use nodectl_logs::{Query, Summary};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::NodeId;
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

impl Nodes {
    pub fn new(api: Api) -> Self {
        Self { api, channels: Mutex::default() }
    }

    pub async fn open(&self, node: &Node, query: Query) -> Result<Opened, Fault> {
        let mut pages = match self.channel(node.id) {
            None => {
                let archive = self.api.host.log_archive();
                logs::search(archive.ok_or_else(|| Fault::Conflict("it has no log archive".into()))?, query)
            }
            Some(_) if node.status != NodeStatus::Up => {
                return Err(Fault::Unavailable("the node is down".into()));
            }
            Some(channel) => search_remote(channel, &query).await?,
        };

        while let Some(page) = next_page(&mut pages).await? {
            if let Some(summary) = page.summary {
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
