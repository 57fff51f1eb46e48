//! Protobuf conversions for the cluster itself: its nodes, members, keys, settings and tenants.

pub(super) mod audit;
pub(super) mod keys;
pub mod maintenance;
pub mod members;
pub(super) mod node;
pub mod settings;
pub mod tenant;
