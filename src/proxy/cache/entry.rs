//! A stored response, and the answers that it gives to ranges, preconditions and accepted encodings.

use super::encode::Encodings;
use super::files::BodyFile;
use super::fill::{CACHE_STATUS, InMemory};
use super::store::Key;
use super::{hash_headers, rules};
use crate::http::body::{Active, Reply};
use crate::http::headers::{X_REQUEST_ID, prepare_response};
use crate::routing::compress;
use crate::stats::{ServiceCounters, count};
use crate::tick;
use crate::upstream::exchange::UpstreamRequest;
use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, AGE, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, DATE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use nodectl_base::conditional::{Answer, Validators, decide};
use nodectl_model::ids::ReleaseNumber;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The memory of an entry without its headers and body, and that of a header without its text.
const ENTRY_BYTES: usize = 768;
const HEADER_BYTES: usize = 160;

/// The part of an entry that is known before its body.
#[derive(Debug)]
pub struct Head {
    headers: HeaderMap,
    varies_by: Vec<HeaderName>,
    /// `None` for a site's file, which lasts as long as its release.
    lifetime: Option<Duration>,
    /// Of the request's values for `varies_by`.
    variant: Key,
    is_text: bool,
}

impl Head {
    /// `None` if the response's `Vary` forbids storing it.
    pub fn new(request: &UpstreamRequest, response: &HeaderMap, lifetime: Option<Duration>) -> Option<Self> {
        // Copied, because a value keeps its connection's whole read buffer alive.
        let mut headers = HeaderMap::with_capacity(response.len());
        for (name, value) in response {
            headers.append(name.clone(), HeaderValue::from_bytes(value.as_bytes()).ok()?);
        }
        prepare_response(&mut headers, StatusCode::OK);
        for of_one_exchange in [DATE, CONTENT_LENGTH, X_REQUEST_ID] {
            headers.remove(of_one_exchange);
        }

        let is_text = compress::is_compressible(StatusCode::OK, &headers);
        let mut varies_by = rules::varies_by(response)?;
        if is_text {
            // The cache has its own encodings of plain text.
            varies_by.retain(|name| *name != ACCEPT_ENCODING);
        } else if headers.contains_key(CONTENT_ENCODING) {
            varies_by.push(ACCEPT_ENCODING);
        }

        Some(Self { variant: variant_of(request, &varies_by), headers, varies_by, lifetime, is_text })
    }
}

#[derive(Debug)]
pub struct Entry {
    head: Head,
    body: Bytes,
    validators: Validators,
    received_at: Instant,
    /// `None` unless the body is worth compressing.
    encodings: Option<Arc<Encodings>>,
}

impl Entry {
    pub fn new(head: Head, body: Bytes, now: Instant) -> Self {
        let length = body.len() as u64;
        Self {
            validators: Validators::of_response(&head.headers, length),
            encodings: (head.is_text && length >= compress::MIN_BYTES).then(|| Encodings::of(&body)),
            head,
            body,
            received_at: now,
        }
    }

    /// Includes room for the encodings, which together are never larger than the body.
    pub fn memory_bytes(&self) -> usize {
        let headers =
            self.head.headers.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
        let copies = if self.encodings.is_some() { 2 } else { 1 };
        ENTRY_BYTES + headers.sum::<usize>() + copies * self.body.len()
    }

    pub fn matches(&self, request: &UpstreamRequest) -> bool {
        variant_of(request, &self.head.varies_by) == self.head.variant
    }

    pub fn is_same_variant(&self, other: &Entry) -> bool {
        self.head.variant == other.head.variant && self.head.varies_by == other.head.varies_by
    }

    /// A sleeping app is not woken to confirm a file that is still within the app's own lifetime for it.
    pub fn is_fresh(&self, now: Instant, is_asleep: bool) -> bool {
        let age = now.saturating_duration_since(self.received_at);
        self.head
            .lifetime
            .is_none_or(|lifetime| age < lifetime && (is_asleep || age < rules::REVALIDATE_AFTER))
    }

    /// Has the body compressed in the background, unless that has already happened.
    pub fn request_encodings(&self) {
        if let Some(encodings) = &self.encodings {
            encodings.request(&self.body);
        }
    }

    /// `None` for a failed precondition or a range beyond the end, whose error is the app's to word.
    pub fn answer(&self, request: &UpstreamRequest, release: ReleaseNumber) -> Option<Hit> {
        let mut headers = self.head.headers.clone();
        let (status, mut body) = match decide(&request.method, &request.headers, &self.validators) {
            Answer::Full => (StatusCode::OK, self.body.clone()),
            Answer::Part(first, length) => {
                let range = format!("bytes {first}-{}/{}", first + length - 1, self.body.len());
                headers.insert(CONTENT_RANGE, range.try_into().ok()?);
                (StatusCode::PARTIAL_CONTENT, self.body.slice(first as usize..(first + length) as usize))
            }
            Answer::NotModified => (StatusCode::NOT_MODIFIED, Bytes::new()),
            Answer::PreconditionFailed | Answer::Unsatisfiable => return None,
        };
        let plain_bytes = if request.method == Method::HEAD { 0 } else { body.len() as u64 };

        if let Some(encodings) = &self.encodings {
            // The queue may have been full.
            encodings.request(&self.body);
            let (coding, encoded) = encodings.best_for(&request.headers).unzip();
            if compress::prepare_headers(
                &request.method,
                &request.headers,
                status,
                None,
                coding,
                &mut headers,
            ) {
                body = encoded.unwrap_or_default();
            }
        }

        if status == StatusCode::NOT_MODIFIED {
            headers.remove(CONTENT_TYPE);
        } else {
            headers.insert(CONTENT_LENGTH, body.len().into());
        }
        if request.method == Method::HEAD {
            body = Bytes::new();
        }
        // A site's file is as current as its server's answer would be.
        if self.head.lifetime.is_some() {
            let stored_s = tick::now().saturating_duration_since(self.received_at).as_secs();
            headers.insert(AGE, rules::age_s(&self.head.headers).saturating_add(stored_s).into());
        }
        headers.append(CACHE_STATUS, HeaderValue::from_static("nodectl; hit"));
        Some(Hit { status, headers, body, plain_bytes, release })
    }
}

/// A response from the cache.
#[derive(Debug)]
pub struct Hit {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    /// The length of the body before compression, as the metrics and the access log have it.
    plain_bytes: u64,
    release: ReleaseNumber,
}

impl Hit {
    /// A file with the body, if that is large and often requested.
    pub fn file(&self) -> Option<Arc<BodyFile>> {
        if self.status == StatusCode::OK { BodyFile::of(&self.body) } else { None }
    }

    /// Counts the response for its service, but for no release or instance, whose load it is not.
    pub fn into_response(
        self,
        counters: &ServiceCounters,
        began: Instant,
        mut active: Active,
    ) -> Response<Reply> {
        let took = tick::now().saturating_duration_since(began);
        counters.ledger.count_own_response(self.status, began);
        counters.answered(self.status, took);
        count(&counters.cache_hits, 1);
        count(&counters.bytes_out, self.plain_bytes);
        active.record(|outcome| {
            outcome.status = Some(self.status.as_u16());
            outcome.bytes = self.plain_bytes;
            outcome.response_after = Some(took);
            outcome.cached_release = Some(self.release);
        });

        let mut response = Response::new(InMemory::before(self.body, None, Reply::Empty { _active: active }));
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        response
    }
}

/// Hashes the values that the app receives for these headers.
fn variant_of(request: &UpstreamRequest, names: &[HeaderName]) -> Key {
    if names.is_empty() {
        return Key::default();
    }

    let mut hasher = blake3::Hasher::new();
    if names.iter().all(|name| request.headers.contains_key(name)) {
        hash_headers(&mut hasher, &request.headers, names);
    } else {
        hash_headers(&mut hasher, &request.all_headers(), names);
    }
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(body: &str, lifetime_s: Option<u64>, now: Instant) -> Entry {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("text/css"))]);
        let head = Head::new(&UpstreamRequest::default(), &headers, lifetime_s.map(Duration::from_secs));
        Entry::new(head.unwrap(), body.repeat(2000).into(), now)
    }

    #[test]
    fn entry_of_an_app_is_revalidated_after_a_minute_unless_the_app_sleeps() {
        let start = Instant::now();
        for (lifetime_s, age_s, is_asleep, expected) in [
            (None, 1_000_000, false, true),
            (Some(600), 59, false, true),
            (Some(600), 60, false, false),
            (Some(600), 599, true, true),
            (Some(600), 600, true, false),
            (Some(5), 5, false, false),
        ] {
            let is_fresh =
                entry("a", lifetime_s, start).is_fresh(start + Duration::from_secs(age_s), is_asleep);
            assert_eq!(is_fresh, expected, "{lifetime_s:?} {age_s} {is_asleep}");
        }
    }

    #[test]
    fn unchanged_body_is_not_compressed_again() {
        let now = Instant::now();
        let stale = entry("a", Some(600), now);
        let keeps_encodings = |body: &str| {
            let fresh = entry(body, Some(600), now);
            Arc::ptr_eq(fresh.encodings.as_ref().unwrap(), stale.encodings.as_ref().unwrap())
        };
        assert!(keeps_encodings("a") && !keeps_encodings("b"));
    }
}
