//! Protobuf conversions for the audit log.

use super::Error;
use crate::v1;
use nodectl_model::audit::{AuditBatch, AuditEntry, AuditOutcome};
use nodectl_model::ids::TenantName;
use nodectl_model::time::Timestamp;

impl From<&AuditBatch> for v1::AuditBatch {
    fn from(batch: &AuditBatch) -> Self {
        Self { entries: batch.entries.iter().map(v1::AuditEntry::from).collect() }
    }
}

impl TryFrom<v1::AuditBatch> for AuditBatch {
    type Error = Error;
    fn try_from(batch: v1::AuditBatch) -> Result<Self, Error> {
        Ok(Self { entries: batch.entries.into_iter().map(AuditEntry::try_from).collect::<Result<_, _>>()? })
    }
}

impl From<&AuditEntry> for v1::AuditEntry {
    fn from(entry: &AuditEntry) -> Self {
        let outcome = match entry.outcome {
            AuditOutcome::Ok => v1::AuditOutcome::Ok,
            AuditOutcome::Failed => v1::AuditOutcome::Failed,
            AuditOutcome::Refused => v1::AuditOutcome::Refused,
            AuditOutcome::Unknown => v1::AuditOutcome::Unknown,
        };
        Self {
            id: entry.id,
            at_ms: entry.at.unix_ms,
            user: entry.user.clone(),
            credential: entry.credential.clone(),
            source: entry.source.clone(),
            method: entry.method.clone(),
            tenant: entry.tenant.as_ref().map(ToString::to_string),
            app: entry.app.clone(),
            target: entry.target.clone(),
            detail: entry.detail.clone(),
            outcome: outcome.into(),
            reason: entry.reason.clone(),
            count: entry.count,
        }
    }
}

impl TryFrom<v1::AuditEntry> for AuditEntry {
    type Error = Error;
    fn try_from(entry: v1::AuditEntry) -> Result<Self, Error> {
        let outcome = match v1::AuditOutcome::try_from(entry.outcome) {
            Ok(v1::AuditOutcome::Ok) => AuditOutcome::Ok,
            Ok(v1::AuditOutcome::Failed) => AuditOutcome::Failed,
            Ok(v1::AuditOutcome::Refused) => AuditOutcome::Refused,
            Ok(v1::AuditOutcome::Unknown) => AuditOutcome::Unknown,
            Err(_) => return Err(Error::unknown("outcome", entry.outcome.to_string())),
        };

        let tenant = entry.tenant.as_deref().map(TenantName::new).transpose();
        Ok(Self {
            id: entry.id,
            at: Timestamp::from_unix_ms(entry.at_ms),
            user: entry.user,
            credential: entry.credential,
            source: entry.source,
            method: entry.method,
            tenant: tenant.map_err(|error| Error::new("tenant", error.to_string()))?,
            app: entry.app,
            target: entry.target,
            detail: entry.detail,
            outcome,
            reason: entry.reason,
            count: entry.count,
        })
    }
}
