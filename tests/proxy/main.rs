//! The proxy as it is shipped: its own process, real sockets on loopback, small backends in
//! this test. As root it drops its privileges like on a server; otherwise it stays who it is.

mod assets;
mod connections;
mod cutover;
mod endings;
mod framing;
mod gates;
mod health;
mod hop_faults;
mod hop_gates;
mod hop_identity;
mod hops;
mod inside;
mod interop;
mod lifecycle;
mod limits;
mod mesh;
mod parking;
mod retries;
mod reuse;
mod routing;
mod serving;
mod shares;
#[path = "../support/skipped.rs"]
mod skipped;
mod slow_links;
mod streams;
mod support;
mod tcp_hops;
mod upstream;
