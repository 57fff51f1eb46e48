//! Runs a deployment's release command against forks, and removes those afterwards.
//!
//! Every step can be repeated: a fork is created once, and a node runs a task id once. A new leader therefore
//! starts from the top.

use super::{Archiver, RETRY_INTERVAL, await_copy, spent_records};
use crate::alert::records::plain_text;
use crate::jobs::Command;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::volume::Source;
use nodectl_model::app::{AppSpec, Deployment, Release};
use nodectl_model::cluster::records::DATABASE_REHEARSAL;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::database::Engine;
use nodectl_model::database::origin::Purpose;
use nodectl_model::database::rehearsal::{self, Rehearsal, fork_name};
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::{AppKey, DeploymentId};
use nodectl_model::task::{DEFAULT_DISK_BYTES, Kind, Limits, Outcome, State, Task};
use nodectl_proto::v1;
use nodectl_scheduler::task::{self, Requirements};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const AUTHOR: &str = "scheduler";
const CANCEL_TIMEOUT: Duration = Duration::from_secs(15);
/// A node reports every second, unless it is down.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const OUTPUT_BYTES_MAX: usize = 2000;

impl Archiver {
    pub(super) async fn rehearse(self, app: AppKey, id: DeploymentId) {
        let deployment = self.store.view().state.deployments.get(&(app, id)).cloned();
        let Some(deployment) = deployment else { return };

        tracing::info!(
            app = deployment.app.qualified(),
            release = deployment.release.0,
            "rehearsing a release"
        );
        let outcome = match self.try_rehearse(&deployment).await {
            Ok(()) => Ok(()),
            Err(cause) => Err(self.describe_failure(&deployment, &cause).await),
        };
        let message = format!(
            "the rehearsal of v{} {}",
            deployment.release,
            if outcome.is_ok() { "passed" } else { "failed" }
        );

        loop {
            let task = self.store.view().state.rehearsal(&deployment).and_then(|rehearsal| rehearsal.task);
            let changes = vec![Rehearsal { task, outcome: Some(outcome.clone()) }.write(&deployment)];
            // The notice has the scheduler plan the app.
            let action = Action::Record { changes, notices: vec![notice(&deployment, message.clone())] };
            if self.store.propose(AUTHOR, action).await.is_ok() {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_rehearse(&self, deployment: &Deployment) -> Result<(), String> {
        let release = self.release_on_forks(deployment).await?;
        let state = self.store.view().state;
        let started = state.rehearsal(deployment).and_then(|rehearsal| state.task(&rehearsal.task?));
        let mut task = match started {
            Some(task) => task,
            None => self.place_task(&state, deployment, &release).await?,
        };

        let node = task.node();
        let outcome = tokio::select! {
            outcome = self.follow(&task, &release) => outcome,
            () = self.until_down(node) => Outcome::new(State::Lost, "its node went down"),
        };
        task.end(outcome, self.store.now().unix_ms);
        if let Err(error) = self.store.propose(AUTHOR, Action::ChangeSettings(vec![task.write()])).await {
            tracing::warn!(%error, task = task.id, "could not record the end of a rehearsal's command");
        }
        if task.state == State::Succeeded {
            return Ok(());
        }

        let end = match task.exit_status {
            Some(status) if task.message.is_empty() => format!("exited with status {status}"),
            _ => format!("ended ({})", task.message),
        };
        let output = plain_text(&self.databases.last_output(node, &task.id).await, OUTPUT_BYTES_MAX);
        let lines = if output.is_empty() { output } else { format!("; its last lines:\n{output}") };
        Err(format!("the release command {end} on a fork; see `nodectl job task logs {}`{lines}", task.id))
    }

    /// Adds the calls that the network policy has blocked to the cause of a failure.
    async fn describe_failure(&self, deployment: &Deployment, cause: &str) -> String {
        let state = self.store.view().state;
        let task = state.rehearsal(deployment).and_then(|rehearsal| state.task(&rehearsal.task?));
        let (Some(task), Some(release)) = (task, state.release(&deployment.app, deployment.release)) else {
            return format!("the rehearsal failed before its command ran: {cause}");
        };

        let _ = timeout(REPORT_TIMEOUT, self.usage.await_fresh_report(task.node())).await;
        let mut blocked = self.usage.blocked_calls(&deployment.app, deployment.started_at);
        blocked.retain(|call| call.is_rehearsal);
        rehearsal::describe_failure(&state, release, &blocked, cause)
    }

    /// Makes the forks, and returns the release with their addresses and passwords.
    async fn release_on_forks(&self, deployment: &Deployment) -> Result<Release, String> {
        let (state, app) = (self.store.view().state, &deployment.app);
        let release = state.release(app, deployment.release).ok_or("its release was removed")?;
        let originals = state.rehearsed_databases(app, &release.spec);
        if originals.iter().all(|original| original.engine != Engine::Postgres) {
            return Err(format!(
                "app {app} has no Postgres database to fork: name one in `databases`, or remove rehearse from [deploy]"
            ));
        }

        let mut spec = AppSpec::clone(&release.spec);
        rehearsal::isolate(&mut spec);
        for (number, original) in originals.into_iter().enumerate() {
            let key = AppKey { tenant: app.tenant.clone(), app: fork_name(deployment, number) };
            let failed = |cause: String| format!("could not fork database {}: {cause}", original.key);
            let created = self.databases.fork(&original.key, &key, Purpose::Rehearsal(deployment.id.0)).await;
            created.map_err(|error| failed(error.to_string()))?;
            await_copy(&*self.store, &key).await.map_err(failed)?;

            let state = self.store.view().state;
            let fork = state.database(&key).ok_or("its fork was removed")?;
            state.redirect_to_fork(&mut spec, original, fork);
        }
        Ok(Release { spec: Arc::new(spec), ..Release::clone(release) })
    }

    /// Chooses a node, and records the task.
    async fn place_task(
        &self,
        state: &ClusterState,
        deployment: &Deployment,
        release: &Release,
    ) -> Result<Task, String> {
        let (_, process) = release.spec.release_command().ok_or("it has no release command")?;
        let requirements = Requirements {
            memory_bytes: process.memory_bytes,
            placement: Some(process.placement.clone()),
            platform: release.spec.images.keys().next().cloned(),
            ..Requirements::default()
        };
        let node = task::place(state, &requirements.with_variants_of(release))?;
        if state.nodes.get(&node).is_some_and(|node| node.raft_id.is_none()) {
            let copied = self.executors.prefetch_image(state.image_on(release, node), node).await;
            copied.map_err(|error| format!("could not copy the image to a worker: {error}"))?;
        }

        let task = Task {
            id: hex::encode(clock::random_bytes::<5>()),
            tenant: release.app.tenant.to_string(),
            kind: Kind::Run,
            owner: release.app.app.to_string(),
            node: node.0,
            is_delegated: true,
            image: release.image.to_string(),
            command: process.command.clone().unwrap_or_default(),
            limits: Limits {
                cpu_max_milli: process.cpu_max_milli,
                memory_bytes: process.memory_bytes,
                disk_bytes: DEFAULT_DISK_BYTES,
                timeout: release.spec.deploy.deadline,
            },
            created_by: deployment.by.clone(),
            created_at_ms: self.store.now().unix_ms,
            attempts: 1,
            ..Task::default()
        };

        let mut changes = state.plan_new_task(&task);
        changes.push(Rehearsal { task: Some(task.id.clone()), outcome: None }.write(deployment));
        let message =
            format!("the release command of v{} is being rehearsed as task {}", release.number, task.id);
        let action = Action::Record { changes, notices: vec![notice(deployment, message)] };
        self.store.propose(AUTHOR, action).await.map_err(|error| error.to_string())?;
        Ok(task)
    }

    /// Starts or joins the task.
    async fn follow(&self, task: &Task, release: &Release) -> Outcome {
        loop {
            let state = self.store.view().state;
            let command = release.spec.release_command().map(|(name, process)| {
                let env = [("NODECTL_REHEARSAL".to_owned(), "1".to_owned())].into();
                let exec = v1::ExecStart { env, ..Default::default() };
                let process = without_production_files(&state, release, process);
                Command {
                    state: &state,
                    release,
                    name,
                    process,
                    volumes: Vec::new(),
                    exec,
                    limits: task.limits,
                }
            });
            if let Some(outcome) = self.executors.execute(task.node(), &task.id, command).await {
                return outcome;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn clean_up(self) {
        let state = self.store.view().state;
        let forks = state.spent_forks().into_iter().map(|fork| fork.key.clone());
        let forks: Vec<AppKey> =
            forks.filter(|key| state.app(key).is_some_and(|app| !app.removing)).collect();
        for key in forks {
            if let Err(error) = self.databases.discard(&key).await {
                tracing::warn!(%error, database = %key, "could not remove the fork of a rehearsal");
            }
        }

        for key in spent_records(&state) {
            let rehearsal = state.readable(&DATABASE_REHEARSAL, &key);
            let task = rehearsal.and_then(|rehearsal| state.task(&rehearsal.task?));
            if let Some(task) = task.filter(|task| task.state == State::Running) {
                let _ = timeout(CANCEL_TIMEOUT, self.executors.execute(task.node(), &task.id, None)).await;
            }
            let _ =
                self.store.propose(AUTHOR, Action::ChangeSettings(vec![SettingChange::remove(key)])).await;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn notice(deployment: &Deployment, message: String) -> Notice {
    Notice { kind: EventKind::DeploymentAdvanced, fact: None, ..super::notice(&deployment.app, message) }
}

/// The command starts as the real one will, but without sidecars, volumes or writable host paths. It may use their
/// paths.
fn without_production_files(state: &ClusterState, release: &Release, command: &ProcessSpec) -> ProcessSpec {
    let access = state.release_command_access(release).filter(|access| !access.mounted.is_empty());
    let mut process = access.map_or_else(|| command.clone(), |access| access.apply_to(command));
    if let Some(guest) = &mut process.container.guest {
        guest.withheld_paths.clear();
        guest.refusal.clear();
    }
    process.mounts.retain(|mount| mount.read_only || !matches!(mount.source, Source::Host { .. }));
    // A database's proxy leads to production, whatever the variables say.
    process.sidecars.clear();
    process
}
