//! Streaming gzip compression of responses. Output is flushed whenever the app pauses, so nothing is held back.

use crate::http::body::{Cut, Reply};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::{Body, Frame};
use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A smaller body fits one packet either way.
const MIN_BYTES: u64 = 1024;
/// Compression runs on the worker's thread, so speed matters more than the last few percent.
const LEVEL: u32 = 3;

/// Compresses the response if it is text and the client accepts gzip.
pub fn apply(request: &HeaderMap, mut response: Response<Reply>) -> Response<Reply> {
    if !is_compressible(&response) {
        return response;
    }
    if !lists(response.headers(), VARY, "accept-encoding") {
        response.headers_mut().append(VARY, HeaderValue::from_static("accept-encoding"));
    }
    if !accepts_gzip(request) || response.body().size_hint().exact().is_some_and(|length| length < MIN_BYTES)
    {
        return response;
    }

    let headers = response.headers_mut();
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);

    // A strong tag promises identical bytes (RFC 9110 §8.8.1).
    if let Some(tag) = headers.get_mut(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"))
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        *tag = weak;
    }

    let encoder = Some(GzEncoder::new(Vec::new(), Compression::new(LEVEL)));
    response.map(|inner| Reply::Gzip(Box::new(Gzip { inner, encoder, needs_flush: false, trailers: None })))
}

fn is_compressible(response: &Response<Reply>) -> bool {
    let headers = response.headers();
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_text = media_type.starts_with("text/")
        || ["json", "xml", "javascript", "/wasm", "/ttf", "/otf"].iter().any(|end| media_type.ends_with(end));

    is_text
        && media_type != "text/event-stream"
        && !media_type.starts_with("application/grpc")
        && response.status() != StatusCode::PARTIAL_CONTENT
        && !headers.contains_key(CONTENT_ENCODING)
        && !lists(headers, CACHE_CONTROL, "no-transform")
}

fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|text| text.split(',')).map(str::trim)
}

fn lists(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    items(headers, name).any(|item| item.eq_ignore_ascii_case(wanted))
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let accepts = |wanted: &str| {
        items(request, ACCEPT_ENCODING).find_map(|item| {
            let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            let weight = weight.split_once('=').and_then(|(_, number)| number.trim().parse::<f32>().ok());
            coding.trim().eq_ignore_ascii_case(wanted).then_some(weight.is_some_and(|weight| weight > 0.0))
        })
    };
    accepts("gzip").or_else(|| accepts("*")).unwrap_or(false)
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
            assert_eq!(accepts_gzip(&headers), expected, "{value}");
        }
    }
}
