//! Rewrites hop-by-hop and forwarding headers (RFC 9110 §7.6, RFC 7239, X-Forwarded-*). A single
//! scan finds the headers to remove; most requests have none.

use super::host::Host;
use super::spelling;
use crate::hop;
use crate::routing::forwarded::Origin;
use crate::routing::sign_in::is_identity_header;
use http::header::{self, CONNECTION, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue, TE, UPGRADE};
use http::request::Parts;
use http::{Method, StatusCode, Uri, Version};

pub use crate::routing::forwarded::Peer;

pub const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The forwarded headers and the request id.
const ADDED_HEADERS: usize = 6;
/// Some frameworks take the client's address, or the real target of a request, from these.
const CLAIMS: [&str; 9] = [
    "x-real-ip",
    "x-original-for",
    "x-original-host",
    "x-original-method",
    "x-original-prefix",
    "x-original-proto",
    "x-original-uri",
    "x-original-url",
    "x-rewrite-url",
];

/// Returns the client's request id, or a new one.
pub fn request_id(headers: &HeaderMap, fresh: impl FnOnce() -> HeaderValue) -> HeaderValue {
    let mut id = headers.get(X_REQUEST_ID).filter(|id| !id.is_empty()).cloned().unwrap_or_else(fresh);
    // Keeps it out of HTTP/2's header table, where values that never recur would evict those that do.
    id.set_sensitive(true);
    id
}

/// Returns the protocol of a valid upgrade request. `h2c` is not forwarded, because a backend that accepted
/// it would receive frames that this proxy cannot inspect.
pub fn wanted_upgrade(parts: &Parts) -> Option<HeaderValue> {
    let wanted = parts.headers.get(UPGRADE)?;
    let is_h2c = |text: &str| text.split(',').any(|p| p.trim().eq_ignore_ascii_case("h2c"));
    let fits = parts.version == Version::HTTP_11
        && lists(&parts.headers, "upgrade")
        && wanted.to_str().is_ok_and(|text| !is_h2c(text));
    fits.then(|| wanted.clone())
}

fn lists(headers: &HeaderMap, option: &str) -> bool {
    let names = |value: &HeaderValue| {
        value.to_str().is_ok_and(|text| text.split(',').any(|name| name.trim().eq_ignore_ascii_case(option)))
    };
    headers.get_all(CONNECTION).iter().any(names)
}

/// Rewrites a client's request for the backend.
pub fn prepare_request(
    parts: &mut Parts,
    host: Host,
    peer: &Peer,
    origin: Origin,
    upgrade: Option<HeaderValue>,
    id: HeaderValue,
) {
    let authority = host.authority.clone().unwrap_or_else(|| HeaderValue::from_static(""));
    parts.headers.reserve(ADDED_HEADERS);
    prepare_without_forwarded(parts, host, peer, upgrade, id);
    peer.set_headers(&mut parts.headers, origin, authority);
}

/// As [`prepare_request`], for a caller that adds the forwarded headers later. The request then has one `Host`.
pub fn prepare_without_forwarded(
    parts: &mut Parts,
    host: Host,
    peer: &Peer,
    upgrade: Option<HeaderValue>,
    id: HeaderValue,
) {
    let wants_trailers = parts.headers.get(TE).is_some_and(|te| {
        te.to_str().is_ok_and(|te| te.split(',').any(|part| part.trim().eq_ignore_ascii_case("trailers")))
    });
    let headers = &mut parts.headers;
    remove_hop_by_hop(headers);
    remove_claims(headers, peer.is_trusted);

    if parts.version >= Version::HTTP_2 {
        join_cookies(headers);
    }
    if wants_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(CONNECTION, HeaderValue::from_static("te"));
    }
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        headers.insert(CONNECTION, spelling::connection_upgrade());
    }

    headers.insert(HOST, host.authority.unwrap_or_else(|| HeaderValue::from_static("")));
    headers.insert(X_REQUEST_ID, id);
    if parts.uri.authority().is_some() {
        parts.uri = origin_form(&parts.method, &parts.uri);
    }
    parts.version = Version::HTTP_11;
}

/// The target without scheme and host (RFC 9112 §3.2.1, §3.2.4).
fn origin_form(method: &Method, uri: &Uri) -> Uri {
    match uri.path_and_query() {
        Some(_) if *method == Method::OPTIONS && uri.path() == "*" => Uri::from_static("*"),
        Some(path) if path.as_str().starts_with('/') => Uri::from(path.clone()),
        // `http://host?query`
        Some(path) => format!("/{}", path.as_str()).parse().unwrap_or_default(),
        None => Uri::from_static("/"),
    }
}

/// Rewrites a backend's response headers for the client.
pub fn prepare_response(headers: &mut HeaderMap, status: StatusCode) {
    let upgraded = status == StatusCode::SWITCHING_PROTOCOLS;
    // These may not have a length (RFC 9110 §8.6), and HTTP/2 clients reset a stream that declares one.
    if upgraded || status == StatusCode::NO_CONTENT {
        headers.remove(header::CONTENT_LENGTH);
    }

    let upgrade = if upgraded { headers.remove(UPGRADE) } else { None };
    remove_hop_by_hop(headers);
    remove_ours(headers);
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        headers.insert(CONNECTION, spelling::connection_upgrade());
    }
}

/// Removes proxy-internal headers, which clients and apps may neither see nor set.
pub fn remove_ours(headers: &mut HeaderMap) {
    if headers.keys().any(hop::is_ours) {
        let ours: Vec<HeaderName> = headers.keys().filter(|name| hop::is_ours(name)).cloned().collect();
        for name in ours {
            headers.remove(name);
        }
    }
}

/// Whether an app could take the header `name` for `other`. Depending on the framework, `-`, `_`, `.` and other
/// punctuation all become the same character.
pub fn is_spelling_of(name: &[u8], other: &str) -> bool {
    let fold = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    name.len() == other.len() && name.iter().copied().map(fold).eq(other.bytes().map(fold))
}

/// Removes the fields that describe a signed-in user, for trailers. [`prepare_request`] does it for a head.
pub fn remove_identity(trailers: &mut HeaderMap) {
    let names = trailers.keys().filter(|name| is_identity_header(name.as_str().as_bytes()));
    for name in names.cloned().collect::<Vec<HeaderName>>() {
        trailers.remove(name);
    }
}

/// Validates `Content-Length` in an HTTP/2 request. It bypasses the HTTP/1 scanner but is forwarded as
/// HTTP/1, where two lengths are ambiguous.
///
/// # Errors
/// The header is repeated or is not a number.
pub fn check_length(headers: &HeaderMap) -> Result<(), &'static str> {
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    let Some(length) = lengths.next() else { return Ok(()) };
    let digits = (1..=18).contains(&length.len()) && length.as_bytes().iter().all(u8::is_ascii_digit);
    if !digits {
        return Err("Content-Length is not a number");
    }
    if lengths.next().is_some() { Err("two Content-Lengths") } else { Ok(()) }
}

/// Removes hop-by-hop headers, including those listed in `Connection`. `Trailer` stays, because trailers are
/// forwarded.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // This hop handles `Expect`: hyper sends 100 when the body is read.
    let is_hop_by_hop = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "connection"
                | "expect"
                | "http2-settings"
                | "keep-alive"
                | "proxy-authenticate"
                | "proxy-authorization"
                | "proxy-connection"
                | "te"
                | "transfer-encoding"
                | "upgrade"
        )
    };

    let found: Vec<HeaderName> = headers.keys().filter(is_hop_by_hop).cloned().collect();
    if found.contains(&CONNECTION) {
        remove_listed(headers);
    }
    for name in found {
        headers.remove(name);
    }
}

fn remove_listed(headers: &mut HeaderMap) {
    let listed: Vec<HeaderName> = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|text| text.split(','))
        .map(str::trim)
        // These common options name no header, or one that is removed anyway.
        .filter(|name| {
            !["close", "keep-alive", "upgrade", "te", ""].iter().any(|w| name.eq_ignore_ascii_case(w))
        })
        .filter_map(|name| name.parse().ok())
        .collect();

    for name in listed {
        // A client may not remove framing headers: without its length, the message would end elsewhere.
        if name != header::CONTENT_LENGTH && name != HOST {
            headers.remove(name);
        }
    }
}

/// Removes headers that only a proxy may set; some are set again afterwards. Underscores count as hyphens,
/// since CGI-like backends treat them alike.
fn remove_claims(headers: &mut HeaderMap, is_trusted: bool) {
    let is_claim = |name: &&HeaderName| {
        let bytes = name.as_str().as_bytes();
        let starts = |with: &str| {
            bytes.len() >= with.len()
                && bytes.iter().zip(with.bytes()).all(|(b, w)| *b == w || (*b == b'_' && w == b'-'))
        };
        match bytes.first() {
            Some(b'x') if is_identity_header(bytes) => true,
            // A trusted proxy cleans the usual spelling only.
            Some(b'x' | b'f') if is_trusted && !bytes.contains(&b'_') => false,
            Some(b'x') => {
                starts("x-forwarded")
                    || starts("x-original-forwarded")
                    || CLAIMS.iter().any(|claim| bytes.len() == claim.len() && starts(claim))
            }
            Some(b'f') => bytes == b"forwarded",
            // No such field exists, but CGI programs take it for their HTTP_PROXY (CVE-2016-5385).
            Some(b'p') => bytes == b"proxy",
            Some(b'n') => hop::is_ours(name),
            _ => false,
        }
    };

    let claims: Vec<HeaderName> = headers.keys().filter(is_claim).cloned().collect();
    for name in claims {
        headers.remove(name);
    }
}

/// HTTP/2 may send each cookie on its own; HTTP/1 has one field (RFC 9113 §8.2.3).
pub fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(COOKIE).iter().nth(1).is_none() {
        return;
    }
    let parts: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if let Ok(joined) = HeaderValue::from_bytes(&parts.join(&b"; "[..])) {
        headers.insert(COOKIE, joined);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    fn prepared(request: http::request::Builder) -> Parts {
        let mut parts = request.body(()).unwrap().into_parts().0;
        let upgrade = wanted_upgrade(&parts);
        let host = crate::http::host::of_request(&parts).unwrap();
        let id = request_id(&parts.headers, || HeaderValue::from_static("fresh"));
        let peer = Peer::new([192, 0, 2, 1].into());
        let origin = peer.origin(&parts.headers, |_| false);
        prepare_request(&mut parts, host, &peer, origin, upgrade, id);
        parts
    }

    fn text<'a>(parts: &'a Parts, name: &str) -> Vec<&'a str> {
        parts.headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect()
    }

    #[test]
    fn spoofed_forwarding_headers_are_replaced() {
        let parts = prepared(
            Request::get("/x")
                .header("host", "a:8080")
                .header("x-forwarded-for", "6.6.6.6")
                .header("x-forwarded-for", "7.7.7.7")
                .header("x_forwarded_for", "6.6.6.6")
                .header("x-forwarded-proto", "https")
                .header("x-forwarded-port", "443")
                .header("x-forwarded", "for=6.6.6.6")
                .header("forwarded", "for=6.6.6.6")
                .header("x_real-ip", "6.6.6.6")
                .header("proxy", "http://6.6.6.6")
                .header("nodectl-hop", "6.6.6.6")
                .header("nodectl_upgrade", "6.6.6.6")
                .header("X-Nodectl-User", "6.6.6.6")
                .header("x_nodectl.groups", "6.6.6.6")
                .header("x-request-id", "theirs")
                .header("x-original-url", "/6.6.6.6")
                .header("x-original-filename", "stays"),
        );
        assert_eq!(text(&parts, "x-forwarded-for"), ["192.0.2.1"]);
        assert_eq!(text(&parts, "x-real-ip"), ["192.0.2.1"]);
        assert_eq!(text(&parts, "x-forwarded-proto"), ["http"]);
        assert_eq!(text(&parts, "x-forwarded-host"), ["a:8080"]);
        assert_eq!(text(&parts, "forwarded"), ["for=192.0.2.1;proto=http"]);
        assert_eq!(text(&parts, "x-request-id"), ["theirs"]);
        assert_eq!(text(&parts, "x-original-filename"), ["stays"]);

        let spoofed =
            parts.headers.values().any(|value| value.as_bytes().windows(7).any(|w| w == b"6.6.6.6"));
        assert!(!spoofed, "{:?}", parts.headers);
        assert!(!parts.headers.contains_key("x-forwarded-port"));
    }

    #[test]
    fn hop_by_hop_headers_are_stripped() {
        let parts = prepared(
            Request::post("/")
                .header("host", "a")
                .header("connection", "close, X-Secret, Content-Length, Host")
                .header("connection", "x-more")
                .header("x-secret", "1")
                .header("x-more", "1")
                .header("content-length", "3")
                .header("keep-alive", "1")
                .header("proxy-connection", "keep-alive")
                .header("proxy-authorization", "x")
                .header("te", "gzip")
                .header("upgrade", "h2c")
                .header("http2-settings", "x")
                .header("expect", "100-continue"),
        );

        for gone in
            ["connection", "x-secret", "x-more", "keep-alive", "proxy-connection", "te", "upgrade", "expect"]
        {
            assert!(!parts.headers.contains_key(gone), "{gone}");
        }

        assert_eq!(text(&parts, "content-length"), ["3"]);
        assert_eq!(text(&parts, "host"), ["a"]);
    }

    #[test]
    fn upgrade_and_te_headers_are_regenerated_for_the_next_hop() {
        let asked = |upgrade: &str| {
            Request::get("/").header("host", "a").header("connection", "Upgrade").header("upgrade", upgrade)
        };
        let parts = prepared(asked("websocket"));
        assert_eq!(
            (text(&parts, "upgrade"), text(&parts, "connection")),
            (vec!["websocket"], vec!["Upgrade"])
        );

        let parts = prepared(asked("websocket, h2c"));
        assert_eq!((text(&parts, "upgrade"), text(&parts, "connection")), (vec![], vec![]));
        let parts = prepared(Request::get("/").header("host", "a").header("te", "trailers, deflate"));
        assert_eq!((text(&parts, "te"), text(&parts, "connection")), (vec!["trailers"], vec!["te"]));
    }

    #[test]
    fn content_length_is_dropped_where_it_is_forbidden() {
        for (status, is_kept) in [(101, false), (200, true), (204, false), (304, true)] {
            let mut headers = HeaderMap::from_iter([(header::CONTENT_LENGTH, HeaderValue::from(2))]);
            prepare_response(&mut headers, StatusCode::from_u16(status).unwrap());
            assert_eq!(headers.contains_key(header::CONTENT_LENGTH), is_kept, "{status}");
        }
    }

    #[test]
    fn content_length_must_be_absent_or_a_single_number() {
        for (lengths, expected) in [
            (&[][..], true),
            (&["0"], true),
            (&["123"], true),
            (&["1", "1"], false),
            (&["1", "2"], false),
            (&["1, 1"], false),
            (&["+1"], false),
            (&["-1"], false),
            (&[""], false),
            (&["9999999999999999999"], false),
        ] {
            let mut headers = HeaderMap::new();
            for length in lengths {
                headers.append("content-length", HeaderValue::from_static(length));
            }
            assert_eq!(check_length(&headers).is_ok(), expected, "{lengths:?}");
        }
    }

    #[test]
    fn target_becomes_origin_form_and_cookies_are_merged() {
        for (target, expected) in
            [("http://a/x?y", "/x?y"), ("http://a", "/"), ("http://a?y", "/?y"), ("/x", "/x")]
        {
            let parts = prepared(Request::get(target).header("host", "a"));
            assert_eq!(parts.uri.to_string(), expected, "{target}");
        }
        let request = Request::get("http://a/").version(Version::HTTP_2);
        let parts = prepared(request.header("cookie", "a=1").header("cookie", "b=2"));
        assert_eq!((text(&parts, "cookie"), text(&parts, "host")), (vec!["a=1; b=2"], vec!["a"]));
    }
}
