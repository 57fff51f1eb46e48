//! The inside of a container's network namespace.

pub(crate) mod docker_resolver;
pub mod incoming;
pub(super) mod inside;
pub(super) mod ipv6;
pub(super) mod ipv6_only;
pub(crate) mod loopback;
pub(super) mod on_link;
