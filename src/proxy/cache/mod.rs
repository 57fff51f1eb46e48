//! The proxy's cache, for responses that cannot change within a release: the files of static sites, and the hashed
//! scripts and styles that an app marks `public`. It is no general HTTP cache.
//!
//! ```text
//! admitted request ─► Scope::look_up ─ hit ──► entry.rs: ranges, preconditions, encodings
//!                          │ miss
//!                          ▼
//!                  the app, as without a cache ─► Scope::plan_fill ─► fill.rs ─► store.rs ─► encode.rs
//! ```
//! A miss reaches the app unchanged. A key covers everything that selects a response, so nothing is ever purged.
//! `rules.rs` reads what a response's headers allow.

mod encode;
mod entry;
mod files;
mod fill;
mod rules;
mod store;

pub use files::{BodyFile, FILE_BYTES_MIN};
pub use fill::{InMemory, handle_response};

use crate::routing::forwarded::Origin;
use crate::tick;
use crate::upstream::exchange::{UpstreamRequest, UpstreamResponse};
use entry::{Entry, Hit};
use fill::Fill;
use http::header::{AUTHORIZATION, HOST, IF_MODIFIED_SINCE, IF_NONE_MATCH, ORIGIN, RANGE};
use http::{HeaderMap, HeaderName, Method};
use nodectl_base::clock;
use nodectl_model::routes::assets::{is_code, is_hashed};
use nodectl_model::routes::cache::{SITE_HEADER, SoleRelease, site_mark};
use nodectl_model::routes::{self, Rule};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use store::{Key, TenantEntries, Turn};

/// Apps write these into responses without naming them in `Vary`.
static KEYED_HEADERS: [HeaderName; 4] = [
    HOST,
    ORIGIN,
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-prefix"),
];

/// The release whose responses a service may cache.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    /// A restored cluster uses release numbers again.
    cluster_incarnation: u64,
    sole: SoleRelease,
}

impl Release {
    pub fn of(service: &routes::Service, cluster_incarnation: u64) -> Option<Self> {
        let sole = service.cached_release?;
        let is_alone = service.backends.iter().all(|backend| backend.release == sole.number);
        is_alone.then_some(Self { cluster_incarnation, sole })
    }
}

/// The part of the cache that belongs to one route and one release.
#[derive(Debug)]
pub struct Scope {
    /// The same in all workers.
    id: Key,
    release: SoleRelease,
    is_restricted: bool,
    site_mark: String,
    /// Learned from a response, and shared by the release's routes in all workers.
    is_site: Arc<AtomicBool>,
    entries: Arc<TenantEntries>,
}

#[derive(Debug)]
pub enum Lookup {
    Hit(Hit),
    Miss(Miss),
}

/// A request that the cache could have answered.
#[derive(Debug)]
pub struct Miss {
    /// Other requests for the key wait until this is dropped.
    _turn: Option<Turn>,
    /// The entry that has expired. It keeps its encodings alive for the next one.
    stale: Option<Arc<Entry>>,
}

impl Scope {
    pub fn new(rule: &Rule, release: Release) -> Self {
        let Release { cluster_incarnation, sole } = release;
        let app = &rule.to.app;
        let site_mark = site_mark(app.tenant.as_str(), app.app.as_str(), rule.to.process.as_str());
        let of_release =
            format!("{cluster_incarnation} {site_mark} {} {}", sole.app_created_unix_ms, sole.number.0);
        // Two routes can send one URL to different ports, or with different headers.
        let of_route = format!("{of_release} {:?} {}", rule.path, rule.options.encode());

        Self {
            id: blake3::hash(of_route.as_bytes()).into(),
            release: sole,
            is_restricted: rule.options.restricts_access(),
            site_mark,
            is_site: store::site_flag(blake3::hash(of_release.as_bytes()).into()),
            entries: store::STORE.entries_of(&app.tenant),
        }
    }

    pub fn is_site(&self) -> bool {
        self.is_site.load(Relaxed)
    }

    /// Whether a lookup is worthwhile. All other requests pay only for this check.
    pub fn may_hold(&self, request: &UpstreamRequest) -> bool {
        matches!(request.method, Method::GET | Method::HEAD)
            && request.upload.is_none()
            && !request.upgrade
            && (self.is_site() || self.is_public_asset(request))
            && clock::now().unix_ms >= self.release.watched_until_unix_ms
    }

    fn is_public_asset(&self, request: &UpstreamRequest) -> bool {
        let path = request.uri.path();
        is_code(path)
            && !self.is_restricted
            && is_hashed(path)
            && !request.headers.contains_key(AUTHORIZATION)
    }

    /// Finds the response. If another request is fetching it, this one waits for that first.
    pub async fn look_up(&self, request: &UpstreamRequest, origin: Origin, is_asleep: bool) -> Lookup {
        let key = self.key(request, origin);
        let find = || self.entries.get(&key)?.iter().find(|entry| entry.matches(request)).cloned();
        let is_fresh = |entry: &Arc<Entry>| entry.is_fresh(tick::now(), is_asleep);

        let mut found = find();
        let mut turn = None;
        if !found.as_ref().is_some_and(is_fresh) && wants_whole_body(request) {
            turn = Turn::take_or_wait(key).await;
            found = find();
        }

        let mut stale = None;
        match found {
            Some(entry) if is_fresh(&entry) => {
                if let Some(hit) = entry.answer(request, self.release.number) {
                    return Lookup::Hit(hit);
                }
            }
            Some(entry) => {
                // It must not outlive an answer that forbids storing, such as a 404.
                self.entries.remove(&key);
                stale = Some(entry);
            }
            None => {}
        }
        Lookup::Miss(Miss { _turn: turn, stale })
    }

    /// Decides whether to store a response, and learns from it whether the process is a site.
    pub fn plan_fill(
        &self,
        request: &UpstreamRequest,
        origin: Origin,
        exchanged: &UpstreamResponse,
    ) -> Option<Box<Fill>> {
        // The table may have changed while the request was on its way.
        if exchanged.lease.backend().release != self.release.number || exchanged.is_from_other_release {
            return None;
        }

        let response = &exchanged.response;
        let lifetime = match response.headers().get(SITE_HEADER) {
            Some(mark) if mark.as_bytes() == self.site_mark.as_bytes() && self.release.is_self_contained => {
                self.is_site.store(true, Relaxed);
                None
            }
            None if self.is_public_asset(request) => Some(rules::public_lifetime(response)?),
            _ => return None,
        };
        if request.method != Method::GET || !self.may_hold(request) || !rules::is_shareable(response) {
            return None;
        }

        let head = entry::Head::new(request, response.headers(), lifetime)?;
        Some(Box::new(Fill { entries: Arc::clone(&self.entries), key: self.key(request, origin), head }))
    }

    fn key(&self, request: &UpstreamRequest, origin: Origin) -> Key {
        let mut hasher = blake3::Hasher::new_keyed(&self.id);
        hasher.update(&[u8::from(origin.is_https)]);
        hasher.update(request.uri.path_and_query().map_or("", |target| target.as_str()).as_bytes());
        hash_headers(&mut hasher, &request.headers, &KEYED_HEADERS);
        hasher.finalize().into()
    }
}

/// Other requests may get a response without the whole body, which is not worth waiting for.
fn wants_whole_body(request: &UpstreamRequest) -> bool {
    let has = |name: HeaderName| request.headers.contains_key(name);
    request.method == Method::GET && !has(RANGE) && !has(IF_NONE_MATCH) && !has(IF_MODIFIED_SINCE)
}

/// No target and no header contains the separators.
fn hash_headers(hasher: &mut blake3::Hasher, headers: &HeaderMap, names: &[HeaderName]) {
    for name in names {
        hasher.update(b"\0");
        for value in headers.get_all(name) {
            hasher.update(b"\n").update(value.as_bytes());
        }
    }
}
