//! The NodeLogs service: a node's log archive for servers, and a server's settings and copies for nodes.

use super::agents::node_of;
use crate::public::logs::settings::log_config;
use crate::stream::Reply;
use crate::{Api, Fault, MESSAGE_BYTES_MAX};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_base::fair_queue::{FairQueue, Limits, Owner};
use nodectl_logs::sink::Sink;
use nodectl_logs::{Archive, Line, Query, Summary};
use nodectl_proto::v1;
use std::sync::{Arc, LazyLock};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use v1::node_logs_server::NodeLogsServer;

/// Searches take turns, so that many of them cannot take every CPU from the apps.
static SEARCH_STEPS: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::new(Limits { per_tenant: 2, total: 4, reserve: 0 }));

/// A step of a search. The lines have no node names yet.
pub(crate) struct Page {
    pub summary: Option<Summary>,
    pub lines: Vec<v1::FoundLogLine>,
}

pub(crate) type Pages = BoxStream<'static, Result<Page, Fault>>;

pub(crate) struct NodeLogs {
    archive: Option<Arc<Archive>>,
    /// `None` on a worker.
    server: Option<Api>,
}

impl NodeLogs {
    pub fn server(archive: Option<Arc<Archive>>, server: Option<Api>) -> NodeLogsServer<Self> {
        NodeLogsServer::new(Self { archive, server })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn archive(&self) -> Result<Arc<Archive>, Fault> {
        self.archive.clone().ok_or_else(|| Fault::Conflict("this node has no log archive".into()))
    }

    fn api(&self) -> Result<&Api, Fault> {
        self.server.as_ref().ok_or_else(|| Fault::Conflict("this node is not a server".into()))
    }

    /// The caller's `ID.NAME`, under which its copy is kept.
    fn origin_of<T>(&self, request: &Request<T>) -> Result<String, Fault> {
        let id = node_of(request)?;
        let origin = self.api()?.store.view().state.nodes.get(&id).map(|node| format!("{id}.{}", node.name));
        origin.ok_or_else(|| Fault::Unavailable("this server does not know the node yet".into()))
    }
}

#[nodectl_macros::async_impl]
impl v1::node_logs_server::NodeLogs for NodeLogs {
    type SearchStream = Reply<v1::NodeLogPage>;

    async fn search(
        &self,
        request: Request<v1::NodeLogSearch>,
    ) -> Result<Response<Self::SearchStream>, Status> {
        let query = serde_json::from_str(&request.get_ref().query)
            .map_err(|error| Fault::Invalid(format!("invalid log query: {error}")))?;

        let pages = search(self.archive()?, query).map_err(Status::from).map_ok(|page| v1::NodeLogPage {
            summary: page.summary.and_then(|it| serde_json::to_string(&it).ok()).unwrap_or_default(),
            lines: page.lines,
        });
        Ok(Response::new(Box::pin(pages)))
    }

    async fn sink_status(
        &self,
        _: Request<v1::ListLogSinksRequest>,
    ) -> Result<Response<v1::NodeLogSinks>, Status> {
        let archive = self.archive()?;
        Ok(Response::new(v1::NodeLogSinks { sinks: sink_statuses(&archive) }))
    }

    async fn store_copy(&self, request: Request<v1::LogCopy>) -> Result<Response<v1::LogCopyStored>, Status> {
        let (origin, archive) = (self.origin_of(&request)?, self.archive()?);
        let blocks = request.into_inner().blocks;
        blocking(move || {
            for copy in blocks {
                match archive.store_copy(&origin, &copy.app, &copy.block, clock::now().unix_ms) {
                    // Sending a damaged block again would hold up the others.
                    Err(nodectl_logs::Error::Invalid(reason)) => {
                        tracing::warn!(node = origin.as_str(), reason, "skipped a block of copied logs");
                    }
                    result => result?,
                }
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(v1::LogCopyStored {}))
    }

    async fn fetch_copy(
        &self,
        request: Request<v1::FetchLogCopyRequest>,
    ) -> Result<Response<v1::LogCopy>, Status> {
        let (origin, archive) = (self.origin_of(&request)?, self.archive()?);
        let positions = request.into_inner().positions;

        let found =
            blocking(move || archive.blocks_to_refill(&origin, &positions, clock::now().unix_ms)).await?;
        let blocks = found.into_iter().map(|(app, block)| v1::LogCopyBlock { app, block: block.into() });
        Ok(Response::new(v1::LogCopy { blocks: blocks.collect() }))
    }

    async fn get_config(
        &self,
        request: Request<v1::NodeLogConfigRequest>,
    ) -> Result<Response<v1::NodeLogConfig>, Status> {
        let (node, api) = (node_of(&request)?, self.api()?);
        // An outdated retention policy would delete lines.
        let state = api.store.read().await.map_err(Fault::from)?.state;

        let json = serde_json::to_vec(&log_config(&state, api.vault()?, node));
        let json = json.map_err(|error| Fault::Internal(error.to_string()))?;
        Ok(Response::new(v1::NodeLogConfig { json }))
    }
}

/// Searches this node's archive, until the result ends or the stream is dropped.
pub(crate) fn search(archive: Arc<Archive>, query: Query) -> Pages {
    // One page is prepared while another is sent.
    let (sender, pages) = mpsc::channel::<Result<Page, Fault>>(1);
    background::spawn(async move {
        let sent = tokio::select! {
            sent = send_pages(archive, query, &sender) => sent,
            () = sender.closed() => Ok(()),
        };
        if let Err(fault) = sent {
            let _ = sender.send(Err(fault)).await;
        }
    });
    ReceiverStream::new(pages).boxed()
}

async fn send_pages(
    archive: Arc<Archive>,
    query: Query,
    sender: &mpsc::Sender<Result<Page, Fault>>,
) -> Result<(), Fault> {
    let (app, tenant) = query.app.split_once('.').unwrap_or((&query.app, ""));
    let (app, owner) = (app.to_owned(), Owner::named(tenant));
    let mut search = in_turn(&owner, move || archive.search(query, clock::now().unix_ms)).await?;
    loop {
        let (rest, page) = in_turn(&owner, move || search.step().map(|page| (search, page))).await?;
        let Some(page) = page else { return Ok(()) };
        search = rest;

        let lines = to_wire(&app, page.lines);
        if sender.send(Ok(Page { summary: page.summary, lines })).await.is_err() {
            return Ok(());
        }
    }
}

/// Runs one step on a thread that ends with it. On the shared pool, each thread that ran a step would keep its
/// buffers; with a thread for each search, slow readers could hold any number.
async fn in_turn<T: Send + 'static>(
    owner: &Owner,
    work: impl FnOnce() -> Result<T, nodectl_logs::Error> + Send + 'static,
) -> Result<T, Fault> {
    let turn = SEARCH_STEPS.acquire(owner.clone()).await;
    let (sender, result) = oneshot::channel();
    let step = move || {
        let _turn = turn;
        let _ = sender.send(work());
    };

    let spawned = std::thread::Builder::new().name("log search".to_owned()).spawn(step);
    spawned.map_err(|error| Fault::Unavailable(format!("could not start the search: {error}")))?;
    result.await.map_err(|_| Fault::Internal("the log search failed".into()))?.map_err(to_fault)
}

fn to_wire(app: &str, lines: Vec<Line>) -> Vec<v1::FoundLogLine> {
    let mut found = Vec::with_capacity(lines.len());
    // Most lines have the source of the one before, and a copy is much cheaper than formatting.
    let mut previous = None;
    let mut target = String::new();
    for Line { at_nanos, source, channel, is_partial, text, .. } in lines {
        if previous.as_ref().is_none_or(|previous| !Arc::ptr_eq(previous, &source)) {
            target = format!("{app}/{}", source.label());
        }
        found.push(v1::FoundLogLine {
            target: target.clone(),
            at_unix_nanos: at_nanos,
            stream: channel as u32,
            line: text.into(),
            partial: is_partial,
            instance: source.instance,
            attempt: source.attempt,
            release: source.release,
            node: String::new(),
        });
        previous = Some(source);
    }
    found
}

/// Without node names.
pub(crate) fn sink_statuses(archive: &Archive) -> Vec<v1::LogSinkStatus> {
    let all = archive.sink_statuses();
    let span_error = |sink: &str| {
        let failing = all.get(&Sink::name_for_spans(sink)).filter(|status| status.is_working == Some(false));
        failing.map(|status| status.error.clone()).unwrap_or_default()
    };

    let statuses = all.iter().map(|(sink, status)| v1::LogSinkStatus {
        sink: sink.clone(),
        node: String::new(),
        state: match status.is_working {
            None => "starting",
            Some(true) => "ok",
            Some(false) => "failing",
        }
        .to_owned(),
        sent: status.sent,
        waiting: status.waiting,
        dropped: status.dropped,
        error: status.error.clone(),
        span_error: span_error(sink),
    });
    statuses.collect()
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, nodectl_logs::Error> + Send + 'static,
) -> Result<T, Fault> {
    nodectl_base::background::blocking(|| work().map_err(to_fault), Fault::Internal).await
}

pub(crate) fn to_fault(error: nodectl_logs::Error) -> Fault {
    match error {
        nodectl_logs::Error::Invalid(reason) => Fault::Invalid(reason),
        other => Fault::Internal(other.to_string()),
    }
}
