//! The access log: each worker keeps the latest requests of each service in memory, and the node asks for them.
//!
//! Recording copies a few fields into a reused record. JSON is produced only when the log is read.
//! `backlog.rs` selects the requests that the node archives.

use super::backlog::{Backlog, RequestClass, Verdict};
use super::forwarded::Origin;
use super::trace;
use crate::account::Stopwatch;
use crate::tick;
use http::Version;
use http::header::{REFERER, USER_AGENT};
use http::request::Parts;
use nodectl_base::query_values;
use nodectl_model::ids::{AppKey, InstanceId, ProcessKey, ReleaseNumber};
use nodectl_model::routes::grpc;
use nodectl_model::routes::policy::Caller;
use prost::Message;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Per service and worker. Failures have their own ring, so that successes do not push them out.
const MAX_REQUESTS: usize = 1000;
const MAX_FAILURES: usize = 200;
/// Once a worker holds this many records (about 6 MB), no ring grows beyond [`GUARANTEED`].
const MAX_PER_WORKER: usize = 16_384;
const GUARANTEED: usize = 32;
/// Records that wait for reuse. Requests begin and end in batches of about this size at most.
const MAX_SPARE: usize = 128;
const MAX_FIELD_BYTES: usize = 512;
/// Keeps a page within one gRPC message.
const MAX_PAGE_BYTES: usize = 2 << 20;
/// The conventional status for a client that left before the response.
const CLIENT_CLOSED: u16 = 499;
/// A bound of the latency histogram, so that the metrics count the same requests as slow.
const SLOW_AFTER: Duration = Duration::from_secs(1);
const VERSIONS: [Version; 5] =
    [Version::HTTP_11, Version::HTTP_2, Version::HTTP_10, Version::HTTP_09, Version::HTTP_3];

thread_local! {
    static HELD: Cell<usize> = const { Cell::new(0) };
    static SPARE: RefCell<VecDeque<Box<Record>>> = const { RefCell::new(VecDeque::new()) };
}

/// Selects entries. Also a message on the control socket.
#[derive(Clone, PartialEq, Message)]
pub struct AccessQuery {
    /// Pairs the reply with the query; set by the supervisor.
    #[prost(uint64, tag = "1")]
    pub request: u64,
    #[prost(string, tag = "2")]
    pub tenant: String,
    /// Empty: all of the tenant's apps.
    #[prost(string, tag = "3")]
    pub app: String,
    /// Empty: all processes.
    #[prost(string, tag = "4")]
    pub process: String,
    #[prost(uint64, tag = "5")]
    pub after_unix_nanos: u64,
}

/// The reply to an [`AccessQuery`], oldest entry first.
#[derive(Clone, PartialEq, Message)]
pub struct AccessPage {
    #[prost(uint64, tag = "1")]
    pub request: u64,
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<AccessEntry>,
    /// The `after_unix_nanos` with which the next query continues.
    #[prost(uint64, tag = "3")]
    pub until_unix_nanos: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct AccessEntry {
    /// The end of the response.
    #[prost(uint64, tag = "1")]
    pub at_unix_nanos: u64,
    #[prost(string, tag = "2")]
    pub json: String,
}

/// A finished request, as it travels to the node.
#[derive(Clone, PartialEq, Message)]
pub struct LoggedRequest {
    #[prost(uint64, tag = "1")]
    pub at_unix_nanos: u64,
    #[prost(enumeration = "RequestClass", tag = "2")]
    pub class: i32,
    #[prost(uint64, optional, tag = "3")]
    pub instance: Option<u64>,
    #[prost(uint64, optional, tag = "4")]
    pub release: Option<u64>,
    #[prost(uint64, tag = "5")]
    pub(super) duration_us: u64,
    #[prost(uint64, optional, tag = "6")]
    pub(super) response_us: Option<u64>,
    #[prost(uint32, tag = "7")]
    pub(super) status: u32,
    #[prost(uint64, tag = "8")]
    pub(super) bytes: u64,
    #[prost(string, optional, tag = "9")]
    pub(super) cause: Option<String>,
    /// An IPv6 address, or a mapped IPv4 address.
    #[prost(bytes = "vec", tag = "10")]
    pub(super) client: Vec<u8>,
    #[prost(bool, tag = "11")]
    pub(super) is_https: bool,
    /// An index into `VERSIONS`.
    #[prost(uint32, tag = "12")]
    pub(super) version: u32,
    /// As in `Record`.
    #[prost(bytes = "vec", tag = "13")]
    pub(super) text: Vec<u8>,
    #[prost(uint64, optional, tag = "14")]
    pub(super) wait_us: Option<u64>,
    /// The app whose container sent it, as `TENANT/APP` outside the default tenant.
    #[prost(string, optional, tag = "1370")]
    pub(super) caller: Option<String>,
    #[prost(uint32, optional, tag = "1320")]
    pub(super) grpc_status: Option<u32>,
    #[prost(bool, tag = "1330")]
    pub(super) is_cache_hit: bool,
}

impl AccessQuery {
    pub(crate) fn selects(&self, key: &ProcessKey) -> bool {
        key.app.tenant.as_str() == self.tenant
            && (self.app.is_empty() || key.app.app.as_str() == self.app)
            && (self.process.is_empty() || key.process.as_str() == self.process)
    }
}

impl AccessPage {
    /// An empty page that ends now. Later entries are left to the next page, since workers are read in turn.
    pub fn new(request: u64) -> Self {
        Self { request, entries: Vec::new(), until_unix_nanos: now_unix_nanos() }
    }

    /// Merges one worker's entries, and keeps the newest that fit.
    pub fn add(&mut self, entries: Vec<AccessEntry>) {
        self.entries.extend(entries.into_iter().filter(|entry| entry.at_unix_nanos <= self.until_unix_nanos));
        self.entries.sort_by_key(|entry| entry.at_unix_nanos);
        let mut bytes = 0;
        let overflow = self.entries.iter().rposition(|entry| {
            bytes += entry.json.len();
            bytes > MAX_PAGE_BYTES
        });
        self.entries.drain(..overflow.map_or(0, |at| at + 1));
    }
}

/// The records of one service in one worker.
#[derive(Debug, Default)]
pub struct AccessLog {
    requests: RefCell<VecDeque<Box<Record>>>,
    failures: RefCell<VecDeque<Box<Record>>>,
    next_warning_ms: Cell<u64>,
    pub backlog: Rc<Backlog>,
}

/// Allocated once and then reused, so that only a pointer travels with a request and into its ring.
#[derive(Debug)]
struct Record {
    at_unix_nanos: u64,
    began: Instant,
    duration: Duration,
    /// As the account of requests measures it, and zero for a long poll or a request that was not forwarded.
    wait: Duration,
    origin: Origin,
    version: Version,
    only_failures: bool,
    /// The values of [`TEXT_FIELDS`], separated by newlines, which none of them can contain. Those of a span may be absent.
    text: Vec<u8>,
    outcome: Outcome,
}

const TEXT_FIELDS: [&str; 9] = [
    "method",
    "host",
    "path",
    "request_id",
    "user_agent",
    "referer",
    "trace_id",
    "span_id",
    "parent_span_id",
];

/// The part of a record that becomes known while the request is served.
#[derive(Debug, Default)]
pub struct Outcome {
    /// For a gRPC call, the HTTP status that `grpc_status` stands for.
    pub status: Option<u16>,
    pub grpc_status: Option<grpc::Status>,
    pub bytes: u64,
    pub backend: Option<(InstanceId, ReleaseNumber)>,
    /// Set instead of `backend` for a response from the cache.
    pub cached_release: Option<ReleaseNumber>,
    pub cause: Option<String>,
    /// The time to the head of the app's response.
    pub response_after: Option<Duration>,
    /// Set once the request is on its way to the app.
    pub stopwatch: Option<Stopwatch>,
    pub peer: PeerKind,
    /// Set if a container sent the request.
    pub caller: Option<Arc<Caller>>,
}

/// The kind of the client's address. It is not archived.
#[derive(Clone, Copy, Debug, Default)]
pub enum PeerKind {
    #[default]
    Client,
    Container,
    /// It sent forwarded headers, but is not a trusted proxy.
    UntrustedProxy,
}

/// A request in progress. It is logged when this is dropped.
#[derive(Debug)]
pub struct Pending {
    log: Rc<AccessLog>,
    /// Taken only by `drop`.
    record: Option<Box<Record>>,
}

impl AccessLog {
    /// Starts a record from the request as the client sent it.
    pub fn begin(
        self: &Rc<Self>,
        request: &Parts,
        host: &str,
        id: &[u8],
        origin: Origin,
        began: Instant,
        only_failures: bool,
    ) -> Pending {
        let header = |name| request.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        let target = request.uri.path_and_query().map_or("/", |target| target.as_str());
        let fields = [
            request.method.as_str().as_bytes(),
            host.as_bytes(),
            target.as_bytes(),
            id,
            header(USER_AGENT),
            header(REFERER),
        ]
        .map(|field| &field[..field.len().min(MAX_FIELD_BYTES)]);

        let mut spare = SPARE.with_borrow_mut(VecDeque::pop_back);
        let mut text = spare.as_mut().map(|record| std::mem::take(&mut record.text)).unwrap_or_default();
        text.clear();
        text.reserve_exact(fields.iter().map(|field| field.len() + 1).sum());
        for field in fields {
            text.extend_from_slice(field);
            text.push(b'\n');
        }

        let fresh = Record {
            at_unix_nanos: 0,
            began,
            duration: Duration::ZERO,
            wait: Duration::ZERO,
            origin,
            version: request.version,
            only_failures,
            text,
            outcome: Outcome::default(),
        };
        match &mut spare {
            Some(record) => **record = fresh,
            None => spare = Some(Box::new(fresh)),
        }
        Pending { log: Rc::clone(self), record: spare }
    }

    pub fn entries(&self, key: &ProcessKey, after_unix_nanos: u64) -> Vec<AccessEntry> {
        let (requests, failures) = (self.requests.borrow(), self.failures.borrow());
        let records =
            requests.iter().chain(failures.iter()).filter(|record| record.at_unix_nanos > after_unix_nanos);
        records
            .map(|record| AccessEntry { at_unix_nanos: record.at_unix_nanos, json: record.to_json(key) })
            .collect()
    }

    /// Whether a failure should also go to the proxy's own log: one in ten seconds, so that an outage cannot flood it.
    pub fn should_warn(&self) -> bool {
        let is_due = tick::now_ms() >= self.next_warning_ms.get();
        if is_due {
            self.next_warning_ms.set(tick::now_ms() + 10_000);
        }
        is_due
    }

    fn push(&self, record: Box<Record>) {
        let (ring, max) = match record.outcome.cause {
            Some(_) => (&self.failures, MAX_FAILURES),
            None => (&self.requests, MAX_REQUESTS),
        };
        let mut ring = ring.borrow_mut();
        if ring.len() < GUARANTEED || (ring.len() < max && HELD.get() < MAX_PER_WORKER) {
            HELD.set(HELD.get() + 1);
        } else if let Some(oldest) = ring.pop_front() {
            keep_for_reuse(oldest);
        }
        ring.push_back(record);
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        HELD.set(HELD.get() - self.requests.get_mut().len() - self.failures.get_mut().len());
    }
}

impl Pending {
    pub fn outcome(&mut self) -> &mut Outcome {
        &mut self.record().outcome
    }

    /// Adds the ids from which an OTLP sink derives the proxy's span.
    pub fn note_span(&mut self, span: &trace::Span) {
        let mut ids = vec![span.trace_id.as_str(), span.id.as_str()];
        ids.extend(span.parent_id.as_deref());
        self.record().text.extend_from_slice(ids.join("\n").as_bytes());
    }

    /// Adds the trace id of the request as it is forwarded, unless it has a span.
    pub fn note_trace(&mut self, headers: &http::HeaderMap) {
        if let Some(id) = trace::trace_id(headers)
            && self.record().text.ends_with(b"\n")
        {
            self.record().text.extend_from_slice(id.as_bytes());
        }
    }

    fn record(&mut self) -> &mut Record {
        self.record.as_mut().expect("only drop takes the record")
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let Some(mut record) = self.record.take() else { return };
        if record.only_failures && record.outcome.cause.is_none() {
            return keep_for_reuse(record);
        }

        record.at_unix_nanos = now_unix_nanos();
        record.duration = tick::now().saturating_duration_since(record.began);
        record.wait = match record.outcome.stopwatch.take() {
            Some(stopwatch) => {
                let end =
                    record.outcome.response_after.map_or_else(tick::now, |after| stopwatch.began() + after);
                stopwatch.wait(end).unwrap_or(Duration::ZERO)
            }
            None => Duration::ZERO,
        };
        self.log.backlog.offer(record.verdict(), record.at_unix_nanos, tick::now_ms(), || record.to_logged());
        self.log.push(record);
    }
}

fn keep_for_reuse(record: Box<Record>) {
    SPARE.with_borrow_mut(|spare| {
        if spare.len() < MAX_SPARE {
            spare.push_back(record);
        }
    });
}

impl Record {
    fn verdict(&self) -> Verdict {
        let Outcome { status, cause, .. } = &self.outcome;
        if cause.is_some() || *status >= Some(500) {
            Verdict::Failed
        } else if self.duration <= SLOW_AFTER {
            Verdict::Ordinary
        } else if self.wait > SLOW_AFTER {
            Verdict::SlowHead
        } else if *status == Some(http::StatusCode::SWITCHING_PROTOCOLS.as_u16()) {
            Verdict::Ordinary
        } else {
            Verdict::SlowBody
        }
    }

    fn to_logged(&self) -> LoggedRequest {
        let Outcome { status, bytes, backend, cached_release, cause, response_after, .. } = &self.outcome;
        let client = match self.origin.ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        LoggedRequest {
            at_unix_nanos: self.at_unix_nanos,
            class: RequestClass::Sample.into(),
            instance: backend.map(|(instance, _)| instance.0),
            release: backend.map(|(_, release)| release).or(*cached_release).map(|release| release.0),
            is_cache_hit: cached_release.is_some(),
            duration_us: self.duration.as_micros() as u64,
            response_us: response_after.map(|after| after.as_micros() as u64),
            status: status.unwrap_or(CLIENT_CLOSED).into(),
            bytes: *bytes,
            cause: cause.clone(),
            client: client.octets().into(),
            is_https: self.origin.is_https,
            version: VERSIONS.iter().position(|version| *version == self.version).unwrap_or(0) as u32,
            text: self.text.clone(),
            grpc_status: self.outcome.grpc_status.map(|status| status.code().into()),
            wait_us: Some(self.wait.as_micros() as u64),
            caller: self.outcome.caller.as_ref().and_then(|caller| {
                Some(AppKey { tenant: caller.tenant.clone(), app: caller.app.clone()? }.qualified())
            }),
        }
    }

    fn to_json(&self, key: &ProcessKey) -> String {
        let mut json = self.to_logged().fields(key.app.app.as_str(), key.process.as_str());
        match self.outcome.peer {
            PeerKind::Client => {}
            PeerKind::Container => json["peer"] = "container".into(),
            PeerKind::UntrustedProxy => json["peer"] = "untrusted_proxy".into(),
        }
        json.to_string()
    }
}

impl LoggedRequest {
    /// Returns the JSON object for the archive, which has no query values.
    pub fn to_stored_json(&self, app: &str, process: &str) -> String {
        let mut json = self.fields(app, process);
        for name in ["path", "referer"] {
            json[name] = json[name].as_str().map(query_values::hide).into();
        }
        json.to_string()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.text.len() + self.client.len() + self.cause.as_ref().map_or(0, String::len)
    }

    fn fields(&self, app: &str, process: &str) -> serde_json::Value {
        let client = self.client.first_chunk::<16>().map(|octets| Ipv6Addr::from(*octets).to_canonical());
        let mut json = serde_json::json!({
            "app": app,
            "process": process,
            "client": client,
            "scheme": if self.is_https { "https" } else { "http" },
            "protocol": VERSIONS.get(self.version as usize).map(|version| format!("{version:?}")),
            "status": self.status,
            "bytes": self.bytes,
            "duration_ms": self.duration_us as f64 / 1000.0,
            "response_ms": self.response_us.map(|us| us as f64 / 1000.0),
            "wait_ms": self.wait_us.map(|us| us as f64 / 1000.0),
            "instance": self.instance,
            "release": self.release,
            "cause": self.cause,
        });

        if let Some(caller) = &self.caller {
            json["caller"] = caller.as_str().into();
        }
        if self.is_cache_hit {
            json["cache"] = "hit".into();
        }
        if let Some(code) = self.grpc_status {
            json["grpc_status"] = code.into();
        }
        for (name, value) in TEXT_FIELDS.into_iter().zip(self.text.split(|byte| *byte == b'\n')) {
            json[name] = (!value.is_empty()).then(|| String::from_utf8_lossy(value)).into();
        }
        json
    }
}

fn now_unix_nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}
