//! Ranks the paths of archived requests by their errors and slow responses.

use nodectl_proto::v1;
use serde::Deserialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

pub(super) const SLOW_MS: f64 = 1000.0;
const PATHS_SHOWN: usize = 5;
/// Clients choose the paths, so their number needs a bound.
const PATHS_COUNTED_MAX: usize = 5000;

pub(super) struct Paths {
    slow_ms: f64,
    /// Whether a 4xx status is a failure.
    counts_rejections: bool,
    /// By method and path.
    counts: BTreeMap<(String, String), v1::IncidentPath>,
}

/// A line of the access log.
#[derive(Default, Deserialize)]
pub(super) struct Request {
    pub method: Option<String>,
    pub path: Option<String>,
    pub status: u16,
    pub duration_ms: f64,
    pub response_ms: Option<f64>,
    pub wait_ms: Option<f64>,
    pub instance: Option<u64>,
    pub client: Option<IpAddr>,
    pub cause: Option<String>,
}

impl Request {
    /// `None` for a damaged line.
    pub fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// The reason for a 4xx status that a route's policy gave, and not the app.
    pub fn refusal(&self) -> Option<&'static str> {
        match self.status {
            _ if self.response_ms.is_some() => None,
            401 => Some("401: not signed in to the route"),
            403 => Some("403: not admitted by the route"),
            413 => Some("413: over the route's max_body"),
            429 => Some("429: over the route's rate limit"),
            _ => None,
        }
    }

    pub fn waited_ms(&self) -> f64 {
        self.wait_ms.or(self.response_ms).unwrap_or(self.duration_ms)
    }

    pub fn path_without_query(&self) -> &str {
        self.path.as_deref().and_then(|target| target.split('?').next()).unwrap_or_default()
    }
}

impl Paths {
    pub fn new(slow_ms: f64, counts_rejections: bool) -> Self {
        Self { slow_ms, counts_rejections, counts: BTreeMap::new() }
    }

    pub fn is_bad(&self, request: &Request) -> bool {
        self.has_failed(request) || request.waited_ms() > self.slow_ms
    }

    fn has_failed(&self, request: &Request) -> bool {
        let is_rejected =
            (request.status >= 400 && request.response_ms.is_some()) || request.refusal().is_some();
        request.status >= 500 || (is_rejected && self.counts_rejections)
    }

    /// Ignores a request without a path, such as `CONNECT`.
    pub fn add(&mut self, request: &Request) {
        let Some(method) = request.method.clone().filter(|_| request.path.is_some()) else { return };
        let waited_ms = request.waited_ms();
        let has_failed = self.has_failed(request);
        let is_slow = waited_ms > self.slow_ms;

        let key = (method, pattern_of(request.path_without_query()));
        let has_capacity = self.counts.len() < PATHS_COUNTED_MAX || self.counts.contains_key(&key);
        if (has_failed || is_slow) && has_capacity {
            let counts = self.counts.entry(key).or_default();
            counts.errors += u64::from(has_failed);
            counts.slow_requests += u64::from(is_slow);
            counts.slowest_ms = counts.slowest_ms.max(waited_ms.ceil() as u64);
        }
    }

    pub fn worst(self) -> Vec<v1::IncidentPath> {
        let named = self.counts.into_iter().map(|((method, path), counts)| v1::IncidentPath {
            method,
            path,
            ..counts
        });
        let mut paths: Vec<_> = named.collect();
        paths.sort_by_key(|path| Reverse((path.errors + path.slow_requests, path.slowest_ms)));
        paths.truncate(PATHS_SHOWN);
        paths
    }
}

/// Replaces numbers, UUIDs and hashes, so that `/orders/1` and `/orders/2` count together.
fn pattern_of(path: &str) -> String {
    let is_id = |segment: &str| {
        segment.parse::<u64>().is_ok()
            || (segment.len() >= 24 && segment.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
    };
    path.split('/').map(|segment| if is_id(segment) { ":id" } else { segment }).collect::<Vec<_>>().join("/")
}
