//! Protobuf conversions for the audit log.

use super::members::hash;
use crate::convert::Error;
use crate::v1;
use bytes::Bytes;
use nodectl_model::audit::chain::{Head, Link};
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
            origin: entry.origin.clone(),
            link: entry.link.map(|link| v1::AuditLink {
                sequence: link.sequence,
                previous: Bytes::copy_from_slice(&link.previous),
                hash: Bytes::copy_from_slice(&link.hash),
            }),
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

        Ok(Self {
            id: entry.id,
            at: Timestamp::from_unix_ms(entry.at_ms),
            user: entry.user,
            credential: entry.credential,
            source: entry.source,
            method: entry.method,
            tenant: tenant(entry.tenant.as_deref())?,
            app: entry.app,
            target: entry.target,
            detail: entry.detail,
            outcome,
            reason: entry.reason,
            count: entry.count,
            origin: entry.origin,
            link: entry.link.map(Link::try_from).transpose()?,
        })
    }
}

impl TryFrom<v1::AuditLink> for Link {
    type Error = Error;
    fn try_from(link: v1::AuditLink) -> Result<Self, Error> {
        let (previous, hash) = (hash(&link.previous, "previous")?, hash(&link.hash, "hash")?);
        Ok(Self { sequence: link.sequence, previous, hash })
    }
}

impl v1::AuditHead {
    pub fn new(tenant: Option<&TenantName>, head: &Head) -> Self {
        Self {
            tenant: tenant.map(ToString::to_string),
            sequence: head.sequence,
            hash: Bytes::copy_from_slice(&head.hash),
            checksum: Bytes::copy_from_slice(&head.checksum),
            dropped: head.dropped,
        }
    }

    /// The arguments of [`Self::new`].
    pub fn to_parts(&self) -> Result<(Option<TenantName>, Head), Error> {
        let head = Head {
            sequence: self.sequence,
            hash: hash(&self.hash, "hash")?,
            checksum: hash(&self.checksum, "checksum")?,
            dropped: self.dropped,
        };
        Ok((tenant(self.tenant.as_deref())?, head))
    }
}

fn tenant(name: Option<&str>) -> Result<Option<TenantName>, Error> {
    name.map(TenantName::new).transpose().map_err(|error| Error::new("tenant", error.to_string()))
}
