//! Reads from a response's headers whether it may be stored, and for how long (RFC 9111). Pure.

use crate::routing::compress::items;
use crate::upstream::assets::is_page;
use http::header::{AGE, CACHE_CONTROL, EXPIRES, SET_COOKIE, VARY};
use http::{HeaderMap, HeaderName, Response, StatusCode};
use std::time::Duration;

/// An app's files can change within a release, for example in a volume.
pub const REVALIDATE_AFTER: Duration = Duration::from_secs(60);

/// Whether other clients may get the same response.
pub fn is_shareable<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::OK && !response.headers().contains_key(SET_COOKIE)
}

/// The time for which an app lets shared caches use its script or style. `None` if it does not.
pub fn public_lifetime<B>(response: &Response<B>) -> Option<Duration> {
    let headers = response.headers();
    let has = |name: &str| directive(headers, name).is_some();
    // The server of a single-page app answers every unknown path with its page.
    if !has("public") || has("private") || has("no-store") || has("no-cache") || is_page(response) {
        return None;
    }

    let lifetime_s: u64 = match directive(headers, "s-maxage").or_else(|| directive(headers, "max-age")) {
        Some(seconds) => seconds.parse().ok()?,
        None if headers.contains_key(EXPIRES) => return None,
        None => REVALIDATE_AFTER.as_secs(),
    };
    let age_s = age_s(headers);
    (lifetime_s > age_s).then(|| Duration::from_secs(lifetime_s - age_s))
}

/// The time that the response has spent in caches before this one.
pub fn age_s(headers: &HeaderMap) -> u64 {
    items(headers, AGE).next().and_then(|age| age.parse().ok()).unwrap_or(0)
}

/// The request headers that the response depends on. `None` if they cannot be known.
pub fn varies_by(headers: &HeaderMap) -> Option<Vec<HeaderName>> {
    if headers.get_all(VARY).iter().any(|value| value.to_str().is_err()) {
        return None;
    }
    let names = items(headers, VARY).filter(|name| !name.is_empty());
    names.map(|name| if name == "*" { None } else { name.parse().ok() }).collect()
}

/// The argument of a directive of `Cache-Control`, which is empty if it has none.
fn directive<'a>(headers: &'a HeaderMap, wanted: &str) -> Option<&'a str> {
    items(headers, CACHE_CONTROL).find_map(|item| {
        let (name, argument) = item.split_once('=').unwrap_or((item, ""));
        name.trim().eq_ignore_ascii_case(wanted).then(|| argument.trim().trim_matches('"'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(lines: &str) -> Response<()> {
        let fields = lines.lines().map(|line| line.split_once(": ").unwrap());
        fields.fold(Response::builder(), |built, (name, value)| built.header(name, value)).body(()).unwrap()
    }

    #[test]
    fn only_a_public_response_has_a_lifetime() {
        for (lines, expected_s) in [
            ("cache-control: public, max-age=31536000, immutable", Some(31_536_000)),
            ("cache-control: max-age=600\ncache-control: PUBLIC", Some(600)),
            ("cache-control: public", Some(60)),
            ("cache-control: public, max-age=600, s-maxage=5", Some(5)),
            ("cache-control: public, max-age=600\nage: 590", Some(10)),
            ("cache-control: public, max-age=0", None),
            ("cache-control: public, max-age=soon", None),
            ("cache-control: public\nexpires: 0", None),
            ("cache-control: max-age=600, immutable", None),
            ("cache-control: public, max-age=600, private=\"x-user\"", None),
            ("cache-control: public, no-cache", None),
            ("cache-control: public, no-store", None),
            ("cache-control: public, max-age=600\ncontent-type: text/html", None),
            ("", None),
        ] {
            assert_eq!(public_lifetime(&response(lines)).map(|it| it.as_secs()), expected_s, "{lines}");
        }
    }

    #[test]
    fn vary_lists_headers_or_forbids_storing() {
        let names = |lines: &str| varies_by(response(lines).headers());
        assert_eq!(names("vary: Origin,\nvary: cookie").unwrap(), ["origin", "cookie"]);
        assert_eq!(names(""), Some(Vec::new()));
        assert_eq!(names("vary: origin, *"), None);
        assert_eq!(names("vary: not a name"), None);
    }
}
