//! Restore points: an app's Postgres databases and volumes as they were before a release command.
//!
//! A point has no data of its own. It names a time in each database's archive, and a backup of each volume. The
//! scheduler starts the command once the leader has recorded the point, or the reason that there is none.
//! `rollback --with-data` returns to a point, and records another one of the data that it replaces.

use super::project::Volume;
use super::{Subject, built_in};
use crate::ClusterState;
use crate::app::volume::VolumeKey;
use crate::app::{AppSpec, Deployment, DeploymentStatus, Stage};
use crate::cluster::features::LEVEL_9;
use crate::cluster::node::NodeStatus;
use crate::cluster::records::RESTORE_POINT;
use crate::cluster::settings::SettingChange;
use crate::database::Database;
use crate::ids::{AppKey, AppName, ReleaseNumber, TenantName};
use crate::instance::{Instance, Phase};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Followed by `TENANT/APP/ID`.
pub const RECORDS: &str = "restore-point/";
/// Begins the ids of the backup jobs of points, whose backups do not count as manual ones.
pub const JOB_PREFIX: &str = "point-";
/// The highest `restore_point_timeout`.
pub const TIMEOUT_MAX: Duration = Duration::from_hours(24);
/// A backup that stalls fails by itself much earlier, so this only ends one that is still slowly working.
const TIMEOUT_DEFAULT: Duration = Duration::from_hours(1);
/// Below feature level 9, the wait is part of the deployment's deadline.
const TIMEOUT_BEFORE_LEVEL_9: Duration = Duration::from_secs(8);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoint {
    /// The id of the deployment or the operation that followed it.
    pub id: String,
    pub occasion: Occasion,
    /// The release that was serving.
    pub release: Option<u64>,
    /// The app's deployments with this id or a higher one came after it.
    pub next_deployment: u64,
    pub at_ms: u64,
    pub content: Result<Content, Missing>,
}

/// The change of the data that followed a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Occasion {
    DataRollback,
    /// That of the release with this number.
    ReleaseCommand(u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub databases: Vec<DatabasePoint>,
    pub volumes: Vec<Volume>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabasePoint {
    pub name: AppName,
    /// The archive's path in the store.
    pub archive: String,
    /// By the database's clock. `None` is the end of an archive whose data was then replaced.
    pub at_us: Option<u64>,
    /// The timeline and position that the archive must reach.
    pub end: Option<(u32, u64)>,
}

/// The reason that a point cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Missing {
    #[error("the app has no managed Postgres database, and no volume")]
    NoData,
    #[error("the app's volumes are new, or have backup = false")]
    NoBackups,
    #[error("backups are off; an administrator turns them on with `nodectl backups set --store STORE`")]
    BackupsOff,
    #[error("none was recorded at the time")]
    NotRecorded,
    #[error("its backups have expired, or are damaged")]
    Expired,
    #[error("{0}")]
    Failed(String),
}

/// The data that a point covers.
#[derive(Default)]
pub struct Scope<'a> {
    pub databases: BTreeMap<&'a AppName, &'a Database>,
    pub volumes: BTreeSet<VolumeKey>,
}

impl Scope<'_> {
    fn is_empty(&self) -> bool {
        self.databases.is_empty() && self.volumes.is_empty()
    }
}

impl RestorePoint {
    pub fn before_command(deployment: &Deployment, at_ms: u64, content: Result<Content, Missing>) -> Self {
        Self {
            id: deployment.id.0.to_string(),
            occasion: Occasion::ReleaseCommand(deployment.release.0),
            release: deployment.previous.map(|release| release.0),
            next_deployment: deployment.id.0,
            at_ms,
            content,
        }
    }

    pub fn write(&self, app: &AppKey) -> SettingChange {
        RESTORE_POINT.set(key(app, &self.id), self)
    }
}

impl DatabasePoint {
    /// Whether it is from before `earliest_ms`, at which its archive begins.
    pub fn precedes(&self, earliest_ms: u64) -> bool {
        self.at_us.is_some_and(|at_us| at_us / 1000 < earliest_ms)
    }
}

impl std::fmt::Display for Occasion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Occasion::DataRollback => write!(f, "a rollback of the data"),
            Occasion::ReleaseCommand(release) => write!(f, "the release command of v{release}"),
        }
    }
}

impl ClusterState {
    /// Whether the deployment's release command may start.
    pub fn is_command_due(&self, deployment: &Deployment) -> bool {
        self.is_command_next(deployment) && !self.awaits_restore_point(deployment)
    }

    /// Whether the deployment's release command waits only for its point.
    pub fn awaits_restore_point(&self, deployment: &Deployment) -> bool {
        deployment.status == DeploymentStatus::Running
            && deployment.stage == Stage::Preparing
            && deployment.command.is_none()
            && deployment.paused_at.is_none()
            && self.setting(&key(&deployment.app, &deployment.id.0.to_string())).is_none()
            && self.is_command_next(deployment)
            && self.obstacle_to_point(deployment).is_none()
    }

    /// The longest wait of the deployment's release command for its point.
    pub fn restore_point_timeout(&self, deployment: &Deployment) -> Duration {
        if self.feature_level < LEVEL_9 {
            return TIMEOUT_BEFORE_LEVEL_9;
        }
        let release = self.release(&deployment.app, deployment.release);
        let given = release
            .and_then(|it| it.spec.metadata.restore_point_timeout.or(it.spec.deploy.restore_point_timeout));
        given.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX)
    }

    /// The reason that the deployment's release command has no point, or will have none.
    pub fn missing_restore_point(&self, deployment: &Deployment) -> Option<Missing> {
        if let Some(point) = self.point_before_command(deployment) {
            return point.content.err();
        }
        if deployment.status != DeploymentStatus::Running || deployment.skips_command {
            return None;
        }
        match self.readable(&RESTORE_POINT, &key(&deployment.app, &deployment.id.0.to_string())) {
            Some(point) => point.content.err(),
            None => self.obstacle_to_point(deployment),
        }
    }

    /// The running deployment whose point has this key.
    pub(crate) fn deployment_of_point(&self, setting_key: &str) -> Option<&Deployment> {
        let app = owner(setting_key.strip_prefix(RECORDS)?)?;
        let id = self.app(&app)?.deployment?;
        if key(&app, &id.0.to_string()) != setting_key {
            return None;
        }
        self.deployments.get(&(app, id)).map(|deployment| &**deployment)
    }

    /// The deployments for which [`Self::awaits_restore_point`] holds.
    pub fn deployments_awaiting_points(&self) -> impl Iterator<Item = &Deployment> {
        let running =
            self.apps.values().filter_map(|app| self.deployments.get(&(app.key.clone(), app.deployment?)));
        running.map(|deployment| &**deployment).filter(|deployment| self.awaits_restore_point(deployment))
    }

    /// The data of the deployment's release, and of the one that it replaces.
    pub fn restore_point_scope(&self, deployment: &Deployment) -> Scope<'_> {
        let store = self.backup_store().unwrap_or_default();
        let app = &deployment.app;
        let numbers = deployment.previous.into_iter().chain([deployment.release]);

        let mut scope = Scope::default();
        for release in numbers.filter_map(|number| self.release(app, number)) {
            let mut databases = self.rehearsed_databases(app, &release.spec);
            databases.retain(|database| database.is_archived());
            scope.databases.extend(databases.into_iter().map(|database| (&database.key.app, database)));
            scope.volumes.extend(self.existing_mounts(app, &release.spec));
        }
        scope
            .volumes
            .retain(|key| !self.backup_policy(&store, &Subject::Volume(key.clone())).spec.is_opted_out);
        scope
    }

    /// The volumes that a spec of `app` mounts, as far as they exist.
    pub fn existing_mounts(&self, app: &AppKey, spec: &AppSpec) -> BTreeSet<VolumeKey> {
        let mut keys = spec.shared_volumes(app);
        keys.extend(self.volumes_of(app).map(|record| record.key.clone()));
        keys.retain(|key| {
            self.volumes.contains_key(key)
                && spec.processes.values().any(|process| process.mounts_volume(app, key.slot, key))
        });
        keys
    }

    /// The point before the deployment's release command; `None` unless that has started.
    pub fn point_before_command(&self, deployment: &Deployment) -> Option<RestorePoint> {
        deployment.command?;
        let stored = self.readable(&RESTORE_POINT, &key(&deployment.app, &deployment.id.0.to_string()));
        Some(stored.map(|point| self.unless_expired(point)).unwrap_or_else(|| {
            let missing = self.obstacle_to_point(deployment).unwrap_or(Missing::NotRecorded);
            RestorePoint::before_command(deployment, deployment.started_at.unix_ms, Err(missing))
        }))
    }

    /// One for each release command and each rollback of the data, oldest first.
    pub fn restore_points(&self, app: &AppKey) -> Vec<RestorePoint> {
        let stored = self.settings_under(&key(app, "")).filter_map(|(_, it)| it.readable(&RESTORE_POINT));
        let of_rollbacks = stored.filter(|point| point.occasion == Occasion::DataRollback);
        let mut points: Vec<RestorePoint> = of_rollbacks.map(|point| self.unless_expired(point)).collect();

        // A removed app of the same name may have left some.
        let oldest = self.deployments_of(app).next().map_or(u64::MAX, |deployment| deployment.id.0);
        points.retain(|point| point.next_deployment > oldest);

        points.extend(self.deployments_of(app).filter_map(|it| self.point_before_command(it)));
        points.sort_by_key(|point| (point.next_deployment, point.occasion));
        points
    }

    /// The point with the data that `release` left; `None` if the data is still that.
    pub fn point_after(&self, app: &AppKey, release: ReleaseNumber) -> Option<RestorePoint> {
        let origin = self.route_origins(app).get(&release).copied();
        let has_served = |it: &Deployment| {
            (it.release == release || Some(it.release) == origin) && it.status == DeploymentStatus::Done
        };
        let history: Vec<(u64, bool)> =
            self.deployments_of(app).map(|it| (it.id.0, has_served(it))).collect();
        let mut points = self.restore_points(app);
        let changes: Vec<u64> = points.iter().map(|point| point.next_deployment).collect();
        first_change_after(&history, &changes).map(|index| points.swap_remove(index))
    }

    /// The stored points that had content when they were recorded. Their backups may be gone since.
    pub(crate) fn recorded_restore_points(&self) -> BTreeMap<AppKey, Vec<RestorePoint>> {
        let mut points = BTreeMap::<AppKey, Vec<RestorePoint>>::new();
        for (path, setting) in self.settings_under(RECORDS) {
            if let Some(app) = owner(path)
                && let Some(point) = setting.readable(&RESTORE_POINT)
                && point.content.is_ok()
            {
                points.entry(app).or_default().push(point);
            }
        }
        points
    }

    /// The changes that delete the points of removed apps, and those older than an app's history.
    pub fn forgotten_restore_points(&self) -> Vec<SettingChange> {
        let mut changes = Vec::new();
        for (path, setting) in self.settings_under(RECORDS) {
            let oldest = owner(path).and_then(|app| Some(self.deployments_of(&app).next()?.id.0));
            let is_older =
                |oldest| setting.readable(&RESTORE_POINT).is_some_and(|it| it.next_deployment < oldest);
            if oldest.is_none_or(is_older) {
                changes.push(SettingChange::remove(format!("{RECORDS}{path}")));
            }
        }
        changes
    }

    /// The command waits for its rehearsal, and for the command of an earlier deployment on a node that is up,
    /// because migrations are not written to run concurrently.
    fn is_command_next(&self, deployment: &Deployment) -> bool {
        let is_command = |it: &Instance| {
            let command =
                self.release(&it.app, it.release).and_then(|release| release.spec.release_command());
            command.is_some_and(|(name, _)| *name == it.process)
        };
        let is_up =
            |it: &Instance| self.nodes.get(&it.node).is_some_and(|node| node.status == NodeStatus::Up);
        let has_other_command = self.instances_of(&deployment.app).any(|it| {
            Some(it.id) != deployment.command
                && it.observed.phase != Phase::Stopped
                && is_command(it)
                && is_up(it)
        });
        !deployment.skips_command && !has_other_command && self.rehearsal_outcome(deployment) == Some(Ok(()))
    }

    fn obstacle_to_point(&self, deployment: &Deployment) -> Option<Missing> {
        let release = self.release(&deployment.app, deployment.release);
        let has_command = release.is_some_and(|release| release.spec.release_command().is_some());
        if !has_command {
            Some(Missing::NoData)
        } else if self.restore_point_scope(deployment).is_empty() {
            let has_volumes = release.is_some_and(|release| release.spec.has_volumes());
            Some(if has_volumes { Missing::NoBackups } else { Missing::NoData })
        } else if self.backup_store().is_none_or(|store| !store.is_on) {
            Some(Missing::BackupsOff)
        } else {
            None
        }
    }

    /// Only the store can tell for certain how far back an archive reaches, so a restore checks that again.
    fn unless_expired(&self, mut point: RestorePoint) -> RestorePoint {
        let retention_ms = self.backup_store().map_or(0, |store| store.retention_ms);
        let is_old = self.now.unix_ms.saturating_sub(point.at_ms) > retention_ms;
        let has_expired = point.content.as_ref().is_ok_and(|content| {
            content.databases.iter().any(|database| is_old || self.has_left_archive(database))
                || content.volumes.iter().any(|volume| self.source_of_backup(volume).is_none())
        });
        if has_expired {
            point.content = Err(Missing::Expired);
        }
        point
    }

    /// Whether its archive was lost with its node, or has been shortened past it.
    fn has_left_archive(&self, point: &DatabasePoint) -> bool {
        if built_in::holder_in(&point.archive).is_some_and(|holder| self.keeper_of(holder).is_none()) {
            return true;
        }
        let recorded = self.recorded_archives().find(|(_, archive)| archive.path == point.archive);
        recorded.is_some_and(|(_, archive)| archive.earliest_ms.is_none_or(|ms| point.precedes(ms)))
    }
}

/// The index of the first change of the data after a release last served. `history` has the id of each deployment,
/// and whether it made that release serve. `changes` has the `next_deployment` of each point. Both are sorted.
///
/// A plain rollback leaves the data as it finds it, so the search goes on to the time that the release served before.
fn first_change_after(history: &[(u64, bool)], changes: &[u64]) -> Option<usize> {
    for (index, (id, _)) in history.iter().enumerate().rev().filter(|(_, (_, has_served))| *has_served) {
        if let Some(following) = changes.iter().position(|change| change > id) {
            return Some(following);
        }
        let previous_id = history[..index].last().map_or(0, |(id, _)| *id);
        let has_changed_data = changes.iter().any(|change| *change > previous_id);
        if has_changed_data {
            return None;
        }
    }
    None
}

fn key(app: &AppKey, id: &str) -> String {
    format!("{RECORDS}{}/{}/{id}", app.tenant, app.app)
}

fn owner(path: &str) -> Option<AppKey> {
    let mut parts = path.split('/');
    Some(AppKey { tenant: TenantName::new(parts.next()?).ok()?, app: AppName::new(parts.next()?).ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_returns_to_the_first_change_after_it_served() {
        let history = [(1, true), (4, false), (7, false), (9, false)];
        assert_eq!(first_change_after(&history, &[1, 7, 9]), Some(1));
        assert_eq!(first_change_after(&history, &[1]), None);
        assert_eq!(first_change_after(&[(1, false), (4, false)], &[4]), None);
    }

    #[test]
    fn plain_rollback_does_not_hide_the_point_that_it_passed() {
        let history = [(1, true), (4, false), (7, true)];
        assert_eq!(first_change_after(&history, &[1, 4]), Some(1));
    }

    #[test]
    fn release_that_served_twice_loses_the_fewest_writes() {
        let history = [(1, true), (4, false), (7, true), (9, false)];
        assert_eq!(first_change_after(&history, &[1, 4, 9]), Some(2));
    }

    #[test]
    fn data_is_not_rolled_back_twice() {
        // The data was rolled back when 6 was the next id, which another app then took.
        let history = [(1, true), (4, false), (7, true)];
        assert_eq!(first_change_after(&history, &[1, 4, 6]), None);
    }
}
