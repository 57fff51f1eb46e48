//! Commands for tenants, users and the audit log.

pub(in crate::cli) mod audit;
pub(in crate::cli) mod tenant;
pub(in crate::cli) mod user;
