//! Streaming gzip compression of responses. Output is flushed whenever the app pauses, so nothing is held back.

use crate::http::body::{Cut, Reply};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG,
    IF_NONE_MATCH, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body::{Body, Frame};
use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A smaller body fits one packet either way.
pub const MIN_BYTES: u64 = 1024;
/// Compression runs on the worker's thread, so speed matters more than the last few percent.
const LEVEL: u32 = 3;

/// Compresses the response if it is text and the client accepts gzip.
pub fn apply(method: &Method, request: &HeaderMap, mut response: Response<Reply>) -> Response<Reply> {
    let (status, length) = (response.status(), response.body().size_hint().exact());
    let coding = accepts(request, "gzip").then_some("gzip");
    if !prepare_headers(method, request, status, length, coding, response.headers_mut()) {
        return response;
    }

    let encoder = Some(GzEncoder::new(Vec::new(), Compression::new(LEVEL)));
    response.map(|inner| Reply::Gzip(Box::new(Gzip { inner, encoder, needs_flush: false, trailers: None })))
}

/// Edits the response's headers, and returns whether to send its body in `coding`, which the client accepts.
pub fn prepare_headers(
    method: &Method,
    request: &HeaderMap,
    status: StatusCode,
    length: Option<u64>,
    coding: Option<&'static str>,
    headers: &mut HeaderMap,
) -> bool {
    if !is_compressible(status, headers) {
        return false;
    }

    // Caches update a stored response from a 206, a 304 or a response to HEAD, so these need the same
    // `Vary` as the 200 (RFC 9110 §15.3.7, §15.4.5).
    if !lists(headers, VARY, "accept-encoding") {
        headers.append(VARY, HeaderValue::from_static("accept-encoding"));
    }
    if status == StatusCode::NOT_MODIFIED {
        // The client's copy is a compressed one if it has the weak tag.
        let is_cached = |tag: &HeaderValue| items(request, IF_NONE_MATCH).any(|cached| tag == cached);
        if let Some(weak) = weakened_tag(headers).filter(is_cached) {
            headers.insert(ETAG, weak);
        }
        return false;
    }

    let has_whole_body =
        method != Method::HEAD && !matches!(status, StatusCode::PARTIAL_CONTENT | StatusCode::NO_CONTENT);
    let Some(coding) = coding else { return false };
    if !has_whole_body || length.is_some_and(|length| length < MIN_BYTES) {
        return false;
    }

    headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    if let Some(weak) = weakened_tag(headers) {
        headers.insert(ETAG, weak);
    }

    true
}

/// The weak form of a strong `ETag`, which promises identical bytes (RFC 9110 §8.8.1).
fn weakened_tag(headers: &HeaderMap) -> Option<HeaderValue> {
    let tag = headers.get(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"))?;
    HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat()).ok()
}

/// Whether a full response for this resource may be compressed.
pub fn is_compressible(status: StatusCode, headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_text = media_type.starts_with("text/")
        || ["json", "xml", "javascript", "/wasm", "/ttf", "/otf"].iter().any(|end| media_type.ends_with(end));
    let hides_type = matches!(status, StatusCode::NOT_MODIFIED | StatusCode::PARTIAL_CONTENT)
        && matches!(media_type.as_str(), "" | "multipart/byteranges");

    (is_text || hides_type)
        && media_type != "text/event-stream"
        && !media_type.starts_with("application/grpc")
        && !headers.contains_key(CONTENT_ENCODING)
        && !lists(headers, CACHE_CONTROL, "no-transform")
}

/// The items of a header that is a list.
pub fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|text| text.split(',')).map(str::trim)
}

fn lists(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    items(headers, name).any(|item| item.eq_ignore_ascii_case(wanted))
}

/// Whether the client accepts this content coding.
pub fn accepts(request: &HeaderMap, coding: &str) -> bool {
    let verdict = |wanted: &str| {
        items(request, ACCEPT_ENCODING).find_map(|item| {
            let (name, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            let weight = weight.split_once('=').and_then(|(_, number)| number.trim().parse::<f32>().ok());
            name.trim().eq_ignore_ascii_case(wanted).then_some(weight.is_some_and(|weight| weight > 0.0))
        })
    };
    verdict(coding).or_else(|| verdict("*")).unwrap_or(false)
}

/// A body that is compressed as it passes.
#[derive(Debug)]
pub struct Gzip {
    inner: Reply,
    /// `None` once the gzip stream is complete.
    encoder: Option<GzEncoder<Vec<u8>>>,
    needs_flush: bool,
    trailers: Option<Frame<Bytes>>,
}

impl Gzip {
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        while let Some(encoder) = &mut self.encoder {
            let mut is_complete = false;
            match Pin::new(&mut self.inner).poll_frame(cx)? {
                Poll::Pending if !self.needs_flush => return Poll::Pending,
                Poll::Pending => {
                    encoder.flush()?;
                    self.needs_flush = false;
                }
                Poll::Ready(Some(frame)) if frame.is_data() => {
                    encoder.write_all(&frame.into_data().unwrap_or_default())?;
                    self.needs_flush = true;
                }
                Poll::Ready(trailers) => {
                    encoder.try_finish()?;
                    (self.trailers, is_complete) = (trailers, true);
                }
            }

            let output = std::mem::take(encoder.get_mut());
            if is_complete {
                self.encoder = None;
            }
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }

        Poll::Ready(self.trailers.take().map(Ok))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_map(fields: &[(HeaderName, &'static str)]) -> HeaderMap {
        fields.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn responses_without_a_whole_body_vary_but_are_not_compressed() {
        let request = header_map(&[(ACCEPT_ENCODING, "gzip")]);
        for (method, status, content_type, varies, is_compressed) in [
            (Method::GET, 200, Some("text/html"), true, true),
            (Method::GET, 200, None, false, false),
            (Method::HEAD, 200, Some("text/html"), true, false),
            (Method::GET, 204, Some("text/html"), true, false),
            (Method::GET, 206, Some("text/html"), true, false),
            (Method::GET, 206, Some("multipart/byteranges; boundary=x"), true, false),
            (Method::GET, 206, Some("video/mp4"), false, false),
            (Method::GET, 304, Some("text/html"), true, false),
            (Method::GET, 304, None, true, false),
        ] {
            let mut headers = header_map(content_type.map(|value| (CONTENT_TYPE, value)).as_slice());
            let status = StatusCode::from_u16(status).unwrap();
            let compresses =
                prepare_headers(&method, &request, status, Some(5000), Some("gzip"), &mut headers);
            assert_eq!(
                (headers.contains_key(VARY), compresses),
                (varies, is_compressed),
                "{method} {status} {content_type:?}"
            );
        }
    }

    #[test]
    fn not_modified_repeats_the_tag_of_the_cached_copy() {
        for cached in ["W/\"1\"", "\"1\""] {
            let (request, mut headers) =
                (header_map(&[(IF_NONE_MATCH, cached)]), header_map(&[(ETAG, "\"1\"")]));
            prepare_headers(&Method::GET, &request, StatusCode::NOT_MODIFIED, None, None, &mut headers);
            assert_eq!(headers[ETAG], cached);
        }
    }

    #[test]
    fn weights_and_wildcards_decide_whether_gzip_is_accepted() {
        for (value, expected) in [
            ("gzip, deflate, br", true),
            ("br;q=1.0, GZIP ; q=0.5", true),
            ("*", true),
            ("*, gzip;q=0", false),
            ("gzip;q=0.000", false),
            ("identity", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(value))]);
            assert_eq!(accepts(&headers, "gzip"), expected, "{value}");
        }
    }
}
