//! The kernel's netlink interfaces: links, routes, nftables and connection tracking.

pub(super) mod conntrack;
pub(super) mod links;
pub(super) mod netlink;
pub(super) mod nft;
pub(super) mod policy;
pub(super) mod routes;
pub(super) mod rule;
