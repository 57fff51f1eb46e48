//! Authenticated connections between cluster members. They are dialled by identity and closed when
//! the member is removed.
//!
//! ```text
//!   Dialer ─ NodeId ─► addresses (hints) ─► TCP ─► TLS: verify the expected node ─► HTTP/2
//!   accept ◄─ TLS: identify ─ Caller with each request;  ConnectionRegistry ─ close ─► live connections
//! ```
//! Authorization of requests is left to the API.

mod accept;
mod caller;
mod connection_registry;
mod dial;
mod handshake_limiter;
mod keepalive;
pub mod probe;
#[cfg(target_os = "linux")]
mod socket_diag;
mod tunnel;

pub use accept::{Accepted, Entry, Options, Servers, accept};
pub use caller::Caller;
pub use connection_registry::{ConnectionRegistry, Lifeline};
pub use dial::{Dialer, Timing, channel_to_any, dial_pinned};
pub use dial::{anonymous_channel, channel_for_login, client_endpoint, transport, try_dial_pinned};
pub use handshake_limiter::HandshakeLimiter;
pub use tunnel::pass_on;
