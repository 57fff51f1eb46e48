//! Protobuf conversions for [`BackupSpec`].

use crate::convert::millis;
use crate::v1;
use nodectl_model::app::backup::BackupSpec;
use std::time::Duration;

impl From<&BackupSpec> for v1::BackupSpec {
    fn from(spec: &BackupSpec) -> Self {
        Self {
            is_opted_out: spec.is_opted_out,
            schedule: spec.schedule.clone(),
            timezone: spec.timezone.clone(),
            retention_ms: spec.retention.map(millis),
            exclude: spec.exclude.clone(),
            dump: spec.dump.clone(),
            dump_timeout_ms: spec.dump_timeout.map(millis),
            max_pause_ms: spec.max_pause.map(millis),
            skips_drills: spec.skips_drills,
        }
    }
}

impl From<v1::BackupSpec> for BackupSpec {
    fn from(spec: v1::BackupSpec) -> Self {
        Self {
            is_opted_out: spec.is_opted_out,
            schedule: spec.schedule,
            timezone: spec.timezone,
            retention: spec.retention_ms.map(Duration::from_millis),
            exclude: spec.exclude,
            dump: spec.dump,
            dump_timeout: spec.dump_timeout_ms.map(Duration::from_millis),
            max_pause: spec.max_pause_ms.map(Duration::from_millis),
            skips_drills: spec.skips_drills,
        }
    }
}
