//! Carries out one step for the branch or a pull request, and records and reports its result.

use super::client::{self, CommitState, CommitStatus};
use super::leader::Follower;
use super::paths::{self, WatchedPaths};
use super::plan::Step;
use super::previews::{lack_of_room, preview_key};
use super::records::{ATTEMPT, Attempt, Connection, Preview, Status, Target, approval_key, attempt_key};
use crate::git::{self, DeployOptions, Fetched, LinkPolicy, Push};
use crate::{Author, Fault, Store};
use bytes::Bytes;
use nodectl_driver::child;
use nodectl_model::ClusterState;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::forge::{ENDED_PREVIEWS, setting_key};
use nodectl_model::ids::{AppKey, AppName};
use nodectl_model::task::{Kind, State};
use nodectl_model::tenant::rights::{Grant, Role};
use nodectl_project::ways::Record;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// With the delays between them, about eight minutes.
const RETRIES_MAX: u32 = 8;
const MESSAGE_BYTES_MAX: usize = 1500;
const WARNINGS_MAX: usize = 10;
const ROOM_POLL_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Follower {
    /// An error asks for another try.
    pub(crate) async fn take_step(
        self: Arc<Self>,
        target: Target,
        step: Step,
        failures: u32,
    ) -> Result<(), Fault> {
        // A newer commit takes over the record, and does not wait for the forge's API to recover.
        if let Step::Deploy { commit, .. } | Step::AwaitApproval { commit } | Step::AwaitCi { commit, .. } =
            &step
            && let Some(last) = self.attempt(target).filter(|last| last.commit != *commit)
            && let Err(error) = self.end_status(target, &last, "Canceled: there is a newer commit").await
        {
            tracing::warn!(app = self.access.app.qualified(), %error, "could not end a commit status");
        }

        match step {
            Step::Deploy { commit, request } if target != Target::Branch && self.is_project() => {
                self.record(target, &Attempt { request, ..without_preview(commit) }).await
            }
            Step::AwaitApproval { commit } if self.is_project() => {
                self.record(target, &without_preview(commit)).await
            }
            Step::Deploy { commit, request } => {
                let (attempt, before) = (Attempt { commit, request, ..Attempt::default() }, self.state());
                let error = match Box::pin(self.deploy(target, attempt.clone())).await {
                    Ok(result) => return self.record_result(target, &before, &result).await,
                    Err(error) => error,
                };

                let status = if failures < RETRIES_MAX { Status::Waiting } else { Status::Failed };
                let (message, fingerprint) =
                    (tail(error.to_string().as_bytes()), self.fingerprint(target, request));
                self.record_result(target, &before, &Attempt { status, message, fingerprint, ..attempt })
                    .await?;
                Err(error)
            }
            Step::AwaitApproval { commit } => {
                let status =
                    if self.is_watched(target).await? { Status::NeedsApproval } else { Status::Skipped };
                self.record(target, &Attempt { commit, status, ..Attempt::default() }).await
            }
            Step::AwaitCi { commit, request, status, message } => {
                Box::pin(self.await_ci(Attempt { commit, request, status, message, ..Attempt::default() }))
                    .await
            }
            Step::RecordRevert => self.record_revert(target).await,
            Step::Report => {
                let Some(attempt) = self.attempt(target) else { return Ok(()) };
                let (used, reported) = (self.state(), self.report(target, &attempt).await);
                if target == Target::Branch {
                    let error = reported.as_ref().err().map(ToString::to_string);
                    self.forge
                        .report_service(&used, Service::CommitStatus(self.access.app.clone()), error)
                        .await;
                }

                match reported {
                    Err(error) if error.may_pass() => return Err(Fault::Unavailable(error.to_string())),
                    Err(error) => {
                        tracing::warn!(app = self.access.app.qualified(), %error, "could not set a commit status");
                    }
                    Ok(()) => {}
                }
                self.record(target, &Attempt { is_reported: true, ..attempt }).await
            }
            Step::Close => self.close(target).await,
        }
    }

    fn attempt(&self, target: Target) -> Option<Attempt> {
        self.state().readable(&ATTEMPT, &attempt_key(&self.access.app, target))
    }

    /// That of the running code, if it was deployed for the same request.
    fn fingerprint(&self, target: Target, request: u64) -> Option<String> {
        self.attempt(target).filter(|last| last.request == request)?.fingerprint
    }

    async fn record(&self, target: Target, attempt: &Attempt) -> Result<(), Fault> {
        self.write(vec![ATTEMPT.set(attempt_key(&self.access.app, target), attempt)]).await
    }

    /// The deployment's own alert reports the cause.
    async fn record_revert(&self, target: Target) -> Result<(), Fault> {
        let state = self.state();
        let Some(attempt) = self.attempt(target) else { return Ok(()) };
        let Some(reverted) = attempt.reverted(&state, &self.access.app.tenant) else { return Ok(()) };

        let text = format!("{} v{} was reverted: {}", reverted.app, reverted.release, reverted.message);
        let message = text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned();
        let failed =
            Attempt { status: Status::Failed, message, fingerprint: None, is_reported: false, ..attempt };
        self.record(target, &failed).await
    }

    /// Nobody watches a deploy of the branch, so its failure raises an alert. `before` is the state at its start.
    async fn record_result(
        &self,
        target: Target,
        before: &ClusterState,
        attempt: &Attempt,
    ) -> Result<(), Fault> {
        self.record(target, attempt).await?;
        let (app, status) = (self.access.app.qualified(), attempt.status);
        tracing::info!(app, subject = ?target, commit = attempt.commit, ?status, "a repository deploy ended");

        let error = match (target, attempt.status) {
            (Target::Branch, Status::Failed) => {
                Some(format!("commit {:.12} failed\n{}", attempt.commit, attempt.message))
            }
            (Target::Branch, Status::Deployed | Status::Skipped) => None,
            _ => return Ok(()),
        };
        self.forge.report_service(before, Service::Build(self.access.app.clone()), error).await;
        Ok(())
    }

    /// A commit that changes no watched path is skipped at once, because its CI may never run.
    async fn await_ci(&self, attempt: Attempt) -> Result<(), Fault> {
        let app = &self.access.app;
        let fingerprint = self.fingerprint(Target::Branch, attempt.request);
        let last = self.attempt(Target::Branch).filter(|last| last.commit == attempt.commit);

        if last.is_none() && fingerprint.is_some() {
            let before = self.state();
            let fetched = self.fetch(app, &attempt.commit).await?;
            if self.fingerprint_of(&fetched).await? == fingerprint {
                let attempt = Attempt { warnings: self.watch_warnings(&fetched).await?, ..attempt };
                return self
                    .record_result(Target::Branch, &before, &self.skipped(attempt, fingerprint))
                    .await;
            }
        }

        let is_reported = last.is_some_and(|last| last.status == attempt.status && last.is_reported);
        self.record(Target::Branch, &Attempt { fingerprint, is_reported, ..attempt }).await
    }

    /// `None` if the connection watches every path.
    async fn fingerprint_of(&self, fetched: &Fetched) -> Result<Option<String>, Fault> {
        let connection = &self.access.connection;
        // Without patterns that say otherwise, any file of the build context may matter.
        let directory = if connection.watch.iter().all(|pattern| pattern.starts_with('!')) {
            fetched.scope(&connection.directory).await
        } else {
            connection.directory.clone()
        };
        let Some(watched) = WatchedPaths::new(&directory, &connection.watch)? else {
            return Ok(None);
        };
        Ok(Some(fetched.fingerprint(|path| watched.contains(path)).await?))
    }

    async fn watch_warnings(&self, fetched: &Fetched) -> Result<Vec<String>, Fault> {
        let patterns = &self.access.connection.watch;
        if patterns.is_empty() {
            return Ok(Vec::new());
        }
        let mut warnings = paths::unmatched(patterns, &fetched.paths().await?)?;
        warnings.truncate(WARNINGS_MAX);
        Ok(warnings)
    }

    fn skipped(&self, attempt: Attempt, fingerprint: Option<String>) -> Attempt {
        let url = self.url_of(&self.access.app);
        Attempt { status: Status::Skipped, message: String::new(), fingerprint, url, ..attempt }
    }

    async fn close(&self, target: Target) -> Result<(), Fault> {
        let (Target::PullRequest(number), app) = (target, &self.access.app) else { return Ok(()) };

        // The preview goes first, because the status may need several tries.
        let state = self.state();
        let preview = Preview::of_pull_requests(&state, app).remove(&number);
        if let Some(key) = preview.filter(|key| !Preview::has_ended(&state, key)) {
            self.write(vec![SettingChange::set(setting_key(ENDED_PREVIEWS, &key), "")]).await?;
        }
        if let Some(last) = self.attempt(target) {
            match self.end_status(target, &last, "Canceled: the pull request was closed").await {
                Err(error) if error.may_pass() => return Err(Fault::Unavailable(error.to_string())),
                Err(error) => tracing::warn!(app = app.qualified(), %error, "could not end a commit status"),
                Ok(()) => {}
            }
        }

        self.write([attempt_key(app, target), approval_key(app, number)].map(SettingChange::remove).into())
            .await
    }

    /// Gives an attempt that is about to be forgotten a final status, so that none stays pending.
    async fn end_status(&self, target: Target, attempt: &Attempt, reason: &str) -> Result<(), client::Error> {
        let status = commit_status(&self.access.app, target, attempt);
        let status = match status.state {
            CommitState::Waiting | CommitState::Running => {
                CommitStatus { state: CommitState::Canceled, description: reason.to_owned(), ..status }
            }
            _ if attempt.is_reported => return Ok(()),
            _ => status,
        };
        Box::pin(self.set_status(&attempt.commit, &status)).await
    }

    /// Returns the attempt with its new status.
    async fn deploy(&self, target: Target, attempt: Attempt) -> Result<Attempt, Fault> {
        match target {
            Target::Branch => self.deploy_branch(attempt).await,
            Target::PullRequest(number) => self.deploy_pull_request(number, attempt).await,
        }
    }

    async fn deploy_branch(&self, attempt: Attempt) -> Result<Attempt, Fault> {
        let (app, connection) = (&self.access.app, &self.access.connection);
        // A rollout may be a person's canary, or that of the previous leader.
        if self.access.is_busy(&self.state()) {
            let fingerprint = self.fingerprint(Target::Branch, attempt.request);
            let message = "another rollout of the app has to end first".to_owned();
            self.record(
                Target::Branch,
                &Attempt { message, fingerprint: fingerprint.clone(), ..attempt.clone() },
            )
            .await?;
            while self.access.is_busy(&self.state()) {
                tokio::time::sleep(BUSY_POLL_INTERVAL).await;
            }
            // The branch may have moved meanwhile, so the step is planned again.
            return Ok(Attempt { fingerprint, ..attempt });
        }

        let fetched = self.fetch(app, &attempt.commit).await?;
        let attempt = Attempt { warnings: self.watch_warnings(&fetched).await?, ..attempt };
        let fingerprint = self.fingerprint_of(&fetched).await?;
        if fingerprint.is_some() && fingerprint == self.fingerprint(Target::Branch, attempt.request) {
            return Ok(self.skipped(attempt, fingerprint));
        }

        let policy = LinkPolicy::of_app(&self.state(), app);
        fetched.fetch_linked(&connection.directory, &policy).await?;

        let options = self.access.deploy_options(&attempt.commit);
        let result = self.roll_out(Target::Branch, app, fetched, options, attempt).await?;
        Ok(Attempt { fingerprint: fingerprint.filter(|_| result.status == Status::Deployed), ..result })
    }

    async fn deploy_pull_request(&self, number: u64, attempt: Attempt) -> Result<Attempt, Fault> {
        let (parent, connection) = (&self.access.app, &self.access.connection);
        let (target, app) = (Target::PullRequest(number), preview_key(parent, &format!("pr-{number}"))?);
        let is_wanted = attempt.request > 0 || Preview::of(&self.state(), &app).is_some();
        if !is_wanted && !self.is_watched(target).await? {
            return Ok(Attempt { status: Status::Skipped, ..attempt });
        }
        self.record(target, &attempt).await?;

        // The slot also covers the fork of a database.
        let _slot = loop {
            let slot = self.preview_slots.join((&app.tenant).into());
            if let Some(reason) = slot.wait() {
                let message = format!("other pull requests are being deployed: {reason}");
                self.record(target, &Attempt { message, ..attempt.clone() }).await?;
                slot.admitted().await;
            }

            let Some(message) = lack_of_room(&self.state(), parent, &app) else { break slot };
            drop(slot);

            self.record(target, &Attempt { message, ..attempt.clone() }).await?;
            while lack_of_room(&self.state(), parent, &app).is_some() {
                tokio::time::sleep(ROOM_POLL_INTERVAL).await;
            }
        };

        let options = connection.previews.clone().unwrap_or_default();
        match self.forge.reserve_preview(parent, &app, Some(number), options, None, &self.name()).await {
            Err(Fault::Conflict(message) | Fault::NotFound(message) | Fault::Invalid(message)) => {
                return Ok(Attempt { status: Status::Failed, message: tail(message.as_bytes()), ..attempt });
            }
            reserved => reserved?,
        }

        let fetched = self.fetch(&app, &attempt.commit).await?;
        let branch = self.access.source(&self.state(), &format!("refs/heads/{}", connection.branch))?;
        let policy = LinkPolicy::of_app(&self.state(), parent).for_pull_request(branch);
        fetched.fetch_linked(&connection.directory, &policy).await?;

        // A preview's volumes start empty, and are deleted with it.
        let original_way = Some(way_of(&self.state(), parent).to_owned());
        let child = child::Options { force: true, yes: true, original_way, ..Default::default() };
        let options = DeployOptions { subdirectory: connection.directory.clone(), child, is_preview: true };
        self.roll_out(target, &app, fetched, options, attempt).await
    }

    fn is_project(&self) -> bool {
        let (state, key) = (self.state(), &self.access.app);
        matches!(git::Selection::of(&self.access.connection.directory), git::Selection::Project(_))
            || (state.app(key).is_none() && !apps_named(&state, key).is_empty())
    }

    /// Whether a pull request may change a watched path.
    async fn is_watched(&self, target: Target) -> Result<bool, Fault> {
        let connection = &self.access.connection;
        let watched = WatchedPaths::new(&connection.directory, &connection.watch)?;
        let (Some(watched), Target::PullRequest(number)) = (watched, target) else { return Ok(true) };

        let Ok(Some(client)) = self.client(&self.state()).await else { return Ok(true) };
        let paths = client.changed_paths(number).await.ok().flatten();
        Ok(paths.is_none_or(|paths| paths.iter().any(|path| watched.contains(path))))
    }

    async fn fetch(&self, app: &AppKey, commit: &str) -> Result<Fetched, Fault> {
        let receiver = self.forge.receiver.as_ref();
        let receiver =
            receiver.ok_or_else(|| Fault::Conflict("this server cannot fetch repositories".into()))?;

        let state = self.state();
        let repository = receiver.open(app, &git::directory_name(&state, app)).await?;
        Ok(repository.fetch(self.access.source(&state, commit)?).await?)
    }

    async fn roll_out(
        &self,
        target: Target,
        app: &AppKey,
        fetched: Fetched,
        options: DeployOptions,
        attempt: Attempt,
    ) -> Result<Attempt, Fault> {
        let running = Attempt { status: Status::Deploying, ..attempt };
        self.record(target, &running).await?;
        tracing::info!(app = app.qualified(), commit = running.commit, "deploying a commit of a repository");

        let last_deployment = self.state().next_deployment;
        let (sender, output) = mpsc::channel(16);
        let deploy = Box::pin(fetched.deploy(self.push(app), options, sender));
        // Only the final status is worth another try.
        let (result, output, _) = tokio::join!(deploy, read_tail(output), self.report(target, &running));

        let Err(error) = result else {
            let url = self.url_of(app);
            let warnings = [running.warnings.clone(), warnings_of(&self.state(), app)].concat();
            let deployments = deployments_after(&self.state(), app, last_deployment);
            return Ok(Attempt { status: Status::Deployed, url, warnings, deployments, ..running });
        };
        let state = self.state();
        let met_other_rollout = state.app(app).is_some_and(|app| app.deployment.is_some());
        if met_other_rollout || lost_its_build(&state, app, &running.commit) {
            return Err(Fault::Unavailable(format!("the deploy was interrupted\n{output}")));
        }
        let message = if matches!(error, git::Error::Refused(_) | git::Error::DeployFailed { .. })
            && !output.is_empty()
        {
            output
        } else {
            error.to_string()
        };
        Ok(Attempt { status: Status::Failed, message, ..running })
    }

    /// The rights of a deploy. Those of a preview end at its own app.
    fn push(&self, app: &AppKey) -> Push {
        let (parent, is_preview) = (self.access.app.clone(), *app != self.access.app);
        let is_limited = is_preview || self.access.connection.is_limited_to_app;
        let grant = Grant {
            tenant: app.tenant.clone(),
            role: Role::Deployer,
            app: is_limited.then(|| app.app.clone()),
        };

        let is_valid = move |store: &dyn Store| {
            let state = store.view().state;
            Connection::of(&state, &parent).is_some_and(|it| it.is_active(&state, &parent, store.now()))
        };
        let author = Author { name: self.name(), grant, is_preview, is_valid: Box::new(is_valid) };
        self.deployer.push_commit(app.clone(), author)
    }

    fn url_of(&self, app: &AppKey) -> String {
        let state = self.state();
        let mut urls =
            apps_named(&state, app).into_iter().map(|app| self.forge.platform.main_url(&state, &app.key));
        urls.find(|url| !url.is_empty()).unwrap_or_default()
    }

    async fn report(&self, target: Target, attempt: &Attempt) -> Result<(), client::Error> {
        Box::pin(self.set_status(&attempt.commit, &commit_status(&self.access.app, target, attempt))).await
    }

    async fn set_status(&self, commit: &str, status: &CommitStatus) -> Result<(), client::Error> {
        if self.access.credentials.token.is_empty() {
            return Ok(());
        }
        let Some(client) = self.client(&self.state()).await? else { return Ok(()) };
        client.set_status(commit, status).await
    }
}

/// The app of a connection or, if it is the main service of a Compose project or there is none, that project's apps.
pub(super) fn apps_named<'a>(state: &'a ClusterState, key: &AppKey) -> Vec<&'a nodectl_model::app::App> {
    let all = || state.apps_of(&key.tenant).map(Arc::as_ref);
    let is_main_service = Record::decode(way_of(state, key)).is_some_and(|record| record.names_main_service)
        && state.project_of(key).as_ref() == Some(&key.app);
    match all().find(|app| app.key == *key) {
        Some(app) if !is_main_service => vec![app],
        _ => all().filter(|app| state.membership_of(app).is_some_and(|it| it.name == key.app)).collect(),
    }
}

/// The text with which an app remembers its way to deploy.
fn way_of<'a>(state: &'a ClusterState, key: &AppKey) -> &'a str {
    let release = state.app(key).and_then(|app| state.base_release(app));
    release.and_then(|it| it.spec.metadata.source.as_ref()).map_or("", |source| source.choice.as_str())
}

/// The newest deployment of each app of a connection, if its id is above `last`.
fn deployments_after(state: &ClusterState, key: &AppKey, last: u64) -> BTreeMap<AppName, u64> {
    let newest = apps_named(state, key).into_iter().filter_map(|app| state.deployments_of(&app.key).last());
    newest.filter(|it| it.id.0 > last).map(|it| (it.app.app.clone(), it.id.0)).collect()
}

/// A preview is one confined app, and a project would need several with names and volumes in common.
fn without_preview(commit: String) -> Attempt {
    let message = "Compose projects have no previews".to_owned();
    Attempt { commit, status: Status::Skipped, message, ..Attempt::default() }
}

/// A repository may be public, so a status quotes no output.
fn commit_status(app: &AppKey, target: Target, attempt: &Attempt) -> CommitStatus {
    let (suffix, command) = if target == Target::Branch { ("", "git repo") } else { ("/preview", "preview") };
    let (state, description) = match (attempt.status, target) {
        (Status::NeedsApproval, Target::PullRequest(number)) => {
            let commit = attempt.commit.get(..12).unwrap_or_default();
            (
                CommitState::Waiting,
                format!("To approve: nodectl preview approve {number} --commit {commit} -a {app}"),
            )
        }
        (Status::Waiting | Status::NeedsApproval, _) => (CommitState::Waiting, "Waiting".to_owned()),
        (Status::WaitingForCi, _) => (CommitState::Waiting, "Waiting for CI".to_owned()),
        (Status::CiFailed, _) => (CommitState::Canceled, "Not deployed: CI failed".to_owned()),
        (Status::Deploying, _) => (CommitState::Running, "Building and deploying".to_owned()),
        (Status::Deployed, _) => (CommitState::Success, deployed(app, target, &attempt.warnings)),
        (Status::Skipped, _) if !attempt.message.is_empty() => {
            (CommitState::Success, attempt.message.clone())
        }
        (Status::Skipped, _) => (CommitState::Success, "No watched path changed".to_owned()),
        (Status::Failed, _) if !attempt.deployments.is_empty() => {
            (CommitState::Failure, format!("Reverted after its rollout: see nodectl {command} ls -a {app}"))
        }
        (Status::Failed, _) => (CommitState::Failure, format!("Failed: see nodectl {command} ls -a {app}")),
    };

    let context = format!("{}{}{suffix}", client::OWN_PREFIX, app.qualified());
    let pull_request = if let Target::PullRequest(number) = target { Some(number) } else { None };
    CommitStatus { state, context, description, url: attempt.url.clone(), pull_request }
}

/// Names the kinds of warning that concern the repository itself, and only counts the others.
fn deployed(app: &AppKey, target: Target, warnings: &[String]) -> String {
    let count = match warnings.len() {
        0 => return "Deployed".to_owned(),
        1 => "1 warning".to_owned(),
        count => format!("{count} warnings"),
    };
    let kinds = [("the submodule ", " (empty submodule)"), ("Git LFS", " (Git LFS pointers)")];
    let found = kinds.into_iter().filter(|(word, _)| warnings.iter().any(|warning| warning.contains(word)));
    let kinds: String = found.map(|(_, kind)| kind).collect();

    match target {
        Target::Branch if warnings.iter().any(|warning| warning.contains("--watch")) => {
            format!("Deployed with {count}{kinds}: see nodectl git repo ls -a {app}")
        }
        Target::Branch => format!("Deployed with {count}{kinds}: see nodectl releases {app}"),
        Target::PullRequest(number) => {
            format!("Deployed with {count}{kinds}: see nodectl releases {app}-pr-{number}")
        }
    }
}

/// The warnings of the app's current release, as far as they fit a record.
fn warnings_of(state: &ClusterState, app: &AppKey) -> Vec<String> {
    let release = state.app(app).and_then(|app| state.base_release(app));
    let mut warnings = release.map(|release| release.spec.metadata.all_warnings()).unwrap_or_default();
    warnings.truncate(WARNINGS_MAX);
    warnings
}

/// Whether the newest build of the commit ended without a result, as when its server stops.
fn lost_its_build(state: &ClusterState, app: &AppKey, commit: &str) -> bool {
    let builds = state.tasks().into_iter().filter(|task| {
        task.kind == Kind::Build && task.tenant == app.tenant.as_str() && task.owner == app.app.as_str()
    });
    let newest = builds.max_by_key(|task| task.created_at_ms).filter(|task| task.revision == commit);
    newest.is_some_and(|task| matches!(task.state, State::Running | State::Lost))
}

async fn read_tail(mut output: mpsc::Receiver<Bytes>) -> String {
    let mut kept = Vec::new();
    while let Some(chunk) = output.recv().await {
        kept.extend_from_slice(&chunk);
        kept.drain(..kept.len().saturating_sub(2 * MESSAGE_BYTES_MAX));
    }
    tail(&kept)
}

/// The last whole lines that fit a record.
fn tail(output: &[u8]) -> String {
    let start = output.len().saturating_sub(MESSAGE_BYTES_MAX);
    let text = String::from_utf8_lossy(&output[start..]);
    let text = text.trim();
    text.split_once('\n').filter(|_| start > 0).map_or(text, |(_, rest)| rest).to_owned()
}
