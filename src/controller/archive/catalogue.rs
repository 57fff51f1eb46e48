//! Reads from the store which archives a database's name has, and chooses one for a time.

use super::operation;
use crate::backups::{Access, Runner};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::backup::{Provenance, built_in};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::Database;
use nodectl_model::database::archive::Archive;
use nodectl_model::database::manifest::Size;
use nodectl_model::ids::Digest;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::{self, BackupJobFailure, RestoreWindow, StoredSnapshot};
use std::collections::BTreeMap;

pub(super) const RETENTION_LABEL: &str = "retention_ms";
const ID_LABEL: &str = "database";
const IMAGE_LABEL: &str = "image";
const DIGEST_LABEL: &str = "image_digest";
const SYSTEM_LABEL: &str = "base_system";
const MAJOR_LABEL: &str = "major";
const MEMORY_LABEL: &str = "memory_bytes";
const CPU_LABEL: &str = "cpu_milli";
/// The windows that an error names.
const WINDOWS_SHOWN: usize = 3;

/// The content of one archive.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Survey {
    pub path: String,
    /// The id of the source that has it; empty for the cluster's store.
    pub source: String,
    /// Oldest first, like the windows.
    pub bases: Vec<StoredSnapshot>,
    pub windows: Vec<RestoreWindow>,
    /// The timeline and position up to which a restore can replay.
    pub reach: Option<(u32, u64)>,
    /// The time of the newest commits that lie past a hole.
    pub unreachable_ms: Option<u64>,
}

/// The end of an archive as its writer knows it. The store cannot tell that its newest files are gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uploaded {
    pub path: String,
    pub end: (u32, u64),
    /// Every commit before this time precedes `end`.
    pub time_ms: u64,
}

impl Uploaded {
    pub fn recorded(archive: &Archive) -> Option<Self> {
        Some(Self { path: archive.path.clone(), end: archive.end?, time_ms: archive.latest_ms? })
    }

    /// Corrects the survey of its archive, or adds one if the archive has vanished.
    pub fn apply_to(&self, surveys: &mut Vec<Survey>) {
        let index = surveys.iter().position(|survey| survey.path == self.path).unwrap_or_else(|| {
            surveys.push(Survey { path: self.path.clone(), ..Survey::default() });
            surveys.len() - 1
        });
        let survey = &mut surveys[index];

        // A later timeline may have abandoned some of the WAL. An earlier one ends where `end`'s begins.
        let (timeline, lsn) = self.end;
        let is_reached = survey.reach.is_some_and(|reach| reach.0 > timeline || reach.1 >= lsn);
        match survey.windows.last_mut() {
            // An idle database uploads nothing, so the store does not know that this window is still growing.
            Some(last) if is_reached => last.until_ms = last.until_ms.max(self.time_ms),
            _ => survey.unreachable_ms = survey.unreachable_ms.max(Some(self.time_ms)),
        }
    }
}

/// The archive to restore from.
#[derive(Debug)]
pub struct Choice<'a> {
    pub survey: &'a Survey,
    /// The time that the data will have.
    pub as_of_ms: u64,
    /// Set if a hole keeps wanted commits out of reach: the end of a sentence that begins with the database's name.
    pub loss: Option<String>,
}

/// The database as it was at its last base backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub id: String,
    pub image: String,
    /// The image's digest and base system. Backups before version 0.6 have neither.
    pub digest: Option<Digest>,
    pub system: Option<String>,
    pub major: u32,
    pub size: Size,
}

impl Survey {
    /// The job whose reply [`Survey::of`] reads.
    pub fn job(access: &Access, path: &str) -> v1::BackupJob {
        access.unchecked_job(operation(path, None, None, Work::Survey(v1::SurveyArchiveJob::default())))
    }

    pub fn of(path: String, reply: v1::BackupJobReply) -> Self {
        let v1::DatabaseJobReply { windows, end, unreachable_ms, .. } = reply.database.unwrap_or_default();
        Self {
            path,
            source: String::new(),
            bases: reply.snapshots,
            windows,
            reach: end.map(|end| (end.timeline, end.lsn)),
            unreachable_ms: Some(unreachable_ms).filter(|ms| *ms != 0),
        }
    }

    pub fn description(&self) -> Option<Description> {
        let labels = &self.bases.last()?.labels;
        let number = |label: &str| labels.get(label)?.parse::<u64>().ok();
        Some(Description {
            id: labels.get(ID_LABEL)?.clone(),
            image: labels.get(IMAGE_LABEL)?.clone(),
            digest: labels.get(DIGEST_LABEL).and_then(|text| Digest::new(text).ok()),
            system: labels.get(SYSTEM_LABEL).cloned(),
            major: number(MAJOR_LABEL)?.try_into().ok()?,
            size: Size { memory_bytes: number(MEMORY_LABEL)?, cpu_milli: number(CPU_LABEL)? },
        })
    }

    /// The job that deletes the whole archive.
    pub fn deletion(&self, access: &Access) -> v1::BackupJob {
        let forget = self.bases.iter().map(|base| base.id.clone()).collect();
        access.job(operation(
            &self.path,
            None,
            None,
            Work::Expire(v1::ExpireArchiveJob { forget, ..Default::default() }),
        ))
    }
}

/// The release that writes the data. A newer one may yet be reverted.
pub(super) fn primary_release<'a>(state: &'a ClusterState, database: &Database) -> Option<&'a Release> {
    let release = match state.primary_volume(database).and_then(|volume| state.user_of(volume)) {
        Some(primary) => state.release(&database.key, primary.release),
        // The primary is being replaced, and may be back when the backup starts.
        None => state.base_release(state.app(&database.key)?),
    };
    release.map(|release| &**release)
}

/// The facts with which a base backup can be restored and expired without any record.
pub(super) fn labels(
    state: &ClusterState,
    database: &Database,
    retention_ms: u64,
    system: Option<String>,
) -> BTreeMap<String, String> {
    let release = primary_release(state, database);
    let size = release.and_then(|release| Size::of(&release.spec));
    let size = size.unwrap_or_else(|| Size::default_of(database.engine));

    let mut labels = vec![
        (RETENTION_LABEL, retention_ms.to_string()),
        (IMAGE_LABEL, release.map(|release| release.image_name.clone()).unwrap_or_default()),
        (ID_LABEL, database.id.clone()),
        (MAJOR_LABEL, database.major.to_string()),
        (MEMORY_LABEL, size.memory_bytes.to_string()),
        (CPU_LABEL, size.cpu_milli.to_string()),
    ];
    labels.extend(release.map(|release| (DIGEST_LABEL, release.image.to_string())));
    labels.extend(system.map(|system| (SYSTEM_LABEL, system)));
    let provenance = Provenance::new(&state.backup_store().unwrap_or_default(), None);
    labels.into_iter().map(|(label, value)| (label.to_owned(), value)).chain(provenance.labels()).collect()
}

/// The paths of the archives below a directory, oldest first. Those in the built-in store count for every later one.
///
/// # Errors
/// The store fails.
pub async fn paths(
    access: &Access,
    runner: &dyn Runner,
    directory: &str,
) -> Result<Vec<String>, BackupJobFailure> {
    let list = Operation::ListRepositories(v1::ListRepositoriesJob { under: directory.to_owned() });
    let mut paths = Vec::new();
    if !access.store.is_built_in() {
        paths = runner.run_job(None, access.unchecked_job(list.clone())).await?.repositories;
    }

    for part in access.built_in_parts() {
        match runner.run_job(None, part.unchecked_job(list.clone())).await {
            Ok(reply) => paths.extend(reply.repositories),
            Err(failure) if access.store.is_built_in() => return Err(failure),
            // The earlier store must not keep anybody from the present one.
            Err(error) => tracing::warn!(%error, "could not list the archives in the built-in store"),
        }
    }
    paths.sort();
    paths.dedup();
    Ok(paths)
}

/// Names a node of the built-in store whose archives [`paths`] leaves out, because it is down.
pub fn absent_holder(state: &ClusterState, now_ms: u64) -> Option<String> {
    let store = state.backup_store()?;
    let have_expired = !store.is_built_in() && now_ms >= store.set_at_ms + built_in::RETENTION_MS;
    let node = state.backup_holders().find(|node| node.status != NodeStatus::Up && !have_expired)?;
    Some(format!("node {} is down, and may have more backups", node.name))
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

/// The archive for a time. Its data will be as of `at_ms`, or of the end of the newest window if that is earlier.
///
/// # Errors
/// The end of a sentence that begins with the database's name.
pub fn choose(surveys: &[Survey], at_ms: u64) -> Result<Choice<'_>, String> {
    let mut windows: Vec<(&Survey, &RestoreWindow)> =
        surveys.iter().flat_map(|survey| survey.windows.iter().map(move |window| (survey, window))).collect();
    windows.sort_by_key(|(_, window)| window.until_ms);
    let Some((_, newest)) = windows.last() else { return Err("has no backup".into()) };

    let as_of_ms = at_ms.min(newest.until_ms);
    if let Some((survey, _)) = windows.iter().rfind(|(_, it)| (it.from_ms..=it.until_ms).contains(&as_of_ms))
    {
        let unreachable_ms = surveys.iter().filter_map(|survey| survey.unreachable_ms).max();
        // The chosen archive's own hole counts whatever the clocks did.
        let is_lost = |ms: &u64| at_ms > as_of_ms && (*ms > as_of_ms || survey.unreachable_ms.is_some());
        let loss = unreachable_ms.filter(is_lost).map(|ms| {
            format!(
                "has a hole in its WAL archive, so its commits from {} to {} cannot be restored",
                exact_time(as_of_ms),
                exact_time(ms.min(at_ms))
            )
        });
        return Ok(Choice { survey, as_of_ms, loss });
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
pub fn exact_time(ms: u64) -> String {
    format!("{}.{:03}Z", format_time(ms - ms % 1000, "UTC").trim_end_matches('Z'), ms % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(path: &str, windows: &[(u64, u64)]) -> Survey {
        let windows = windows
            .iter()
            .map(|(from_ms, until_ms)| RestoreWindow { from_ms: *from_ms, until_ms: *until_ms });
        Survey { path: path.into(), windows: windows.collect(), ..Survey::default() }
    }

    #[test]
    fn time_selects_its_archive_and_a_gap_is_refused_with_the_alternatives() {
        let surveys = [archive("old", &[(1000, 2500)]), archive("new", &[(7000, 9000)])];
        let chosen = |at_ms| choose(&surveys, at_ms).map(|it| (it.survey.path.clone(), it.as_of_ms));

        assert_eq!(chosen(2000), Ok(("old".into(), 2000)));
        assert_eq!(chosen(u64::MAX), Ok(("new".into(), 9000)));
        assert_eq!(
            chosen(4000).unwrap_err(),
            "cannot be restored as of 1970-01-01T00:00:04Z; it can be from 1970-01-01T00:00:01.000Z to \
             1970-01-01T00:00:02.500Z, and from 1970-01-01T00:00:07.000Z to 1970-01-01T00:00:09.000Z"
        );
        assert_eq!(choose(&[], 1).unwrap_err(), "has no backup");
    }

    #[test]
    fn commits_that_were_uploaded_but_are_out_of_reach_are_a_loss() {
        let latest = |path: &str, lsn: u64, at_ms: u64| {
            let mut surveys = vec![Survey { reach: Some((1, 50)), ..archive("a", &[(1000, 2000)]) }];
            Uploaded { path: path.into(), end: (1, lsn), time_ms: 9000 }.apply_to(&mut surveys);
            choose(&surveys, at_ms).map(|choice| (choice.as_of_ms, choice.loss)).unwrap()
        };
        let loss = "has a hole in its WAL archive, so its commits from 1970-01-01T00:00:02.000Z to \
                    1970-01-01T00:00:09.000Z cannot be restored";

        assert_eq!(latest("a", 50, u64::MAX), (9000, None));
        assert_eq!(latest("a", 51, u64::MAX), (2000, Some(loss.into())));
        assert_eq!(latest("vanished", 50, u64::MAX), (2000, Some(loss.into())));
        assert_eq!(latest("a", 51, 1500), (1500, None));
    }
}
