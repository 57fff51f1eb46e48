//! Follows the cluster through the API, once for all tabs that use the same credentials and tenant.
//!
//! Pages render the latest [`Snapshot`], so a dead node or a lost quorum never makes them wait.

use super::client::{Client, READ_TIMEOUT, decode, encode};
use super::identity::Identity;
use super::states;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::{difference, v1};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A busy server may need this long for the first list of apps.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_secs(20);
/// Bounds the work that a burst of changes causes on the server.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// A feed outlives its last tab, so that moving between pages does not restart it.
const LINGER: Duration = Duration::from_secs(30);
const STALE_AFTER_MS: u64 = 10_000;
const EVENTS_MAX: usize = 2000;

#[derive(Clone, Default)]
pub(super) struct Snapshot {
    /// All apps and nodes. `None` until the first reply.
    pub status: Option<Arc<v1::StatusReply>>,
    /// `status` as the server sent it.
    recorded: Option<Arc<v1::StatusReply>>,
    pub nodes: Arc<Vec<v1::NodeView>>,
    pub cluster: Option<Arc<v1::ClusterStatusReply>>,
    /// Oldest first.
    pub events: imbl::Vector<Arc<v1::Event>>,
    /// When the leader last confirmed the answering server's state.
    pub confirmed_at_ms: Option<u64>,
    unconfirmed: Option<String>,
    disconnected: Option<String>,
    pub identity: Arc<Identity>,
    pub denial: Option<Denial>,
}

/// The reason that a feed ended.
#[derive(Clone)]
pub(super) enum Denial {
    /// The credentials were revoked, or their rights changed.
    Credentials,
    /// The API's message for a tenant that the viewer cannot open.
    Tenant(String),
}

impl Snapshot {
    /// Whether there is enough to render a page.
    pub fn has_data(&self) -> bool {
        self.status.is_some() && self.has_identity()
    }

    fn has_identity(&self) -> bool {
        !self.identity.tenant.is_empty()
    }

    /// The reason that no server can be asked.
    pub fn disconnection(&self) -> Option<&str> {
        self.disconnected.as_deref()
    }

    /// The reason that this may be out of date.
    pub fn staleness(&self, now_ms: u64) -> Option<&str> {
        let is_old = self.confirmed_at_ms.is_none_or(|at| now_ms.saturating_sub(at) > STALE_AFTER_MS);
        let reason = self.disconnection().or(self.unconfirmed.as_deref());
        reason.or(is_old.then_some("the leader has not confirmed it"))
    }

    /// Without a quorum the state cannot record that a node is down, but `Nodes/List` reports it.
    fn derive_status(&mut self) {
        self.status.clone_from(&self.recorded);
        if let Some(status) = self.status.as_mut().filter(|_| self.unconfirmed.is_some()) {
            let nodes = self.nodes.iter().filter_map(|view| view.node.as_ref());
            let down =
                nodes.filter(|node| node.status() == v1::NodeStatus::Down).map(|node| node.id.as_str());
            states::mark_down(Arc::make_mut(status), &down.collect());
        }
    }

    /// Changes when the cluster's conditions are likely to.
    fn health(&self) -> (bool, Vec<states::State>) {
        (
            self.unconfirmed.is_some(),
            self.status.iter().flat_map(|status| &status.nodes).map(states::node).collect(),
        )
    }
}

/// The name of a viewer, and the tenant in the URL.
type FeedKey = (String, String);

/// The running feeds.
#[derive(Clone)]
pub(super) struct Feeds {
    running: Arc<Mutex<BTreeMap<FeedKey, Arc<Feed>>>>,
    stopping: CancellationToken,
}

impl Feeds {
    pub fn new(stopping: CancellationToken) -> Self {
        Self { running: Arc::default(), stopping }
    }

    /// `client` acts in `tenant` with the credentials that `name` identifies.
    pub fn of(&self, name: String, tenant: &str, client: &Client) -> Arc<Feed> {
        let mut running = lock(&self.running);
        let feed = running.entry((name.clone(), tenant.to_owned())).or_insert_with(|| {
            let feed = Arc::new(Feed {
                name,
                tenant: tenant.to_owned(),
                client: client.clone(),
                snapshot: watch::Sender::new(Snapshot::default()),
                started_at: Instant::now(),
                used_at: Mutex::new(Instant::now()),
                samples: Mutex::default(),
            });
            background::spawn(self.clone().run(feed.clone()));
            feed
        });
        *lock(&feed.used_at) = Instant::now();
        feed.clone()
    }

    async fn run(self, feed: Arc<Feed>) {
        tokio::select! {
            () = feed.follow_status() => {}
            () = feed.follow_events() => {}
            () = feed.poll_identity() => {}
            () = feed.poll_as_role() => {}
            () = self.stopping.cancelled() => {}
            () = self.remove_when_unused(&feed) => return,
        }
        lock(&self.running).remove(&feed.key());
    }

    async fn remove_when_unused(&self, feed: &Arc<Feed>) {
        loop {
            sleep(LINGER).await;
            let mut running = lock(&self.running);
            if feed.snapshot.receiver_count() == 0 && lock(&feed.used_at).elapsed() >= LINGER {
                running.remove(&feed.key());
                return;
            }
            lock(&feed.samples).retain(|_, sample| sample.requested_at.elapsed() < LINGER);
        }
    }
}

pub(super) struct Feed {
    pub name: String,
    /// Empty for the viewer's default.
    pub tenant: String,
    client: Client,
    pub snapshot: watch::Sender<Snapshot>,
    started_at: Instant,
    used_at: Mutex<Instant>,
    samples: Mutex<BTreeMap<(&'static str, Bytes), Sample>>,
}

struct Sample {
    requested_at: Instant,
    /// When to ask again. `None` while a request is pending.
    due_at: Option<Instant>,
    reply: watch::Sender<Option<Result<Bytes, Status>>>,
}

impl Feed {
    fn key(&self) -> (String, String) {
        (self.name.clone(), self.tenant.clone())
    }

    /// The snapshot, after a short wait if the feed has only just started.
    pub async fn loaded(&self) -> Snapshot {
        let mut changes = self.snapshot.subscribe();
        let is_loaded = |it: &Snapshot| {
            let is_complete = if it.identity.is_administrator {
                it.cluster.is_some() && !it.nodes.is_empty()
            } else {
                it.confirmed_at_ms.is_some() || it.unconfirmed.is_some()
            };
            it.denial.is_some() || it.disconnected.is_some() || (it.has_data() && is_complete)
        };
        let _ = tokio::time::timeout_at(self.started_at + POLL_INTERVAL, changes.wait_for(is_loaded)).await;

        // The rest may follow in an update, but no page or dialog can do without the apps and the viewer's rights.
        let is_usable = |it: &Snapshot| it.denial.is_some() || it.disconnected.is_some() || it.has_data();
        let _ =
            tokio::time::timeout_at(self.started_at + FIRST_DATA_TIMEOUT, changes.wait_for(is_usable)).await;
        self.snapshot.borrow().clone()
    }

    /// The latest reply to a read that may be slow, refreshed in the background every few seconds.
    /// `None` while the first one is pending.
    pub async fn sample(
        self: &Arc<Self>,
        method: &'static str,
        request: Bytes,
    ) -> Option<Result<Bytes, Status>> {
        let (mut reply, requested_at) = {
            let key = (method, request);
            let mut samples = lock(&self.samples);
            let sample = samples.entry(key.clone()).or_insert_with(|| Sample {
                requested_at: Instant::now(),
                due_at: Some(Instant::now()),
                reply: watch::Sender::new(None),
            });
            if sample.due_at.is_some_and(|at| at <= Instant::now()) {
                (sample.requested_at, sample.due_at) = (Instant::now(), None);
                background::spawn(self.clone().refresh(key));
            }

            (sample.reply.subscribe(), sample.requested_at)
        };

        let _ = tokio::time::timeout_at(
            requested_at + Duration::from_millis(300),
            reply.wait_for(Option::is_some),
        )
        .await;

        reply.borrow().clone()
    }

    async fn refresh(self: Arc<Self>, key: (&'static str, Bytes)) {
        let reply = self.client.unary(key.0, key.1.clone(), true, LINGER / 2).await;
        if let Some(sample) = lock(&self.samples).get_mut(&key) {
            sample.due_at = Some(next_poll(sample.requested_at));
            sample.reply.send_replace(Some(reply));
        }
    }

    fn deny(&self, denial: Denial) {
        self.snapshot.send_replace(Snapshot { denial: Some(denial), ..Snapshot::default() });
    }

    /// Returns when the credentials or the tenant are refused.
    async fn follow_status(&self) {
        loop {
            let Err(error) = self.read_status().await;
            let reason = match error.code() {
                Code::Unauthenticated => return self.deny(Denial::Credentials),
                Code::PermissionDenied | Code::NotFound | Code::InvalidArgument => {
                    return self.deny(Denial::Tenant(error.message().to_owned()));
                }
                Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted => error.message(),
                _ => "the connection to the server was lost",
            };
            self.snapshot.send_modify(|it| it.disconnected = Some(reason.to_owned()));
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn read_status(&self) -> Result<std::convert::Infallible, Status> {
        let request =
            v1::StatusRequest { follow: true, stale: true, changes_only: true, ..Default::default() };
        let mut replies = self.client.stream(rpc::apps::STATUS, request).await?.fuse();
        let mut previous: Option<Arc<v1::StatusReply>> = None;
        while let Some(reply) = replies.next().await {
            let mut status = difference::status::restore(previous.as_deref(), reply?)?;
            // Of the replies that queued up on the connection, only the last is shown.
            while let Some(Some(newer)) = replies.next().now_or_never() {
                status = difference::status::restore(Some(&status), newer?)?;
            }

            let status = Arc::new(status);
            previous = Some(Arc::clone(&status));
            self.snapshot.send_modify(|it| {
                (it.recorded, it.disconnected) = (Some(status), None);
                it.derive_status();
            });
            sleep(STATUS_INTERVAL).await;
        }

        Err(Status::unavailable("the server ended the stream"))
    }

    async fn follow_events(&self) {
        let mut request = v1::WatchEventsRequest { follow: true, ..Default::default() };
        loop {
            if let Ok(mut batches) = self.client.stream(rpc::events::WATCH, request.clone()).await {
                while let Some(Ok(batch)) = batches.next().await {
                    (request.after_index, request.after_sub) = (batch.index, batch.sub);
                    self.snapshot.send_modify(|it| {
                        for event in batch.events.into_iter().map(Arc::new) {
                            push_bounded(&mut it.events, event, EVENTS_MAX);
                        }
                    });
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn poll_identity(&self) {
        loop {
            let identity = match self.client.read(rpc::tenants::WHO_AM_I, v1::WhoAmIRequest::default()).await
            {
                Ok(reply) => Identity::from(reply),
                Err(_) => {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };

            if *self.snapshot.borrow().identity != identity {
                self.snapshot.send_modify(|it| it.identity = Arc::new(identity));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A member may not read nodes, and each attempt would add a refusal to the audit log.
    async fn poll_as_role(&self) {
        let _ = self.snapshot.subscribe().wait_for(Snapshot::has_identity).await;
        let identity = self.snapshot.borrow().identity.clone();
        if identity.is_administrator {
            tokio::join!(self.poll_nodes(), self.poll_cluster());
            return;
        }
        loop {
            self.read_confirmed(rpc::tenants::LIST, v1::ListTenantsRequest::default()).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A linearizable read, which doubles as the check that the answering server is up to date.
    async fn read_confirmed<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: Q,
    ) -> Option<R> {
        let reply = self.client.unary(method.name, encode(request), false, 2 * READ_TIMEOUT).await;
        self.snapshot.send_modify(|it| match &reply {
            Ok(_) => (it.confirmed_at_ms, it.unconfirmed) = (Some(clock::now().unix_ms), None),
            // The further sentences are advice for the CLI.
            Err(error) => it.unconfirmed = error.message().split(". ").next().map(str::to_owned),
        });
        reply.and_then(decode).ok()
    }

    async fn poll_nodes(&self) {
        loop {
            let reply =
                match self.read_confirmed(rpc::nodes::LIST, v1::ListNodesRequest { stale: false }).await {
                    Some(reply) => Ok(reply),
                    None => self.client.read(rpc::nodes::LIST, v1::ListNodesRequest { stale: true }).await,
                };
            if let Ok(reply) = reply {
                self.snapshot.send_modify(|it| {
                    it.nodes = Arc::new(reply.nodes);
                    it.derive_status();
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll_cluster(&self) {
        loop {
            let (started_at, health) = (Instant::now(), self.snapshot.borrow().health());
            let reply = self.client.write(rpc::cluster::STATUS, v1::ClusterStatusRequest {});
            if let Ok(Ok(cluster)) = timeout(LINGER, reply).await {
                self.snapshot.send_modify(|it| it.cluster = Some(Arc::new(cluster)));
            }
            // It simulates the loss of each node, which takes a while in a large cluster.
            let due_at = next_poll(started_at);
            while Instant::now() < due_at && self.snapshot.borrow().health() == health {
                sleep(STATUS_INTERVAL * 2).await;
            }
        }
    }
}

/// A slow call is repeated less often, so that an open tab does not keep a server busy.
fn next_poll(started_at: Instant) -> Instant {
    Instant::now() + (started_at.elapsed() * 5).clamp(POLL_INTERVAL, LINGER / 2)
}

fn push_bounded(events: &mut imbl::Vector<Arc<v1::Event>>, event: Arc<v1::Event>, limit: usize) {
    events.push_back(event);
    if events.len() > limit {
        events.pop_front();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
