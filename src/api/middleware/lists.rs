//! Limits the lists in a request before anything decodes it.
//!
//! An empty item takes two bytes on the wire and up to a kilobyte in memory, so the limit on a message's size is
//! not enough.

use crate::MESSAGE_BYTES_MAX;
use crate::schema::{self, GRPC_HEADER_BYTES};
use bytes::{Buf, BytesMut};
use futures_util::StreamExt;
use http::Request;
use http_body_util::{BodyStream, StreamBody};
use nodectl_proto::policy::{self, Access, Callers};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;
use tonic::body::Body;

/// The items of all lists and maps in one message. So many decode to at most about 30 MB.
pub(crate) const ITEMS_MAX: usize = 20_000;
/// prost refuses a message that is nested deeper.
const DEPTH_MAX: u32 = 100;

/// Makes the request's body fail before it completes a message with too many items.
pub(crate) fn limit(request: Request<Body>) -> Request<Body> {
    let path = request.uri().path();
    // The lists that nodes send each other grow with the cluster.
    let is_limited = policy::find_path(path)
        .is_some_and(|method| !matches!(method.access, Access::Internal(Callers::Servers | Callers::Nodes)));
    let Some(method) = path.strip_prefix("/nodectl.v1.").filter(|_| is_limited) else { return request };

    let mut checker = Checker { method: method.to_owned(), unchecked: BytesMut::new() };
    request.map(|body| {
        let frames = BodyStream::new(body).map(move |frame| {
            let frame = frame?;
            if let Some(data) = frame.data_ref() {
                checker.check(data)?;
            }
            Ok::<_, Status>(frame)
        });
        Body::new(StreamBody::new(frames))
    })
}

/// Reassembles the messages of one call.
struct Checker {
    method: String,
    unchecked: BytesMut,
}

impl Checker {
    fn check(&mut self, data: &[u8]) -> Result<(), Status> {
        self.unchecked.extend_from_slice(data);
        while let Some((&[_, length @ ..], rest)) = self.unchecked.split_first_chunk::<GRPC_HEADER_BYTES>() {
            let length = u32::from_be_bytes(length) as usize;
            if length > MESSAGE_BYTES_MAX {
                return Err(Status::out_of_range(format!(
                    "the request is too large: it has {length} bytes, and the limit is {MESSAGE_BYTES_MAX}"
                )));
            }
            let Some(message) = rest.get(..length) else { break };

            // The descriptors take over 10 MB for good once they are loaded, and an upload's chunks do not need them.
            if may_have_too_many_items(message, length, 0, &mut 0)
                && let Some(method) = schema::method(&self.method)
            {
                count_items(&method.input(), message, 0, &mut 0)?;
            }
            self.unchecked.advance(GRPC_HEADER_BYTES + length);
        }
        Ok(())
    }
}

/// Whether any schema could decode too many items from the message in the first `length` bytes of `buffer`. Every
/// field counts as an item, and all content as a message.
///
/// A field may run past the end of its message, because prost decodes such a field before it fails.
fn may_have_too_many_items(mut buffer: &[u8], length: usize, depth: u32, fields: &mut usize) -> bool {
    let bytes_after = buffer.len() - length;
    while buffer.len() > bytes_after {
        let Some(content_length) = skip_to_content(&mut buffer) else { break };
        *fields += 1;
        if *fields > ITEMS_MAX
            || (depth < DEPTH_MAX && may_have_too_many_items(buffer, content_length, depth + 1, fields))
        {
            return true;
        }
        buffer.advance(content_length);
    }
    false
}

/// Adds the message's items to `items`. It refuses a malformed field, which could hide items.
fn count_items(
    descriptor: &MessageDescriptor,
    mut message: &[u8],
    depth: u32,
    items: &mut usize,
) -> Result<(), Status> {
    while !message.is_empty() {
        let (number, content) = next_field(&mut message)
            .ok_or_else(|| Status::invalid_argument(format!("{} is malformed", descriptor.name())))?;
        let Some(field) = descriptor.get_field(number) else { continue };
        // Packed numbers count once: they take at most eight times their size.
        *items += usize::from(field.is_list() || field.is_map());
        if *items > ITEMS_MAX {
            return Err(Status::invalid_argument(format!(
                "{}.{} is too long: the lists of a request have at most {ITEMS_MAX} items together",
                descriptor.name(),
                field.name()
            )));
        }

        if let Kind::Message(inner) = field.kind()
            && depth < DEPTH_MAX
        {
            count_items(&inner, content, depth + 1, items)?;
        }
    }
    Ok(())
}

/// Removes the first field, and returns its number and, if it is length-delimited, its content.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(message).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, message, DecodeContext::default()).ok()?;
        return Some((number, &[]));
    }

    let length = usize::try_from(decode_varint(message).ok()?).ok()?;
    let (content, rest) = message.split_at_checked(length)?;
    *message = rest;
    Some((number, content))
}

/// Removes a field, except for any length-delimited content, and returns the length of that content. The start and
/// the end of a group are fields of their own, so that each call reads only a few bytes.
fn skip_to_content(buffer: &mut &[u8]) -> Option<usize> {
    let (number, wire_type) = decode_key(buffer).ok()?;
    match wire_type {
        WireType::LengthDelimited => {
            usize::try_from(decode_varint(buffer).ok()?).ok().filter(|length| *length <= buffer.len())
        }
        WireType::StartGroup | WireType::EndGroup => Some(0),
        _ => skip_field(wire_type, number, buffer, DecodeContext::default()).ok().map(|()| 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_proto::v1::LoadChunk;
    use prost::Message;

    fn needs_descriptors(data: Vec<u8>) -> bool {
        let chunk = LoadChunk { data: data.into(), ..LoadChunk::default() };
        may_have_too_many_items(&chunk.encode_to_vec(), chunk.encoded_len(), 0, &mut 0)
    }

    fn check_plan(message: &[u8]) -> Result<(), String> {
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let mut checker = Checker { method: "Apps/Plan".to_owned(), unchecked: BytesMut::new() };
        checker.check(&[&[0], &length[..], message].concat()).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn list_that_runs_past_the_end_of_its_parent_is_refused() {
        // Field 65 is `batch`. The outer one claims one byte, and the inner one 90,000.
        let items = b"\x8a\x04\x00".repeat(30_000);
        let overrun = [b"\x8a\x04\x01\x8a\x04\x90\xbf\x05", &items[..]].concat();
        assert_eq!(check_plan(&overrun), Err("DeployRequest is malformed".to_owned()));
        assert_eq!(check_plan(&items[..60_000]), Ok(()));
    }

    #[test]
    fn large_message_needs_descriptors_only_if_it_could_be_a_long_list() {
        let empty_item = b"\x0a\x00";
        assert!(!needs_descriptors(b"index.html\0\0\0".repeat(50_000)));
        assert!(!needs_descriptors(empty_item.repeat(19_999)));
        assert!(needs_descriptors(empty_item.repeat(20_000)));
    }
}
