//! Reads volumes as of one moment, or fails: for `volume export` and `backups export`.
//!
//! An unused volume is read as it is, and must stay unused. For one in use, its node pauses the writers briefly, or
//! takes a base backup of Postgres.

use crate::{Api, Fault, HostError};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_proto::backup::pipe::Chunks;
use nodectl_proto::backup::sections;
use nodectl_proto::v1;
use std::time::Duration;

/// As for a backup.
const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(1);

impl Api {
    /// The tar archive of one volume. The caller must end with [`Api::check_export`].
    pub(crate) async fn export_one(
        &self,
        state: &ClusterState,
        record: &VolumeRecord,
        can_restart: bool,
    ) -> Result<Chunks, HostError> {
        if !is_in_use(state, record) {
            return self.host.export_volume(record).await;
        }

        let stream = self.export_live(state, std::slice::from_ref(record), can_restart).await?;
        Ok(sections::first_content(stream))
    }

    /// A section with a tar archive for each of the volumes, which are on one node.
    pub(crate) async fn export_live(
        &self,
        state: &ClusterState,
        records: &[VolumeRecord],
        can_restart: bool,
    ) -> Result<Chunks, HostError> {
        let first = records.first().ok_or_else(|| HostError::Invalid("no volume was named".into()))?;
        let pauses = records.iter().filter_map(|record| state.backup_spec(&record.key)?.max_pause);
        let request = v1::LiveVolumesRequest {
            volumes: records.iter().map(Into::into).collect(),
            max_pause_ms: u64::try_from(pauses.min().unwrap_or(DEFAULT_MAX_PAUSE).as_millis())
                .unwrap_or(u64::MAX),
            is_postgres_primary: is_postgres_primary(state, first),
            can_restart,
        };
        self.host.node(Some(first.node)).export_live_volumes(request).await
    }

    /// Fails if the volume's node may have deleted the files during the read, or if an unused volume got a user.
    pub(crate) async fn check_export(
        &self,
        before: &ClusterState,
        record: &VolumeRecord,
    ) -> Result<(), Fault> {
        let after = self.view(false).await?.state;
        check_unmoved(&after, record)?;

        // It may also have been started and stopped again.
        let may_have_changed = is_in_use(&after, record)
            || before.users_modified(&record.key) != after.users_modified(&record.key);
        if may_have_changed && !is_in_use(before, record) {
            let name = qualified(&record.key);
            return Err(Fault::Conflict(format!(
                "volume {name} may have been used during the export: try again"
            )));
        }
        Ok(())
    }
}

pub(crate) fn check_unmoved(state: &ClusterState, record: &VolumeRecord) -> Result<(), Fault> {
    if state.volumes.get(&record.key).is_some_and(|now| **now == *record) {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "volume {} was moved, replaced or removed during the export: try again",
        qualified(&record.key)
    )))
}

pub(crate) fn is_in_use(state: &ClusterState, record: &VolumeRecord) -> bool {
    state.user_of(record).is_some() || state.check_no_task_mounts(&record.key).is_err()
}

pub(crate) fn is_postgres_primary(state: &ClusterState, record: &VolumeRecord) -> bool {
    let primary = state.postgres(&record.key.app).and_then(|database| state.primary_volume(database));
    primary.is_some_and(|primary| primary.key == record.key)
}

/// `APP/NAME.SLOT`, after `TENANT/` outside the default tenant.
pub(crate) fn qualified(key: &VolumeKey) -> String {
    format!("{}/{}.{}", key.app.qualified(), key.name, key.slot)
}
