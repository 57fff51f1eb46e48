//! Commands for tenants, users and the audit log.

pub(crate) mod audit;
mod audit_export;
mod audit_verify;
pub(crate) mod dependency;
pub(crate) mod grants;
mod limits;
pub(crate) mod oidc;
pub(crate) mod priority;
pub(crate) mod self_service;
pub(crate) mod tenant;
mod totals;
pub(crate) mod trust;
pub(crate) mod user;
