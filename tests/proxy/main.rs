//! The proxy as it is shipped: its own process, real sockets on loopback, small backends in
//! this test. As root it drops its privileges like on a server; otherwise it stays who it is.

mod account;
mod assets;
mod buffering;
mod cache;
mod connections;
mod cutover;
mod endings;
mod error_pages;
mod forward_auth;
mod framing;
mod gates;
mod grpc;
mod health;
mod inside;
mod interop;
mod lifecycle;
mod limits;
mod mesh;
mod outside;
mod parking;
mod remote;
mod retries;
mod reuse;
mod routing;
mod serving;
mod shares;
#[path = "../support/skipped.rs"]
mod skipped;
mod small_messages;
mod streams;
mod support;
mod upstream;

/// Every test here starts the proxy, so the suite checks its one prerequisite before the test harness starts.
#[used]
#[unsafe(link_section = ".init_array")]
static CHECK_PREREQUISITE: extern "C" fn() = skip_if_root_cannot_change_user;

/// The proxy refuses to run as root. To change its user it needs SETGID, SETUID and SETPCAP, and the tests then
/// need KILL and SYS_PTRACE to signal and inspect it.
extern "C" fn skip_if_root_cannot_change_user() {
    if skipped::is_user_0() && !skipped::has_capabilities(&[5, 6, 7, 8, 19]) {
        skipped::skipped("needs root with its capabilities, or another user (the whole proxy suite)");
        std::process::exit(0);
    }
}
