//! The volumes in a backup file: which are needed, which share a moment, and which may be missing.

use crate::public::workloads::storage::export::{check_unmoved, is_in_use, is_postgres_primary, qualified};
use crate::public::workloads::storage::volume_data::check_readable;
use crate::{Api, Fault, HostError};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::{Source, VolumeKey, VolumeRecord};
use nodectl_proto::backup::{pipe, sections};
use nodectl_proto::v1;
use nodectl_scheduler::volume_move::companions;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use tokio::runtime::Handle;

const SKIP_HINT: &str = "add --skip-missing to export without it";

/// Refuses at once a backup that would lack a volume.
pub(super) fn check_reachable(state: &ClusterState) -> Result<(), Fault> {
    for record in needed_volumes(state).filter(|record| !is_opted_out(state, record)) {
        check_readable(state, record).map_err(|fault| Fault::Conflict(format!("{fault}; {SKIP_HINT}")))?;
    }
    Ok(())
}

impl Api {
    /// Writes the volumes of `state`, and reports on them. Blocks the calling thread.
    pub(super) fn write_volumes(
        &self,
        body: &mut dyn Write,
        state: &ClusterState,
        skips_missing: bool,
    ) -> io::Result<v1::BackupReport> {
        let mut writer = Writer { api: self, body, skips_missing, report: v1::BackupReport::default() };
        let mut written: BTreeSet<VolumeKey> = BTreeSet::new();
        for record in needed_volumes(state) {
            if written.contains(&record.key) {
                continue;
            }

            // The volumes of one instance share their moment.
            let mut group = companions(state, &record.key);
            group.retain(|other| other.node == record.node && !written.contains(&other.key));
            group.insert(0, record.clone());
            written.extend(group.iter().map(|record| record.key.clone()));

            let names = Vec::from_iter(group.iter().map(|record| qualified(&record.key))).join(", ");
            let result = writer.write_group(state, &group);
            result.map_err(|error| io::Error::other(format!("volume {names}: {error}")))?;
        }

        let mut report = writer.report;
        for (app, path) in host_paths(state) {
            report
                .warnings
                .push(format!("the backup lacks the host path {path} of app {app}: back it up separately"));
            report.missing.push(format!("{app}:{path}"));
        }
        Ok(report)
    }
}

struct Writer<'a> {
    api: &'a Api,
    body: &'a mut dyn Write,
    skips_missing: bool,
    report: v1::BackupReport,
}

impl Writer<'_> {
    /// `saved` is the state in the backup.
    fn write_group(&mut self, saved: &ClusterState, group: &[VolumeRecord]) -> io::Result<()> {
        let first = &group[0];
        Handle::current().block_on(self.api.wait_for_stop(first));
        let state = self.api.store.view().state;
        if let Err(fault) = check_readable(&state, first) {
            return self.skip_group(&state, group, &fault.to_string());
        }
        check_members(saved, &state, first)?;

        if group.iter().any(|record| is_in_use(&state, record)) {
            match Handle::current().block_on(self.api.export_live(&state, group, false)) {
                Ok(stream) => return self.write_live(&state, group, stream),
                // One has no data, so their instance is not running.
                Err(HostError::NotFound(_)) => {}
                Err(error) => return self.skip_group(&state, group, &error.to_string()),
            }
        }
        group.iter().try_for_each(|record| self.write_alone(&state, record))
    }

    fn write_live(
        &mut self,
        state: &ClusterState,
        group: &[VolumeRecord],
        stream: pipe::Chunks,
    ) -> io::Result<()> {
        let mut archives = sections::Reader::new(pipe::Reader::new(stream));
        for (index, record) in group.iter().enumerate() {
            // The node chooses the moment before it sends anything, so the file can still go on without the group.
            match archives.next_section() {
                Err(error) if index == 0 => return self.skip_group(state, group, &error.to_string()),
                section => section?.ok_or(io::ErrorKind::UnexpectedEof)?,
            };
            self.write_section(state, record, &mut archives)?;
            check_unmoved(&self.api.store.view().state, record).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn write_alone(&mut self, state: &ClusterState, record: &VolumeRecord) -> io::Result<()> {
        let runtime = Handle::current();
        match runtime.block_on(self.api.export_one(state, record, false)) {
            Ok(tar) => self.write_section(state, record, &mut pipe::Reader::new(tar))?,
            Err(HostError::NotFound(_)) if self.is_unmounted(record) => {
                self.note_missing(record, "it was never mounted");
                return Ok(());
            }
            Err(HostError::NotFound(_)) => {
                let reason = "its data is missing from its node's disk";
                return self.skip_group(state, std::slice::from_ref(record), reason);
            }
            Err(error) => return Err(io::Error::other(error)),
        }
        runtime.block_on(self.api.check_export(state, record)).map_err(io::Error::other)
    }

    fn write_section(
        &mut self,
        state: &ClusterState,
        record: &VolumeRecord,
        tar: &mut dyn Read,
    ) -> io::Result<()> {
        let key = &record.key;
        let name = match is_postgres_primary(state, record) {
            true => sections::base_backup_name(key.app.tenant.as_str(), key),
            false => sections::volume_name(key.app.tenant.as_str(), key),
        };

        let mut size_bytes = 0;
        sections::write(self.body, &name, |section| {
            size_bytes = io::copy(tar, section)?;
            Ok(())
        })?;
        self.report.volumes.push(v1::backup_report::Volume {
            name: qualified(key),
            size_bytes,
            is_consistent: true,
        });
        Ok(())
    }

    fn is_unmounted(&self, record: &VolumeRecord) -> bool {
        matches!(Handle::current().block_on(self.api.host.volume_usage(record)), Ok(None))
    }

    /// Fails unless the caller or the volumes' manifest can do without them.
    fn skip_group(&mut self, state: &ClusterState, group: &[VolumeRecord], reason: &str) -> io::Result<()> {
        if !self.skips_missing && !group.iter().all(|record| is_opted_out(state, record)) {
            return Err(io::Error::other(format!("{reason}; {SKIP_HINT}")));
        }
        group.iter().for_each(|record| self.note_missing(record, reason));
        Ok(())
    }

    fn note_missing(&mut self, record: &VolumeRecord, reason: &str) {
        let name = qualified(&record.key);
        self.report.warnings.push(format!("the backup lacks volume {name}: {reason}"));
        self.report.missing.push(name);
    }
}

/// All volumes but those of the standbys of a running primary, which has all their data.
fn needed_volumes(state: &ClusterState) -> impl Iterator<Item = &VolumeRecord> {
    state.volumes.values().map(|record| &**record).filter(|record| {
        let primary =
            state.database_with_roles(&record.key.app).and_then(|database| state.primary_volume(database));
        primary.is_none_or(|primary| primary.key == record.key)
    })
}

/// Whether its manifest says `backup = false`.
fn is_opted_out(state: &ClusterState, record: &VolumeRecord) -> bool {
    state.database(&record.key.app).is_none()
        && state.backup_spec(&record.key).is_some_and(|spec| spec.is_opted_out)
}

/// Copies of several members from different moments do not make a database. One base backup does, or all members of
/// a stopped database.
fn check_members(saved: &ClusterState, now: &ClusterState, record: &VolumeRecord) -> io::Result<()> {
    let key = &record.key.app;
    if saved.postgres(key).is_none() || saved.volumes_of(key).count() == 1 {
        return Ok(());
    }

    let is_whole = match is_postgres_primary(saved, record) {
        true => is_postgres_primary(now, record),
        false => now.has_database_stopped(key),
    };
    if is_whole {
        return Ok(());
    }
    Err(io::Error::other(format!("database {key} has no steady primary: try again, or stop it first")))
}

/// The host paths that current releases mount, as pairs of the app and the path.
fn host_paths(state: &ClusterState) -> BTreeSet<(String, &str)> {
    let mut paths = BTreeSet::new();
    for app in state.apps.values() {
        let processes = state.current_releases(app).flat_map(|release| release.spec.processes.values());
        for mount in processes.flat_map(|process| &process.mounts) {
            if let Source::Host { path } = &mount.source {
                paths.insert((app.key.qualified(), path.as_str()));
            }
        }
    }

    paths
}
