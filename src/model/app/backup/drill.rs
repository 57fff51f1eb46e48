//! Restore drills: their targets, their schedule and their recorded results.
//!
//! A record is the setting `drill/TENANT/APP/PROCESS.SLOT`. Due times follow from the records alone, so a
//! drill that a leader never finished is simply due again for the next one.

use crate::ClusterState;
use crate::app::volume::VolumeRecord;
use crate::app::{App, ProcessSpec, Release};
use crate::backup::Backup;
use crate::cluster::records::DRILL;
use crate::cluster::settings::SettingChange;
use crate::database::Database;
use crate::event::{EventKind, Fact, Notice};
use crate::ids::ProcessName;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) const KEY_PREFIX: &str = "drill/";
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// With the limit on messages, this keeps a record of three drills within the size of a setting.
const OUTPUT_BYTES_MAX: usize = 2048;
const MESSAGE_BYTES_MAX: usize = 600;

/// One instance's volumes, and the release that a recovery would start on them.
#[derive(Clone, Debug)]
pub struct DrillTarget {
    pub release: Arc<Release>,
    pub process: ProcessName,
    pub slot: u32,
    /// Empty only for a companion. Each has its newest backup, if there is one.
    pub volumes: Vec<(Arc<VolumeRecord>, Option<Backup>)>,
}

impl DrillTarget {
    /// Such as `db/postgres.1`.
    pub fn name(&self) -> String {
        format!("{}/{}.{}", self.release.app, self.process, self.slot)
    }

    pub fn spec(&self) -> &ProcessSpec {
        &self.release.spec.processes[&self.process]
    }

    pub fn backups(&self) -> impl Iterator<Item = (&VolumeRecord, &Backup)> {
        self.volumes.iter().filter_map(|(record, backup)| Some((&**record, backup.as_ref()?)))
    }

    fn key(&self) -> String {
        format!("{KEY_PREFIX}{}/{}", self.release.app.tenant, self.name())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    Passed,
    Failed,
    /// No node could run it, which says nothing about the backup.
    #[default]
    NotRun,
}

impl Verdict {
    pub fn as_str(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::Failed => "failed",
            Verdict::NotRun => "not-run",
        }
    }
}

/// The result of one drill; see `DrillView` in `drills.proto` for the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drill {
    pub verdict: Verdict,
    pub message: String,
    pub output: String,
    pub node: String,
    pub release: u64,
    pub finished_at_ms: u64,
    pub backup_at_ms: u64,
    pub size_bytes: u64,
    pub restore_ms: u64,
    pub start_ms: u64,
    pub duration_ms: u64,
    pub uptests: u32,
    pub notes: Vec<String>,
}

impl Drill {
    /// The time that it took to get a healthy instance from the backup.
    pub fn recovery_ms(&self) -> u64 {
        self.restore_ms.saturating_add(self.start_ms)
    }

    fn abridged(&self) -> Drill {
        let mut drill = self.clone();
        drill.message.truncate(self.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let excess = self.output.len().saturating_sub(OUTPUT_BYTES_MAX);
        drill.output.drain(..self.output.ceil_char_boundary(excess));
        drill.notes.truncate(10);
        drill
    }
}

/// The drills of one target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrillRecord {
    /// The last one that passed.
    pub passed: Option<Drill>,
    /// The last one that failed, unless one has passed since.
    pub failed: Option<Drill>,
    /// The last attempt, if it could not be run.
    pub not_run: Option<Drill>,
    /// The time of the first attempt in that series.
    not_run_since_ms: u64,
}

impl DrillRecord {
    pub fn latest(&self) -> Option<&Drill> {
        self.not_run.as_ref().or(self.failed.as_ref()).or(self.passed.as_ref())
    }

    fn with(mut self, drill: Drill) -> Self {
        match drill.verdict {
            Verdict::Passed => Self { passed: Some(drill), ..Self::default() },
            Verdict::Failed => Self { passed: self.passed, failed: Some(drill), ..Self::default() },
            Verdict::NotRun => {
                if self.not_run.is_none() {
                    self.not_run_since_ms = drill.finished_at_ms;
                }
                Self { not_run: Some(drill), ..self }
            }
        }
    }

    /// The first drill waits an hour, in which a new app may still be getting its data.
    fn is_due(&self, backed_up_since_ms: u64, now_ms: u64) -> bool {
        let (last_ms, interval_ms) = match self.latest().map(|drill| (drill.verdict, drill.finished_at_ms)) {
            None => (backed_up_since_ms, HOUR_MS),
            Some((Verdict::NotRun, at_ms)) => (at_ms, HOUR_MS),
            Some((Verdict::Failed, at_ms)) => (at_ms, DAY_MS),
            Some((Verdict::Passed, at_ms)) => (at_ms, WEEK_MS),
        };
        // A record from a clock that ran far ahead must not suspend the drills.
        now_ms.abs_diff(last_ms) >= interval_ms
    }

    /// The reason for an alert. A node may well be busy for some hours, but not for a day.
    fn problem(&self) -> Option<String> {
        if let Some(failed) = &self.failed {
            return Some(failed.message.clone());
        }
        let not_run = self.not_run.as_ref()?;
        (not_run.finished_at_ms.saturating_sub(self.not_run_since_ms) >= DAY_MS)
            .then(|| format!("it could not be run for a day: {}", not_run.message))
    }
}

impl ClusterState {
    /// The app's instances that have volumes, whether they run or not, ordered by process and slot.
    pub fn drill_targets(&self, app: &App) -> Vec<DrillTarget> {
        let Some(release) = app.serving.or(app.target).and_then(|number| self.release(&app.key, number))
        else {
            return Vec::new();
        };
        if release.spec.processes.values().all(|process| !process.has_volumes()) {
            return Vec::new();
        }

        if let Some(database) = self.postgres(&app.key) {
            return Vec::from_iter(self.database_drill_target(database, release));
        }

        let mut by_instance: BTreeMap<(&ProcessName, u32), Vec<_>> = BTreeMap::new();
        for record in self.volumes_of(&app.key).filter(|record| !self.is_valkey_standby(&record.key)) {
            for (name, process) in release.spec.processes.iter().filter(|(_, process)| !process.once) {
                if process.volumes().any(|name| name == record.key.name) {
                    let volume = (record.clone(), self.latest_backup(&record.key));
                    by_instance.entry((name, record.key.slot)).or_default().push(volume);
                }
            }
        }

        // A shared volume is drilled with each instance that has others too, or else with the first slot.
        for (name, process) in release.spec.processes.iter().filter(|(_, process)| !process.once) {
            for record in process.shared_volumes(&app.key).iter().filter_map(|key| self.volumes.get(key)) {
                if by_instance.keys().all(|(other, _)| *other != name) {
                    by_instance.insert((name, record.key.slot), Vec::new());
                }
                for (_, volumes) in by_instance.iter_mut().filter(|((other, _), _)| *other == name) {
                    volumes.push((record.clone(), self.latest_backup(&record.key)));
                }
            }
        }

        let targets = by_instance.into_iter().map(|((process, slot), volumes)| DrillTarget {
            release: release.clone(),
            process: process.clone(),
            slot,
            volumes,
        });
        targets.collect()
    }

    /// One instance of each other running service in the target's project. These may have no volumes.
    pub fn drill_companions(&self, target: &DrillTarget) -> Vec<DrillTarget> {
        let key = &target.release.app;
        let project = target.release.spec.project_name();
        if project.is_none() {
            return Vec::new();
        }

        let mut companions = Vec::new();
        for app in self.apps_of(&key.tenant).filter(|app| app.key != *key && !app.removing && !app.stopped) {
            let release = app.serving.and_then(|number| self.release(&app.key, number));
            let Some(release) = release.filter(|it| it.spec.project_name() == project) else { continue };
            let Some(process) = release.spec.named_process() else { continue };
            let spec = &release.spec.processes[process];
            // A task that has finished must not run again on the restored data.
            let has_finished =
                self.instances_of(&app.key).any(|it| it.observed.has_exited() && it.observed.failures == 0);
            if spec.once || has_finished || spec.backups.values().any(|it| it.skips_drills) {
                continue;
            }

            let keys = spec.volume_keys(&app.key, 1);
            let volumes = keys
                .iter()
                .filter_map(|key| Some((self.volumes.get(key)?.clone(), self.latest_backup(key))))
                .collect();
            companions.push(DrillTarget {
                release: release.clone(),
                process: process.clone(),
                slot: 1,
                volumes,
            });
        }
        companions
    }

    /// The members share one archive, so they have one drill. Its base backup stands for the archive.
    fn database_drill_target(&self, database: &Database, release: &Arc<Release>) -> Option<DrillTarget> {
        let record = self.volumes_of(&database.key).next()?.clone();
        let base = self.database_archive(database).and_then(|archive| archive.base);
        let backup = base.map(|base| Backup {
            at_ms: base.finished_ms,
            size_bytes: base.size_bytes,
            ..Backup::default()
        });

        let (release, process) = (release.clone(), database.engine.process());
        Some(DrillTarget { release, process, slot: 1, volumes: vec![(record, backup)] })
    }

    pub fn drill_record(&self, target: &DrillTarget) -> DrillRecord {
        // An earlier app of the same name may have left one.
        let created_at = self.app(&target.release.app).map(|app| app.created_at).unwrap_or_default();
        let setting = self.setting(&target.key()).filter(|setting| setting.updated_at >= created_at);
        setting.and_then(|setting| setting.readable(&DRILL)).unwrap_or_default()
    }

    /// The targets whose periodic drill is due.
    pub fn due_drills(&self, now: Timestamp) -> Vec<DrillTarget> {
        let set_at_ms = self.backup_store().map_or(0, |store| store.set_at_ms);
        let mut targets = self.periodic_drill_targets();
        targets.retain(|target| {
            let created_ms = target.volumes.iter().map(|(record, _)| record.created_at.unix_ms).max();
            self.drill_record(target).is_due(set_at_ms.max(created_ms.unwrap_or(0)), now.unix_ms)
        });
        targets
    }

    /// The targets whose drills fail or cannot be run, with the reason.
    pub fn drill_problems(&self) -> Vec<(DrillTarget, String)> {
        // Alerts ask every second, and nearly always there is none.
        let mut records = self.settings_under(KEY_PREFIX).filter_map(|(_, it)| it.readable(&DRILL));
        if records.all(|record| record.problem().is_none()) {
            return Vec::new();
        }

        let targets = self.periodic_drill_targets().into_iter();
        targets.filter_map(|target| self.drill_record(&target).problem().map(|text| (target, text))).collect()
    }

    /// The change that records a drill, and its event.
    pub fn plan_drill_record(&self, target: &DrillTarget, drill: &Drill) -> (SettingChange, Notice) {
        let drill = drill.abridged();
        let message = match drill.verdict {
            Verdict::Passed => {
                format!("restore drill passed: recovery took {} s", drill.recovery_ms().div_ceil(1000))
            }
            Verdict::Failed => format!("restore drill failed: {}", drill.message),
            Verdict::NotRun => format!("restore drill could not be run: {}", drill.message),
        };

        let app = Some(target.release.app.clone());
        let notice = Notice {
            kind: EventKind::VolumeChanged,
            app,
            target: target.name(),
            node: None,
            message,
            fact: Some(Fact::VolumeBackedUp),
        };
        (DRILL.set(target.key(), &self.drill_record(target).with(drill)), notice)
    }

    /// The changes that drop the records of instances that have no volumes any more.
    pub fn plan_drill_cleanup(&self) -> Vec<SettingChange> {
        let mut stale: BTreeSet<String> =
            self.settings_under(KEY_PREFIX).map(|(name, _)| format!("{KEY_PREFIX}{name}")).collect();
        if !stale.is_empty() {
            for target in self.apps.values().flat_map(|app| self.drill_targets(app)) {
                stale.remove(&target.key());
            }
        }
        stale.into_iter().map(SettingChange::remove).collect()
    }

    fn periodic_drill_targets(&self) -> Vec<DrillTarget> {
        if self.backup_store().is_none_or(|store| !store.is_on || store.is_built_in()) {
            return Vec::new();
        }

        let apps = self.apps.values().filter(|app| !app.stopped && !app.removing && app.serving.is_some());
        let is_periodic = |target: &DrillTarget| {
            if self.postgres(&target.release.app).is_some() {
                return target.backups().next().is_some();
            }

            let specs = &target.spec().backups;
            let is_backed_up = |name: &String| specs.get(name).is_none_or(|spec| !spec.is_opted_out);
            target.backups().any(|(record, _)| is_backed_up(&record.key.name))
                && specs.values().all(|spec| !spec.skips_drills)
        };
        apps.flat_map(|app| self.drill_targets(app)).filter(is_periodic).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drill(verdict: Verdict, hour: u64) -> Drill {
        Drill { verdict, finished_at_ms: hour * HOUR_MS, message: "reason".into(), ..Drill::default() }
    }

    fn after(drills: &[(Verdict, u64)]) -> DrillRecord {
        drills
            .iter()
            .fold(DrillRecord::default(), |record, (verdict, hour)| record.with(drill(*verdict, *hour)))
    }

    #[test]
    fn next_drill_depends_on_the_last_result() {
        for (drills, due_hour) in [
            (&[][..], 1),
            (&[(Verdict::Passed, 2)][..], 2 + 7 * 24),
            (&[(Verdict::Passed, 2), (Verdict::Failed, 5)][..], 5 + 24),
            (&[(Verdict::Passed, 2), (Verdict::NotRun, 5)][..], 6),
        ] {
            let record = after(drills);
            assert!(!record.is_due(0, due_hour * HOUR_MS - 1), "{drills:?}");
            assert!(record.is_due(0, due_hour * HOUR_MS), "{drills:?}");
        }
        assert!(after(&[(Verdict::Passed, 100_000)]).is_due(0, HOUR_MS), "recorded in the far future");
    }

    #[test]
    fn failure_is_a_problem_until_a_drill_passes() {
        let failed = after(&[(Verdict::Passed, 1), (Verdict::Failed, 2), (Verdict::NotRun, 3)]);
        assert_eq!(failed.problem().as_deref(), Some("reason"));
        assert_eq!(failed.passed, Some(drill(Verdict::Passed, 1)));

        assert_eq!(failed.with(drill(Verdict::Passed, 4)).problem(), None);
    }

    #[test]
    fn drill_that_cannot_run_is_a_problem_after_a_day() {
        assert_eq!(after(&[(Verdict::NotRun, 10), (Verdict::NotRun, 33)]).problem(), None);
        assert_eq!(
            after(&[(Verdict::NotRun, 10), (Verdict::NotRun, 33), (Verdict::NotRun, 34)])
                .problem()
                .as_deref(),
            Some("it could not be run for a day: reason")
        );
    }

    #[test]
    fn record_fits_a_setting_whatever_the_instance_printed() {
        let noise = "\u{1}é".repeat(50_000);
        let noisy =
            |verdict| Drill { message: noise.clone(), output: noise.clone() + "end", ..drill(verdict, 1) };

        let verdicts = [Verdict::Passed, Verdict::Failed, Verdict::NotRun];
        let record =
            verdicts.into_iter().fold(DrillRecord::default(), |record, it| record.with(noisy(it).abridged()));
        assert!(serde_json::to_string(&record).unwrap().len() < crate::app::secret::VALUE_BYTES_MAX);
        assert!(record.failed.unwrap().output.ends_with("end"));
    }
}
