//! Writes a request as HTTP/1.1 (RFC 9112). Its framing always comes from the body that is actually sent,
//! never from a header, so that no client can make the app see the request end elsewhere.

use crate::http::body::{Cut, Outgoing};
use crate::http::spelling;
use crate::upstream::exchange::UpstreamRequest;
use bytes::Buf;
use futures_util::future::poll_immediate;
use http::header::{self, CONTENT_LENGTH, TRAILER, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Body;
use http_body_util::BodyExt;
use std::io::Write;
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// Fields that frame, route, authenticate or describe a message cannot follow its body (RFC 9110 §6.5.1).
static FORBIDDEN_TRAILERS: [HeaderName; 12] = [
    header::AUTHORIZATION,
    header::CACHE_CONTROL,
    header::CONTENT_ENCODING,
    CONTENT_LENGTH,
    header::CONTENT_RANGE,
    header::CONTENT_TYPE,
    header::HOST,
    header::MAX_FORWARDS,
    header::SET_COOKIE,
    header::TE,
    TRAILER,
    TRANSFER_ENCODING,
];

/// The reason that a request body was not sent to its end.
#[derive(Debug)]
pub enum UploadError {
    Body(Cut),
    /// The app closed the connection, perhaps after a response. Holds the rest of the body.
    Refused(Outgoing),
}

/// Appends the request line and the header section to `output`.
pub fn encode_head(request: &UpstreamRequest, output: &mut Vec<u8>) {
    let target = request.uri.path_and_query().map_or("/", |target| target.as_str());
    output.extend_from_slice(request.method.as_str().as_bytes());
    output.push(b' ');
    output.extend_from_slice(target.as_bytes());
    output.extend_from_slice(b" HTTP/1.1\r\n");

    let mut has_length = false;
    for (name, value) in &request.headers {
        if name == CONTENT_LENGTH {
            has_length = true;
        } else if name != TRANSFER_ENCODING {
            encode_field(name, value, request.upgrade, output);
        }
    }
    if let Some((peer, host)) = request.forwarded_for.as_ref().zip(request.headers.get(header::HOST)) {
        peer.encode_direct_headers(host, output);
    }

    if request.settings.forbids_reuse && !request.upgrade {
        output.extend_from_slice(b"connection: close\r\n");
    }
    match request.upload.as_ref().map(|upload| upload.length()) {
        // Writing to a vector cannot fail.
        Some(Some(length)) => drop(write!(output, "content-length: {length}\r\n")),
        Some(None) => output.extend_from_slice(b"transfer-encoding: chunked\r\n"),
        None if has_length => output.extend_from_slice(b"content-length: 0\r\n"),
        None => {}
    }
    output.extend_from_slice(b"\r\n");
}

fn encode_field(name: &HeaderName, value: &HeaderValue, is_handshake: bool, output: &mut Vec<u8>) {
    let start = output.len();
    output.extend_from_slice(name.as_str().as_bytes());
    if is_handshake {
        spelling::capitalize(&mut output[start..]);
    }
    output.extend_from_slice(b": ");
    output.extend_from_slice(value.as_bytes());
    output.extend_from_slice(b"\r\n");
}

/// Writes `head` and then the request's body from its start. A part of the body that has already arrived
/// shares a packet with the head.
pub fn write_with_body<W: AsyncWrite + Unpin>(
    mut writer: W,
    head: Vec<u8>,
    request: &UpstreamRequest,
) -> impl Future<Output = Result<(), UploadError>> + use<W> {
    let mut body = request.body();
    let mut encoder = match body.size_hint().exact() {
        Some(length) => Encoder::Length(length),
        None => Encoder::Chunked { trailers: declared_trailers(&request.headers), is_done: false },
    };

    async move {
        let mut before = head;
        loop {
            let frame = match (encoder.is_done(), before.is_empty()) {
                (true, true) => return Ok(()),
                (true, false) => None,
                (false, true) => Some(body.frame().await),
                (false, false) => poll_immediate(body.frame()).await,
            };

            let (mut data, mut after) = (bytes::Bytes::new(), "");
            if let Some(frame) = frame {
                let ended = match frame.transpose().map_err(UploadError::Body)?.map(|frame| frame.into_data())
                {
                    Some(Ok(chunk)) => {
                        data = chunk;
                        encoder.data(data.len(), body.is_end_stream(), &mut before)
                    }
                    Some(Err(frame)) => encoder.end(frame.trailers_ref(), &mut before),
                    None => encoder.end(None, &mut before),
                };
                after = ended.map_err(UploadError::Body)?;
            }

            let mut pieces = Buf::chain(before.as_slice(), data).chain(after.as_bytes());
            if writer.write_all_buf(&mut pieces).await.is_err() || writer.flush().await.is_err() {
                return Err(UploadError::Refused(body));
            }
            before.clear();
        }
    }
}

/// Reads a body to its end or its first error.
pub async fn discard(body: &mut Outgoing) {
    while let Some(Ok(_)) = body.frame().await {}
}

fn declared_trailers(headers: &HeaderMap) -> Vec<HeaderName> {
    let lists = headers.get_all(TRAILER).into_iter().filter_map(|value| value.to_str().ok());
    let names = lists.flat_map(|list| list.split(',')).filter_map(|name| name.trim().parse().ok());
    names.filter(|name| !FORBIDDEN_TRAILERS.contains(name)).collect()
}

/// The framing of a request body. Its methods append the bytes that precede a frame's data to `before`, and
/// return those that follow it.
enum Encoder {
    /// The number of bytes still to come.
    Length(u64),
    Chunked {
        trailers: Vec<HeaderName>,
        is_done: bool,
    },
}

impl Encoder {
    fn is_done(&self) -> bool {
        matches!(self, Self::Length(0) | Self::Chunked { is_done: true, .. })
    }

    fn data(&mut self, length: usize, is_last: bool, before: &mut Vec<u8>) -> Result<&'static str, Cut> {
        match self {
            Self::Length(left) => {
                *left = left.checked_sub(length as u64).ok_or(Cut::WrongLength)?;
                Ok("")
            }
            // An empty chunk would end the body.
            Self::Chunked { .. } if length == 0 => Ok(""),
            Self::Chunked { is_done, .. } => {
                write!(before, "{length:X}\r\n")?;
                *is_done = is_last;
                Ok(if is_last { "\r\n0\r\n\r\n" } else { "\r\n" })
            }
        }
    }

    fn end(&mut self, fields: Option<&HeaderMap>, before: &mut Vec<u8>) -> Result<&'static str, Cut> {
        let Self::Chunked { trailers, is_done } = self else { return Err(Cut::WrongLength) };
        before.extend_from_slice(b"0\r\n");
        for (name, value) in fields.into_iter().flatten().filter(|(name, _)| trailers.contains(name)) {
            encode_field(name, value, false, before);
        }

        *is_done = true;
        Ok("\r\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(upgrade: bool, fields: &[(&'static str, &'static str)]) -> String {
        let field = |&(name, value): &_| (HeaderName::from_static(name), HeaderValue::from_static(value));
        let headers = fields.iter().map(field).collect();
        let request =
            UpstreamRequest { uri: "/a?b".parse().unwrap(), headers, upgrade, ..Default::default() };

        let mut output = Vec::new();
        encode_head(&request, &mut output);
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn head_without_a_body_announces_none() {
        let fields = [("host", "a"), ("content-length", "5"), ("transfer-encoding", "chunked"), ("x", "")];
        assert_eq!(head(false, &fields), "GET /a?b HTTP/1.1\r\nhost: a\r\nx: \r\ncontent-length: 0\r\n\r\n");
        assert_eq!(head(false, &[("x", "1"), ("x", "2")]), "GET /a?b HTTP/1.1\r\nx: 1\r\nx: 2\r\n\r\n");
    }

    #[test]
    fn handshake_has_the_usual_spelling() {
        assert_eq!(
            head(true, &[("x-real-ip", "a"), ("sec-websocket-key", "k")]),
            "GET /a?b HTTP/1.1\r\nX-Real-Ip: a\r\nSec-WebSocket-Key: k\r\n\r\n"
        );
    }

    #[test]
    fn body_must_have_its_announced_length() {
        let mut before = Vec::new();
        assert!(Encoder::Length(3).data(4, true, &mut before).is_err());
        assert!(Encoder::Length(3).end(None, &mut before).is_err());

        let mut encoder = Encoder::Length(3);
        assert_eq!(encoder.data(3, false, &mut before).unwrap(), "");
        assert!(encoder.is_done() && before.is_empty());
    }

    #[test]
    fn chunked_body_ends_with_its_declared_trailers_only() {
        let declared = HeaderMap::from_iter([(TRAILER, HeaderValue::from_static("X-Sum, Host"))]);
        let mut encoder = Encoder::Chunked { trailers: declared_trailers(&declared), is_done: false };
        let mut before = Vec::new();
        assert_eq!(encoder.data(0, false, &mut before).unwrap(), "");
        assert_eq!(encoder.data(26, false, &mut before).unwrap(), "\r\n");

        let fields =
            ["x-sum", "host", "x-other"].map(|name| (HeaderName::from_static(name), HeaderValue::from(1)));
        assert_eq!(encoder.end(Some(&HeaderMap::from_iter(fields)), &mut before).unwrap(), "\r\n");
        assert_eq!(before, b"1A\r\n0\r\nx-sum: 1\r\n");
        assert!(encoder.is_done());
    }
}
