//! The actions on users, tenants, alerts and nodes.

mod access;
mod alerts;
mod operations;
mod tenants;
mod users;

pub(super) const TABLES: &[&[super::Action]] =
    &[access::ACTIONS, alerts::ACTIONS, operations::ACTIONS, tenants::ACTIONS, users::ACTIONS];
