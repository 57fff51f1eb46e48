//! Joining a cluster and staying in it: enrolment, certificates, recovery and the worker link.

pub(super) mod addresses;
pub(super) mod backups;
pub(super) mod cluster;
pub(super) mod enrol;
pub(super) mod identity;
pub(super) mod leading;
pub(super) mod recovery;
pub(super) mod renewal;
pub(super) mod worker;
