//! Parses the keys that control how a release is deployed and checked.

pub(super) mod canary;
pub(in crate::manifest) mod deploy;
pub(super) mod pipeline;
pub(in crate::manifest) mod release;
pub(super) mod uptest;
