//! The proto descriptors, for code that handles messages of any type.

use prost_reflect::{DescriptorPool, MethodDescriptor};
use std::sync::LazyLock;

/// A compression flag and the message's length.
pub(crate) const GRPC_HEADER_BYTES: usize = 5;

pub(crate) static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(nodectl_proto::DESCRIPTORS).expect("the build has checked the descriptors")
});

/// The descriptor of a method such as `Apps/List`.
pub(crate) fn method(name: &str) -> Option<MethodDescriptor> {
    let (service, method) = name.split_once('/')?;
    let service = POOL.get_service_by_name(&format!("nodectl.v1.{service}"))?;
    service.methods().find(|known| known.name() == method)
}

/// The messages in one frame of a handler's response. tonic never splits a message between frames, and
/// this server compresses none; `None` if either has happened.
pub(crate) fn messages_in(mut frame: &[u8]) -> Option<Vec<&[u8]>> {
    let mut messages = Vec::new();
    while !frame.is_empty() {
        let (&[0, length @ ..], rest) = frame.split_first_chunk::<GRPC_HEADER_BYTES>()? else { return None };
        let (message, rest) = rest.split_at_checked(u32::from_be_bytes(length) as usize)?;
        messages.push(message);
        frame = rest;
    }

    Some(messages)
}
