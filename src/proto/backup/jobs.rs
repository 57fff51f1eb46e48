//! Additions to the messages of `backup_jobs.proto`.

use crate::v1;
use crate::v1::backup_job_failure::Kind;
use std::fmt;

impl v1::BackupJobFailure {
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind: kind.into(), message: message.into(), ..Self::default() }
    }
}

impl fmt::Display for v1::BackupJobFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for v1::BackupJobFailure {}
