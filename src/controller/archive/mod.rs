//! Backs up Postgres databases continuously, fills their forks and restores, and prepares release commands.
//!
//! [`wanted`] derives the work from the state, and each piece runs as a task for as long as it is wanted. The
//! nodes do the copying, in the jobs of `backup_jobs.proto`.

mod base;
pub mod catalogue;
mod copy;
mod keepers;
mod mask;
mod orphans;
mod own;
mod rehearse;
mod restore_point;
mod shortening;
mod verify;
mod wal;

pub use copy::{NO_NODE, await_copy};
pub use mask::MaskError;
pub use wal::flush;

use crate::EffectError;
use crate::alert::records::plain_text;
use crate::backups::operation::{self as queue, Task};
use crate::backups::{Access, Outcome, Runner};
use crate::jobs::Executors;
use crate::store::{Store, StoreError};
use crate::vault::Vault;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nodectl_base::fair_queue::{Limits, Owner};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backup::source::SOURCES;
use nodectl_model::backup::{Failure, built_in, earlier};
use nodectl_model::cluster::records::DATABASE_ARCHIVE;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::database::Database;
use nodectl_model::database::archive::{self, Archive};
use nodectl_model::database::mask::Mask;
use nodectl_model::database::members::{FULL_PREFIX, REGROWTH_PREFIX};
use nodectl_model::database::origin::Purpose;
use nodectl_model::database::own::OwnName;
use nodectl_model::database::usage::SHORTAGES_PREFIX;
use nodectl_model::database::users::login;
use nodectl_model::database::users::set_aside;
use nodectl_model::database::{imports, parameters, rehearsal};
use nodectl_model::event::{EventKind, Fact, Notice};
use nodectl_model::ids::{AppKey, DeploymentId, NodeId};
use nodectl_proto::v1;
use nodectl_proto::v1::backup_job::Operation;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};

const AUTHOR: &str = "backups";
/// Limits the planning on a cluster whose state changes all the time.
const PLAN_INTERVAL_MIN: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const SOURCE_LIFETIME: Duration = Duration::from_hours(1);
const MESSAGE_BYTES_MAX: usize = 1000;
/// Few, since each reads a whole archive.
const VERIFICATIONS: Limits = Limits { per_tenant: 1, total: 4, reserve: 0 };

/// The effects that only the API can have.
#[tonic::async_trait]
pub trait Databases: Send + Sync + 'static {
    /// Creates a fork with one member, unless it exists.
    async fn fork(&self, original: &AppKey, new: &AppKey, purpose: Purpose) -> Result<(), EffectError>;
    /// Creates the temporary copy in which the first data of `database` is masked.
    async fn create_masking_copy(&self, database: &Database) -> Result<(), EffectError>;
    /// Runs the mask in such a copy, and loads the copy's dump into a new data directory on its volume.
    async fn mask(&self, copy: &Database, mask: &Mask) -> Result<(), MaskError>;
    /// Sets up the server's own databases of apps. Returns the reason for each that Postgres refuses.
    async fn provide_own(&self, server: &Database) -> Result<BTreeMap<OwnName, String>, EffectError>;
    /// Removes a database, and deletes its volumes.
    async fn discard(&self, key: &AppKey) -> Result<(), EffectError>;
    /// The base system of a Postgres release; `None` if its image cannot be read now.
    async fn base_system(&self, release: &Release) -> Option<String>;
    /// The last lines that a delegated task has written, as far as they can be read.
    async fn last_output(&self, node: NodeId, task: &str) -> String;
}

/// The resources of the loop.
#[derive(Clone)]
pub struct Archiver {
    pub store: Arc<dyn Store>,
    pub vault: Vault,
    pub usage: crate::usage::History,
    pub runner: Arc<dyn Runner>,
    pub executors: Arc<dyn Executors>,
    pub databases: Arc<dyn Databases>,
}

/// A database, by its name and its id.
type Subject = (AppKey, String);

/// Work on a primary names its node, so that a failover ends it at once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    ArchiveWal(Subject, NodeId),
    BackUp(Subject, NodeId),
    HoldWal(Subject),
    FindHoles(Subject),
    /// The queued operation with this id.
    Verify(String),
    Expire,
    Fill(Subject),
    /// For this revision of the apps' own databases.
    ProvideOwn(Subject, u64),
    Rehearse(AppKey, DeploymentId),
    RecordRestorePoint(AppKey, DeploymentId),
    /// Removes the forks and records that have served their purpose.
    CleanUp,
}

fn wanted(state: &ClusterState) -> BTreeSet<Work> {
    let store = state.backup_store();
    let is_on = store.as_ref().is_some_and(|store| store.is_on);
    let mut wanted = BTreeSet::new();

    let is_living = |database: &&Arc<Database>| state.app(&database.key).is_some_and(|app| !app.removing);
    for database in state.databases.values().filter(is_living) {
        let subject = || (database.key.clone(), database.id.clone());
        let own = &database.own;
        if (own.is_pending() || own.has_problem())
            && database.roles.serving_slot().is_some()
            && state.primary_volume(database).is_some()
        {
            wanted.insert(Work::ProvideOwn(subject(), own.revision));
        }
        if database.pending_source().is_some() {
            wanted.insert(Work::Fill(subject()));
        } else if database.is_archived() && store.is_some() && !awaits_swap(state, database) {
            wanted.insert(Work::HoldWal(subject()));
            wanted.extend(is_on.then(|| Work::FindHoles(subject())));
            if let Some(primary) = state.primary_volume(database).filter(|_| is_on) {
                wanted.extend([
                    Work::ArchiveWal(subject(), primary.node),
                    Work::BackUp(subject(), primary.node),
                ]);
            }
        }
    }

    // Oldest first.
    let mut verifying: Vec<Owner> = Vec::new();
    for operation in queue::Operation::all(state) {
        let Task::VerifyDatabase(volume) = &operation.task else { continue };
        let owner = Owner::from(&volume.app.tenant);
        let is_pending = operation.finished_at_ms.is_none() && operation.incarnation == state.incarnation;
        if is_pending && VERIFICATIONS.admit(&owner, &verifying).is_ok() {
            verifying.push(owner);
            wanted.insert(Work::Verify(operation.id));
        }
    }

    wanted.extend(is_on.then_some(Work::Expire));
    wanted.extend(state.rehearsing().map(|deployment| Work::Rehearse(deployment.app.clone(), deployment.id)));
    for deployment in state.deployments_awaiting_points() {
        wanted.insert(Work::RecordRestorePoint(deployment.app.clone(), deployment.id));
    }
    let has_waste = !state.spent_forks().is_empty() || !spent_records(state).is_empty();
    wanted.extend(has_waste.then_some(Work::CleanUp));
    wanted
}

/// Such data is archived once it has its final name.
fn awaits_swap(state: &ClusterState, database: &Database) -> bool {
    state.active_operations().any(|operation| {
        let mut plans = operation.plan.database_replacements().iter();
        plans.any(|plan| plan.keeps_name && plan.target_id == database.id && plan.target == database.key.app)
    })
}

/// Whether an unfinished restore reads the source with this id.
fn is_source_in_use(state: &ClusterState, id: &str) -> bool {
    let reads = |operation: &queue::Operation| match &operation.task {
        Task::Restore(volumes) => {
            operation.finished_at_ms.is_none() && volumes.iter().any(|it| it.store == id)
        }
        _ => false,
    };
    state.databases.values().any(|database| database.pending_source().is_some_and(|it| it.store == id))
        || queue::Operation::all(state).iter().any(reads)
}

/// The keys of the records of removed databases, expired sources and ended deployments.
fn spent_records(state: &ClusterState) -> Vec<String> {
    let mut keys = Vec::new();
    let ids: BTreeSet<&str> = state.databases.values().map(|database| database.id.as_str()).collect();
    for prefix in [
        REGROWTH_PREFIX,
        FULL_PREFIX,
        SHORTAGES_PREFIX,
        imports::PREFIX,
        login::PREFIX,
        parameters::PREFIX,
        set_aside::PREFIX,
    ] {
        let spent = state.settings_under(prefix).filter(|(id, _)| !ids.contains(id));
        keys.extend(spent.map(|(id, _)| format!("{prefix}{id}")));
    }

    for (id, setting) in state.settings_under(archive::PREFIX).filter(|(id, _)| !ids.contains(id)) {
        if setting.readable(&DATABASE_ARCHIVE).is_none_or(|archive| !state.outlives_its_use(&archive)) {
            keys.push(format!("{}{id}", archive::PREFIX));
        }
    }

    for (key, setting) in state.settings_under(SOURCES) {
        let id = key.split_once('/').map_or(key, |(id, _)| id);
        let is_old = state.now.since(setting.updated_at) > SOURCE_LIFETIME;
        if is_old && !id.starts_with(earlier::SOURCE_PREFIX) && !is_source_in_use(state, id) {
            keys.push(format!("{SOURCES}{key}"));
        }
    }

    let is_running = |id: &str| {
        state.apps.values().any(|app| app.deployment.is_some_and(|it| Ok(it.0) == id.parse::<u64>()))
    };
    let spent = state.settings_under(rehearsal::PREFIX).filter(|(id, _)| !is_running(id));
    keys.extend(spent.map(|(id, _)| format!("{}{id}", rehearsal::PREFIX)));
    keys
}

impl Archiver {
    /// Runs until the store closes. Dropping it cancels the jobs in progress.
    pub(crate) async fn run(self) {
        let (mut watch, mut tasks) = (self.store.watch(), JoinSet::<()>::new());
        let mut running: BTreeMap<Work, AbortHandle> = BTreeMap::new();

        loop {
            tokio::select! {
                view = watch.changed() => if view.is_none() { return },
                Some(ended) = tasks.join_next() => {
                    if let Err(Ok(panic)) = ended.map_err(|error| error.try_into_panic()) {
                        std::panic::resume_unwind(panic);
                    }
                }
            }

            let wanted = wanted(&self.store.view().state);
            running.retain(|work, task| {
                if !wanted.contains(work) {
                    tracing::debug!(?work, "ending work on a database archive");
                    task.abort();
                }
                wanted.contains(work) && !task.is_finished()
            });
            for work in wanted {
                running.entry(work.clone()).or_insert_with(|| {
                    tracing::debug!(?work, "starting work on a database archive");
                    tasks.spawn(self.clone().perform(work))
                });
            }
            tokio::time::sleep(PLAN_INTERVAL_MIN).await;
        }
    }

    /// Work that returns while it is still wanted starts again.
    fn perform(self, work: Work) -> BoxFuture<'static, ()> {
        match work {
            Work::ArchiveWal(subject, _) => self.archive_wal(subject).boxed(),
            Work::BackUp(subject, _) => self.back_up(subject).boxed(),
            Work::HoldWal(subject) => self.hold_wal(subject).boxed(),
            Work::FindHoles(subject) => self.find_holes(subject).boxed(),
            Work::Verify(id) => self.verify(id).boxed(),
            Work::Expire => self.expire_periodically().boxed(),
            Work::Fill(subject) => self.fill(subject).boxed(),
            Work::ProvideOwn(subject, _) => self.provide_own_databases(subject).boxed(),
            Work::Rehearse(app, deployment) => self.rehearse(app, deployment).boxed(),
            Work::RecordRestorePoint(app, deployment) => self.record_restore_point(app, deployment).boxed(),
            Work::CleanUp => self.clean_up().boxed(),
        }
    }

    /// The current state, and the database in it.
    fn current(&self, (key, id): &Subject) -> Option<(ClusterState, Arc<Database>)> {
        let state = self.store.view().state;
        let database = state.database(key).filter(|database| database.id == *id)?.clone();
        Some((state, database))
    }

    /// Changes the record of the archive at `path`, and announces a change of its problem. Returns whether the
    /// change is stored.
    async fn update(&self, subject: &Subject, path: &str, change: &(dyn Fn(&mut Archive) + Sync)) -> bool {
        loop {
            let Some((state, database)) = self.current(subject) else { return false };
            let Some(before) = state.database_archive(&database).filter(|it| it.path == path) else {
                return false;
            };
            let mut after = before.clone();
            change(&mut after);
            if after == before {
                return true;
            }

            let now_ms = self.store.now().unix_ms;
            let message = match (before.problem(now_ms), after.problem(now_ms)) {
                (None, Some(problem)) => {
                    Some(format!("backups of database {} have a problem: {problem}", database.key))
                }
                (Some(_), None) => Some(format!("backups of database {} work again", database.key)),
                _ => None,
            };
            let notices = message.into_iter().map(|message| notice(&database.key, message)).collect();
            let action = Action::Record { changes: vec![after.write(&state, &database)], notices };
            match self.store.propose(AUTHOR, action).await {
                Ok(_) => return true,
                Err(StoreError::Rejected(Rejection::Conflict(_))) => {
                    tokio::time::sleep(PLAN_INTERVAL_MIN).await
                }
                Err(error) => {
                    tracing::warn!(%error, database = %database.key, "could not record the progress of an archive");
                    return false;
                }
            }
        }
    }

    /// Runs a job that writes to the store, on the member's node or else on this one.
    async fn write_job(
        &self,
        path: &str,
        member: Option<&VolumeRecord>,
        work: v1::database_job::Work,
    ) -> Outcome {
        let access = Access::open(&self.store.view().state, &self.vault)?;
        let job = access.job(operation(path, member, None, work));
        let outcome = self.runner.run_job(member.map(|member| member.node), job).await;

        if let Some(holder) = built_in::holder_in(path)
            && let Err(failure) = &outcome
            && failure.exceeded_share_bytes > 0
            && member.is_some()
        {
            let now_ms = self.store.now().unix_ms;
            let changes =
                self.store.view().state.note_full_holder(holder, failure.exceeded_share_bytes, 0, now_ms);
            if !changes.is_empty()
                && let Err(error) = self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await
            {
                tracing::warn!(%error, "could not record that the built-in store is full");
            }
        }
        outcome
    }
}

fn operation(
    path: &str,
    member: Option<&VolumeRecord>,
    target: Option<&VolumeRecord>,
    work: v1::database_job::Work,
) -> Operation {
    let (member, target) = (member.map(v1::VolumeRecord::from), target.map(v1::VolumeRecord::from));
    Operation::Database(v1::DatabaseJob { repository: path.to_owned(), member, target, work: Some(work) })
}

fn notice(key: &AppKey, message: String) -> Notice {
    Notice {
        kind: EventKind::VolumeChanged,
        app: Some(key.clone()),
        target: key.to_string(),
        node: None,
        message,
        fact: Some(Fact::VolumeBackedUp),
    }
}

/// The failure that follows `earlier`.
fn next_failure(earlier: Option<&Failure>, message: &str, now_ms: u64) -> Failure {
    let count = earlier.map_or(0, |earlier| earlier.count).saturating_add(1);
    Failure { message: plain_text(message, MESSAGE_BYTES_MAX), at_ms: now_ms, count }
}
