//! Reads the head of an HTTP request, for the endpoints on the API port.

use http::header;
use http::request::Parts;

pub fn header_text(request: &Parts, name: header::HeaderName) -> Option<&str> {
    request.headers.get(name)?.to_str().ok()
}

/// The first value of a query parameter, decoded.
pub fn query(request: &Parts, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(request.uri.query()?.as_bytes());
    pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// The `WWW-Authenticate` value that makes docker and git send their credentials.
pub const BASIC_CHALLENGE: &str = "Basic realm=\"nodectl\"";
