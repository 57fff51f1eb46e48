//! Protobuf conversions for parts of an app's specification.

pub(super) mod alert;
pub(super) mod autoscale;
pub(super) mod backup;
pub(super) mod container;
pub(super) mod job;
pub(super) mod sidecar;
pub(super) mod uptest;
