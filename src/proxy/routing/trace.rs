//! The `traceparent` header of W3C Trace Context. A valid one passes unchanged: the proxy does not know whether a
//! sink exports its span, and an app's span must not get a parent that never arrives.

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

/// The proxy's span of one request, in hex digits.
#[derive(Debug, PartialEq, Eq)]
pub struct Span {
    pub trace_id: String,
    pub id: String,
    /// `None` for the root of a trace.
    pub parent_id: Option<String>,
}

/// Starts a sampled trace unless the request belongs to one. Returns `None` if that one is not sampled. `random` must
/// not return zero.
pub fn begin_span(headers: &mut HeaderMap, random: impl Fn() -> u64) -> Option<Span> {
    let id = format!("{:016x}", random());
    if let Some(trace_id) = trace_id(headers) {
        let mut fields = headers.get(&TRACEPARENT)?.to_str().ok()?.split('-').skip(2);
        let parent_id = fields.next().map(str::to_owned);
        let is_sampled = u8::from_str_radix(fields.next()?, 16).ok()? & 1 == 1;
        return is_sampled.then(|| Span { trace_id: trace_id.to_owned(), id, parent_id });
    }

    let trace_id = format!("{:016x}{:016x}", random(), random());
    let value =
        HeaderValue::try_from(format!("00-{trace_id}-{id}-01")).expect("hex digits are visible ASCII");
    headers.insert(&TRACEPARENT, value);
    headers.remove("tracestate");
    Some(Span { trace_id, id, parent_id: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_is_the_root_of_a_new_trace_or_joins_a_sampled_one() {
        let begin = |sent: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(&TRACEPARENT, HeaderValue::from_static(sent));
            let span = begin_span(&mut headers, || 0xab).map(|span| (span.trace_id, span.id, span.parent_id));
            (headers[&TRACEPARENT].to_str().unwrap().to_owned(), span)
        };
        let own = || "00000000000000ab".to_owned();

        let started = "00-00000000000000ab00000000000000ab-00000000000000ab-01";
        assert_eq!(begin("invalid"), (started.to_owned(), Some((own().repeat(2), own(), None))));

        let sampled = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-03";
        let span =
            ("4bf92f3577b34da6a3ce929d0e0e4736".to_owned(), own(), Some("00f067aa0ba902b7".to_owned()));
        assert_eq!(begin(sampled), (sampled.to_owned(), Some(span)));

        let unsampled = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
        assert_eq!(begin(unsampled), (unsampled.to_owned(), None));
    }
}
