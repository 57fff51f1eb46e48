//! Fills the first volume of a fork or a restore, and starts the database on it.

use super::catalogue::{self, Survey};
use super::{AUTHOR, Archiver, MESSAGE_BYTES_MAX, Subject, flush, notice, operation};
use crate::alert::records::plain_text;
use crate::backups::Access;
use crate::store::{Store, StoreError};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backoff::Backoff;
use nodectl_model::backup::source::set_restored;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::database::origin::{Point, Source};
use nodectl_model::database::{Change, Database, Engine};
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_proto::v1;
use nodectl_proto::v1::database_job::Work;
use nodectl_scheduler::volume_move::{obstacle, restore_candidates};
use std::time::Duration;
use tokio::time::sleep;

/// The start of the problem of a copy that has no place.
pub const NO_NODE: &str = "no node can take it";
const RETRY: Backoff = Backoff::from_secs(1, 300);
/// Together these attempts outlast a failover of the original.
const FAILURES_TO_REPORT: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A volume whose content waits on its node, and how it was made.
pub(super) struct Staged {
    pub volume: VolumeRecord,
    pub method: &'static str,
}

/// The failure of one attempt.
pub(super) enum Failure {
    Passing(String),
    /// Waiting is unlikely to help, so it is reported at once.
    Lasting(String),
    /// Another attempt would only repeat a whole copy in vain.
    Final(String),
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::Passing(message)
    }
}

impl From<v1::BackupJobFailure> for Failure {
    fn from(failure: v1::BackupJobFailure) -> Self {
        use v1::backup_job_failure::Kind;
        match failure.kind() {
            Kind::Other | Kind::Node | Kind::Unreachable => Self::Passing(failure.message),
            _ => Self::Lasting(failure.message),
        }
    }
}

impl Archiver {
    pub(super) async fn fill(self, subject: Subject) {
        let mut failures = 0;
        while let Some((state, database)) = self.current(&subject) {
            let Some(source) = database.pending_source() else { return };
            let Err(failure) = self.try_fill(&state, &database, source).await else { return };
            let (Failure::Passing(message) | Failure::Lasting(message) | Failure::Final(message)) = &failure;
            tracing::warn!(database = %database.key, error = message.as_str(), "could not fill a copy");

            let problem = Some(plain_text(message, MESSAGE_BYTES_MAX));
            failures += 1;
            let is_due = !matches!(failure, Failure::Passing(_)) || failures >= FAILURES_TO_REPORT;
            let mut is_reported = problem == source.problem;
            if is_due && !is_reported {
                let action = Change::Fill { id: database.id.clone(), problem }.of(&database.key, Vec::new());
                is_reported = self.store.propose(AUTHOR, action).await.is_ok();
            }

            if is_reported && matches!(failure, Failure::Final(_)) {
                // Work that returns would start again. The removal of the database ends it.
                std::future::pending::<()>().await;
            }
            sleep(RETRY.delay(failures - 1)).await;
        }
    }

    async fn try_fill(
        &self,
        state: &ClusterState,
        database: &Database,
        source: &Source,
    ) -> Result<(), Failure> {
        let original = AppKey { tenant: database.key.tenant.clone(), app: source.database.clone() };
        let mut changes = Vec::new();
        let Staged { volume, method } = match (&source.mask, &source.point) {
            (Some(mask), _) => Box::pin(self.stage_masked(database, mask)).await?,
            (None, Point::Fork { id }) => {
                let found = state.database(&original).filter(|found| found.id == *id);
                let found = found.ok_or_else(|| lasting(format!("database {original} was removed")))?;
                self.stage_fork(state, database, found).await?
            }
            (None, Point::Archive { path, at_us }) => {
                let revoked = state.revoked_logins(&original.tenant).map_err(|it| lasting(it.to_string()))?;
                let digests = |is_removed: bool| -> Vec<String> {
                    let logins = revoked.iter().filter(|login| login.is_removed == is_removed);
                    logins.map(|login| login.digest.clone()).collect()
                };
                let job = v1::RestoreDatabaseJob {
                    at_us: at_us.unwrap_or(u64::MAX),
                    disables_subscriptions: original != database.key,
                    refuses_hole: !source.accepts_data_loss,
                    keeps_users: !database.is_temporary(),
                    removed_logins: digests(true),
                    replaced_logins: digests(false),
                };
                let access = Access::open_source(state, &self.vault, &source.store)?;
                if state.is_rehearsal() {
                    // Read first, because production may add WAL during the restore.
                    let listed = self.runner.run_job(None, Survey::job(&access, path)).await?;
                    let end_ms = Survey::of(path.clone(), listed).windows.last().map_or(0, |it| it.until_ms);
                    changes.push(set_restored(&database.id, end_ms.min(job.at_us / 1000)));
                }
                self.stage_restore(state, database, &access, path, job).await?
            }
        };

        let mut action = database.start_on(volume.clone());
        if let Action::ChangeDatabase { steps, .. } = &mut action {
            let message = format!("database {} has the data of {original}, {method}", database.key);
            // Unlike a backup, this changes the volume.
            let notice = nodectl_model::event::Notice { fact: None, ..notice(&database.key, message) };
            steps.push(Action::Record { changes, notices: vec![notice] });
        }
        match self.store.propose(AUTHOR, action).await {
            Ok(_) => Ok(()),
            Err(StoreError::Rejected(rejection)) => {
                self.runner.discard_staged(&volume).await;
                Err(lasting(rejection.to_string()))
            }
            // The command may still take effect. If not, the node deletes the copy by itself.
            Err(error) => Err(error.to_string().into()),
        }
    }

    /// On the primary's node, which can share the files' blocks; through the archive if that node has no room.
    async fn stage_fork(
        &self,
        state: &ClusterState,
        database: &Database,
        original: &Database,
    ) -> Result<Staged, Failure> {
        let absent = || format!("database {} has no running primary", original.key);
        let primary = state.primary_volume(original).ok_or_else(absent)?;
        let volume = database.first_volume(primary.node, self.store.now());

        let keeps_users = state.operation_on_app(&database.key).is_some_and(|operation| {
            operation.plan.database_replacements().iter().any(|plan| plan.target_id == database.id)
        });

        let node = state.nodes.get(&primary.node).ok_or_else(absent)?;
        if let Some(reason) = obstacle(state, &volume.key, node) {
            let unable = |cause: String| {
                lasting(format!("{reason}; another node needs the backups of {}, but {cause}", original.key))
            };
            let access =
                Access::open(state, &self.vault).map_err(|_| unable("there is no backup store".into()))?;
            let uploaded = flush(state, original, &access, &*self.runner).await.map_err(unable)?;

            let listed = self.runner.run_job(None, Survey::job(&access, &uploaded.path)).await?;
            let mut surveys = vec![Survey::of(uploaded.path.clone(), listed)];
            uploaded.apply_to(&mut surveys);
            if let Some(cause) = catalogue::choose(&surveys, u64::MAX).map_or_else(Some, |choice| choice.loss)
            {
                return Err(unable(format!("it {cause}")));
            }

            let job = v1::RestoreDatabaseJob {
                at_us: u64::MAX,
                disables_subscriptions: true,
                refuses_hole: true,
                keeps_users,
                ..Default::default()
            };
            return self.stage_restore(state, database, &access, &uploaded.path, job).await;
        }

        let operation = operation(
            "",
            Some(primary),
            Some(&volume),
            Work::Fork(v1::ForkDatabaseJob { keeps_users, is_masked: false }),
        );
        let reply = self
            .run_on(volume.node, v1::BackupJob { operation: Some(operation), ..Default::default() })
            .await?;
        let is_reflinked = reply.database.is_some_and(|reply| reply.is_reflinked);
        Ok(Staged { volume, method: if is_reflinked { "by reflink" } else { "as a full copy" } })
    }

    async fn stage_restore(
        &self,
        state: &ClusterState,
        database: &Database,
        access: &Access,
        path: &str,
        job: v1::RestoreDatabaseJob,
    ) -> Result<Staged, Failure> {
        let volume = database.first_volume(choose_node(state, database)?, self.store.now());
        // A subscriber consumes the changes that its publisher holds for production.
        let disables_subscriptions = job.disables_subscriptions || state.is_rehearsal();
        let work = Work::Restore(v1::RestoreDatabaseJob { disables_subscriptions, ..job });
        let job = access.unchecked_job(operation(path, None, Some(&volume), work));

        for warning in self.run_on(volume.node, job).await?.warnings {
            tracing::warn!(database = %database.key, warning, "a restore met damage");
        }
        Ok(Staged { volume, method: "from its backups" })
    }

    /// Gives up if the node goes down.
    pub(super) async fn run_on(
        &self,
        node: NodeId,
        job: v1::BackupJob,
    ) -> Result<v1::BackupJobReply, Failure> {
        tokio::select! {
            outcome = self.runner.run_job(Some(node), job) => Ok(outcome?),
            () = self.until_down(node) => Err("the node that was copying it went down".to_owned().into()),
        }
    }

    pub(super) async fn until_down(&self, node: NodeId) {
        while self.store.view().state.nodes.get(&node).is_some_and(|node| node.status == NodeStatus::Up) {
            sleep(super::RETRY_INTERVAL).await;
        }
    }
}

/// Waits until a new fork or restore accepts connections. The caller sets the deadline.
///
/// # Errors
/// It cannot be filled, or was removed.
pub async fn await_copy(store: &dyn Store, key: &AppKey) -> Result<(), String> {
    loop {
        let state = store.view().state;
        let database = state.database(key).filter(|_| state.app(key).is_some_and(|app| !app.removing));
        let database = database.ok_or_else(|| format!("database {key} was removed"))?;

        if let Some(problem) = database.pending_source().and_then(|source| source.problem.clone()) {
            return Err(problem);
        }
        let serves = match database.engine {
            Engine::Postgres => database.roles.serving_slot().is_some() && !database.own.is_pending(),
            Engine::Valkey => state.instances_of(key).any(|instance| instance.is_ready()),
        };
        if serves {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The best node on which the first member could start.
fn choose_node(state: &ClusterState, database: &Database) -> Result<NodeId, Failure> {
    let key = database.first_volume(NodeId(0), state.now).key;
    let nodes = restore_candidates(state, &key, &Default::default());
    if let Some(node) = nodes.iter().find(|node| obstacle(state, &key, node).is_none()) {
        return Ok(node.id);
    }
    let reason = nodes.first().and_then(|node| obstacle(state, &key, node));
    Err(format!("{NO_NODE}: {}", reason.unwrap_or_else(|| "none accepts instances".into())).into())
}

pub(super) fn lasting(message: String) -> Failure {
    Failure::Lasting(message)
}
