//! The audit log.

use super::ClusterState;
use super::command::{Rejection, Reply};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditBatch {}

impl ClusterState {
    pub(in crate::model) fn append_audit(&mut self, _batch: &AuditBatch) -> Result<Reply, Rejection> {
        Ok(Reply::Done)
    }
}
