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
pub(super) fn limit(request: Request<Body>) -> Request<Body> {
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
            if may_have_too_many_items(message, 0, &mut 0)
                && let Some(method) = schema::method(&self.method)
            {
                count_items(&method.input(), message, 0, &mut 0)?;
            }
            self.unchecked.advance(GRPC_HEADER_BYTES + length);
        }
        Ok(())
    }
}

/// An upper bound for [`count_items`]: every field counts as an item, and all content as a message.
fn may_have_too_many_items(mut message: &[u8], depth: u32, fields: &mut usize) -> bool {
    while let Some((_, content)) = next_field(&mut message) {
        *fields += 1;
        if *fields > ITEMS_MAX || (depth < DEPTH_MAX && may_have_too_many_items(content, depth + 1, fields)) {
            return true;
        }
    }
    false
}

/// Adds the message's items to `items`. It stops at a malformed field, as the decoder will.
fn count_items(
    descriptor: &MessageDescriptor,
    mut message: &[u8],
    depth: u32,
    items: &mut usize,
) -> Result<(), Status> {
    while let Some((number, content)) = next_field(&mut message) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_proto::v1::LoadChunk;
    use prost::Message;

    fn needs_descriptors(data: Vec<u8>) -> bool {
        let chunk = LoadChunk { data: data.into(), ..LoadChunk::default() };
        may_have_too_many_items(&chunk.encode_to_vec(), 0, &mut 0)
    }

    #[test]
    fn large_message_needs_descriptors_only_if_it_could_be_a_long_list() {
        let empty_item = b"\x0a\x00";
        assert!(!needs_descriptors(b"index.html\0\0\0".repeat(50_000)));
        assert!(!needs_descriptors(empty_item.repeat(19_999)));
        assert!(needs_descriptors(empty_item.repeat(20_000)));
    }
}
