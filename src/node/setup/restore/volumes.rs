//! Restores every volume of the state from the newest readable backup of its data, and assigns it to this node.
//!
//! The backups are listed in the store, because the state's catalogue lacks those made after it. Each volume
//! enters the node's ledger, so one that could not be restored is missing rather than empty.

use super::source::{Source, is_damage};
use super::{WORK_DIR, choice, identity};
use crate::setup::data_dir::DataDir;
use anyhow::Context;
use nodectl_controller::backups::read_snapshot;
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::copies::program;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::source::set_restored;
use nodectl_model::backup::{Provenance, Subject};
use nodectl_model::resources::Bytes;
use nodectl_proto::v1::{SnapshotConsistency, StoredSnapshot};
use nodectl_runtime::remove_all;
use nodectl_runtime::volumes::Volumes;
use nodectl_scheduler::volume_move::companions;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Snapshots of one job differ by less.
const SKEW_MAX_MS: u64 = 1000;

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
    is_rehearsal: bool,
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
    let (mut times, mut lost) = (Vec::new(), Vec::new());
    for record in &records {
        let restored = restorer.restore(state, record, state_at_ms);
        match restored.with_context(|| format!("volume {}", qualified(&record.key)))? {
            Some(time_ms) => {
                restorer.warnings.extend(opt_out_warning(state, &record.key, time_ms));
                times.push((record.clone(), time_ms));
            }
            None => lost.push(record.key.clone()),
        }
    }

    let (caches, missing): (Vec<_>, Vec<_>) = lost.iter().partition(|key| is_cache(state, key, &lost));
    restorer.warnings.extend(missing.into_iter().map(missing_warning));
    for record in records {
        if caches.contains(&&record.key) {
            // The scheduler creates it again, beside the restored volumes.
            println!("volume {} starts empty, since it has backup = false", qualified(&record.key));
            state.volumes.remove(&record.key);
        } else {
            restorer.volumes.expect_data(&record)?;
            state.volumes.insert(record.key.clone(), Arc::new(record));
        }
    }

    for (record, time_ms) in times.iter().filter(|_| is_rehearsal) {
        let path = state.repository_path(&Subject::Volume(record.key.clone()));
        identity::apply(state, vec![set_restored(&path, *time_ms)])?;
    }

    restorer.warnings.extend(skew_warnings(&times));
    restorer.warn_of_unknown_volumes(state, state_at_ms)?;
    Ok(restorer.warnings)
}

impl Restorer<'_> {
    /// Returns the time of the backup that it staged, if any.
    fn restore(
        &mut self,
        state: &ClusterState,
        record: &VolumeRecord,
        state_at_ms: u64,
    ) -> anyhow::Result<Option<u64>> {
        let (name, repository) =
            (qualified(&record.key), &state.repository_path(&Subject::Volume(record.key.clone())));
        let all = match self.source.snapshots(repository) {
            Err(failure) if is_damage(&failure) => {
                self.warnings.push(format!("could not list the backups of volume {name}: {failure}"));
                Vec::new()
            }
            listed => listed?,
        };

        let snapshots = choice::volume(&all, state, record, state_at_ms);
        let (mut remaining, mut first_damage) = (&snapshots[..], None);
        while let [older @ .., snapshot] = remaining {
            let time = format_time(snapshot.time_ms, "UTC");
            println!("restoring volume {name} as of {time} ({})", Bytes(snapshot.size_bytes));
            let Some(damage) = self.stage(record, repository, snapshot)? else { break };
            first_damage = first_damage.or(Some(damage));
            remaining = older;
        }

        if let Some(damage) = first_damage {
            let (skipped, all) = (snapshots.len() - remaining.len(), snapshots.len());
            self.warnings
                .push(format!("skipped the newest {skipped} of {all} backups of volume {name}: {damage}"));
        }
        if let Some(restored) = remaining.last() {
            self.warnings.extend(consistency_warning(&record.key, remaining));
            self.warnings.extend(torn_warning(&record.key, restored, remaining));
            self.warnings.extend(generation_warning(record, restored));
            return Ok(Some(restored.time_ms));
        }

        remove_all(&self.volumes.staged(record))?;
        if all.len() > snapshots.len() {
            let key = &record.key;
            let nodectl = program(&key.app);
            self.warnings.push(format!(
                "the name {name} has backups of an earlier volume, or from another copy of the cluster: see \
                 `{nodectl} backups ls {key}`"
            ));
        }
        Ok(None)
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
        let staged = self.volumes.stage_resumable(record, &snapshot.id, |directory| {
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
                let advice = match subject {
                    Some(_) => "deploy its app again, then run `nodectl backups restore`",
                    None => {
                        "so is its tenant, so only restic can restore it, with `nodectl backups password`"
                    }
                };
                self.warnings.push(format!(
                    "{repository} has backups of a volume that is newer than the restored state: {advice}"
                ));
            }
        }

        Ok(())
    }
}

/// Whether a volume without a backup is opted out, and would keep restored data from being used. One with no
/// such data beside it stays missing, since its owner may have copies of their own.
fn is_cache(state: &ClusterState, key: &VolumeKey, lost: &[VolumeKey]) -> bool {
    is_opted_out(state, key) && companions(state, key).iter().any(|other| !lost.contains(&other.key))
}

fn is_opted_out(state: &ClusterState, key: &VolumeKey) -> bool {
    let store = state.backup_store().unwrap_or_default();
    state.backup_policy(&store, &Subject::Volume(key.clone())).spec.is_opted_out
}

fn missing_warning(key: &VolumeKey) -> String {
    let name = qualified(key);
    let nodectl = program(&key.app);
    format!(
        "volume {name} has no usable backup and is missing: its instance waits for `{nodectl} volume import {key} \
         FILE`, or for `{nodectl} volume reset {key}` to start empty"
    )
}

/// Warns if `restored` is of other content than the state knows.
fn generation_warning(record: &VolumeRecord, restored: &StoredSnapshot) -> Option<String> {
    if Provenance::from_labels(&restored.labels).is_of(record, restored.time_ms) {
        return None;
    }

    let (key, changed_ms) = (&record.key, record.created_at.unix_ms);
    let problem = match restored.time_ms < changed_ms {
        true => format!(
            "was created again, replaced or moved at {} and has no usable backup since, so it has its earlier data",
            format_time(changed_ms, "UTC")
        ),
        false => "has other data than the restored state knows, because it was replaced or moved".to_owned(),
    };
    Some(format!("volume {} {problem}: see `{} backups ls {key}`", qualified(key), program(&key.app)))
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
        warning += &format!(
            "; `{} backups restore {key} --at {time}` restores a consistent copy",
            program(&key.app)
        );
    }

    Some(warning)
}

/// Warns if a torn backup is newer than the restored one.
fn torn_warning(key: &VolumeKey, restored: &StoredSnapshot, snapshots: &[StoredSnapshot]) -> Option<String> {
    let torn = snapshots.iter().map(read_snapshot).rfind(|it| it.is_torn() && it.at_ms > restored.time_ms)?;
    Some(format!(
        "a newer backup of volume {}, from {}, is torn: `{} backups restore {key} --id {}` restores it",
        qualified(key),
        format_time(torn.at_ms, "UTC"),
        program(&key.app),
        torn.short_id()
    ))
}

/// The last backup of a volume outlives its opt-out, and may be very old.
fn opt_out_warning(state: &ClusterState, key: &VolumeKey, time_ms: u64) -> Option<String> {
    is_opted_out(state, key).then(|| {
        let time = format_time(time_ms, "UTC");
        format!(
            "volume {} is opted out of backups, and was restored from its last, of {time}",
            qualified(key)
        )
    })
}

/// Warns of each instance whose volumes were restored from different moments, which can corrupt a database
/// that keeps its log apart from its data.
fn skew_warnings(restored: &[(VolumeRecord, u64)]) -> Vec<String> {
    let mut by_instance: BTreeMap<_, Vec<(u64, &VolumeKey)>> = BTreeMap::new();
    for (VolumeRecord { key, process, .. }, time_ms) in restored {
        by_instance.entry((&key.app, process, key.slot)).or_default().push((*time_ms, key));
    }

    let warnings = by_instance.into_values().filter_map(|volumes| {
        let ((oldest_ms, oldest), (newest_ms, newest)) = (*volumes.iter().min()?, *volumes.iter().max()?);
        let time = format_time(oldest_ms.next_multiple_of(1000), "UTC");
        (newest_ms - oldest_ms > SKEW_MAX_MS).then(|| {
            format!(
                "one instance uses the volumes {} and {}, whose backups are from different moments: if they \
                 must match, run `{} backups restore {} --at {time}`",
                qualified(oldest),
                qualified(newest),
                program(&oldest.app),
                oldest.app
            )
        })
    });
    warnings.collect()
}

fn qualified(key: &VolumeKey) -> String {
    Subject::Volume(key.clone()).qualified()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, NodeId, ProcessName, TenantName};

    #[test]
    fn volumes_of_one_instance_from_different_moments_get_a_warning() {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("db").unwrap() };
        let volume = |name: &str, slot: u32| VolumeRecord {
            key: VolumeKey { app: app.clone(), name: name.into(), slot },
            process: ProcessName::new("postgres").unwrap(),
            node: NodeId(1),
            created_at: Default::default(),
            modified: 1,
            former_apps: Vec::new(),
        };

        let matching = [(volume("data", 1), 5000), (volume("wal", 1), 5000), (volume("wal", 2), 9000)];
        assert!(skew_warnings(&matching).is_empty());

        let warnings = skew_warnings(&[(volume("data", 1), 5000), (volume("wal", 1), 9000)]);
        assert!(
            warnings[0].ends_with("`nodectl backups restore db --at 1970-01-01T00:00:05Z`"),
            "{warnings:?}"
        );
    }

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
