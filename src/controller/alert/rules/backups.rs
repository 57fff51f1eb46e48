//! Rules for backups that fail or are late, and for volumes whose backups show a loss of data.

use super::cluster::Outages;
use super::{Inputs, Observation};
use crate::alert::records::Alert;
use crate::backups::series::{Series, Status};
use nodectl_model::app::alert::{BACKUP_FAILED, BACKUP_LATE, VOLUME_SHRUNK};
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::resources::Bytes;

/// The data may have been deleted on purpose, so the alert ends by itself.
const SHRINKAGE_REPORTED_MS: u64 = 7 * 86_400_000;

pub(super) fn evaluate(inputs: &Inputs<'_>, outages: &Outages, found: &mut Vec<Observation>) {
    let Some(store) = inputs.state.backup_store().filter(|store| store.is_on) else { return };

    for series in Series::all(inputs.state, &store, inputs.now.unix_ms) {
        found.extend(shrunk(&series, inputs.now.unix_ms).map(Observation::from));

        let subject = series.subject();
        let (rule, summary) = match series.status() {
            Status::Failed => (BACKUP_FAILED, format!("backups of {subject} are failing")),
            Status::Late => (BACKUP_LATE, format!("the backup of {subject} is late")),
            Status::Torn => (BACKUP_FAILED, format!("the newest backup of {subject} is torn")),
            _ => continue,
        };

        let last_good = match subject.volume() {
            Some(key) => {
                inputs.state.latest_backup(key).filter(|it| !it.is_torn() || series.policy.accepts_torn())
            }
            None => series.repository.latest.clone(),
        };
        let last = match last_good {
            Some(latest) => format!("the last good backup is from {}", format_time(latest.at_ms, "UTC")),
            None => "there is no good backup".to_owned(),
        };
        let warning = Some(series.repository.warning.clone()).filter(|warning| !warning.is_empty());
        let details = series.problem().or(warning).into_iter().chain([last]).collect::<Vec<_>>().join("\n");
        let alert = Alert::new(rule, subject.app(), &subject.to_string(), &summary).with_details(&details);

        let covered_by = series.record.as_ref().and_then(|record| outages.of_node(record.node));
        found.push(Alert { covered_by, ..alert.critical(series.is_late) }.into());
    }

    for database in inputs.state.databases.values() {
        let Some(archive) = inputs.state.database_archive(database) else { continue };
        let Some(problem) = archive.problem(inputs.now.unix_ms) else { continue };

        let (key, is_failing) =
            (&database.key, archive.wal_failure.is_some() || archive.base_failure.is_some());
        let summary = match is_failing {
            true => format!("backups of database {key} are failing"),
            false => format!("the backups of database {key} have a gap"),
        };
        let details = format!("{problem}\n`nodectl db backups {key}` shows the times that can be restored");
        let alert = Alert::new(BACKUP_FAILED, Some(key), &key.to_string(), &summary).with_details(&details);
        found.push(alert.critical(archive.wal_failure.is_some()).into());
    }
}

fn shrunk(series: &Series, now_ms: u64) -> Option<Alert> {
    let shrinkage =
        series.repository.shrinkage.as_ref().filter(|it| now_ms < it.at_ms + SHRINKAGE_REPORTED_MS)?;
    let (key, before, latest) = (&series.record.as_ref()?.key, &shrinkage.before, series.current_backup()?);

    let summary =
        format!("volume {key} has shrunk from {} to {}", Bytes(before.size_bytes), Bytes(latest.size_bytes));
    let (id, time) = (before.short_id(), format_time(before.at_ms, "UTC"));
    let details = format!("backup {id} of {time} has the data, and is kept while the volume stays small");
    Some(Alert::new(VOLUME_SHRUNK, Some(&key.app), &key.to_string(), &summary).with_details(&details))
}
