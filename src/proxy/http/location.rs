//! Corrects a redirect to an app's listen address, such as `http://0.0.0.0:8080/login`, which Next.js derives from
//! `request.url`. `localhost` is left alone: the sign-in of a command-line tool really redirects there.

use http::header::{HOST, LOCATION};
use http::{HeaderMap, HeaderValue};

pub(super) fn correct(response: &mut HeaderMap, request: &HeaderMap, scheme: &str) {
    let corrected = || {
        let target = target_at_listen_address(response.get(LOCATION)?.to_str().ok()?)?;
        let host = request.get(HOST)?.to_str().ok().filter(|host| !host.is_empty())?;
        HeaderValue::try_from(format!("{scheme}://{host}{target}")).ok()
    };
    if let Some(location) = corrected() {
        response.insert(LOCATION, location);
    }
}

fn target_at_listen_address(url: &str) -> Option<&str> {
    let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"))?;
    let rest = rest.strip_prefix("0.0.0.0").or_else(|| rest.strip_prefix("[::]"))?;
    let target =
        rest.strip_prefix(':').map_or(rest, |port| port.trim_start_matches(|c: char| c.is_ascii_digit()));
    (target.is_empty() || target.starts_with(['/', '?', '#'])).then_some(target)
}
