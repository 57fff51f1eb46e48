//! Chooses the jobs to start. Pure. A repository has one job at a time, so pruning never meets a write.

use super::built_in::{abandoned, must_trim, surplus};
use super::operation::{Operation, Replacement, Task};
use super::retention::expendable;
use super::series::{Series, is_up, retry_at_ms, subjects};
use nodectl_base::fair_queue::{Limits, Owner};
use nodectl_model::ClusterState;
use nodectl_model::backup::built_in::holder_in;
use nodectl_model::backup::{Failure, Repository, Store, Subject};
use nodectl_model::cluster::records::{Owner as RecordOwner, Record};
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::volume_move::companions;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Spares the store at midnight. Restores may exceed it, since an app waits for them.
const JOBS: Limits = Limits { per_tenant: 8, total: 24, reserve: 2 };
pub(super) static DISCOVERY: Record<Discovery> = Record::owned(DISCOVERY_KEY, &[RecordOwner::Cluster]);

/// Bounds the memory and the disk space that jobs take on a node.
pub const JOBS_PER_NODE: Limits = Limits { per_tenant: 2, total: 6, reserve: 2 };
/// A changed cluster is backed up again after this long, or as soon as a volume or a database is.
const CLUSTER_INTERVAL_MS: u64 = 300_000;
/// The first backup of new content waits this long for its instance to fill it and become ready.
const SETTLING_MS: u64 = 60_000;
/// Without an instance, it waits only for the node to move the content into place.
const INSTALLING_MS: u64 = 3000;
pub(super) const DISCOVERY_KEY: &str = "backup/discovery";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Job {
    pub work: Work,
    /// No other job may have one of these.
    pub subjects: Vec<Subject>,
    /// `None` is the leader.
    pub node: Option<NodeId>,
    /// The id of the operation that asked for it.
    pub operation: Option<String>,
    /// The settings, the epoch and the cluster's fingerprint when it began.
    pub store: Store,
    pub epoch: String,
    pub fingerprint: String,
    pub started_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// Finds the repositories that have no record.
    Discover,
    List,
    BackUp,
    Verify,
    /// Deletes the backups with these ids.
    Prune(Vec<String>),
    /// The same for the repository of a removed tenant, which has only a path. Without ids it only lists.
    PruneOrphan(String, Vec<String>),
    Restore(Vec<Replacement>),
}

impl Work {
    pub fn name(&self) -> &'static str {
        match self {
            Work::Discover => "discover",
            Work::List => "list",
            Work::BackUp => "backup",
            Work::Verify => "verify",
            Work::Prune(_) | Work::PruneOrphan(..) => "prune",
            Work::Restore(_) => "restore",
        }
    }
}

/// The progress of [`Work::Discover`], which runs once in each epoch.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Discovery {
    pub epoch: String,
    pub failure: Option<Failure>,
}

impl Discovery {
    pub fn of(state: &ClusterState) -> Self {
        state.readable(&DISCOVERY, DISCOVERY_KEY).unwrap_or_default()
    }
}

/// Whether a catalogue may still lack backups that the loop is about to find, as it does just after a restore.
pub fn is_reading_store(state: &ClusterState) -> bool {
    let Some(store) = state.backup_store() else { return false };
    let (epoch, discovery) = (state.backup_epoch(&store), Discovery::of(state));

    let is_unlisted = |subject: &Subject| {
        let repository = state.repository(&store, subject);
        repository.version != 0 && repository.listed_in != epoch && repository.upkeep_failure.is_none()
    };
    discovery.epoch != epoch && discovery.failure.is_none() || subjects(state).iter().any(is_unlisted)
}

/// Scheduled backups come before the requests of users, except restores, so that no user can starve them.
pub(super) fn plan(state: &ClusterState, running: &[Job], now_ms: u64) -> Vec<Job> {
    let Some(store) = state.backup_store() else { return Vec::new() };
    let all = Series::all(state, &store, now_ms);
    let mut planner = Planner {
        state,
        epoch: state.backup_epoch(&store),
        fingerprint: state.recovery_fingerprint(),
        store,
        now_ms,
        jobs: running.to_vec(),
    };

    let mut pending = Operation::all(state);
    pending
        .retain(|operation| operation.finished_at_ms.is_none() && operation.incarnation == state.incarnation);
    let (restores, others): (Vec<&Operation>, Vec<&Operation>) =
        pending.iter().partition(|operation| matches!(operation.task, Task::Restore(_)));

    restores.into_iter().for_each(|operation| planner.request(operation));
    planner.discover();
    all.iter().for_each(|series| planner.list(series));
    planner.back_up(&all);
    others.into_iter().for_each(|operation| planner.request(operation));
    all.iter().for_each(|series| planner.prune(series));
    planner.prune_orphan();

    planner.jobs.split_off(running.len())
}

struct Planner<'a> {
    state: &'a ClusterState,
    store: Store,
    epoch: String,
    fingerprint: String,
    now_ms: u64,
    /// The running jobs, then the planned ones.
    jobs: Vec<Job>,
}

impl Planner<'_> {
    /// Adds a job, unless it must wait for others.
    fn start(&mut self, work: Work, subjects: Vec<Subject>, operation: Option<String>) {
        let node = match &work {
            Work::Restore(replacements) => replacements.first().map(|first| first.node),
            // It follows a failure, which may be that of a node not yet known to be down.
            Work::List => None,
            _ => subjects.first().and_then(|subject| self.home(subject)),
        };

        let is_busy = self.jobs.iter().any(|job| job.subjects.iter().any(|taken| subjects.contains(taken)));
        let on_node = self.jobs.iter().filter(|job| job.node == node);
        let owner = owner_of(&subjects);
        let fits = match work {
            Work::Restore(_) => {
                has_room(JOBS_PER_NODE, &owner, on_node.filter(|job| matches!(job.work, Work::Restore(_))))
            }
            _ => has_room(JOBS_PER_NODE, &owner, on_node) && has_room(JOBS, &owner, self.jobs.iter()),
        };
        if is_busy || !fits {
            return;
        }

        let path = match &work {
            Work::PruneOrphan(path, _) => Some(path.clone()),
            _ => subjects.first().map(|subject| self.state.repository_path(subject)),
        };
        let holder = path.and_then(|path| holder_in(&self.state.repository_at(&self.store, &path).store_id));
        self.jobs.push(Job {
            work,
            subjects,
            node,
            operation,
            store: Store { holder, ..self.store.clone() },
            epoch: self.epoch.clone(),
            fingerprint: self.fingerprint.clone(),
            started_ms: self.now_ms,
        });
    }

    /// The volume's node, if it is up.
    fn home(&self, subject: &Subject) -> Option<NodeId> {
        let node = self.state.volumes.get(subject.volume()?)?.node;
        is_up(self.state, node).then_some(node)
    }

    fn may_retry(&self, failure: Option<&Failure>) -> bool {
        failure.is_none_or(|failure| retry_at_ms(failure, &self.store, self.now_ms) <= self.now_ms)
    }

    fn request(&mut self, operation: &Operation) {
        let work = match &operation.task {
            Task::BackUp(_) => Work::BackUp,
            Task::Verify(_) => Work::Verify,
            Task::VerifyDatabase(_) => return,
            Task::Remove { ids, .. } => Work::Prune(ids.clone()),
            Task::Restore(replacements) => Work::Restore(replacements.clone()),
        };
        // One that is running has made its subjects busy.
        self.start(work, operation.task.subjects(), Some(operation.id.clone()));
    }

    fn discover(&mut self) {
        let discovery = Discovery::of(self.state);
        let is_running = self.jobs.iter().any(|job| job.work == Work::Discover);
        if discovery.epoch != self.epoch && !is_running && self.may_retry(discovery.failure.as_ref()) {
            self.start(Work::Discover, Vec::new(), None);
        }
    }

    fn list(&mut self, series: &Series) {
        let repository = &series.repository;
        let is_used = repository.version != 0 || series.next_at_ms.is_some();
        if is_used && repository.listed_in != self.epoch && self.may_retry(repository.upkeep_failure.as_ref())
        {
            self.start(Work::List, vec![series.subject().clone()], None);
        }
    }

    /// Starts the backups that are due, those that have waited longest first.
    fn back_up(&mut self, all: &[Series]) {
        let mut due: Vec<&Series> = all.iter().filter(|series| self.is_due(series, all)).collect();
        due.sort_by_key(|series| series.next_at_ms);

        let mut subjects: Vec<Subject> = due.iter().map(|series| series.subject().clone()).collect();
        for series in due.iter().filter(|series| !goes_alone(&series.repository)) {
            // Their retries would otherwise drift apart, and the copies would show different moments.
            for other in series.subject().volume().into_iter().flat_map(|key| companions(self.state, key)) {
                let subject = Subject::Volume(other.key);
                let other = Series::of(self.state, &self.store, &subject, self.now_ms);
                let is_alike = other.next_at_ms.is_some() && other.policy.schedule == series.policy.schedule;
                let is_usable = !other.is_lost && !goes_alone(&other.repository);
                if is_alike && is_usable && !subjects.contains(&subject) {
                    subjects.push(subject);
                }
            }
        }

        while !subjects.is_empty() {
            let owner = owner_of(&subjects);
            if has_room(JOBS, &owner, self.jobs.iter()) {
                let group = take_group(self.state, &mut subjects);
                self.start(Work::BackUp, group, None);
            } else {
                subjects.retain(|subject| owner_of(std::slice::from_ref(subject)) != owner);
            }
        }
    }

    fn is_due(&self, series: &Series, all: &[Series]) -> bool {
        let Some(next_ms) = series.next_at_ms else { return false };
        let repository = &series.repository;

        let Some(record) = &series.record else {
            let made_ms =
                |series: &Series| series.repository.latest.as_ref().map_or(0, |latest| latest.at_ms);
            let since = made_ms(series) + 1..=self.now_ms;
            let mut archives = self.state.databases.values().filter_map(|it| self.state.database_archive(it));
            let is_outdated = self.now_ms >= made_ms(series) + CLUSTER_INTERVAL_MS
                || all.iter().any(|volume| since.contains(&made_ms(volume)))
                || self.state.has_urgent_change(&repository.fingerprint)
                || archives.any(|archive| archive.base.is_some_and(|base| since.contains(&base.finished_ms)));
            let has_changed =
                repository.fingerprint != self.fingerprint && repository.backup_failure.is_none();
            return next_ms <= self.now_ms || has_changed && is_outdated;
        };

        let is_within = |since: Timestamp, wait_ms: u64| self.now_ms.abs_diff(since.unix_ms) < wait_ms;
        let is_settling = match self.state.user_of(record) {
            Some(user) if repository.latest.is_none() || series.is_replaced => {
                !user.is_ready() && is_within(record.created_at.max(user.created_at), SETTLING_MS)
            }
            Some(_) => false,
            None => series.is_replaced && is_within(record.created_at, INSTALLING_MS),
        };
        next_ms <= self.now_ms && !series.is_lost && !is_settling && !self.is_being_restored(&record.key.app)
    }

    /// Whether an operation restores the app, so that its node may still be moving the volumes into place.
    fn is_being_restored(&self, app: &AppKey) -> bool {
        self.state
            .operation_on_app(app)
            .is_some_and(|operation| operation.is_advancing() && operation.plan.restored_backup().is_some())
    }

    /// One at a time, since they have no subjects to keep two jobs apart.
    fn prune_orphan(&mut self) {
        if self.jobs.iter().any(|job| matches!(job.work, Work::PruneOrphan(..))) {
            return;
        }
        if let Some((path, ids)) = super::orphans::due(self.state, &self.store, self.now_ms).pop() {
            self.start(Work::PruneOrphan(path, ids), Vec::new(), None);
        }
    }

    fn prune(&mut self, series: &Series) {
        let (repository, now_ms) = (&series.repository, self.now_ms);
        let is_full = must_trim(self.state, series);
        let mut ids = abandoned(self.state, series, now_ms);
        let has_expired = repository.prune_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        let is_due = self.store.is_on && (is_full || has_expired || !ids.is_empty());
        // An outdated catalogue may name a newest backup that the store no longer has.
        if !is_due
            || !self.state.is_lineage_readable()
            || self.state.is_restoring_project_from(&repository.path)
            || repository.listed_in != self.epoch
            || !self.may_retry(repository.upkeep_failure.as_ref())
        {
            return;
        }

        let backups = self.state.catalogue(repository);
        let needed = self.state.backups_with_needed_images();
        let expired = expendable(&backups)
            .filter(|backup| backup.expires_at_ms <= now_ms && !needed.contains(backup.id.as_str()));
        ids.extend(expired.map(|backup| backup.id.clone()));
        if is_full {
            ids.extend(surplus(self.state, &self.store, series, now_ms));
        }
        let mut seen = BTreeSet::new();
        ids.retain(|id| seen.insert(id.clone()));
        self.start(Work::Prune(ids), vec![series.subject().clone()], None);
    }
}

/// The owner of a job on these subjects.
fn owner_of(subjects: &[Subject]) -> Owner {
    subjects.first().and_then(Subject::app).map_or(Owner::Cluster, |app| (&app.tenant).into())
}

fn has_room<'a>(limits: Limits, owner: &Owner, jobs: impl Iterator<Item = &'a Job>) -> bool {
    let owners: Vec<Owner> = jobs.map(|job| owner_of(&job.subjects)).collect();
    limits.admit(owner, &owners).is_ok()
}

/// Removes the first subject and those that its instance also mounts. They are copied as of one moment.
pub fn take_group(state: &ClusterState, subjects: &mut Vec<Subject>) -> Vec<Subject> {
    let Some(first) = subjects.first().cloned() else { return Vec::new() };
    let store = state.backup_store().unwrap_or_default();
    let may_join = |subject: &Subject| !goes_alone(&state.repository(&store, subject));

    let mut together = vec![first.clone()];
    if let Some(record) = first.volume().and_then(|key| state.volumes.get(key)).filter(|_| may_join(&first)) {
        let beside = companions(state, &record.key).into_iter().filter(|other| other.node == record.node);
        together.extend(beside.map(|other| Subject::Volume(other.key)).filter(may_join));
    }

    together.retain(|subject| subjects.contains(subject));
    subjects.retain(|subject| !together.contains(subject));
    together.sort();
    together
}

/// A job fails as a whole, so a volume that keeps failing while the store answers must not hold back the others.
pub(super) fn goes_alone(repository: &Repository) -> bool {
    let keeps_failing = repository.backup_failure.as_ref().is_some_and(|failure| failure.count >= 2);
    keeps_failing && repository.upkeep_failure.is_none()
}
