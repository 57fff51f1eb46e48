//! Encodes hop headers: the `nodectl-*` fields between proxies, and translation between HTTP/1 and
//! HTTP/2. Pure. The edge strips these fields from clients and apps (`headers.rs`); only
//! authenticated peers are trusted.
//!
//! ```text
//! nodectl-hop: 17.2            the instance and attempt that the request is for
//! nodectl-upgrade: websocket   requests an upgrade; in a 200 response, confirms that the bodies are raw
//! nodectl-stream: tcp          in request and response: the bodies carry a TCP connection's bytes;
//!                              with `end` in a trailer: that direction has ended
//! nodectl-port: 2380           with it: connect to this port of the instance, whether or not it is ready
//! nodectl-call: […]            with it, and instance 0: the address to connect to, and the caller
//! nodectl-problem: gone        the owner's proxy generated this response; it is not for clients
//! nodectl-table: 1.4711        with it, the owner's table version
//! nodectl-cause: …             with it, the error for the access log
//! nodectl-upstream: h2c=1,timeout=5000   the route's settings for the connection to the app
//! ```

use crate::by_address::Call;
use crate::client_address::Source;
use crate::http::spelling;
use crate::http::{headers, host};
use crate::upstream::Settings;
use crate::upstream::backend::Key;
use crate::upstream::exchange::UpstreamRequest;
use http::header::{CONNECTION, HOST, TE, UPGRADE};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version};
use nodectl_model::ids::{InstanceId, ViewVersion};
use std::time::Duration;

const HOP: HeaderName = HeaderName::from_static("nodectl-hop");
const HOP_UPGRADE: HeaderName = HeaderName::from_static("nodectl-upgrade");
const STREAM: HeaderName = HeaderName::from_static("nodectl-stream");
const PORT: HeaderName = HeaderName::from_static("nodectl-port");
const SOURCE: HeaderName = HeaderName::from_static("nodectl-source");
const CALL: HeaderName = HeaderName::from_static("nodectl-call");
const PROBLEM: HeaderName = HeaderName::from_static("nodectl-problem");
const TABLE: HeaderName = HeaderName::from_static("nodectl-table");
const CAUSE: HeaderName = HeaderName::from_static("nodectl-cause");
const UPSTREAM: HeaderName = HeaderName::from_static("nodectl-upstream");
const TCP: HeaderValue = HeaderValue::from_static("tcp");
const END: HeaderValue = HeaderValue::from_static("end");
const TRAILERS: HeaderValue = HeaderValue::from_static("trailers");

/// The authority for a request without a host (HTTP/1.0), since HTTP/2 requires one.
const NO_HOST: &str = "none.invalid";

/// Whether only a proxy may send this field. Underscores count as hyphens, since CGI-like programs treat them
/// alike.
pub fn is_ours(name: &HeaderName) -> bool {
    let name = name.as_str().as_bytes();
    name.len() > 7 && name[..7] == *b"nodectl" && matches!(name[7], b'-' | b'_')
}

/// An error that the owner's proxy returns instead of an app's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Word {
    /// No such instance, or its gate is closed. Nothing was processed.
    Gone,
    /// The app accepted no connection. Nothing was processed.
    Unreachable,
    /// The app closed the connection after part of the request was sent.
    Broken,
    /// As `Broken`, on a pooled connection, which the app may have closed before the request arrived.
    Stale,
    /// The app did not respond in time.
    Late,
    /// The request cannot be represented for the app.
    Malformed,
}

const WORDS: [(Word, &str); 6] = [
    (Word::Gone, "gone"),
    (Word::Unreachable, "unreachable"),
    (Word::Broken, "broken"),
    (Word::Stale, "stale"),
    (Word::Late, "late"),
    (Word::Malformed, "malformed"),
];

/// Builds the request head to send to `backend`'s owner.
///
/// # Errors
/// The request cannot be represented in HTTP/2.
pub fn request(upstream_request: &UpstreamRequest, backend: Key) -> Result<Request<()>, http::Error> {
    let mut headers = upstream_request.all_headers();
    headers.remove(CONNECTION);
    if let Some(protocol) = headers.remove(UPGRADE) {
        headers.insert(HOP_UPGRADE, protocol);
    }

    let host = headers.get(HOST).filter(|host| !host.is_empty());
    let authority = match host {
        Some(host) => Authority::try_from(host.as_bytes())?,
        None => {
            headers.remove(HOST);
            Authority::from_static(NO_HOST)
        }
    };

    let name = format!("{}.{}", backend.0, backend.1);
    headers.insert(HOP, HeaderValue::try_from(name)?);
    let mut settings = upstream_request.settings;
    settings.is_sent_once = upstream_request.is_repeatable();
    // The only retry must not meet a stale connection.
    settings.forbids_reuse |= upstream_request.broken.get().last.is_some();
    if settings == (Settings { is_sent_once: true, ..Settings::default() }) {
        // The usual case needs no allocation.
        headers.insert(UPSTREAM, HeaderValue::from_static("once=1"));
    } else if settings != Settings::default() {
        headers.insert(UPSTREAM, HeaderValue::try_from(encode_settings(settings))?);
    }

    let mut uri = http::uri::Parts::default();
    uri.scheme = Some(Scheme::HTTP);
    uri.authority = Some(authority);
    uri.path_and_query = Some(
        upstream_request.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/")),
    );

    let mut request = Request::new(());
    *request.method_mut() = upstream_request.method.clone();
    *request.uri_mut() = Uri::from_parts(uri)?;
    *request.headers_mut() = headers;
    *request.version_mut() = Version::HTTP_2;

    Ok(request)
}

/// The hop parameters of a request: its target backend and how to send it there.
#[derive(Debug)]
pub struct Asked {
    pub backend: Key,
    pub upgrade: Option<HeaderValue>,
    pub settings: Settings,
}

/// Rewrites a hop's head for the app, validating it as strictly as the edge validates HTTP/2.
///
/// # Errors
/// The reason that the request cannot be represented in HTTP/1.
pub fn accept(parts: &mut Parts) -> Result<Asked, &'static str> {
    let mut named = parts.headers.get_all(&HOP).iter();
    let backend = named.next().and_then(parse_pair).ok_or("it names no instance")?;
    if named.next().is_some() {
        return Err("it names two instances");
    }
    if host::is_refused(&parts.method) {
        return Err("unsupported method");
    }
    headers::check_length(&parts.headers)?;

    let nameless = parts.uri.authority().is_some_and(|authority| authority.as_str() == NO_HOST);
    let host = if nameless && !parts.headers.contains_key(HOST) {
        HeaderValue::from_static("")
    } else {
        // One Host, and the same as the authority.
        host::of_request(parts)?.authority.ok_or("no Host")?
    };

    let path = parts.uri.path_and_query().cloned().ok_or("no path")?;
    let asterisk = parts.method == Method::OPTIONS && path.as_str() == "*";
    if !asterisk && !path.as_str().starts_with('/') {
        return Err("the request target is not a path");
    }

    let upgrade = parts.headers.remove(&HOP_UPGRADE);
    let settings = parts.headers.get(UPSTREAM).map(decode_settings).unwrap_or_default();
    let trailers = parts.headers.get(TE) == Some(&TRAILERS);
    headers::remove_hop_by_hop(&mut parts.headers);
    headers::remove_ours(&mut parts.headers);
    headers::join_cookies(&mut parts.headers);

    if trailers {
        parts.headers.insert(TE, TRAILERS);
        parts.headers.insert(CONNECTION, HeaderValue::from_static("te"));
    }
    if let Some(upgrade) = &upgrade {
        parts.headers.insert(UPGRADE, upgrade.clone());
        parts.headers.insert(CONNECTION, spelling::connection_upgrade());
    }

    parts.headers.insert(HOST, host);
    parts.uri = Uri::from(path);
    parts.version = Version::HTTP_11;

    Ok(Asked {
        backend: (InstanceId(backend.0), u32::try_from(backend.1).map_err(|_| "no such attempt")?),
        upgrade,
        settings,
    })
}

fn encode_settings(settings: Settings) -> String {
    let fields = [
        ("h2c", settings.is_h2c.then_some(1)),
        ("timeout", settings.timeout.map(|timeout| timeout.as_millis())),
        ("connect", settings.connect_timeout.map(|timeout| timeout.as_millis())),
        // The sender counts the retries of a route that limits them, so the owner must add none.
        ("retries", settings.retries.map(|_| 0)),
        ("port", settings.port.map(u128::from)),
        ("once", settings.is_sent_once.then_some(1)),
        ("reuse", settings.forbids_reuse.then_some(0)),
    ];
    Vec::from_iter(fields.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value?))))
        .join(",")
}

/// Ignores the fields of later versions.
fn decode_settings(value: &HeaderValue) -> Settings {
    let field = |name: &str| -> Option<u64> {
        value
            .to_str()
            .ok()?
            .split(',')
            .find_map(|field| field.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
    };
    Settings {
        is_h2c: field("h2c") == Some(1),
        timeout: field("timeout").map(Duration::from_millis),
        connect_timeout: field("connect").map(Duration::from_millis),
        retries: field("retries").and_then(|retries| retries.try_into().ok()),
        port: field("port").and_then(|port| port.try_into().ok()),
        is_sent_once: field("once") == Some(1),
        forbids_reuse: field("reuse") == Some(0),
        ..Settings::default()
    }
}

pub fn set_cause(headers: &mut HeaderMap, cause: Option<String>) {
    headers.extend(cause.and_then(|cause| Some((CAUSE, HeaderValue::from_bytes(cause.as_bytes()).ok()?))));
}

/// Returns the error that the owner's proxy had with the app.
pub fn cause(headers: &HeaderMap) -> Option<String> {
    headers.get(CAUSE).map(|cause| String::from_utf8_lossy(cause.as_bytes()).into_owned())
}

/// Builds the request head for a TCP connection to `backend`. A proxy without stream support rejects its
/// target.
///
/// # Errors
/// Never fails; `http`'s builder returns a `Result`.
pub fn stream_request(backend: Key) -> Result<Request<()>, http::Error> {
    Request::builder()
        .method(Method::POST)
        .uri(Uri::builder().scheme(Scheme::HTTP).authority(NO_HOST).path_and_query("*").build()?)
        .version(Version::HTTP_2)
        .header(HOP, format!("{}.{}", backend.0, backend.1))
        .header(STREAM, TCP)
        .body(())
}

/// Builds the request head for a TCP connection to any port of an instance. It names attempt 0, which no
/// backend has, so that an older proxy refuses it instead of connecting to the wrong port.
///
/// # Errors
/// As [`stream_request`].
pub fn direct_request(instance: InstanceId, port: u16) -> Result<Request<()>, http::Error> {
    let mut request = stream_request((instance, 0))?;
    request.headers_mut().insert(PORT, port.into());
    Ok(request)
}

/// Returns the port of a [`direct_request`].
pub fn direct_port(headers: &HeaderMap) -> Option<u16> {
    headers.get(PORT)?.to_str().ok()?.parse().ok()
}

/// `None` if the call does not fit in a header.
pub fn set_call(headers: &mut HeaderMap, call: &Call) -> Option<()> {
    headers.insert(CALL, HeaderValue::try_from(call.encode()).ok()?);
    Some(())
}

pub fn call(headers: &HeaderMap) -> serde_json::Result<Option<Call>> {
    headers.get(CALL).map(|json| Call::decode(json.as_bytes())).transpose()
}

/// Names the client of a TCP connection.
pub fn set_source(headers: &mut HeaderMap, source: Source) {
    if let Some(address) = source {
        headers.insert(SOURCE, u32::from(address).into());
    }
}

pub fn source(headers: &HeaderMap) -> Source {
    headers.get(SOURCE)?.to_str().ok()?.parse::<u32>().ok().map(Into::into)
}

/// Whether a request asks for a TCP connection, or a response confirms one.
pub fn is_stream(headers: &HeaderMap) -> bool {
    headers.get(STREAM).is_some_and(|value| value == TCP)
}

/// Returns the backend that a TCP connection request names.
///
/// # Errors
/// The reason that the request is invalid.
pub fn accept_stream(parts: &Parts) -> Result<Key, &'static str> {
    let mut named = parts.headers.get_all(&HOP).iter();
    let backend = named.next().and_then(parse_pair).ok_or("it names no instance")?;
    if named.next().is_some() {
        return Err("it names two instances");
    }
    Ok((InstanceId(backend.0), u32::try_from(backend.1).map_err(|_| "no such attempt")?))
}

pub fn begins_stream(headers: &mut HeaderMap) {
    headers.insert(STREAM, TCP);
}

/// Returns the trailers that mark a clean end of one direction.
pub fn end_of_stream() -> HeaderMap {
    HeaderMap::from_iter([(STREAM, END)])
}

/// The trailers of a tunnel whose connection broke.
pub fn aborted_stream() -> HeaderMap {
    HeaderMap::from_iter([(STREAM, HeaderValue::from_static("abort"))])
}

pub fn is_end_of_stream(trailers: &HeaderMap) -> bool {
    trailers.get(STREAM).is_some_and(|value| value == END)
}

/// `17.2`
fn parse_pair(value: &HeaderValue) -> Option<(u64, u64)> {
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        if digits { text.parse().ok() } else { None }
    };
    let (one, two) = value.to_str().ok()?.split_once('.')?;
    Some((number(one)?, number(two)?))
}

/// Marks a response as generated by the proxy.
pub fn mark_problem(headers: &mut HeaderMap, word: Word, table: Option<ViewVersion>) {
    let text = WORDS.iter().find(|(known, _)| *known == word).map_or("broken", |(_, text)| *text);
    headers.insert(PROBLEM, HeaderValue::from_static(text));
    if let Some(version) = table
        && let Ok(value) = HeaderValue::try_from(format!("{}.{}", version.incarnation, version.index))
    {
        headers.insert(TABLE, value);
    }
}

/// Returns the error and table version from the owner's proxy; `None` for an app's response. An unknown error
/// from a later version counts as [`Word::Broken`], the most conservative for retries.
pub fn marked_problem(headers: &HeaderMap) -> Option<(Word, Option<ViewVersion>)> {
    let text = headers.get(PROBLEM)?;
    let word = WORDS.iter().find(|(_, known)| text == known).map_or(Word::Broken, |(word, _)| *word);
    let table = headers.get(TABLE).and_then(parse_pair);
    Some((word, table.map(|(incarnation, index)| ViewVersion { incarnation, index, own: 0 })))
}

/// Marks a response as a successful upgrade.
pub fn upgraded(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(HOP_UPGRADE, protocol);
}

/// Returns the protocol that a response upgrades to.
pub fn upgraded_to(headers: &HeaderMap) -> Option<HeaderValue> {
    headers.get(HOP_UPGRADE).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_request(
        method: &str,
        uri: &'static str,
        fields: &[(&'static str, &'static str)],
    ) -> UpstreamRequest {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }

        let method = method.parse().unwrap();
        UpstreamRequest {
            method,
            uri: Uri::from_static(uri),
            headers,
            upload: None,
            upgrade: false,
            ..UpstreamRequest::default()
        }
    }

    const TO: Key = (InstanceId(17), 2);

    #[test]
    fn request_head_round_trips_across_a_hop() {
        for (method, uri, fields) in [
            ("GET", "/x?y=1", &[("host", "shop.localhost:99"), ("x-a", "1"), ("x-a", "2")][..]),
            ("OPTIONS", "*", &[("host", "shop.localhost")]),
            ("GET", "/", &[("host", "")]),
            ("GET", "/", &[("host", "[::1]:80")]),
            ("GET", "/", &[("host", "SHOP.localhost.:8080")]),
            ("GET", "/", &[("host", "shop:")]),
            ("GET", "/?", &[("host", "a")]),
            ("GET", "//x/../%2e?a=%00", &[("host", "a")]),
            ("DELETE", "/", &[("host", "a_b.c"), ("te", "trailers"), ("connection", "te")]),
            ("GET", "/", &[("host", "a"), ("upgrade", "websocket"), ("connection", "Upgrade")]),
            ("POST", "/", &[("host", "a"), ("content-length", "5"), ("cookie", "a=1; b=2")]),
        ] {
            let upstream_request = build_request(method, uri, fields);
            let request = request(&upstream_request, TO).unwrap();
            assert!(!request.headers().contains_key(CONNECTION) && !request.headers().contains_key(UPGRADE));

            let mut parts = request.into_parts().0;
            let requested = accept(&mut parts).unwrap();
            assert_eq!(requested.backend, TO);
            assert_eq!(requested.upgrade.as_ref(), upstream_request.headers.get(UPGRADE));
            assert_eq!(
                (parts.method, parts.uri.to_string(), parts.version),
                (upstream_request.method, uri.into(), Version::HTTP_11)
            );

            let sorted = |headers: &HeaderMap| {
                let mut all: Vec<_> = headers.iter().map(|(n, v)| (n.to_string(), v.clone())).collect();
                all.sort_by(|a, b| a.0.cmp(&b.0));
                all
            };
            assert_eq!(sorted(&parts.headers), sorted(&upstream_request.headers), "{method} {uri}");
        }
    }

    #[test]
    fn malformed_hop_requests_are_rejected() {
        let hop = |method: &str, uri: &'static str, fields: &[(&'static str, &'static str)]| {
            let mut request = Request::builder().method(method).uri(uri).version(Version::HTTP_2);
            for (name, value) in fields {
                request = request.header(*name, *value);
            }
            accept(&mut request.body(()).unwrap().into_parts().0).unwrap_err()
        };
        for (method, uri, fields) in [
            ("GET", "http://a/", &[][..]),
            ("GET", "http://a/", &[("nodectl-hop", "1")]),
            ("GET", "http://a/", &[("nodectl-hop", "1.+2")]),
            ("GET", "http://a/", &[("nodectl-hop", "1.2.3")]),
            ("GET", "http://a/", &[("nodectl-hop", "1.4294967296")]),
            ("GET", "http://a/", &[("nodectl-hop", "1.2"), ("nodectl-hop", "1.3")]),
            ("CONNECT", "a:1", &[("nodectl-hop", "1.2")]),
            ("TRACE", "http://a/", &[("nodectl-hop", "1.2")]),
            (
                "POST",
                "http://a/",
                &[("nodectl-hop", "1.2"), ("content-length", "1"), ("content-length", "2")],
            ),
            ("GET", "http://a/", &[("nodectl-hop", "1.2"), ("host", "b")]),
            ("GET", "http://a/", &[("nodectl-hop", "1.2"), ("host", "a"), ("host", "a")]),
        ] {
            let reason = hop(method, uri, fields);
            assert!(!reason.is_empty(), "{method} {uri} {fields:?}");
        }
    }

    #[test]
    fn problem_headers_round_trip_and_unknown_codes_mean_broken() {
        let version = ViewVersion { incarnation: 3, index: 99, own: 0 };
        for (word, _) in WORDS {
            let mut headers = HeaderMap::new();
            mark_problem(&mut headers, word, Some(version));
            assert_eq!(marked_problem(&headers), Some((word, Some(version))));
        }

        let mut headers = HeaderMap::new();
        assert_eq!(marked_problem(&headers), None);
        headers.insert("nodectl-problem", HeaderValue::from_static("new-word"));
        headers.insert("nodectl-table", HeaderValue::from_static("x.y"));
        assert_eq!(marked_problem(&headers), Some((Word::Broken, None)));
    }

    #[test]
    fn internal_headers_match_with_hyphen_or_underscore() {
        for (name, expected) in [
            ("nodectl-hop", true),
            ("nodectl_hop", true),
            ("nodectl-x", true),
            ("nodectl", false),
            ("nodectlx-hop", false),
            ("x-nodectl-hop", false),
        ] {
            assert_eq!(is_ours(&HeaderName::from_static(name)), expected, "{name}");
        }
    }
}
