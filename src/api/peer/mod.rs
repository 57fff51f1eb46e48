//! The services that nodes call on each other.

pub(super) mod addresses;
pub(super) mod agents;
pub(super) mod backup_jobs;
pub(super) mod blobs;
pub(super) mod blobs_remote;
pub(super) mod database_members;
mod departures;
pub(super) mod disks;
pub(super) mod drills;
pub(super) mod edge_feed;
pub(super) mod edges;
mod heartbeat_relay;
pub(super) mod identity;
pub(super) mod logs;
pub(super) mod machine;
pub(super) mod projection;
pub(crate) mod remote;
mod standbys;
