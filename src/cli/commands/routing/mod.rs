//! Commands for routes, certificates and incoming traffic.

pub(crate) mod address;
mod backends;
pub(crate) mod block;
pub(crate) mod cert;
pub(crate) mod dns;
pub(crate) mod domain;
pub(crate) mod ingress;
pub(crate) mod network;
pub(crate) mod outside;
pub(crate) mod reachability;
pub(crate) mod route;
