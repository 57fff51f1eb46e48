//! Keeps one exchange's leftovers from reaching the next client of a pooled connection. Pure.
//!
//! An app that leaves a request body unread takes it for the start of the next request, and may quote it in
//! its error page. The proxy cannot see what an app has read. So a connection is closed wherever an unread
//! body is likely, and otherwise the next response is checked for signs of one.

use http::{Method, StatusCode};

/// Servers skip only a limited amount of unread body, and beyond it close without announcing that. For larger
/// uploads, a new local connection adds little.
const MAX_BODY_BYTES: u64 = 64 * 1024;

/// The bytes that the previous exchange may have left on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leftovers {
    None,
    /// The app accepted a request with a body, but may not have read it.
    RequestBody,
    /// The response had no body by definition, as for HEAD, but a faulty app may still send one.
    ResponseBody,
}

/// Whether an app has probably read a body that was sent in full before its response began.
pub fn is_probably_read(method: &Method, body_bytes: u64, status: StatusCode) -> bool {
    let expects_body = !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS | Method::DELETE);
    expects_body && status.is_success() && body_bytes <= MAX_BODY_BYTES
}

/// The treatment of a response that follows [`Leftovers::RequestBody`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Screening {
    Forward,
    Discard,
    /// Discard it if [`quotes_request_line`].
    InspectPage,
}

/// A repeatable request loses nothing by a false alarm. For others, the app's own errors must still arrive;
/// a server that could not parse a request always closes the connection.
pub fn screen(status: StatusCode, is_kept_alive: bool, is_repeatable: bool) -> Screening {
    match status.as_u16() {
        400 | 405 | 414 | 431 | 501 | 505 if is_repeatable => Screening::Discard,
        501 | 505 if !is_kept_alive => Screening::Discard,
        400 if !is_kept_alive => Screening::InspectPage,
        _ => Screening::Forward,
    }
}

/// The proxy writes only valid request lines, so a server that complains about one has read something else.
pub fn quotes_request_line(page: &[u8]) -> bool {
    memchr::memmem::find(page, b" HTTP/1.1").is_some()
}
