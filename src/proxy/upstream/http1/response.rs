//! Parses the head of an app's response with httparse, and decides how its body is framed (RFC 9112 §6.3).
//! Pure.

use super::Error;
use super::decoder::Decoder;
use crate::http::connection::{MAX_HEADER_FIELDS, USUAL_HEADER_FIELDS};
use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, InvalidHeaderValue, TRANSFER_ENCODING};
use http::response::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use httparse::{Header, ParserConfig, Status};
use std::mem::MaybeUninit;

/// Far more than browsers accept, and less than a hop carries.
const MAX_HEAD_BYTES: usize = 408 * 1024;
/// For all informational responses (RFC 9110 §15.2) to one request; endless ones would starve the worker.
const MAX_INFORMATIONAL_BYTES: usize = 1 << 20;
/// Line ends before a status line, which some apps leave behind after a body.
const MAX_LEADING_BYTES: usize = 16;

/// The head of a final response.
#[derive(Debug)]
pub struct Head {
    pub parts: Parts,
    pub decoder: Decoder,
    pub is_kept_alive: bool,
}

/// Finds the final response to one request.
#[derive(Debug, Default)]
pub struct HeadParser {
    /// The length of the incomplete head that was seen last, so that a trickle is not parsed over and over.
    partial_bytes: usize,
    informational_bytes: usize,
}

impl HeadParser {
    /// Removes the head from `input`, with any informational responses before it. `None` asks for more input.
    ///
    /// # Errors
    /// The head is invalid or too large.
    pub fn parse(&mut self, input: &mut BytesMut, method: &Method) -> Result<Option<Head>, Error> {
        loop {
            let may_be_whole =
                self.partial_bytes == 0 || has_empty_line(&input[self.partial_bytes.saturating_sub(2)..]);
            let parsed = if may_be_whole { parse_head(input, method)? } else { None };
            if parsed.as_ref().map_or(input.len(), |(length, _)| *length) > MAX_HEAD_BYTES {
                return Err(Error::Invalid("its head is too large"));
            }
            let Some((length, head)) = parsed else {
                self.partial_bytes = input.len();
                return Ok(None);
            };

            input.advance(length);
            let status = head.parts.status;
            if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
                return Ok(Some(head));
            }

            self.partial_bytes = 0;
            self.informational_bytes += length;
            if self.informational_bytes > MAX_INFORMATIONAL_BYTES {
                return Err(Error::Invalid("the app sent too many informational responses"));
            }
        }
    }
}

fn has_empty_line(bytes: &[u8]) -> bool {
    memchr::memchr_iter(b'\n', bytes).any(|at| matches!(bytes[at + 1..], [b'\n', ..] | [b'\r', b'\n', ..]))
}

/// Returns the head at the start of `input` and its length, if it is complete.
fn parse_head(input: &[u8], method: &Method) -> Result<Option<(usize, Head)>, Error> {
    // httparse skips any number of empty lines, each of which would make it start over.
    if input.iter().take_while(|byte| byte.is_ascii_whitespace()).count() > MAX_LEADING_BYTES {
        return Err(Error::Invalid("empty lines in place of a status line"));
    }

    let mut usual = [MaybeUninit::uninit(); USUAL_HEADER_FIELDS];
    let mut many;
    let mut response = httparse::Response::new(&mut []);
    // A proxy must repair both forms in a response, or refuse it (RFC 9112 §5.1 and §5.2).
    let mut config = ParserConfig::default();
    config
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true);
    let mut parsed = config.parse_response_with_uninit_headers(&mut response, input, &mut usual);
    if parsed == Err(httparse::Error::TooManyHeaders) {
        many = vec![MaybeUninit::uninit(); MAX_HEADER_FIELDS];
        parsed = config.parse_response_with_uninit_headers(&mut response, input, &mut many);
    }

    let length = match parsed {
        Ok(Status::Complete(length)) => length,
        Ok(Status::Partial) => return Ok(None),
        Err(httparse::Error::Version) => return Err(Error::NotHttp1),
        Err(httparse::Error::TooManyHeaders) => return Err(Error::Invalid("it has too many header fields")),
        Err(httparse::Error::Status) => return Err(Error::Invalid("malformed status line")),
        Err(_) => return Err(Error::Invalid("malformed header field")),
    };

    let mut parts = Response::new(()).into_parts().0;
    parts.status = StatusCode::from_u16(response.code.unwrap_or_default())
        .map_err(|_| Error::Invalid("malformed status line"))?;
    let mut framing = Framing { is_http_1_0: response.version == Some(0), ..Framing::default() };
    parts.headers = header_map(&input[..length], response.headers, &mut framing)?;

    let decoder = framing.decoder(&mut parts, method)?;
    let is_kept_alive = framing.is_kept_alive()
        && decoder != Decoder::UntilClose
        && parts.status != StatusCode::SWITCHING_PROTOCOLS;
    Ok(Some((length, Head { parts, decoder, is_kept_alive })))
}

/// Collects the `fields` of `head`, except for those that only concern `framing`.
fn header_map(head: &[u8], fields: &[Header<'_>], framing: &mut Framing) -> Result<HeaderMap, Error> {
    // A copy, because HTTP/2's header table keeps values for long, and they would hold the read buffer.
    let shared = Bytes::copy_from_slice(head);
    // One more for the request id.
    let mut headers = HeaderMap::with_capacity(fields.len() + 1);

    for field in fields {
        let malformed = || Error::Invalid("malformed header field");
        let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| malformed())?;
        if framing.note(&name, field.value) {
            let start = field.value.as_ptr().addr() - head.as_ptr().addr();
            let value = HeaderValue::from_maybe_shared(shared.slice(start..start + field.value.len()));
            headers.append(name, value.or_else(|_| unfold(field.value)).map_err(|_| malformed())?);
        }
    }

    Ok(headers)
}

/// Joins the lines of a folded value with spaces.
fn unfold(value: &[u8]) -> Result<HeaderValue, InvalidHeaderValue> {
    let lines = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    HeaderValue::from_bytes(&Vec::from_iter(lines).join(&b' '))
}

/// The fields of a head that decide where its body and its connection end.
#[derive(Debug, Default)]
struct Framing {
    is_http_1_0: bool,
    says_close: bool,
    says_keep_alive: bool,
    /// Whether the last transfer coding is `chunked`, if there is any.
    is_chunked: Option<bool>,
    /// The proxy offers apps no other coding, and a client would take the encoded bytes for the content.
    has_unsupported_coding: bool,
    length: Option<u64>,
    has_repeated_length: bool,
    has_invalid_length: bool,
}

impl Framing {
    /// Notes one field, and returns whether later steps need it.
    fn note(&mut self, name: &HeaderName, value: &[u8]) -> bool {
        let items = value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        if name == CONTENT_LENGTH {
            for length in items.map(parse_length) {
                self.has_repeated_length |= self.length.is_some();
                self.has_invalid_length |=
                    length.is_none() || self.length.is_some_and(|first| Some(first) != length);
                self.length = length;
            }
        } else if name == TRANSFER_ENCODING {
            for coding in items {
                let is_chunked = coding.eq_ignore_ascii_case(b"chunked");
                let is_identity = coding.eq_ignore_ascii_case(b"identity") && self.is_chunked != Some(true);
                self.has_unsupported_coding |= !is_chunked && !is_identity;
                self.is_chunked = Some(is_chunked);
            }
            return false;
        } else if name == CONNECTION {
            let mut names_fields = false;
            for option in items {
                match option {
                    _ if option.eq_ignore_ascii_case(b"keep-alive") => self.says_keep_alive = true,
                    _ if option.eq_ignore_ascii_case(b"close") => self.says_close = true,
                    _ => names_fields = true,
                }
            }
            return names_fields;
        }

        true
    }

    /// Returns the decoder for the body, and leaves `parts` with no other length than the body's.
    fn decoder(&self, parts: &mut Parts, method: &Method) -> Result<Decoder, Error> {
        if self.is_chunked.is_some() && (self.length.is_some() || self.has_invalid_length) {
            parts.headers.remove(CONTENT_LENGTH);
        } else if let Some(length) = self.length.filter(|_| self.has_repeated_length) {
            parts.headers.insert(CONTENT_LENGTH, length.into());
        }
        if matches!(parts.status.as_u16(), 100..=199 | 204 | 304) || method == Method::HEAD {
            return Ok(Decoder::Done);
        }

        match (self.is_chunked, self.length) {
            (Some(_), _) if self.is_http_1_0 => Err(Error::Invalid("Transfer-Encoding in HTTP/1.0")),
            _ if self.has_unsupported_coding => Err(Error::Invalid(
                "its Transfer-Encoding is not just chunked (declare compression with Content-Encoding)",
            )),
            (Some(true), _) => Ok(Decoder::ChunkSize),
            (None, _) if self.has_invalid_length => Err(Error::Invalid("invalid Content-Length")),
            (None, Some(0)) => Ok(Decoder::Done),
            (None, Some(length)) => Ok(Decoder::Length(length)),
            (Some(false), _) | (None, None) => Ok(Decoder::UntilClose),
        }
    }

    fn is_kept_alive(&self) -> bool {
        let is_ambiguous = self.is_chunked.is_some() && self.length.is_some();
        !self.says_close && !is_ambiguous && (self.says_keep_alive || !self.is_http_1_0)
    }
}

fn parse_length(digits: &[u8]) -> Option<u64> {
    let append =
        |sum: u64, byte: &u8| sum.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into());
    let length = digits.iter().try_fold(0, append)?;
    (!digits.is_empty() && length <= i64::MAX as u64).then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` at once and byte by byte, which must agree.
    fn parse(method: Method, text: &str) -> Option<Head> {
        let whole = HeadParser::default().parse(&mut BytesMut::from(text), &method).ok().flatten();

        let (mut parser, mut input) = (HeadParser::default(), BytesMut::new());
        let trickled = text.bytes().find_map(|byte| {
            input.extend_from_slice(&[byte]);
            parser.parse(&mut input, &method).transpose()
        });
        assert_eq!(format!("{whole:?}"), format!("{:?}", trickled.and_then(Result::ok)), "{text}");
        whole
    }

    #[test]
    fn framing_and_keep_alive_follow_rfc_9112() {
        use Decoder::*;
        for (head, expected) in [
            ("1.1 200 OK\r\nContent-Length: 5", Some((Length(5), true))),
            ("1.1 200\ncontent-length: 0", Some((Done, true))),
            ("1.1 200 OK\r\nContent-Length: 5, 5\r\nContent-Length: 5", Some((Length(5), true))),
            ("1.1 200 OK\r\nContent-Length: 5\r\nConnection: x, Close", Some((Length(5), false))),
            ("1.0 200 OK\r\nContent-Length: 5", Some((Length(5), false))),
            ("1.0 200 OK\r\nContent-Length: 5\r\nConnection: Keep-Alive", Some((Length(5), true))),
            ("1.1 200 OK\r\nEmpty:", Some((UntilClose, false))),
            ("1.1 200 OK\r\nTransfer-Encoding: Chunked", Some((ChunkSize, true))),
            ("1.1 200 OK\r\nTransfer-Encoding :\r\n chunked", Some((ChunkSize, true))),
            ("1.1 200 OK\r\nTransfer-Encoding: identity", Some((UntilClose, false))),
            ("1.1 200 OK\r\nTransfer-Encoding: gzip, chunked", None),
            ("1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: gzip", None),
            ("1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 5", Some((ChunkSize, false))),
            ("1.1 204 No Content\r\nContent-Length: 5", Some((Done, true))),
            ("1.1 304 Not Modified\r\nTransfer-Encoding: chunked", Some((Done, true))),
            ("1.1 101 Switching Protocols", Some((Done, false))),
            ("1.1 100 Continue\r\n\r\nHTTP/1.1 103 \r\n\r\nHTTP/1.1 204 ", Some((Done, true))),
            ("1.0 200 OK\r\nTransfer-Encoding: chunked", None),
            ("1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6", None),
            ("1.1 200 OK\r\nContent-Length: x, 5", None),
            ("1.1 200 OK\r\nContent-Length: +5", None),
            ("1.1 200 OK\r\nContent-Length:", None),
            ("1.1 200 OK\r\nContent-Length: 18446744073709551615", None),
            ("1.1 200 OK\r\nA b: c", None),
            ("1.1 099 No", None),
            ("2 200 OK", None),
        ] {
            let parsed = parse(Method::GET, &format!("HTTP/{head}\r\n\r\n"));
            assert_eq!(parsed.map(|head| (head.decoder, head.is_kept_alive)), expected, "{head}");
        }
    }

    #[test]
    fn forwarded_length_is_the_length_of_the_body() {
        for (method, fields, expected) in [
            (Method::HEAD, "Content-Length: 5", &["5"][..]),
            (Method::GET, "Content-Length: 5, 5\r\nContent-Length: 5", &["5"]),
            (Method::GET, "Content-Length: 5\r\nTransfer-Encoding: chunked", &[]),
        ] {
            let head = parse(method, &format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n")).unwrap();
            assert_eq!(Vec::from_iter(head.parts.headers.get_all(CONTENT_LENGTH)), expected, "{fields}");
        }
    }

    #[test]
    fn space_before_a_colon_and_folded_lines_are_repaired() {
        let head = parse(Method::GET, "HTTP/1.1 200 OK\r\nA \t: b\r\nC: d; \r\n\t e\r\n f\r\n\r\n").unwrap();
        assert_eq!(head.parts.headers["a"], "b");
        assert_eq!(head.parts.headers["c"], "d; e f");
    }

    #[test]
    fn heads_are_limited_in_fields_and_bytes() {
        let with = |fields: String| parse(Method::GET, &format!("HTTP/1.1 200 OK\r\n{fields}\r\n"));
        assert_eq!(
            with("a: b\r\n".repeat(MAX_HEADER_FIELDS)).unwrap().parts.headers.len(),
            MAX_HEADER_FIELDS
        );
        assert!(with("a: b\r\n".repeat(MAX_HEADER_FIELDS + 1)).is_none());
        assert!(with(format!("a: {}\r\n", "b".repeat(MAX_HEAD_BYTES))).is_none());

        assert!(parse(Method::GET, "\r\nHTTP/1.1 200 OK\r\n\r\n").is_some());
        assert!(parse(Method::GET, &format!("{}HTTP/1.1 200 OK\r\n\r\n", "\n".repeat(100))).is_none());
    }
}
