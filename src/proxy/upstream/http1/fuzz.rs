//! Runs the response parser and the body decoder over bytes in memory, for the fuzz target.

use super::decoder::Decoder;
use super::response::HeadParser;
use bytes::BytesMut;
use http::{Method, Response};

/// Reads `wire` in pieces of `read_bytes`, after which the app closes. `None` if the response is invalid or
/// incomplete.
pub fn parse_response(method: &Method, wire: &[u8], read_bytes: usize) -> Option<Response<Vec<u8>>> {
    let (mut reads, mut input, mut parser) =
        (wire.chunks(read_bytes), BytesMut::new(), HeadParser::default());
    let mut head = loop {
        input.extend_from_slice(reads.next()?);
        if let Some(head) = parser.parse(&mut input, method).ok()? {
            break head;
        }
    };

    let mut body = Vec::new();
    loop {
        while let Some(frame) = head.decoder.decode(&mut input).ok()? {
            body.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        if head.decoder == Decoder::Done {
            return Some(Response::from_parts(head.parts, body));
        }

        match reads.next() {
            Some(read) => input.extend_from_slice(read),
            None => head.decoder.end_of_input().ok()?,
        }
    }
}
