//! Commands for routes, certificates and incoming traffic.

pub(in crate::cli) mod cert;
pub(in crate::cli) mod ingress;
pub(in crate::cli) mod network;
pub(in crate::cli) mod route;
