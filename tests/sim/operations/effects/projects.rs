//! The effects of a project's deploy, backup and restore, and the backup jobs that they queue.

use super::reach;
use crate::operations::apps::{self, Draft};
use crate::operations::plans::Kind;
use crate::operations::{Cluster, Operations, Proposer};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::backup::project::ProjectBackup;
use nodectl_model::backup::{Backup, Consistency, Subject};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::{self, Action};
use nodectl_model::ids::{AppName, Digest};
use nodectl_model::operation::{Operation, Plan};
use nodectl_operations::backups::is_up;
use nodectl_operations::backups::job::{Operation as Job, Replacement, Task};
use nodectl_operations::effect::ProjectEffect;
use nodectl_operations::{Error, Reply, project_rollout};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The operations' encrypted inputs, by their ids.
#[derive(Clone, Default)]
pub struct Projects {
    pub releases: BTreeMap<String, Vec<Arc<Release>>>,
    pub images: BTreeMap<String, Digest>,
    pub newest_backup: Option<ProjectBackup>,
}

impl Operations {
    pub(super) fn perform_on_project(
        &mut self,
        cluster: &mut dyn Cluster,
        operation: &Operation,
        effect: ProjectEffect,
    ) -> Result<Reply, Error> {
        match effect {
            ProjectEffect::RecordBackup(backup) => self.projects.newest_backup = Some(*backup),
            ProjectEffect::RecordUndo(_) => {}
            ProjectEffect::Install { apps, .. } if apps.is_empty() => {}
            ProjectEffect::Install { apps, .. } => {
                let mut draft = Draft::new(cluster.state());
                install(&mut draft, &self.projects.releases[&operation.id], &apps)?;
                self.commit(cluster, &Proposer::Operation(operation.id.clone()), draft.into_transaction())?;
            }
            ProjectEffect::DescribeHostPaths => return Ok(Reply::Lines(Vec::new())),
            ProjectEffect::CanDeploy | ProjectEffect::DeployRecord => {
                unreachable!("no plan copies a template")
            }
        }
        Ok(Reply::Done)
    }

    /// The project's secrets and its record are not simulated.
    pub(super) fn perform_for_rollout(
        &mut self,
        cluster: &mut dyn Cluster,
        operation: &Operation,
        effect: project_rollout::Effect,
    ) -> Result<Reply, Error> {
        use project_rollout::Effect;
        let by = Proposer::Operation(operation.id.clone());
        let Plan::ProjectRollout(plan) = &operation.plan else { unreachable!("an effect of another kind") };
        match effect {
            Effect::Deploy { index } => {
                let app = operation.app_key(&plan.services[index].app);
                let action =
                    apps::deploy_manifest(cluster.state(), &app, self.projects.images[&operation.id].clone());
                match self.commit(cluster, &by, action)? {
                    command::Reply::Deployed { deployment, .. } => Ok(Reply::Number(deployment.0)),
                    other => panic!("a deploy replied {other:?}"),
                }
            }
            Effect::StartBackup { may_stop } => self
                .start(cluster, if may_stop { Kind::Backup } else { Kind::LiveBackup })
                .map(|_| Reply::Done),
            Effect::Remove(app) => {
                self.commit(cluster, &by, Action::RemoveApp { app, volumes: false }).map(|_| Reply::Done)
            }
            Effect::StageSecrets | Effect::RestoreSecrets | Effect::PruneSecrets | Effect::CommitRecord => {
                Ok(Reply::Done)
            }
        }
    }

    pub fn run_backup_jobs(&mut self, cluster: &mut dyn Cluster) {
        for mut job in Job::all(cluster.state()).into_iter().filter(|job| job.finished_at_ms.is_none()) {
            let result = match &job.task {
                Task::BackUp(subjects) if has_stopping_user(cluster.state(), subjects) => continue,
                Task::BackUp(subjects) => {
                    subjects.iter().map(|subject| self.back_up(cluster, subject)).collect()
                }
                Task::Restore(replacements) => self.restore(cluster, &job, replacements).map(|()| Vec::new()),
                Task::Verify(_) | Task::VerifyDatabase(_) | Task::Remove { .. } => Ok(Vec::new()),
            };
            match result {
                Ok(backups) => job.backups = backups,
                Err(error) => job.error = error.to_string(),
            }
            job.finished_at_ms = Some(cluster.time().unix_ms);
            self.commit(cluster, &Proposer::Cluster, Action::ChangeSettings(vec![job.write()])).unwrap();
        }
    }

    fn back_up(&mut self, cluster: &mut dyn Cluster, subject: &Subject) -> Result<Backup, Error> {
        let state = cluster.state();
        let record = subject.volume().and_then(|key| state.volumes.get(key));
        let record = record.ok_or_else(|| Error::NotFound(format!("{subject} was removed")))?;
        reach(cluster, record.node)?;

        let id = format!("{:08}", self.new_id());
        self.disks.backups.insert(id.clone(), self.disks.read(record));
        let backup = Backup {
            id,
            at_ms: cluster.time().unix_ms,
            consistency: Consistency::Paused,
            ..Backup::default()
        };

        let store = state.backup_store().unwrap();
        let mut repository = state.repository(&store, subject);
        let mut catalogue = state.catalogue(&repository);
        catalogue.push(backup.clone());
        repository.count += 1;
        repository.listed_in = state.backup_epoch(&store);
        let mut changes = state.catalogue_changes(&repository.path, &catalogue);
        changes.push(repository.write());
        self.commit(cluster, &Proposer::Cluster, Action::ChangeSettings(changes)).map(|_| backup)
    }

    fn restore(
        &mut self,
        cluster: &mut dyn Cluster,
        job: &Job,
        replacements: &[Replacement],
    ) -> Result<(), Error> {
        let mut records = Vec::new();
        for Replacement { backup, target, process, node, replaces, .. } in replacements.iter().cloned() {
            self.reach_for_copy(cluster, node)?;
            let record = VolumeRecord {
                key: target,
                process,
                node,
                created_at: cluster.time(),
                modified: replaces,
                former_apps: Vec::new(),
            };
            self.overwrite(cluster, &record, self.disks.backups[&backup.id]);
            records.push(record);
        }

        let (operation, _) = job.id.split_once('-').expect("an operation has queued it");
        let action = Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Restore(records)));
        self.commit(cluster, &Proposer::Operation(operation.into()), action).map(drop)
    }
}

/// The leader's backup loop waits for a stopped app's last write, unless the instance's node is down.
fn has_stopping_user(state: &ClusterState, subjects: &[Subject]) -> bool {
    let mut users = subjects.iter().filter_map(Subject::volume).flat_map(|key| state.users_of(key));
    users.any(|user| is_up(state, user.node) && state.app(&user.app).is_some_and(|app| app.stopped))
}

/// Gives the apps their releases and variables, and leaves them stopped.
pub fn install(draft: &mut Draft, releases: &[Arc<Release>], names: &[AppName]) -> Result<(), Error> {
    for release in releases.iter().filter(|release| names.contains(&release.app.app)) {
        let app = &release.app;
        let mut spec = (*release.spec).clone();
        spec.secrets.clear();
        if draft.state.app(app).is_none() {
            draft.add(apps::deploy(app, release.image.clone(), spec.clone()))?;
        }
        draft.add(Action::SetStopped { app: app.clone(), stopped: true })?;

        let values = [("TITLE".to_owned(), spec.env.get("TITLE").cloned())].into();
        draft.add(apps::deploy_without_start(&draft.state, app, release.image.clone(), spec))?;
        draft.add(Action::SetConfig { key: ConfigKey::of_app(app), values })?;
    }
    Ok(())
}
