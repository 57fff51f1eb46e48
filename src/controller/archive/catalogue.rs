//! Reads from the store which archives a database's name has, and chooses one for a time.

use super::operation;
use crate::backups::{Access, Runner};
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::backup::Provenance;
use nodectl_model::database::Database;
use nodectl_model::database::manifest::Size;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::{self, BackupJobFailure, RestoreWindow, StoredSnapshot};
use std::collections::BTreeMap;

pub(super) const RETENTION_LABEL: &str = "retention_ms";
const ID_LABEL: &str = "database";
const IMAGE_LABEL: &str = "image";
const MAJOR_LABEL: &str = "major";
const MEMORY_LABEL: &str = "memory_bytes";
const CPU_LABEL: &str = "cpu_milli";
/// The windows that an error names.
const WINDOWS_SHOWN: usize = 3;

/// The content of one archive.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Survey {
    pub path: String,
    /// Oldest first, like the windows.
    pub bases: Vec<StoredSnapshot>,
    pub windows: Vec<RestoreWindow>,
}

/// The database as it was at its last base backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub id: String,
    pub image: String,
    pub major: u32,
    pub size: Size,
}

impl Survey {
    /// The job whose reply [`Survey::of`] reads.
    pub fn job(access: &Access, path: &str) -> v1::BackupJob {
        access.unchecked_job(operation(path, None, None, Work::Survey(v1::SurveyArchiveJob {})))
    }

    pub fn of(path: String, reply: v1::BackupJobReply) -> Self {
        Self { path, bases: reply.snapshots, windows: reply.database.unwrap_or_default().windows }
    }

    pub fn description(&self) -> Option<Description> {
        let labels = &self.bases.last()?.labels;
        let number = |label: &str| labels.get(label)?.parse::<u64>().ok();
        Some(Description {
            id: labels.get(ID_LABEL)?.clone(),
            image: labels.get(IMAGE_LABEL)?.clone(),
            major: number(MAJOR_LABEL)?.try_into().ok()?,
            size: Size { memory_bytes: number(MEMORY_LABEL)?, cpu_milli: number(CPU_LABEL)? },
        })
    }

    /// The job that deletes the whole archive.
    pub fn deletion(&self, access: &Access) -> v1::BackupJob {
        let forget = self.bases.iter().map(|base| base.id.clone()).collect();
        access.job(operation(&self.path, None, None, Work::Expire(v1::ExpireArchiveJob { forget })))
    }
}

/// The facts with which a base backup can be restored and expired without any record.
pub(super) fn labels(
    state: &ClusterState,
    database: &Database,
    retention_ms: u64,
) -> BTreeMap<String, String> {
    let release = state.app(&database.key).and_then(|app| state.base_release(app));
    let size = release.and_then(|release| Size::of(&release.spec));
    let size = size.unwrap_or_else(|| Size::default_of(database.engine));

    let labels = [
        (RETENTION_LABEL, retention_ms.to_string()),
        (IMAGE_LABEL, release.map(|release| release.image_name.clone()).unwrap_or_default()),
        (ID_LABEL, database.id.clone()),
        (MAJOR_LABEL, database.major.to_string()),
        (MEMORY_LABEL, size.memory_bytes.to_string()),
        (CPU_LABEL, size.cpu_milli.to_string()),
    ];
    let provenance = Provenance::new(&state.backup_store().unwrap_or_default(), None);
    labels.into_iter().map(|(label, value)| (label.to_owned(), value)).chain(provenance.labels()).collect()
}

/// The paths of the archives below a directory, oldest first.
///
/// # Errors
/// The store fails.
pub async fn paths(
    access: &Access,
    runner: &dyn Runner,
    directory: &str,
) -> Result<Vec<String>, BackupJobFailure> {
    let list = Operation::ListRepositories(v1::ListRepositoriesJob { under: directory.to_owned() });
    Ok(runner.run_job(None, access.unchecked_job(list)).await?.repositories)
}

/// The archives in a database's directory, oldest first.
///
/// # Errors
/// The store fails.
pub async fn survey(
    access: &Access,
    runner: &dyn Runner,
    directory: &str,
) -> Result<Vec<Survey>, BackupJobFailure> {
    let mut surveys = Vec::new();
    for path in paths(access, runner, directory).await? {
        let reply = runner.run_job(None, Survey::job(access, &path)).await?;
        surveys.push(Survey::of(path, reply));
    }
    Ok(surveys)
}

/// The archive for a time, and the time that its data will have: `at_ms`, or the end of the newest archive if
/// that is earlier.
///
/// # Errors
/// The end of a sentence that begins with the database's name.
pub fn choose(surveys: &[Survey], at_ms: u64) -> Result<(&Survey, u64), String> {
    let mut windows: Vec<(&Survey, &RestoreWindow)> =
        surveys.iter().flat_map(|survey| survey.windows.iter().map(move |window| (survey, window))).collect();
    windows.sort_by_key(|(_, window)| window.until_ms);
    let Some((_, newest)) = windows.last() else { return Err("has no backup".into()) };

    let as_of_ms = at_ms.min(newest.until_ms);
    if let Some((survey, _)) = windows.iter().rfind(|(_, it)| (it.from_ms..=it.until_ms).contains(&as_of_ms))
    {
        return Ok((*survey, as_of_ms));
    }

    windows.sort_by_key(|(_, window)| window.from_ms.abs_diff(at_ms).min(window.until_ms.abs_diff(at_ms)));
    windows.truncate(WINDOWS_SHOWN);
    windows.sort_by_key(|(_, window)| window.from_ms);
    let spans: Vec<String> = windows
        .iter()
        .map(|(_, it)| format!("from {} to {}", exact_time(it.from_ms), exact_time(it.until_ms)))
        .collect();
    Err(format!("cannot be restored as of {}; it can be {}", format_time(at_ms, "UTC"), spans.join(", and ")))
}

/// With milliseconds, so that a window's ends can be copied into a command.
fn exact_time(ms: u64) -> String {
    format!("{}.{:03}Z", format_time(ms - ms % 1000, "UTC").trim_end_matches('Z'), ms % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(path: &str, windows: &[(u64, u64)]) -> Survey {
        let windows = windows
            .iter()
            .map(|(from_ms, until_ms)| RestoreWindow { from_ms: *from_ms, until_ms: *until_ms });
        Survey { path: path.into(), bases: Vec::new(), windows: windows.collect() }
    }

    #[test]
    fn time_selects_its_archive_and_a_gap_is_refused_with_the_alternatives() {
        let surveys = [archive("old", &[(1000, 2500)]), archive("new", &[(7000, 9000)])];
        let chosen =
            |at_ms| choose(&surveys, at_ms).map(|(survey, as_of_ms)| (survey.path.clone(), as_of_ms));

        assert_eq!(chosen(2000), Ok(("old".into(), 2000)));
        assert_eq!(chosen(u64::MAX), Ok(("new".into(), 9000)));
        assert_eq!(
            chosen(4000).unwrap_err(),
            "cannot be restored as of 1970-01-01T00:00:04Z; it can be from 1970-01-01T00:00:01.000Z to \
             1970-01-01T00:00:02.500Z, and from 1970-01-01T00:00:07.000Z to 1970-01-01T00:00:09.000Z"
        );
        assert_eq!(choose(&[], 1).unwrap_err(), "has no backup");
    }
}
