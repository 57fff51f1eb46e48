//! Commands for tenants, users and the audit log.

pub(crate) mod audit;
pub(crate) mod tenant;
pub(crate) mod user;
