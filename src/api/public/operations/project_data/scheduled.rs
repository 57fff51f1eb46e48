//! Records a backup of a project once each of its volumes has a new backup of its own. It adds the releases and
//! secrets, and copies or pauses nothing.

use super::content::Content;
use super::index;
use crate::public::projects::record;
use crate::{Api, Fault, write_settings};
use nodectl_base::clock;
use nodectl_controller::backups::operation::{Operation as Job, Task};
use nodectl_controller::backups::series::Series;
use nodectl_model::ClusterState;
use nodectl_model::backup::project::{Kind, ProjectBackup};
use nodectl_model::backup::{Backup, Subject};
use nodectl_model::ids::AppKey;
use std::collections::BTreeSet;
use std::time::Duration;

/// Short, because the releases must be read before the next deploy.
const INTERVAL: Duration = Duration::from_secs(1);
/// Without a new backup, the projects are checked only after this many intervals.
const IDLE_INTERVALS: u32 = 60;
/// Copies that are further apart count as torn.
const SPAN_MAX_MS: u64 = 3_600_000;
/// Copies that are this close are of the same run of a schedule, whose shortest period is a minute.
const SAME_RUN_MS: u64 = 30_000;
/// A later first backup has real data, as when backups are turned on for an old project.
const INITIAL_AGE_MS: u64 = 300_000;

/// The newest backup of one volume.
struct Latest {
    backup: Backup,
    /// It was made only because the volume was new or had just been restored.
    is_initial: bool,
    /// Another backup is running or due.
    has_successor: bool,
}

pub(crate) async fn run(api: &Api) {
    let mut seen_version = None;
    for round in (0..IDLE_INTERVALS).cycle() {
        clock::tick(INTERVAL).await;
        let state = api.store.view().state;
        let version = state.settings_under("backup/catalogue/").map(|(_, page)| page.version).max();
        if version == seen_version && round != 0 {
            continue;
        }
        seen_version = version;

        let projects: BTreeSet<AppKey> =
            state.volumes.keys().filter_map(|key| record::project_of(&state, &key.app)).collect();
        for project in projects {
            record_if_due(api, &project).await;
            tokio::task::yield_now().await;
        }
    }
}

pub(super) async fn record_if_due(api: &Api, project: &AppKey) {
    let state = api.store.view().state;
    let Some(backup) = plan(&state, project, api.store.now().unix_ms) else { return };
    match store(api, &state, project, backup).await {
        Ok(()) => tracing::info!(project = project.qualified(), "recorded a scheduled backup of a project"),
        Err(error) => {
            tracing::warn!(project = project.qualified(), %error, "could not record a project's backup")
        }
    }
}

async fn store(
    api: &Api,
    state: &ClusterState,
    project: &AppKey,
    backup: ProjectBackup,
) -> Result<(), Fault> {
    let writes = index::writes(state, project, backup, &Content::capture(api, state, project)?)?;
    Ok(write_settings(&*api.store, api.vault()?, "backups", writes).await?)
}

fn plan(state: &ClusterState, project: &AppKey, now_ms: u64) -> Option<ProjectBackup> {
    let store = state.backup_store()?;
    let deployed_ms = last_deploy_ms(state, project)?;
    let earlier = state.project_backups(project);

    let mut volumes = index::volumes(state, &store, project);
    let mut copies = Vec::new();
    for (key, volume) in &mut volumes {
        let series = Series::of(state, &store, &Subject::Volume(key.clone()), now_ms);
        let backup = series.current_backup()?.clone();
        if earlier.iter().flat_map(|it| &it.volumes).any(|it| it.backup_id == backup.id) {
            return None;
        }
        volume.backup_id.clone_from(&backup.id);
        let catalogue = state.catalogue(&series.repository);
        let of_same_data = catalogue.iter().filter(|it| it.provenance == backup.provenance).count();
        let is_young = backup.at_ms < series.record.as_ref()?.created_at.unix_ms + INITIAL_AGE_MS;
        copies.push(Latest {
            is_initial: !backup.is_manual && of_same_data == 1 && is_young,
            has_successor: series.repository.is_running
                || series.next_at_ms.is_some_and(|at_ms| at_ms <= now_ms),
            backup,
        });
    }

    let combined = combine(&copies, deployed_ms.max(earlier.first().map_or(0, |it| it.at_ms)))?;
    if Job::all(state).iter().any(|job| is_deleting(job, &copies)) {
        return None;
    }
    let ProjectBackup { volumes, omitted_volumes, .. } =
        index::new_backup(state, &store, project, &volumes, now_ms);
    Some(ProjectBackup { volumes, omitted_volumes, ..combined })
}

/// `None` while a rollout or an operation changes the project.
fn last_deploy_ms(state: &ClusterState, project: &AppKey) -> Option<u64> {
    let mut last_ms = 0;
    for release in record::members(state, project).values() {
        if state.app(&release.app)?.deployment.is_some() || state.operation_on_app(&release.app).is_some() {
            return None;
        }
        last_ms = state.deployments_of(&release.app).map(|it| it.started_at.unix_ms).fold(last_ms, u64::max);
    }
    Some(last_ms)
}

fn is_deleting(job: &Job, copies: &[Latest]) -> bool {
    let Task::Remove { ids, .. } = &job.task else { return false };
    job.finished_at_ms.is_none() && copies.iter().any(|it| ids.contains(&it.backup.id))
}

/// The id and times of the backup that `copies` form. Those from before `since_ms` may not match the releases.
fn combine(copies: &[Latest], since_ms: u64) -> Option<ProjectBackup> {
    let first_ms = copies.iter().map(|it| it.backup.at_ms).min()?;
    let last = &copies.iter().max_by_key(|it| it.backup.at_ms)?.backup;
    let is_behind = |it: &Latest| it.has_successor && it.backup.at_ms + SAME_RUN_MS < last.at_ms;
    if first_ms < since_ms || copies.iter().any(|it| it.is_initial || it.backup.is_blank || is_behind(it)) {
        return None;
    }

    let span_ms = last.at_ms - first_ms;
    Some(ProjectBackup {
        // Two servers that record it at once then write the same keys.
        id: last.id.chars().take(12).collect(),
        kind: Kind::Scheduled,
        at_ms: last.at_ms,
        span_ms,
        expires_at_ms: copies.iter().map(|it| it.backup.expires_at_ms).min()?,
        is_consistent: span_ms <= SPAN_MAX_MS
            && copies.iter().all(|it| it.backup.consistency.is_consistent()),
        ..ProjectBackup::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::backup::Consistency;

    fn at(second: u64) -> Latest {
        let backup = Backup { at_ms: second * 1000, consistency: Consistency::Paused, ..Backup::default() };
        Latest { backup, is_initial: false, has_successor: false }
    }

    #[test]
    fn volumes_form_a_backup_once_each_has_a_new_one() {
        for (case, copies, expected) in [
            ("one night", [at(100), at(103)], Some((3000, true))),
            ("hours apart", [at(100), at(9100)], Some((9_000_000, false))),
            ("before a deploy", [at(40), at(103)], None),
            ("still copying", [Latest { has_successor: true, ..at(60) }, at(103)], None),
            ("just restored", [Latest { is_initial: true, ..at(100) }, at(103)], None),
        ] {
            assert_eq!(combine(&copies, 50_000).map(|it| (it.span_ms, it.is_consistent)), expected, "{case}");
        }
    }
}
