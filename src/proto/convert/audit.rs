//! Protobuf conversions for the audit log.

use super::Error;
use crate::model::audit::AuditBatch;
use crate::proto::v1;

impl From<&AuditBatch> for v1::AuditBatch {
    fn from(_batch: &AuditBatch) -> Self {
        Self {}
    }
}

impl TryFrom<v1::AuditBatch> for AuditBatch {
    type Error = Error;
    fn try_from(_batch: v1::AuditBatch) -> Result<Self, Error> {
        Ok(Self {})
    }
}
