//! Carries out a job on its node, and commits a restore.

use super::operation::{Operation, Replacement};
use super::plan::{Job, Work};
use super::series::is_up;
use super::{AUTHOR, Access, Backups, Outcome, TICK, record, retention};
use crate::store::StoreError;
use nodectl_model::ClusterState;
use nodectl_model::app::files::SYNCED_DIRECTORY;
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::job::awaited_run;
use nodectl_model::backup::{Provenance, Subject, restore_point, source};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::instance::Desired;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1::backup_job::Operation as Request;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupJobFailure};
use nodectl_scheduler::volume_move::companions;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A node deletes a staged copy that is not committed within ten minutes.
const STAGED_AGE_MAX: Duration = Duration::from_secs(480);
/// With [`STAGED_AGE_MAX`], this stays within those ten minutes.
const TASK_WAIT: Duration = Duration::from_secs(30);
/// Covers an ordinary grace period and start.
const RESTART_WAIT: Duration = Duration::from_secs(60);
/// A first backup that failures have delayed for longer may hold real data.
const BLANK_AGE_MAX_MS: u64 = 300_000;

impl Backups {
    pub(super) async fn execute(&self, job: &Job) -> Outcome {
        // `app stop` returns before the last write, and a backup that is requested after it must have that write.
        while job.work == Work::BackUp
            && job.operation.is_some()
            && has_stopping_app(&self.store.view().state, job)
        {
            tokio::time::sleep(TICK).await;
        }

        let state = self.store.view().state;
        let store = state.backup_store().unwrap_or_default();
        if (&store.url, store.moves) != (&job.store.url, job.store.moves) {
            return Err(failure("the backup store was changed meanwhile"));
        }
        let access = Access::open_store(&state, &self.vault, &job.store.id())?;

        tokio::select! {
            biased;
            outcome = Box::pin(self.work(&state, &access, job)) => outcome,
            reason = self.obsolete(&state, job) => Err(BackupJobFailure::new(Kind::Node, reason)),
        }
    }

    async fn work(&self, state: &ClusterState, access: &Access, job: &Job) -> Outcome {
        let repository =
            job.subjects.first().map(|subject| state.repository_path(subject)).unwrap_or_default();
        let request = match &job.work {
            Work::Discover => Request::ListRepositories(v1::ListRepositoriesJob { under: "volumes".into() }),
            Work::List => Request::ListSnapshots(v1::ListSnapshotsJob { repository }),
            Work::Verify => Request::Verify(v1::VerifyJob { repository }),
            Work::Prune(ids) => return self.prune(state, access, job, &repository, ids).await,
            Work::PruneOrphan(path, ids) if ids.is_empty() => {
                Request::ListSnapshots(v1::ListSnapshotsJob { repository: path.clone() })
            }
            Work::PruneOrphan(path, ids) => return self.prune(state, access, job, path, ids).await,
            Work::Restore(replacements) => return self.restore(state, job, replacements).await,
            Work::BackUp if job.subjects == [Subject::Cluster] => {
                let template = access.job(Request::CheckStore(v1::CheckStoreJob {}));
                let snapshot =
                    self.runner.save_cluster(template, labels(state, job, &Subject::Cluster)).await?;
                return Ok(v1::BackupJobReply { snapshots: vec![snapshot], ..Default::default() });
            }
            Work::BackUp => {
                let request = Request::BackUpVolumes(volumes_job(state, job)?);
                return self.runner.run_job(job.node, access.job(request)).await;
            }
        };

        self.upkeep(access, job, request).await
    }

    /// Deletes backups on the repository's earlier holders. Those in an earlier bucket or directory are only
    /// forgotten, because the cluster never changes such a store. Returns a warning if there are any.
    async fn prune_earlier(
        &self,
        state: &ClusterState,
        job: &Job,
        path: &str,
        ids: &[String],
    ) -> Result<Option<String>, BackupJobFailure> {
        let mut by_store = BTreeMap::<String, Vec<String>>::new();
        for backup in state.catalogue(&state.repository_at(&job.store, path)) {
            if !backup.store.is_empty() && ids.contains(&backup.id) {
                by_store.entry(backup.store).or_default().push(backup.id);
            }
        }

        let mut warning = None;
        for (store_id, forget) in by_store {
            let access = Access::open_store(state, &self.vault, &store_id)?;
            if access.store.is_built_in() {
                let prune = v1::PruneJob { repository: path.to_owned(), forget, ..Default::default() };
                self.runner.run_job(None, access.job(Request::Prune(prune))).await?;
            } else if job.operation.is_some() {
                warning = Some(format!("the earlier store {} still has the data", access.store.url));
            }
        }
        Ok(warning)
    }

    async fn prune(
        &self,
        state: &ClusterState,
        access: &Access,
        job: &Job,
        path: &str,
        ids: &[String],
    ) -> Outcome {
        let warning = self.prune_earlier(state, job, path, ids).await?;
        let prune = v1::PruneJob { repository: path.to_owned(), forget: ids.to_vec(), ..Default::default() };
        let mut reply = self.upkeep(access, job, Request::Prune(prune)).await?;
        reply.warnings.extend(warning);
        Ok(reply)
    }

    /// Without a holder, the built-in store has nothing to list or to delete.
    async fn upkeep(&self, access: &Access, job: &Job, request: Request) -> Outcome {
        if access.store.is_built_in() && access.store.holder.is_none() {
            return Ok(v1::BackupJobReply::default());
        }
        self.runner.run_job(job.node, access.job(request)).await
    }

    /// Completes if the job's node goes down, or if a volume that is being copied is no longer the same.
    async fn obsolete(&self, before: &ClusterState, job: &Job) -> String {
        loop {
            tokio::time::sleep(TICK).await;
            let state = self.store.view().state;
            if let Some(node) = job.node.filter(|node| !is_up(&state, *node)) {
                return format!("{} went down", node_name(before, node));
            }

            let mut keys =
                job.subjects.iter().filter_map(Subject::volume).filter(|_| job.work == Work::BackUp);
            if let Some(key) = keys.find(|key| state.volumes.get(*key) != before.volumes.get(*key)) {
                return format!("volume {key} was moved, replaced or removed during the copy");
            }
        }
    }

    /// Stages every backup while the instance keeps running, then replaces the volumes with one command.
    async fn restore(&self, state: &ClusterState, job: &Job, replacements: &[Replacement]) -> Outcome {
        if is_committed(state, job, replacements) {
            return Ok(v1::BackupJobReply::default());
        }

        // This comes before the download, because a staged copy expires. No further run starts during a restore.
        while awaited_run(&self.store.view().state, replacements).is_some() {
            tokio::time::sleep(TICK).await;
        }

        let mut staged = Vec::new();
        let outcome = match self.stage(state, job, replacements, &mut staged).await {
            Ok(mut reply) => {
                match self.commit_restore(&staged).await {
                    Ok(()) => {
                        self.record_restored(state, replacements).await;
                        reply.warnings.extend(self.await_restart(&staged[0].key).await);
                        return Ok(reply);
                    }
                    Err(StoreError::Rejected(rejection)) => Err(failure(rejection.to_string())),
                    // The command may still take effect, so the copies stay.
                    Err(error) => {
                        return Err(failure(format!("{error}; see `nodectl events` for the result")));
                    }
                }
            }
            Err(error) if error.kind() == Kind::Corrupt => Err(failure(format!(
                "{error}; after `nodectl backups verify`, restores skip damaged backups"
            ))),
            failed => failed,
        };

        for record in &staged {
            self.runner.discard_staged(record).await;
        }
        outcome
    }

    /// Waits a while for the tasks that have the volumes, since a command may start at any time during the download.
    async fn commit_restore(&self, staged: &[VolumeRecord]) -> Result<(), StoreError> {
        let since = Instant::now();
        let must_wait = || {
            let state = self.store.view().state;
            since.elapsed() < TASK_WAIT
                && staged.iter().any(|it| state.check_no_task_writes(&it.key).is_err())
        };

        loop {
            while must_wait() {
                tokio::time::sleep(TICK).await;
            }
            let change = Maintenance::ChangeVolumes(VolumeChange::Restore(staged.to_vec()));
            match self.store.propose(AUTHOR, Action::Maintain(change)).await {
                Err(StoreError::Rejected(_)) if must_wait() => {}
                result => return result.map(drop),
            }
        }
    }

    /// Notes the age of a rehearsal's new data, which its promotion compares with the store.
    async fn record_restored(&self, state: &ClusterState, replacements: &[Replacement]) {
        if !state.is_rehearsal() {
            return;
        }
        let mut changes = Vec::new();
        for Replacement { target, backup, .. } in replacements {
            changes.push(source::set_restored(
                &state.repository_path(&Subject::Volume(target.clone())),
                backup.at_ms,
            ));
        }
        if let Err(error) = self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await {
            tracing::warn!(%error, "could not record the time of a restored backup");
        }
    }

    /// Waits until the volume's instance serves the restored data. Returns a warning if it does not.
    async fn await_restart(&self, key: &VolumeKey) -> Option<String> {
        let since = Instant::now();
        while is_restarting(&self.store.view().state, key) {
            if since.elapsed() > RESTART_WAIT {
                let app = &key.app;
                return Some(format!(
                    "volume {key} is restored, but its instance is not ready: see `nodectl why {app}`"
                ));
            }
            tokio::time::sleep(TICK).await;
        }
        None
    }

    async fn stage(
        &self,
        state: &ClusterState,
        job: &Job,
        replacements: &[Replacement],
        staged: &mut Vec<VolumeRecord>,
    ) -> Outcome {
        check_still_lost(state, replacements)?;
        let mut largest_first: Vec<&Replacement> = replacements.iter().collect();
        largest_first.sort_by_key(|replacement| std::cmp::Reverse(replacement.backup.size_bytes));

        let (mut reply, mut first_staged) = (v1::BackupJobReply::default(), None::<Instant>);
        for replacement in largest_first {
            let record = new_record(state, replacement, job.started_ms);
            if replacement.starts_empty() {
                staged.push(record);
                continue;
            }

            let repository = state.repository_path(&Subject::Volume(replacement.source.clone()));
            let access = match replacement.store.as_str() {
                "" => Access::open_backup(state, &self.vault, &repository, &replacement.backup.id)?,
                source => Access::open_source(state, &self.vault, source)?,
            };
            let request = Request::RestoreVolume(v1::RestoreVolumeJob {
                repository,
                snapshot: replacement.backup.id.clone(),
                record: Some((&record).into()),
            });
            let done = self.runner.run_job(Some(record.node), access.unchecked_job(request)).await?;
            reply.warnings.extend(done.warnings);
            staged.push(record);

            if first_staged.get_or_insert_with(Instant::now).elapsed() > STAGED_AGE_MAX {
                return Err(failure(
                    "these volumes are too large to restore together: stop the app, and restore one at a time",
                ));
            }
        }

        check_still_lost(&self.store.view().state, replacements)?;
        Ok(reply)
    }
}

/// Whether an instance of a stopped app still uses one of the job's volumes, on a node that can end it.
fn has_stopping_app(state: &ClusterState, job: &Job) -> bool {
    let mut users = job.subjects.iter().filter_map(Subject::volume).flat_map(|key| state.users_of(key));
    users.any(|user| is_up(state, user.node) && state.app(&user.app).is_some_and(|app| app.stopped))
}

/// Whether an instance is still to stop, or to become ready with the volume.
fn is_restarting(state: &ClusterState, key: &VolumeKey) -> bool {
    let (Some(record), Some(app)) = (state.volumes.get(key), state.app(&key.app)) else { return false };
    if let Some(user) = state.user_of(record) {
        return user.desired == Desired::Stop || !(user.is_ready() || user.observed.has_exited());
    }

    let mut processes = state.current_releases(app).flat_map(|release| &release.spec.processes);
    let is_wanted = processes
        .any(|(name, spec)| spec.mounts_volume(&key.app, key.slot, key) && key.slot <= app.count(name, spec));
    is_wanted && !app.stopped && companions(state, key).iter().all(|other| other.node == record.node)
}

fn volumes_job(state: &ClusterState, job: &Job) -> Result<v1::BackUpVolumesJob, BackupJobFailure> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (mut volumes, mut pauses) = (Vec::new(), Vec::new());

    for subject in &job.subjects {
        let record = subject.volume().and_then(|key| state.volumes.get(key));
        let record = record.ok_or_else(|| failure(format!("volume {subject} was removed")))?;
        if Some(record.node) != job.node {
            return Err(failure(format!("the data is on {}, which is down", node_name(state, record.node))));
        }

        let spec = state.backup_policy(&job.store, subject).spec;
        pauses.extend(spec.max_pause);
        let dump_instance = dump_instance(state, &record.key, &spec.dump);
        volumes.push(v1::VolumeToBackUp {
            record: Some((&**record).into()),
            repository: state.repository_path(subject),
            labels: labels(state, job, subject),
            excluded: stored_paths(state, &record.key, spec.exclude),
            dump_command: if dump_instance.is_some() { spec.dump } else { Vec::new() },
            dump_instance: dump_instance.unwrap_or(0),
            dump_timeout_ms: spec.dump_timeout.map_or(0, millis),
        });
    }

    let max_pause_ms = pauses.into_iter().min().map(|pause| u32::try_from(millis(pause)).unwrap_or(u32::MAX));
    Ok(v1::BackUpVolumesJob { volumes, max_pause_ms, is_urgent: is_for_point(job) })
}

/// A volume that is synced with its release has the app's files in a directory of their own.
fn stored_paths(state: &ClusterState, key: &VolumeKey, paths: Vec<String>) -> Vec<String> {
    let releases = state.app(&key.app).into_iter().flat_map(|app| state.current_releases(app));
    let is_synced = releases.flat_map(|release| release.spec.processes.values()).any(|process| {
        let mut mounts = process.mounts.iter().filter(|mount| mount.volume_name() == Some(key.name.as_str()));
        mounts.any(|mount| process.syncs(mount))
    });
    if is_synced { paths.iter().map(|path| format!("{SYNCED_DIRECTORY}/{path}")).collect() } else { paths }
}

/// The id of the instance that runs the dump command, or 0 for the only writer. Other users of a shared volume may
/// not have the program, so this is `None` if no process that declares the command is running.
fn dump_instance(state: &ClusterState, key: &VolumeKey, command: &[String]) -> Option<u64> {
    let mut is_shared = false;
    for user in state.users_of(key) {
        let Some(spec) = state.spec_of(user).filter(|spec| spec.shares_volume(&user.app, key)) else {
            continue;
        };
        if spec.backups.get(&key.name).is_some_and(|backup| backup.dump == command) {
            return Some(user.id.0);
        }
        is_shared = true;
    }
    (!is_shared).then_some(0)
}

/// The facts that let the catalogue be rebuilt from the store.
pub(super) fn labels(state: &ClusterState, job: &Job, subject: &Subject) -> BTreeMap<String, String> {
    let is_point = is_for_point(job);
    let is_manual = job.operation.is_some() && !is_point;
    let earlier = state.catalogue(&state.repository(&job.store, subject));
    let period = state.backup_policy(&job.store, subject).retention;
    let expires_ms = if is_point {
        retention::expiry_of_point(&earlier, period, job.started_ms)
    } else {
        retention::expiry(&earlier, period, is_manual, job.started_ms)
    };

    let mut labels = BTreeMap::from([(record::EXPIRES_LABEL.to_owned(), expires_ms.to_string())]);
    if is_manual {
        labels.insert(record::MANUAL_LABEL.to_owned(), "true".to_owned());
    }

    let volume = subject.volume().and_then(|key| state.volumes.get(key));
    labels.extend(Provenance::new(&job.store, volume.map(|record| &**record)).labels());
    let is_blank = |record: &VolumeRecord| {
        let created_ms = record.created_at.unix_ms;
        state.empty_start_ms(&record.key) == Some(created_ms)
            && job.started_ms < created_ms + BLANK_AGE_MAX_MS
            && !earlier.iter().any(|backup| backup.provenance.is_of(record, backup.at_ms))
    };
    if job.operation.is_none() && volume.is_some_and(|record| is_blank(record)) {
        labels.insert(record::BLANK_LABEL.to_owned(), "true".to_owned());
    }

    let running = volume.and_then(|volume| state.user_of(volume)).map(|user| user.release);
    let release = running.or_else(|| state.app(subject.app()?)?.serving);
    labels.extend(release.map(|release| (record::RELEASE_LABEL.to_owned(), release.to_string())));
    labels
}

fn is_for_point(job: &Job) -> bool {
    job.operation.as_ref().is_some_and(|id| id.starts_with(restore_point::JOB_PREFIX))
}

fn new_record(state: &ClusterState, replacement: &Replacement, now_ms: u64) -> VolumeRecord {
    // The creation time tells the new content from the old.
    let old_ms = state.volumes.get(&replacement.target).map_or(0, |old| old.created_at.unix_ms);
    VolumeRecord {
        key: replacement.target.clone(),
        process: replacement.process.clone(),
        node: replacement.node,
        created_at: Timestamp::from_unix_ms(now_ms.max(old_ms + 1)),
        modified: replacement.replaces,
        former_apps: Vec::new(),
    }
}

/// Whether an earlier leader replaced the volumes, and could not record that.
fn is_committed(state: &ClusterState, job: &Job, replacements: &[Replacement]) -> bool {
    let operation = job.operation.as_deref().and_then(|id| Operation::get(state, id));
    let started_ms = operation.filter(|operation| operation.attempts > 1).and_then(|it| it.started_at_ms);
    started_ms.is_some_and(|started_ms| {
        replacements.iter().all(|replacement| {
            state.volumes.get(&replacement.target).is_some_and(|record| {
                record.modified != replacement.replaces
                    && record.node == replacement.node
                    && record.created_at.unix_ms >= started_ms
            })
        })
    })
}

fn check_still_lost(state: &ClusterState, replacements: &[Replacement]) -> Result<(), BackupJobFailure> {
    let lost = replacements.iter().filter(|replacement| replacement.is_lost);
    match lost.filter_map(|it| state.volumes.get(&it.target)).find(|record| is_up(state, record.node)) {
        Some(record) => Err(failure(format!(
            "{} is back with volume {}, which is newer than its backup, so nothing was replaced",
            node_name(state, record.node),
            record.key
        ))),
        None => Ok(()),
    }
}

fn node_name(state: &ClusterState, node: NodeId) -> String {
    state.nodes.get(&node).map_or_else(|| "a removed node".to_owned(), |node| format!("node {}", node.name))
}

fn failure(message: impl Into<String>) -> BackupJobFailure {
    BackupJobFailure::new(Kind::Other, message)
}
