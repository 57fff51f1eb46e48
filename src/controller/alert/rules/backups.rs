//! Rules for backups that fail or are late.

use super::cluster::Outages;
use super::{Inputs, Observation};
use crate::alert::records::Alert;
use crate::backups::series::{Series, Status};
use nodectl_model::app::alert::{BACKUP_FAILED, BACKUP_LATE};
use nodectl_model::app::job::schedule::format_time;

pub(super) fn evaluate(inputs: &Inputs<'_>, outages: &Outages, found: &mut Vec<Observation>) {
    let Some(store) = inputs.state.backup_store().filter(|store| store.is_on) else { return };

    for series in Series::all(inputs.state, &store, inputs.now.unix_ms) {
        let subject = series.subject();
        let (rule, summary) = match series.status() {
            Status::Failed => (BACKUP_FAILED, format!("backups of {subject} are failing")),
            Status::Late => (BACKUP_LATE, format!("the backup of {subject} is late")),
            _ => continue,
        };

        let last = match &series.repository.latest {
            Some(latest) => format!("the last good backup is from {}", format_time(latest.at_ms, "UTC")),
            None => "there is no good backup".to_owned(),
        };
        let details = series.problem().into_iter().chain([last]).collect::<Vec<_>>().join("\n");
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
