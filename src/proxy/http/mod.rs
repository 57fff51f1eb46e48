//! HTTP towards clients: connections, framing, headers and bodies.

mod active;
pub(super) mod body;
pub(super) mod budget;
mod buffer;
mod closing;
pub(super) mod connection;
mod destination;
pub(super) mod forward;
pub mod framing;
pub(super) mod guard;
pub(super) mod headers;
pub(super) mod host;
mod location;
pub(super) mod pages;
pub(super) mod received;
mod send;
pub(super) mod signals;
pub(super) mod spelling;
pub(super) mod tunnel;
pub(super) mod window;
