//! Takes the frames of a response body from the bytes that have arrived (RFC 9112 §6.3 and §7.1). Pure.

use super::Error;
use crate::http::connection::MAX_HEADER_FIELDS;
use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use httparse::Status;

/// For a chunk's size line with its extensions, and for the trailer section.
const MAX_METADATA_BYTES: usize = 16 * 1024;

/// The part of the body that comes next. Numbers are bytes left, and never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoder {
    Length(u64),
    UntilClose,
    ChunkSize,
    ChunkData(u64),
    ChunkEnd,
    Trailers,
    Done,
}

impl Decoder {
    /// Removes the next frame from `input`. `None` asks for more input, unless the decoder is now done.
    ///
    /// # Errors
    /// The chunked framing is invalid.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Frame<Bytes>>, Error> {
        while !input.is_empty() {
            match *self {
                Self::Done => break,
                Self::UntilClose => return Ok(Some(Frame::data(input.split().freeze()))),
                Self::Length(left) => return Ok(Some(self.data(input, left, Self::Length, Self::Done))),
                Self::ChunkData(left) => {
                    return Ok(Some(self.data(input, left, Self::ChunkData, Self::ChunkEnd)));
                }
                Self::ChunkEnd => match input[..] {
                    [b'\r'] => break,
                    [b'\r', b'\n', ..] => {
                        input.advance(2);
                        *self = Self::ChunkSize;
                    }
                    _ => return Err(Error::Invalid("a chunk does not end in CRLF")),
                },
                Self::ChunkSize => {
                    let Some(size) = take(input, parse_chunk_size)? else { break };
                    *self = if size == 0 { Self::Trailers } else { Self::ChunkData(size) };
                }
                Self::Trailers => {
                    let Some(trailers) = take(input, parse_trailers)? else { break };
                    *self = Self::Done;
                    return Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)));
                }
            }
        }

        Ok(None)
    }

    /// Notes that the app has closed the connection.
    ///
    /// # Errors
    /// The body is truncated.
    pub fn end_of_input(&mut self) -> Result<(), Error> {
        if *self != Self::UntilClose {
            return Err(Error::Closed);
        }
        *self = Self::Done;
        Ok(())
    }

    /// The length of the rest of the body, if it is known.
    pub fn bytes_left(self) -> Option<u64> {
        match self {
            Self::Length(left) => Some(left),
            Self::Done => Some(0),
            _ => None,
        }
    }

    fn data(&mut self, input: &mut BytesMut, left: u64, more: fn(u64) -> Self, after: Self) -> Frame<Bytes> {
        let taken = left.min(input.len() as u64);
        *self = if taken == left { after } else { more(left - taken) };
        Frame::data(input.split_to(taken as usize).freeze())
    }
}

/// A value with the number of bytes that it took.
type Parsed<T> = Result<Status<(usize, T)>, Error>;

/// Removes what `parse` accepts from the start of `input`, if it is complete.
fn take<T>(input: &mut BytesMut, parse: fn(&[u8]) -> Parsed<T>) -> Result<Option<T>, Error> {
    match parse(&input[..input.len().min(MAX_METADATA_BYTES)])? {
        Status::Complete((length, value)) => {
            input.advance(length);
            Ok(Some(value))
        }
        Status::Partial if input.len() < MAX_METADATA_BYTES => Ok(None),
        Status::Partial => Err(Error::Invalid("a chunk extension or the trailer section is too large")),
    }
}

fn parse_chunk_size(input: &[u8]) -> Parsed<u64> {
    // httparse takes a missing size for zero, which would pass a truncated body off as complete.
    let has_digit = input.first().is_some_and(u8::is_ascii_hexdigit);
    httparse::parse_chunk_size(input).ok().filter(|_| has_digit).ok_or(Error::Invalid("malformed chunk size"))
}

fn parse_trailers(input: &[u8]) -> Parsed<HeaderMap> {
    let malformed = || Error::Invalid("malformed trailer field");
    let lines = memchr::memchr_iter(b'\n', input).count();
    let mut fields = vec![httparse::EMPTY_HEADER; lines.saturating_sub(1).min(MAX_HEADER_FIELDS) + 1];
    let Status::Complete((length, fields)) =
        httparse::parse_headers(input, &mut fields).map_err(|_| malformed())?
    else {
        return Ok(Status::Partial);
    };

    let field = |field: &httparse::Header<'_>| {
        Some((
            HeaderName::from_bytes(field.name.as_bytes()).ok()?,
            HeaderValue::from_bytes(field.value).ok()?,
        ))
    };
    let trailers = fields.iter().map(field).collect::<Option<HeaderMap>>().ok_or_else(malformed)?;
    Ok(Status::Complete((length, trailers)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Feeds `wire` in reads of `step` bytes. Returns the data, the trailers and the bytes after the body.
    fn decode(
        mut decoder: Decoder,
        wire: &[u8],
        step: usize,
    ) -> Result<(Vec<u8>, HeaderMap, Vec<u8>), Error> {
        let (mut input, mut data, mut trailers) = (BytesMut::new(), Vec::new(), HeaderMap::new());
        for read in wire.chunks(step) {
            input.extend_from_slice(read);
            while let Some(frame) = decoder.decode(&mut input)? {
                match frame.into_data() {
                    Ok(bytes) => data.extend_from_slice(&bytes),
                    Err(frame) => trailers = frame.into_trailers().unwrap(),
                }
            }
        }

        if decoder != Decoder::Done {
            decoder.end_of_input()?;
        }
        Ok((data, trailers, input.to_vec()))
    }

    #[test]
    fn body_ends_where_its_framing_says() {
        for (decoder, wire, data, rest) in [
            (Decoder::Length(2), "abc", "ab", "c"),
            (Decoder::UntilClose, "abc", "abc", ""),
            (Decoder::ChunkSize, "01 ;a=b\r\nx\r\na\r\n0123456789\r\n0\r\n\r\nHTTP", "x0123456789", "HTTP"),
        ] {
            for step in [1, 3, 100] {
                let decoded = decode(decoder, wire.as_bytes(), step).unwrap();
                assert_eq!(decoded, (data.into(), HeaderMap::new(), rest.into()), "{wire:?}");
            }
        }
    }

    #[test]
    fn truncated_or_malformed_body_is_an_error() {
        assert!(decode(Decoder::Length(4), b"abc", 1).is_err());
        let long = "a".repeat(MAX_METADATA_BYTES);
        for wire in [
            "1\r\nx\r\n",
            "1\r\nx\r\n0\r\n",
            "1\r\nx\r\n\r\n\r\n",
            "1\r\nxy\r\n0\r\n\r\n",
            "1\nx\r\n0\r\n\r\n",
            "-1\r\nx\r\n0\r\n\r\n",
            "10000000000000000\r\n\r\n",
            "0\r\nno colon\r\n\r\n",
            &format!("0;{long}\r\n\r\n"),
            &format!("0\r\na: {long}\r\n\r\n"),
        ] {
            for step in [wire.len().div_ceil(20), wire.len()] {
                assert!(decode(Decoder::ChunkSize, wire.as_bytes(), step).is_err(), "{wire:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn chunked_body_survives_any_split(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..40), 0..5),
            trailers in 0..3usize,
            step in 1..50usize,
        ) {
            let mut wire = Vec::new();
            for chunk in &chunks {
                wire.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
            }
            wire.extend(format!("0\r\n{}\r\n", "Sum: 1\r\n".repeat(trailers)).bytes());

            let (data, fields, rest) = decode(Decoder::ChunkSize, &wire, step).unwrap();
            prop_assert_eq!((data, fields.len(), rest), (chunks.concat(), trailers, Vec::new()));
        }
    }
}
