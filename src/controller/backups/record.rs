//! Turns the start and the end of a job into changes of the state and events. Pure.

use super::Outcome;
use super::operation::{Operation, Task};
use super::plan::{DISCOVERY, DISCOVERY_KEY, Discovery, Job, Work, goes_alone};
use super::retention::{expendable, keep_superseded_state, shrinkages};
use crate::alert::records::plain_text;
use nodectl_model::ClusterState;
use nodectl_model::backup::{Backup, Consistency, Failure, Provenance, Repository, Shrinkage, Subject};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Fact, Notice};
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, SnapshotConsistency};
use nodectl_scheduler::volume_move::companions;

pub(super) const EXPIRES_LABEL: &str = "expires_ms";
pub(super) const MANUAL_LABEL: &str = "manual";
pub(super) const BLANK_LABEL: &str = "blank";
pub(super) const RELEASE_LABEL: &str = "release";

const MESSAGE_BYTES_MAX: usize = 1000;
/// Keeps an operation of 32 volumes within the size of a setting.
const WARNINGS_MAX: usize = 16;
const ATTEMPTS_MAX: u32 = 3;
/// Long enough for a client to read the result, and for a user to look it up.
const FINISHED_KEPT_MS: u64 = 900_000;
/// Locks are set in whole days.
const PROTECTED_RETRY_MS: u64 = 86_400_000;
const CHANGES_PER_COMMAND: usize = 500;

/// The content of one command.
#[derive(Debug, Default)]
pub(super) struct Decision {
    pub changes: Vec<SettingChange>,
    notices: Vec<Notice>,
}

impl Decision {
    pub fn into_action(self) -> Action {
        Action::Record { changes: self.changes, notices: self.notices }
    }

    fn announce(&mut self, subject: &Subject, message: String) {
        let kind = if subject.app().is_some() { EventKind::VolumeChanged } else { EventKind::NodeChanged };
        let (app, target) = (subject.app().cloned(), subject.to_string());
        self.notices.push(Notice {
            kind,
            app,
            target,
            node: None,
            message,
            fact: Some(Fact::VolumeBackedUp),
        });
    }
}

pub(super) fn begin(state: &ClusterState, job: &Job) -> Decision {
    let mut decision = Decision::default();

    // Only these leave the store different from the catalogue if they are interrupted.
    if matches!(job.work, Work::BackUp | Work::Prune(_)) {
        let repositories = job.subjects.iter().map(|subject| state.repository(&job.store, subject));
        decision.changes.extend(repositories.map(|it| Repository { is_running: true, ..it }.write()));
    }

    if let Some(mut operation) = job.operation.as_deref().and_then(|id| Operation::get(state, id)) {
        operation.started_at_ms.get_or_insert(job.started_ms);
        operation.attempts += 1;
        decision.changes.push(operation.write());
    }
    decision
}

pub(super) fn finish(state: &ClusterState, job: &Job, outcome: &Outcome, now_ms: u64) -> Decision {
    let mut ending =
        Ending { state, job, now_ms, decision: Decision::default(), summary: Summary::default() };
    match outcome {
        Ok(reply) => ending.summary.warnings.clone_from(&reply.warnings),
        // Beside other volumes it is a failure, since those have data.
        Err(failure) if failure.kind() == Kind::NoData && job.subjects.len() == 1 => {
            ending.summary.warnings.push(failure.message.clone())
        }
        Err(failure) => ending.summary.error = plain_text(&failure.message, MESSAGE_BYTES_MAX),
    }

    if let Err(failure) = outcome {
        ending.decision.changes.extend(super::built_in::note_failure(state, job, failure, now_ms));
    }

    match &job.work {
        Work::Discover => ending.discovered(outcome),
        Work::PruneOrphan(path, ids) => {
            ending.decision.changes =
                super::orphans::finish(state, job, (path.as_str(), ids.as_slice()), outcome, now_ms);
        }
        Work::Restore(replacements) => {
            for replacement in replacements.iter().filter(|_| outcome.is_err()) {
                let message = format!("restore of {} failed: {}", replacement.target, ending.summary.error);
                ending.decision.announce(&Subject::Volume(replacement.target.clone()), message);
                // Unlike the other work, a restore concerns the volume itself.
                ending.decision.notices.last_mut().expect("just announced").fact = None;
            }
        }
        _ => (0..job.subjects.len()).for_each(|position| ending.update_repository(position, outcome)),
    }

    let Ending { mut decision, summary: Summary { error, warnings, backups }, .. } = ending;
    if let Some(operation) = job.operation.as_deref().and_then(|id| Operation::get(state, id)) {
        let warnings =
            warnings.iter().take(WARNINGS_MAX).map(|text| plain_text(text, MESSAGE_BYTES_MAX)).collect();
        let finished = Operation { finished_at_ms: Some(now_ms), error, warnings, backups, ..operation };
        decision.changes.push(finished.write());
    }
    decision
}

/// The result that an operation reports.
#[derive(Default)]
struct Summary {
    error: String,
    warnings: Vec<String>,
    backups: Vec<Backup>,
}

struct Ending<'a> {
    state: &'a ClusterState,
    job: &'a Job,
    now_ms: u64,
    decision: Decision,
    summary: Summary,
}

impl Ending<'_> {
    fn discovered(&mut self, outcome: &Outcome) {
        let (state, job) = (self.state, self.job);
        let mut discovery = Discovery::of(state);
        match outcome {
            Ok(reply) => {
                // Those of removed tenants get a record too, so that they expire.
                let repositories =
                    reply.repositories.iter().map(|path| state.repository_at(&job.store, path));
                let new = repositories.filter(|it| it.version == 0).take(CHANGES_PER_COMMAND);
                self.decision.changes.extend(new.map(|repository| repository.write()));

                let is_complete = self.decision.changes.len() < CHANGES_PER_COMMAND;
                let epoch = if is_complete { job.epoch.clone() } else { String::new() };
                discovery = Discovery { epoch, failure: None };
            }
            Err(_) => discovery.failure = Some(self.failure(discovery.failure.as_ref())),
        }
        self.decision.changes.push(DISCOVERY.set(DISCOVERY_KEY, &discovery));
    }

    fn update_repository(&mut self, position: usize, outcome: &Outcome) {
        let (state, job) = (self.state, self.job);
        let mut repository = state.repository(&job.store, &job.subjects[position]);
        let mut backups = state.catalogue(&repository);

        match (outcome, &job.work) {
            (Ok(reply), Work::BackUp) => {
                if let Some(snapshot) = reply.snapshots.get(position) {
                    if repository.subject == Subject::Cluster {
                        keep_superseded_state(&mut backups, job.store.retention_ms, self.now_ms);
                    }
                    backups.push(self.backed_up(&mut repository, snapshot));
                }
                // A backup also samples older data, which earlier backups may still need.
                if let Some(warning) = reply.warnings.first() {
                    let text =
                        format!("{warning}; `nodectl backups verify` shows which backups are affected");
                    repository.damage = plain_text(&text, MESSAGE_BYTES_MAX);
                }
            }
            (Ok(reply), _) => {
                backups = self.listed(&mut repository, &backups, &reply.snapshots);
                self.postpone_protected(&mut repository, &mut backups, &reply.protected);
                if let (Some(holder), Work::Prune(_), None) = (job.store.holder, &job.work, &job.operation) {
                    repository.trimmed_at_ms = state.holder_full_at_ms(holder);
                }
            }
            (Err(failure), _) => self.failed(&mut repository, failure),
        }

        // Such as damage that the job has repaired. Nobody else would hear of it.
        let warnings = outcome.iter().flat_map(|reply| &reply.warnings).take(WARNINGS_MAX);
        for warning in warnings.filter(|_| position == 0 && job.operation.is_none()) {
            self.decision.announce(&repository.subject, plain_text(warning, MESSAGE_BYTES_MAX));
        }

        backups.sort_by_key(|backup| backup.at_ms);
        let lineage = state.lineage();
        backups.iter_mut().for_each(|it| it.is_foreign = !lineage.includes(&it.provenance, it.at_ms));

        repository.is_running = false;
        repository.catalogue_store_id.clear();
        repository.count = u32::try_from(backups.len()).unwrap_or(u32::MAX);
        repository.latest =
            backups.iter().rfind(|backup| backup.is_good() && backup.store.is_empty()).cloned();
        repository.shrinkage = shrinkages(&backups).first().map(|&at| {
            // The first small backup may have expired.
            let known = repository.shrinkage.take().filter(|known| known.before.id == backups[at].id);
            let next_ms = backups[at + 1..].iter().find(|next| next.is_good()).map_or(0, |next| next.at_ms);
            known.unwrap_or_else(|| Shrinkage { before: backups[at].clone(), at_ms: next_ms })
        });
        let needed = state.backups_with_needed_images();
        let expiring = expendable(&backups).filter(|backup| !needed.contains(backup.id.as_str()));
        repository.prune_at_ms = expiring.map(|backup| backup.expires_at_ms).min();

        self.decision.changes.push(repository.write());
        self.decision.changes.extend(state.catalogue_changes(&repository.path, &backups));
    }

    fn backed_up(&mut self, repository: &mut Repository, snapshot: &v1::StoredSnapshot) -> Backup {
        let (job, subject) = (self.job, repository.subject.clone());
        let backup = Backup {
            duration_ms: self.now_ms.saturating_sub(job.started_ms),
            ..read_snapshot_of(&subject, snapshot)
        };
        let warning = plain_text(&snapshot.warning, MESSAGE_BYTES_MAX);

        repository.last_made = Some(backup.provenance.clone());
        if !backup.is_manual && !self.needs_joint_copy(repository) {
            repository.scheduled_at_ms = job.started_ms;
        }
        if subject == Subject::Cluster {
            // The state was saved without some image, so it is tried again.
            let failure =
                Failure { message: warning.clone(), ..self.failure(repository.backup_failure.as_ref()) };
            repository.backup_failure = (!warning.is_empty()).then_some(failure);
            repository.fingerprint.clone_from(&job.fingerprint);
        } else {
            repository.backup_failure = None;
            repository.warning.clone_from(&warning);
        }
        if repository.listed_in != job.epoch {
            // The store works again, so listing it need not wait.
            repository.upkeep_failure = None;
        }

        let message =
            format!("backup {} of {subject} made ({})", backup.short_id(), backup.consistency.as_str());
        self.decision.announce(&subject, message);
        self.summary.warnings.extend((!warning.is_empty()).then(|| format!("{subject}: {warning}")));
        self.summary.backups.push(backup.clone());
        backup
    }

    /// Whether failures made this job copy the volume apart from the others of its instance. It then stays due,
    /// so that a copy of one moment follows: once in each period, since joint copies may be the ones that fail.
    fn needs_joint_copy(&self, repository: &Repository) -> bool {
        let (state, subject) = (self.state, &repository.subject);
        let has_companions = subject.volume().is_some_and(|key| !companions(state, key).is_empty());
        let due_ms = state.backup_policy(&self.job.store, subject).due_after(repository.scheduled_at_ms);
        let is_first = repository.latest.as_ref().is_none_or(|latest| latest.at_ms < due_ms.unwrap_or(0));

        self.job.subjects.len() == 1 && goes_alone(repository) && has_companions && is_first
    }

    /// The catalogue that the store's own list gives.
    fn listed(
        &mut self,
        repository: &mut Repository,
        known: &[Backup],
        snapshots: &[v1::StoredSnapshot],
    ) -> Vec<Backup> {
        let (job, subject) = (self.job, repository.subject.clone());
        let is_verified = job.work == Work::Verify;

        let mut backups = Vec::new();
        for snapshot in snapshots {
            let old = known.iter().find(|backup| backup.id == snapshot.id).cloned();
            let backup = old.unwrap_or_else(|| read_snapshot_of(&subject, snapshot));
            let is_damaged = if is_verified { !snapshot.damage.is_empty() } else { backup.is_damaged };
            backups.push(Backup { is_damaged, store: String::new(), ..backup });
        }

        let forgotten: &[String] = if let Work::Prune(ids) = &job.work { ids } else { &[] };
        backups.extend(in_earlier_stores(known, snapshots, forgotten));
        let is_gone = |old: &&Backup| !backups.iter().any(|backup| backup.id == old.id);
        let (deleted, vanished): (Vec<&Backup>, Vec<&Backup>) = known
            .iter()
            .filter(is_gone)
            .partition(|old| forgotten.contains(&old.id) || old.expires_at_ms <= self.now_ms);
        let is_early = job.operation.is_none() && deleted.iter().any(|old| old.expires_at_ms > self.now_ms);
        if !deleted.is_empty() {
            let cause = if is_early { " early, because the built-in store is over its share" } else { "" };
            self.decision
                .announce(&subject, format!("{} of {subject} deleted{cause}", counted(deleted.len())));
        }

        let has_deleted_damage = deleted.iter().any(|old| old.is_damaged || backups.is_empty());
        let damaged: Vec<&v1::StoredSnapshot> = snapshots.iter().filter(|it| !it.damage.is_empty()).collect();
        if let Some(first) = damaged.first() {
            let text = format!(
                "{} of {} cannot be restored: {}",
                damaged.len(),
                counted(backups.len()),
                first.damage
            );
            self.note_damage(repository, &text);
        } else if !vanished.is_empty() {
            self.note_damage(repository, &format!("{} vanished from the store", counted(vanished.len())));
        } else if is_verified || has_deleted_damage && !backups.iter().any(|backup| backup.is_damaged) {
            repository.damage.clear();
        }

        // The newest backup is made again if it was lost.
        let is_intact = |latest: &Backup| backups.iter().any(|it| it.id == latest.id && !it.is_damaged);
        if repository.latest.as_ref().is_some_and(|latest| !is_intact(latest)) {
            repository.scheduled_at_ms = 0;
        }
        if is_verified {
            repository.verified_at_ms = Some(self.now_ms);
        }

        let has_remains = backups.iter().any(|backup| forgotten.contains(&backup.id));
        if has_remains {
            self.summary.error = "the store still has backups that were deleted".to_owned();
        }
        repository.upkeep_failure = has_remains.then(|| self.failure(repository.upkeep_failure.as_ref()));
        repository.listed_in.clone_from(&job.epoch);
        backups
    }

    /// A backup that the store refuses to delete, as under Object Lock, is tried again later and raises no alert.
    fn postpone_protected(&mut self, repository: &mut Repository, backups: &mut [Backup], ids: &[String]) {
        if ids.is_empty() {
            return;
        }
        for backup in backups.iter_mut().filter(|backup| ids.contains(&backup.id)) {
            backup.expires_at_ms = backup.expires_at_ms.max(self.now_ms + PROTECTED_RETRY_MS);
        }

        repository.upkeep_failure = None;
        self.summary.error = format!(
            "the store refuses to delete {} of {}, because of a lock or a missing permission",
            counted(ids.len()),
            repository.subject
        );
        self.decision.announce(&repository.subject, self.summary.error.clone());
    }

    fn note_damage(&mut self, repository: &mut Repository, text: &str) {
        repository.damage = plain_text(text, MESSAGE_BYTES_MAX);
        let message = format!("the backups of {} are damaged: {}", repository.subject, repository.damage);
        self.decision.announce(&repository.subject, message);
        self.summary.error.clone_from(&repository.damage);
    }

    fn failed(&mut self, repository: &mut Repository, failure: &v1::BackupJobFailure) {
        let job = self.job;
        let last = match job.work {
            Work::Verify if matches!(failure.kind(), Kind::Corrupt | Kind::WrongKey) => {
                return self.note_damage(repository, &failure.message);
            }
            Work::Verify => return,
            Work::BackUp => &mut repository.backup_failure,
            _ => &mut repository.upkeep_failure,
        };

        let new = self.failure(last.as_ref());
        let is_news = !new.message.is_empty() && last.as_ref().is_none_or(|last| last.message != new.message);
        *last = Some(new);
        if is_news && job.work != Work::List {
            let message =
                format!("{} of {} failed: {}", job.work.name(), repository.subject, self.summary.error);
            self.decision.announce(&repository.subject, message);
        }

        // It may have changed the store before it failed. Pruning is simply repeated, and lists the store too.
        let is_repeated = matches!(job.work, Work::Prune(_)) && job.operation.is_none();
        if failure.kind() != Kind::NoData && !is_repeated {
            repository.listed_in.clear();
        }
    }

    fn failure(&self, last: Option<&Failure>) -> Failure {
        let last = last.filter(|last| last.at_ms >= self.job.store.set_at_ms);
        let count = last.map_or(0, |last| last.count).saturating_add(1);
        Failure { message: self.summary.error.clone(), at_ms: self.now_ms, count }
    }
}

/// The known backups that a listing of the repository's own store says nothing about.
pub(super) fn in_earlier_stores(
    known: &[Backup],
    listed: &[v1::StoredSnapshot],
    forgotten: &[String],
) -> Vec<Backup> {
    let earlier = known.iter().filter(|backup| !backup.store.is_empty() && !forgotten.contains(&backup.id));
    earlier.filter(|backup| !listed.iter().any(|snapshot| snapshot.id == backup.id)).cloned().collect()
}

/// The catalogue's entry for a snapshot.
pub fn read_snapshot(snapshot: &v1::StoredSnapshot) -> Backup {
    let number = |label: &str| snapshot.labels.get(label).and_then(|text| text.parse::<u64>().ok());
    let consistency = match snapshot.consistency() {
        SnapshotConsistency::Stopped => Consistency::Stopped,
        SnapshotConsistency::Idle => Consistency::Idle,
        SnapshotConsistency::Paused => Consistency::Paused,
        SnapshotConsistency::Dump => Consistency::Dump,
        SnapshotConsistency::Live | SnapshotConsistency::Unspecified => Consistency::Live,
    };

    Backup {
        id: snapshot.id.clone(),
        at_ms: snapshot.time_ms,
        // A snapshot that somebody made with restic is theirs to delete.
        expires_at_ms: number(EXPIRES_LABEL).unwrap_or(u64::MAX),
        duration_ms: 0,
        size_bytes: snapshot.size_bytes,
        added_bytes: snapshot.uploaded_bytes,
        consistency,
        release: number(RELEASE_LABEL),
        has_dump: snapshot.has_dump,
        is_manual: snapshot.labels.contains_key(MANUAL_LABEL),
        is_damaged: false,
        provenance: Provenance::from_labels(&snapshot.labels),
        is_foreign: false,
        is_blank: snapshot.labels.contains_key(BLANK_LABEL),
        store: String::new(),
    }
}

fn read_snapshot_of(subject: &Subject, snapshot: &v1::StoredSnapshot) -> Backup {
    let backup = read_snapshot(snapshot);
    if *subject == Subject::Cluster { Backup { consistency: Consistency::Idle, ..backup } } else { backup }
}

fn counted(backups: usize) -> String {
    format!("{backups} backup{}", if backups == 1 { "" } else { "s" })
}

/// Notes the jobs that an earlier leader left unfinished, and removes the records that nothing needs.
pub(super) fn clean_up(state: &ClusterState, running: &[Job], now_ms: u64) -> Decision {
    let mut decision = Decision::default();
    let Some(store) = state.backup_store() else { return decision };
    let epoch = state.backup_epoch(&store);

    // Alone, because the other records depend on the holders.
    decision.changes.extend(state.plan_backup_holders().into_iter().take(CHANGES_PER_COMMAND));
    if !decision.changes.is_empty() {
        return decision;
    }
    decision.changes.extend(state.spent_earlier_stores(now_ms));

    for path in state.repository_paths() {
        if decision.changes.len() >= CHANGES_PER_COMMAND {
            return decision;
        }
        let Some(subject) = state.repository_subject(path) else {
            decision.changes.extend(super::orphans::clean_up(state, &store, path, now_ms));
            continue;
        };
        if running.iter().any(|job| job.subjects.contains(&subject)) {
            continue;
        }

        let repository = state.repository(&store, &subject);
        let is_deleted = subject.volume().is_some_and(|key| !state.volumes.contains_key(key));
        if repository.is_running {
            let message = format!("work on the backups of {subject} was interrupted by a change of leader");
            decision.announce(&subject, message);
            decision
                .changes
                .push(Repository { is_running: false, listed_in: String::new(), ..repository }.write());
        } else if is_deleted && repository.count == 0 && repository.listed_in == epoch {
            decision.changes.extend(state.repository_removal(path));
        }
    }

    let is_running = |id: &String| running.iter().any(|job| job.operation.as_ref() == Some(id));
    let idle = Operation::all(state).into_iter().filter(|operation| !is_running(&operation.id));
    let changes = idle.filter_map(|operation| clean_up_operation(state, operation, store.is_on, now_ms));
    decision.changes.extend(changes.take(CHANGES_PER_COMMAND));
    decision
}

fn clean_up_operation(
    state: &ClusterState,
    operation: Operation,
    is_on: bool,
    now_ms: u64,
) -> Option<SettingChange> {
    let error = match operation.finished_at_ms {
        _ if operation.incarnation != state.incarnation => return Some(operation.removal()),
        Some(at_ms) => return (now_ms.abs_diff(at_ms) > FINISHED_KEPT_MS).then(|| operation.removal()),
        None if operation.attempts >= ATTEMPTS_MAX => {
            format!("it was interrupted by a change of leader {ATTEMPTS_MAX} times")
        }
        None if !is_on && matches!(operation.task, Task::BackUp(_) | Task::Remove { .. }) => {
            "backups were turned off".to_owned()
        }
        None => return None,
    };
    Some(Operation { finished_at_ms: Some(now_ms), error, ..operation }.write())
}
