//! The `traceparent` header of W3C Trace Context. The proxy exports no spans, so it passes a valid one unchanged.

use http::{HeaderMap, HeaderName, HeaderValue};

static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Returns the trace id of a valid `traceparent`.
pub fn trace_id(headers: &HeaderMap) -> Option<&str> {
    let mut fields = headers.get(&TRACEPARENT)?.to_str().ok()?.split('-');
    let is_hex = |field: &str| field.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let mut next = |length: usize| fields.next().filter(|field| field.len() == length && is_hex(field));
    let (version, trace, parent, _flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
    let is_zero = |id: &str| id.bytes().all(|b| b == b'0');
    // Later versions may add fields.
    let has_valid_version = version != "ff" && (version != "00" || fields.next().is_none());
    (has_valid_version && !is_zero(trace) && !is_zero(parent)).then_some(trace)
}

/// Starts a sampled trace unless the request belongs to one. `random` must not return zero.
pub fn start_if_missing(headers: &mut HeaderMap, random: impl Fn() -> u64) {
    if trace_id(headers).is_none() {
        let value = format!("00-{:016x}{:016x}-{:016x}-01", random(), random(), random());
        headers.insert(&TRACEPARENT, HeaderValue::try_from(value).expect("hex digits are visible ASCII"));
        headers.remove("tracestate");
    }
}
