//! The node's own nftables tables. Start at `rules`.

pub(super) mod egress;
pub(super) mod forwarding;
pub(super) mod isolation;
pub(super) mod own_proxy;
pub(super) mod public_udp;
pub(super) mod remote;
pub(super) mod rules;
pub(super) mod source_filter;
pub(super) mod watch;
