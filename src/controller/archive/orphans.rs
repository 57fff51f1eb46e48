//! Deletes the archives of removed tenants, a full retention after they are found to have no owner, or at once
//! if the tenant was purged.

use super::catalogue::{self, RETENTION_LABEL};
use super::{AUTHOR, Archiver};
use crate::backups::Access;
use crate::backups::series::is_up;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::database::archive::{ORPHANS, ROOT};
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::{self, BackupJobFailure, StoredSnapshot};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The pause between passes while a purged tenant may still have backups. It doubles, because a command waits at first.
const PURGE_PAUSE_MIN: Duration = Duration::from_secs(1);
const PURGE_PAUSE_MAX: Duration = Duration::from_secs(20);

impl Archiver {
    /// Lets `duration` pass, but does not keep a purge waiting that long.
    pub(super) async fn purge_for(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        let mut watch = self.store.watch();
        let mut pause = PURGE_PAUSE_MIN;
        while Instant::now() < deadline {
            if self.store.view().state.purged_tenants().next().is_none() {
                pause = PURGE_PAUSE_MIN;
                if let Ok(None) = timeout_at(deadline, watch.changed()).await {
                    sleep_until(deadline).await;
                }
                continue;
            }

            if let Err(error) = self.expire_orphans().await {
                tracing::warn!(%error, "could not delete the archives of purged tenants");
            }
            sleep(pause).await;
            pause = (pause * 2).min(PURGE_PAUSE_MAX);
        }
    }

    pub(super) async fn expire_orphans(&self) -> Result<(), BackupJobFailure> {
        let purged: Vec<String> = self.store.view().state.purged_tenants().map(str::to_owned).collect();
        let access = Access::open(&self.store.view().state, &self.vault)?;
        let mut paths = catalogue::paths(&access, &*self.runner, ROOT).await?;
        let state = self.store.view().state;
        if state.has_unreadable_tenant() {
            return Ok(());
        }
        paths.retain(|path| state.archive_owner(path).is_none());

        let gone = state.settings_under(ORPHANS).filter(|(known, _)| !paths.iter().any(|path| path == known));
        let mut changes: Vec<_> =
            gone.map(|(path, _)| SettingChange::remove(format!("{ORPHANS}{path}"))).collect();
        // A holder that is down may still have archives.
        if state.backup_holders().all(|holder| is_up(&state, holder.id)) {
            changes.extend(state.finished_purges(&purged, &paths));
        }
        for path in paths {
            let key = format!("{ORPHANS}{path}");
            let Some(found_ms) = state.setting(&key).map(|record| record.updated_at.unix_ms) else {
                changes.push(SettingChange::set(key, ""));
                continue;
            };
            if let Err(error) = self.expire_orphan(&access, &path, found_ms).await {
                tracing::warn!(%error, path, "could not delete the archive of a removed tenant");
            }
        }

        if changes.is_empty() {
            return Ok(());
        }
        let recorded = self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await;
        recorded.map(drop).map_err(|error| BackupJobFailure::new(Kind::Other, error.to_string()))
    }

    async fn expire_orphan(
        &self,
        access: &Access,
        path: &str,
        found_ms: u64,
    ) -> Result<(), BackupJobFailure> {
        let list = Operation::ListSnapshots(v1::ListSnapshotsJob { repository: path.to_owned() });
        let bases = self.runner.run_job(None, access.job(list)).await?.snapshots;
        let has_expired = self.store.now().unix_ms >= expiry_ms(&bases, access.store.retention_ms, found_ms);
        let state = self.store.view().state;
        // The tenant may have been brought back during this pass.
        if state.archive_owner(path).is_some() || !has_expired && !state.is_of_purged_tenant(path) {
            return Ok(());
        }

        tracing::info!(path, "deleting the expired archive of a removed tenant");
        let forget = bases.into_iter().map(|base| base.id).collect();
        self.write_job(path, None, Work::Expire(v1::ExpireArchiveJob { forget, ..Default::default() }))
            .await
            .map(drop)
    }
}

/// A shorter retention of the cluster does not shorten that of a base backup, and a snapshot that somebody made
/// with restic is theirs to delete.
fn expiry_ms(bases: &[StoredSnapshot], retention_ms: u64, found_ms: u64) -> u64 {
    let own = |base: &StoredSnapshot| base.labels.get(RETENTION_LABEL)?.parse::<u64>().ok();
    found_ms
        .saturating_add(bases.iter().map(|base| own(base).unwrap_or(u64::MAX)).fold(retention_ms, u64::max))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_of_a_removed_tenant_lasts_for_the_longest_retention_after_the_removal() {
        let base = |retention: &str| StoredSnapshot {
            labels: [(RETENTION_LABEL.to_owned(), retention.to_owned())].into(),
            ..Default::default()
        };

        assert_eq!(expiry_ms(&[base("10")], 30, 1000), 1030);
        assert_eq!(expiry_ms(&[base("90"), base("10")], 30, 1000), 1090);
        assert_eq!(expiry_ms(&[base("10"), StoredSnapshot::default()], 30, 1000), u64::MAX);
    }
}
