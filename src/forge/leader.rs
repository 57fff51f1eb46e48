//! The leader's loops: one follower for each connection, and the removal of previews.

use super::access::Access;
use super::client::{self, Cache, Client};
use super::plan::{Observation, Recorded, Step, plan};
use super::records::{self, Preview, RENAMED, Target, progress_key};
use crate::{Deployer, Fault, Forge};
use futures_util::FutureExt;
use nodectl_base::background;
use nodectl_base::background::Tasks;
use nodectl_base::fair_queue::{FairQueue, Limits};
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::backoff::Backoff;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

const RETRY: Backoff = Backoff::from_secs(2, 300);
/// A server runs two builds of a tenant at a time. The other one stays free for branches.
const PREVIEWS: Limits = Limits { per_tenant: 1, total: 16, reserve: 0 };

pub fn spawn(tasks: &mut Tasks, forge: Forge, deployer: Arc<dyn Deployer>) {
    let store = forge.store.clone();
    nodectl_controller::leader::spawn_repository_loop(tasks, store, move |term| {
        run(forge.clone(), deployer.clone(), term).boxed()
    });
}

async fn run(forge: Forge, deployer: Arc<dyn Deployer>, term: u64) {
    // The records must include the last results of the previous leader.
    while forge.store.read().await.is_err() {
        tokio::time::sleep(RETRY.first).await;
    }

    let (announce, changes) = watch::channel(());
    tokio::join!(supervise(&forge, &deployer, term, &announce), forge.sweep_previews(changes));
}

/// Keeps one follower for the current version of each connection, and announces reverts, and changes of settings and
/// variables.
async fn supervise(forge: &Forge, deployer: &Arc<dyn Deployer>, term: u64, announce: &watch::Sender<()>) {
    let preview_slots = FairQueue::new(PREVIEWS);
    let mut followers: BTreeMap<AppKey, ([u64; 2], AbortOnDropHandle<()>)> = BTreeMap::new();
    let (mut views, mut seen) = (forge.store.watch(), ClusterState::default());

    while let Some(view) = views.changed().await {
        let has_revert = !view.state.deployments.ptr_eq(&seen.deployments)
            && view.state.deployments.values().any(|it| it.is_reverted_by_watch && it.modified > seen.index);
        seen.deployments = view.state.deployments.clone();
        seen.index = view.state.index;
        if !has_revert
            && view.state.settings.ptr_eq(&seen.settings)
            && view.state.configs.ptr_eq(&seen.configs)
        {
            continue;
        }
        (seen.settings, seen.configs) = (view.state.settings.clone(), view.state.configs.clone());
        announce.send_replace(());

        let connected = records::connected_apps(&view.state);
        let renamed = |app: &AppKey| view.state.setting_version(&progress_key(app, RENAMED));
        followers.retain(|app, (versions, task)| {
            connected.get(app).is_some_and(|version| [*version, renamed(app)] == *versions)
                && !task.is_finished()
        });
        for (app, version) in connected {
            if followers.contains_key(&app) {
                continue;
            }
            match forge.access(&view.state, &app) {
                Ok(access) => {
                    tracing::info!(app = app.qualified(), "following a repository");
                    let (forge, deployer) = (forge.clone(), deployer.clone());
                    let (preview_slots, cache) = (preview_slots.clone(), Arc::default());
                    let follower =
                        Arc::new(Follower { forge, deployer, term, version, access, preview_slots, cache });
                    let task = background::spawn(follower.run(announce.subscribe()).boxed());
                    let versions = [version, renamed(&app)];
                    followers.insert(app, (versions, AbortOnDropHandle::new(task)));
                }
                Err(error) => {
                    forge
                        .report_service(&view.state, Service::Repository(app), Some(error.to_string()))
                        .await;
                }
            }
        }
    }
}

/// Follows one version of a connection, for one term.
pub(crate) struct Follower {
    pub forge: Forge,
    pub deployer: Arc<dyn Deployer>,
    term: u64,
    pub version: u64,
    pub access: Access,
    pub preview_slots: FairQueue,
    pub cache: Arc<Cache>,
}

/// A step that runs, or that has failed and waits for another try.
struct Job {
    step: Step,
    task: Option<AbortHandle>,
    failures: u32,
    retry_at: Instant,
}

impl Follower {
    pub fn state(&self) -> ClusterState {
        self.forge.store.view().state
    }

    /// `None` for a plain git server.
    pub async fn client(&self, state: &ClusterState) -> Result<Option<Client>, client::Error> {
        Ok(self.access.client(state).await?.map(|client| client.with_cache(self.cache.clone())))
    }

    /// The author of the deploys.
    pub fn name(&self) -> String {
        format!("repository of {}", self.access.app)
    }

    /// A deploy also fails when its server stops or loses the lead. That must not be recorded, because the
    /// next leader would then not repeat it.
    pub async fn write(&self, changes: Vec<SettingChange>) -> Result<(), Fault> {
        let leader = self.forge.store.leader();
        if self.forge.stopping.is_cancelled() || !leader.is_this || leader.term != self.term {
            return Err(Fault::Unavailable("this server is no longer the leader".into()));
        }
        self.forge.store.propose(&self.name(), Action::ChangeSettings(changes)).await?;
        Ok(())
    }

    async fn run(self: Arc<Self>, changes: watch::Receiver<()>) {
        let (publish, observation) = watch::channel(Observation::default());
        tokio::select! {
            () = self.observe(&publish, changes.clone()) => {}
            () = self.clone().reconcile(observation, changes.clone()) => {}
        }
    }

    async fn reconcile(
        self: Arc<Self>,
        mut observation: watch::Receiver<Observation>,
        mut changes: watch::Receiver<()>,
    ) {
        let mut jobs: BTreeMap<Target, Job> = BTreeMap::new();
        let mut tasks: JoinSet<Result<(), Fault>> = JoinSet::new();
        loop {
            let observed = observation.borrow_and_update().clone();
            let steps = plan(&observed, &self.recorded());
            self.start_jobs(steps, &mut jobs, &mut tasks);

            let retry_at = jobs.values().filter(|job| job.task.is_none()).map(|job| job.retry_at).min();
            let retry_at = retry_at.unwrap_or_else(|| Instant::now() + Duration::from_hours(1));
            tokio::select! {
                Some(ended) = tasks.join_next_with_id() => {
                    let (id, result) = match ended {
                        Ok(ended) => ended,
                        Err(error) if error.is_cancelled() => (error.id(), Ok(())),
                        Err(error) => (error.id(), Err(Fault::Internal(error.to_string()))),
                    };
                    self.end_job(&mut jobs, id, result);
                }
                _ = observation.changed() => {}
                changed = changes.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(retry_at) => {}
            }
        }
    }

    pub fn recorded(&self) -> Recorded {
        let (state, app) = (self.state(), &self.access.app);
        let previews = Preview::of_pull_requests(&state, app).into_iter();
        let ttl_ms = self.access.connection.previews.as_ref().map_or(0, |options| options.ttl_ms);
        let granted = self.access.connection.previews.clone().unwrap_or_default();
        let mut lacking = Preview::of_pull_requests(&state, app);
        lacking.retain(|_, key| Preview::of(&state, key).is_some_and(|it| it.lacks_grant(&granted)));
        let config = state.config(&ConfigKey::of_app(app)).filter(|_| state.app(app).is_none());
        let attempts = records::attempts(&state, app);
        let reverted = attempts.iter().filter(|(_, attempt)| {
            attempt.status == records::Status::Deployed && attempt.reverted(&state, &app.tenant).is_some()
        });
        Recorded {
            reverted: reverted.map(|(target, _)| *target).collect(),
            connection_version: self.version,
            waits_for_ci: self.access.connection.waits_for_ci,
            config_version: config.map_or(0, |config| config.modified),
            lacking_grants: lacking.into_keys().collect(),
            attempts,
            approvals: records::approvals(&state, app),
            previews: previews
                .filter(|(_, key)| !Preview::has_ended(&state, key))
                .map(|(number, _)| number)
                .collect(),
            stale_before_ms: self.forge.store.now().unix_ms.saturating_sub(ttl_ms),
        }
    }

    fn start_jobs(
        self: &Arc<Self>,
        steps: BTreeMap<Target, Step>,
        jobs: &mut BTreeMap<Target, Job>,
        tasks: &mut JoinSet<Result<(), Fault>>,
    ) {
        jobs.retain(|target, job| job.task.is_some() || steps.get(target) == Some(&job.step));

        let now = Instant::now();
        for (target, step) in steps {
            let new = || Job { step: step.clone(), task: None, failures: 0, retry_at: now };
            let job = jobs.entry(target).or_insert_with(new);
            match &job.task {
                // A deploy of the branch runs to its end, so that frequent pushes cannot starve it.
                Some(task) if target != Target::Branch && step != job.step && step != Step::Report => {
                    task.abort()
                }
                None if job.retry_at <= now => {
                    job.task = Some(tasks.spawn(self.clone().take_step(target, step, job.failures).boxed()));
                }
                _ => {}
            }
        }
    }

    fn end_job(&self, jobs: &mut BTreeMap<Target, Job>, id: tokio::task::Id, result: Result<(), Fault>) {
        jobs.retain(|target, job| {
            if job.task.as_ref().is_none_or(|task| task.id() != id) {
                return true;
            }
            let Err(error) = &result else { return false };

            tracing::warn!(app = self.access.app.qualified(), subject = ?target, %error, "a repository step failed; retrying");
            (job.task, job.retry_at) = (None, Instant::now() + RETRY.delay(job.failures));
            job.failures += 1;
            true
        });
    }
}
