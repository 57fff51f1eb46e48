//! The standing of each volume's backups, and the cluster's: what is due, late or failing. Pure. The schedule,
//! alerts, metrics and the API all read it here.

use super::built_in::is_too_large;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backoff::Backoff;
use nodectl_model::backup::{Backup, Failure, Policy, Provenance, Repository, Store, Subject};
use nodectl_model::database::Engine;
pub use nodectl_operations::backups::is_up;
use std::collections::BTreeSet;
use std::sync::Arc;

const RETRY: Backoff = Backoff::from_secs(30, 3600);
/// A backup is late once the next one is due too, within these bounds.
const GRACE_MIN_MS: u64 = 300_000;
const GRACE_MAX_MS: u64 = 3 * 3_600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Ok,
    /// Its current data has no backup yet.
    Missing,
    Late,
    /// The files changed while its newest backup read them.
    Torn,
    Failed,
    OptedOut,
    /// A Valkey member that is not the primary now. It keeps the backups from its times as the primary.
    Standby,
    Off,
    Deleted,
}

impl Status {
    pub fn is_failing(self) -> bool {
        matches!(self, Status::Failed | Status::Late | Status::Torn)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Status::Ok => "ok",
            Status::Missing => "none",
            Status::Late => "late",
            Status::Torn => "torn",
            Status::Failed => "failed",
            Status::OptedOut => "opted-out",
            Status::Standby => "standby",
            Status::Off => "off",
            Status::Deleted => "deleted",
        }
    }
}

#[derive(Clone, Debug)]
pub struct Series {
    pub repository: Repository,
    pub policy: Policy,
    /// `None` for the cluster, and for a volume that was deleted.
    pub record: Option<Arc<VolumeRecord>>,
    /// The volume's node is down or has left.
    pub is_lost: bool,
    /// The time of the next attempt; `None` unless it is backed up on a schedule.
    pub next_at_ms: Option<u64>,
    pub is_late: bool,
    /// The volume's content was replaced, or the cluster restored, since its last backup.
    pub is_replaced: bool,
    /// See [`Status::Standby`].
    pub is_standby: bool,
    is_on: bool,
}

impl Series {
    /// Every volume, every repository of a deleted volume, and the cluster if it has a recovery key.
    pub fn all(state: &ClusterState, store: &Store, now_ms: u64) -> Vec<Self> {
        subjects(state).iter().map(|subject| Self::of(state, store, subject, now_ms)).collect()
    }

    pub fn of(state: &ClusterState, store: &Store, subject: &Subject, now_ms: u64) -> Self {
        let record = subject.volume().and_then(|key| state.volumes.get(key)).cloned();
        let mut series = Self {
            repository: state.repository(store, subject),
            policy: state.backup_policy(store, subject),
            is_lost: record.as_ref().is_some_and(|record| !is_up(state, record.node)),
            record,
            next_at_ms: None,
            is_late: false,
            is_replaced: false,
            is_standby: subject.volume().is_some_and(|key| state.is_valkey_standby(key)),
            is_on: store.is_on,
        };
        if !series.is_scheduled() {
            return series;
        }

        let Some(due_ms) = series.due_ms(store, now_ms) else { return series };
        let interval_ms = series.policy.due_after(due_ms).map_or(u64::MAX, |next_ms| next_ms - due_ms);
        let late_from_ms = due_ms.max(series.due_ms_of_database(state).unwrap_or(0));
        series.is_late = now_ms.saturating_sub(late_from_ms) > interval_ms.clamp(GRACE_MIN_MS, GRACE_MAX_MS);

        series.is_replaced = series.lacks_current_copy(store);
        let due_ms = if series.is_replaced { due_ms.min(now_ms) } else { due_ms };
        let failure = series.repository.backup_failure.as_ref();
        series.next_at_ms = match failure {
            Some(failure)
                if failure.at_ms >= store.set_at_ms
                    && is_too_large(state, &series.repository.store_id, failure) =>
            {
                series.policy.due_after(failure.at_ms.min(now_ms))
            }
            Some(failure) => Some(retry_at_ms(failure, store, now_ms)),
            None => Some(due_ms),
        };
        series
    }

    pub fn subject(&self) -> &Subject {
        &self.repository.subject
    }

    pub fn is_deleted(&self) -> bool {
        self.record.is_none() && self.subject().volume().is_some()
    }

    /// The newest good backup, which is in an earlier store until the present one has its first.
    pub fn newest_backup(&self, state: &ClusterState) -> Option<Backup> {
        let earlier = || state.catalogue(&self.repository).into_iter().rfind(Backup::is_good);
        self.repository.latest.clone().or_else(earlier)
    }

    /// The newest good backup, unless it is of data that the volume no longer has.
    pub fn current_backup(&self) -> Option<&Backup> {
        let latest = self.repository.latest.as_ref()?;
        self.record
            .as_ref()
            .is_none_or(|record| latest.provenance.is_of(record, latest.at_ms))
            .then_some(latest)
    }

    fn lacks_current_copy(&self, store: &Store) -> bool {
        match &self.repository.last_made {
            Some(made) => *made != Provenance::new(store, self.record.as_deref()),
            None => self.repository.latest.is_some() && self.current_backup().is_none(),
        }
    }

    fn is_scheduled(&self) -> bool {
        self.is_on && !self.is_deleted() && !self.policy.spec.is_opted_out
    }

    /// A Valkey's new primary is backed up at once, but its predecessor's backup keeps it from being late.
    fn due_ms_of_database(&self, state: &ClusterState) -> Option<u64> {
        let database = state.valkey_with_roles(&self.subject().volume()?.app)?;
        let newest = state.latest_backup(&state.last_backed_up_member(database, None)?)?;
        self.policy.due_after(newest.at_ms)
    }

    /// Nothing is due before backups were turned on, or before the volume existed.
    fn due_ms(&self, store: &Store, now_ms: u64) -> Option<u64> {
        let created_ms = self.record.as_ref().map_or(0, |record| record.created_at.unix_ms);
        let scheduled_ms = self.repository.scheduled_at_ms;

        let last_ms = match &self.repository.latest {
            // New content is backed up at once, but is not late before the schedule says so.
            Some(latest) if latest.at_ms < created_ms => created_ms.max(scheduled_ms).min(now_ms),
            // A time in the future is from clocks that ran ahead.
            Some(_) if (1..=now_ms).contains(&scheduled_ms) => scheduled_ms,
            _ => return Some(store.set_at_ms.max(created_ms).max(self.repository.moved_at_ms).min(now_ms)),
        };
        Some(self.policy.due_after(last_ms)?.max(store.set_at_ms.min(now_ms)))
    }

    /// The current failure, as a sentence.
    pub fn problem(&self) -> Option<String> {
        let repository = &self.repository;
        let backup = repository.backup_failure.as_ref().filter(|failure| !failure.message.is_empty());
        if let Some(failure) = backup.filter(|_| self.is_scheduled()) {
            return Some(failure.message.clone());
        }
        if !repository.damage.is_empty() {
            return Some(repository.damage.clone());
        }
        let failure = repository.upkeep_failure.as_ref()?;
        Some(format!("could not list or expire its backups: {}", failure.message))
    }

    pub fn status(&self) -> Status {
        if !self.is_on {
            Status::Off
        } else if self.problem().is_some() {
            Status::Failed
        } else if self.is_deleted() {
            Status::Deleted
        } else if self.is_standby {
            Status::Standby
        } else if self.policy.spec.is_opted_out {
            Status::OptedOut
        } else if self.is_late && !self.has_no_data() {
            Status::Late
        } else if self.current_backup().is_none() {
            Status::Missing
        } else if self.is_torn() {
            Status::Torn
        } else {
            Status::Ok
        }
    }

    fn is_torn(&self) -> bool {
        self.record.is_some()
            && !self.policy.accepts_torn()
            && self.current_backup().is_some_and(Backup::is_torn)
    }

    fn has_no_data(&self) -> bool {
        self.repository.backup_failure.as_ref().is_some_and(|failure| failure.message.is_empty())
    }
}

/// The subjects of [`Series::all`].
pub fn subjects(state: &ClusterState) -> BTreeSet<Subject> {
    // A Postgres database has an archive instead, a temporary one needs no backups, and a Valkey has its primary's.
    let is_member = |key: &&VolumeKey| {
        state.database(&key.app).is_some_and(|it| it.engine == Engine::Postgres || it.is_temporary())
            || state.is_valkey_standby(key)
    };
    let volumes = state.volumes.keys().filter(|key| !is_member(key)).cloned().map(Subject::Volume);
    let recorded = state.repository_paths().filter_map(|path| state.repository_subject(path));
    let mut all: BTreeSet<Subject> =
        volumes.chain(recorded).chain(state.recovery_key.map(|_| Subject::Cluster)).collect();

    if state.backup_store().is_some_and(|store| store.is_built_in() && !state.backs_up_state_to(&store)) {
        all.remove(&Subject::Cluster);
    }
    all
}

/// New settings may have removed the cause, so they end the wait.
pub(crate) fn retry_at_ms(failure: &Failure, store: &Store, now_ms: u64) -> u64 {
    if failure.at_ms < store.set_at_ms || failure.at_ms > now_ms {
        return now_ms;
    }
    failure.at_ms.saturating_add(RETRY.delay_ms(failure.count.saturating_sub(1)))
}
