//! Restores every volume of the state from its newest readable backup, and assigns all of them to this node.
//!
//! The backups are listed in the store, because the state's catalogue lacks those made after it. Each volume
//! enters the node's ledger, so one that could not be restored is missing rather than empty.

use super::WORK_DIR;
use super::source::{Source, is_damage};
use crate::setup::data_dir::DataDir;
use anyhow::Context;
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::Subject;
use nodectl_model::resources::Bytes;
use nodectl_proto::v1::{SnapshotConsistency, StoredSnapshot};
use nodectl_runtime::remove_all;
use nodectl_runtime::volumes::Volumes;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

struct Restorer<'a> {
    source: &'a Source,
    volumes: Volumes,
    work_dir: PathBuf,
    warnings: Vec<String>,
}

/// Returns the warnings for the operator. `state_at_ms` is the time of the state's backup.
pub(super) fn restore(
    source: &Source,
    state: &mut ClusterState,
    dir: &DataDir,
    state_at_ms: u64,
) -> anyhow::Result<Vec<String>> {
    let volumes = Volumes::new(&dir.path, dir.node);
    let records: Vec<VolumeRecord> = state
        .volumes
        .values()
        .map(|record| VolumeRecord { node: dir.node, ..VolumeRecord::clone(record) })
        .collect();

    // An earlier run may have left partial copies, or copies for another state.
    let mut abandoned = volumes.sweep_staged(&[])?;
    abandoned.retain(|copy| records.iter().all(|record| volumes.staged(record) != *copy));
    volumes.sweep_staged(&abandoned)?;

    let mut restorer = Restorer { source, volumes, work_dir: dir.path.join(WORK_DIR), warnings: Vec::new() };
    for record in records {
        let repository = state.repository_path(&Subject::Volume(record.key.clone()));
        restorer
            .restore(&record, &repository)
            .with_context(|| format!("volume {}", qualified(&record.key)))?;
        restorer.volumes.expect_data(&record)?;
        state.volumes.insert(record.key.clone(), Arc::new(record));
    }

    restorer.warn_of_unknown_volumes(state, state_at_ms)?;
    Ok(restorer.warnings)
}

impl Restorer<'_> {
    fn restore(&mut self, record: &VolumeRecord, repository: &str) -> anyhow::Result<()> {
        let name = qualified(&record.key);
        let snapshots = match self.source.snapshots(repository) {
            Err(failure) if is_damage(&failure) => {
                self.warnings.push(format!("could not list the backups of volume {name}: {failure}"));
                Vec::new()
            }
            listed => listed?,
        };

        for (position, snapshot) in snapshots.iter().enumerate().rev() {
            let time = format_time(snapshot.time_ms, "UTC");
            println!("restoring volume {name} as of {time} ({})", Bytes(snapshot.size_bytes));
            match self.stage(record, repository, snapshot)? {
                Some(damage) => {
                    self.warnings.push(format!("skipped the backup of volume {name} of {time}: {damage}"));
                }
                None => {
                    self.warnings.extend(consistency_warning(&record.key, &snapshots[..=position]));
                    return Ok(());
                }
            }
        }

        remove_all(&self.volumes.staged(record))?;
        let (key, nodectl) = (&record.key, command(&record.key));
        self.warnings.push(format!(
            "volume {name} has no usable backup and is missing: its instance waits for `{nodectl} volume import \
             {key} FILE`, or for `{nodectl} volume reset {key}` to start empty"
        ));
        Ok(())
    }

    /// Stages a snapshot unless an earlier run did. Describes the damage if it cannot be read.
    fn stage(
        &self,
        record: &VolumeRecord,
        repository: &str,
        snapshot: &StoredSnapshot,
    ) -> anyhow::Result<Option<String>> {
        let receipt = self.work_dir.join(repository.replace('/', "+"));
        if self.volumes.is_staged(record) && fs::read_to_string(&receipt).is_ok_and(|id| id == snapshot.id) {
            return Ok(None);
        }
        remove_all(&receipt)?;
        remove_all(&self.volumes.staged(record))?;

        let mut damage = None;
        let staged = self.volumes.stage(record, |directory| {
            self.source.restore(repository, &snapshot.id, directory).map_err(|failure| {
                damage = is_damage(&failure).then(|| failure.message.clone());
                io::Error::other(failure)
            })
        });
        if damage.is_none() {
            staged?;
            fs::write(&receipt, &snapshot.id)?;
        }

        Ok(damage)
    }

    /// Names the volumes that were backed up after the state, which does not know them. Older unknown
    /// repositories are those of deleted volumes.
    fn warn_of_unknown_volumes(&mut self, state: &ClusterState, state_at_ms: u64) -> anyhow::Result<()> {
        for repository in self.source.volume_repositories()? {
            let subject = state.repository_subject(&repository);
            if subject.as_ref().and_then(Subject::volume).is_some_and(|key| state.volumes.contains_key(key)) {
                continue;
            }

            let snapshots = self.source.snapshots(&repository).unwrap_or_default();
            if snapshots.last().is_some_and(|newest| newest.time_ms > state_at_ms) {
                self.warnings.push(format!(
                    "{repository} has backups of a volume that is newer than the restored state: deploy its \
                     app again, then run `nodectl backups restore`"
                ));
            }
        }

        Ok(())
    }
}

/// Warns if the last of `snapshots`, which was restored, is not as of one moment.
fn consistency_warning(key: &VolumeKey, snapshots: &[StoredSnapshot]) -> Option<String> {
    use SnapshotConsistency::{Idle, Paused, Stopped};

    let is_consistent =
        |snapshot: &&StoredSnapshot| matches!(snapshot.consistency(), Stopped | Idle | Paused);
    let restored = snapshots.last().filter(|snapshot| !is_consistent(snapshot))?;

    let mut warning = format!("the files of volume {} changed while they were backed up", qualified(key));
    if restored.has_dump {
        warning += "; if they are unusable, load the dump in its file nodectl-backup.dump";
    }
    if let Some(consistent) = snapshots.iter().rfind(is_consistent) {
        // Rounded up, because the time is printed in whole seconds.
        let time = format_time(consistent.time_ms.next_multiple_of(1000), "UTC");
        warning +=
            &format!("; `{} backups restore {key} --at {time}` restores a consistent copy", command(key));
    }

    Some(warning)
}

fn qualified(key: &VolumeKey) -> String {
    Subject::Volume(key.clone()).qualified()
}

/// The start of a command that acts on the volume.
fn command(key: &VolumeKey) -> String {
    let tenant = &key.app.tenant;
    if tenant.is_default() { "nodectl".to_owned() } else { format!("nodectl --tenant {tenant}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, TenantName};

    #[test]
    fn inconsistent_backup_names_its_dump_and_the_last_consistent_one() {
        let app = AppKey { tenant: TenantName::new("acme").unwrap(), app: AppName::new("db").unwrap() };
        let key = VolumeKey { app, name: "data".into(), slot: 1 };
        let snapshot = |time_ms, consistency: SnapshotConsistency| StoredSnapshot {
            time_ms,
            consistency: consistency.into(),
            has_dump: consistency == SnapshotConsistency::Dump,
            ..Default::default()
        };
        let snapshots =
            [snapshot(1500, SnapshotConsistency::Paused), snapshot(9000, SnapshotConsistency::Dump)];

        assert_eq!(consistency_warning(&key, &snapshots[..1]), None);
        assert_eq!(
            consistency_warning(&key, &snapshots).unwrap(),
            "the files of volume acme/db/data.1 changed while they were backed up; if they are unusable, load \
             the dump in its file nodectl-backup.dump; `nodectl --tenant acme backups restore db/data.1 --at \
             1970-01-01T00:00:02Z` restores a consistent copy"
        );
    }
}
