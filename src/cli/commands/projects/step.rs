//! One service of a project's deploy: its image, its plan, and its part of the request to the leader.

pub use nodectl_model::operation::project_rollout::State;

use super::check::Input;
use super::manage::app_of;
use super::secrets::Changes;
use crate::client::{Client, request, request_within};
use crate::commands::deployments::choice::Chosen;
use crate::commands::deployments::deploy::{DEPLOY_WITHIN, SourceArguments};
use crate::commands::deployments::deploy_plan;
use crate::commands::deployments::deploy_request::request_of_manifest;
use crate::commands::deployments::deploy_watch::Rollout;
use crate::commands::deployments::frontend::{self, Driver};
use crate::commands::images::build::SharedBuild;
use crate::failure::{Failure, from_status};
use crate::output::{Out, states};
use nodectl_driver::{Action, adopt_plan};
use nodectl_model::finding;
use nodectl_project::compose::App;
use nodectl_project::compose::template::Patch;
use nodectl_proto::v1::{self, DeployRequest, ManifestSource, PlanReply, TagPolicy, deploy_request};
use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Arc;
use tonic::Code;

pub struct Step {
    pub app: App,
    pub plan: PlanReply,
    pub action: Action,
    pub state: State,
    /// It had a ready instance before the deploy.
    pub was_up: bool,
    is_stopped: bool,
    /// The values of `project set` do not reach it.
    is_unaffected: bool,
    image_volumes: Vec<String>,
    request: DeployRequest,
    notes: Vec<String>,
}

/// Plans the steps as a whole. `new_secrets` do not exist yet, and are left out. The `removed` apps give up their routes and ports.
pub async fn plan_all(
    steps: &mut [Step],
    new_secrets: &BTreeSet<String>,
    removed: &[String],
    input: Input<'_>,
    apps: &[v1::AppStatus],
    client: &Client,
    out: &Out,
) -> anyhow::Result<()> {
    for step in &mut *steps {
        step.request.takes_routes_from = removed.to_vec();
    }
    let driver = frontend::driver(client, out, input.answers.clone());
    let mut plans = plan_batch(steps, new_secrets, input, &driver).await?;
    if keep_volumes_of_new_images(steps, &plans, client).await? {
        plans = plan_batch(steps, new_secrets, input, &driver).await?;
    }

    for step in steps {
        let plan = plans.iter().find(|plan| plan.app == step.app.name);
        step.plan = plan
            .cloned()
            .ok_or_else(|| Failure::new(format!("the server returned no plan for {}", step.app.name)))?;
        adopt_plan(&mut step.request, &step.plan);
        // The plans are confirmed as a whole. In another order, any service could be the last to leave a shared volume.
        for other in plans.iter().filter(|plan| plan.app != step.app.name) {
            step.request.accept_plan(other);
        }

        let status = apps.iter().find(|status| app_of(status) == step.app.name);
        step.was_up = status.is_some_and(|status| status.processes.iter().any(|process| process.ready > 0));
        step.is_stopped = status.and_then(|status| status.app.as_ref()).is_some_and(|app| app.stopped);
        step.action = match status.and_then(|status| status.app.as_ref()) {
            Some(app) if !app.stopped && step.is_unaffected => Action::Keep,
            // As `docker compose up` does, this starts it.
            Some(app) if !app.stopped => driver.choose_action(&step.plan, app, &step.request)?,
            _ => Action::Deploy,
        };
        if !step.app.data.is_empty() {
            step.action = Action::Deploy;
        }
        let mut seen =
            status.iter().flat_map(|status| &status.instances).filter_map(|it| it.observed.as_ref());
        if seen.any(|seen| states::has_exited(seen) && seen.failures > 0) {
            step.expect_change("it has failed, and is not restarted by itself");
        }
        let is_wanted = status
            .is_some_and(|status| status.processes.iter().any(|process| process.wanted > process.completed));
        if step.action == Action::Keep && is_wanted && !step.was_up {
            step.notes.push(format!(
                "warning: {0} is unchanged, but not ready; see `nodectl why {0}`",
                step.app.name
            ));
        }
        step.state = if step.action == Action::Keep { State::Unchanged } else { State::Pending };
    }

    Ok(())
}

/// An unchanged one-shot service runs again if a service on either side of it changes: a migration for a
/// new database, or for the new code that waits for it.
pub fn repeat_one_shots(steps: &mut [Step]) {
    for index in 0..steps.len() {
        let app = &steps[index].app;
        let is_related = |other: &Step| {
            app.waits_for.contains(&other.app.service) || other.app.waits_for.contains(&app.service)
        };
        let is_due = steps.iter().any(|other| other.action == Action::Deploy && is_related(other));
        if app.is_one_shot && is_due && steps[index].action == Action::Keep {
            steps[index].expect_change("a related service changes");
        }
    }
}

async fn plan_batch(
    steps: &[Step],
    new_secrets: &BTreeSet<String>,
    input: Input<'_>,
    driver: &Driver,
) -> anyhow::Result<Vec<PlanReply>> {
    let batch =
        steps.iter().map(|step| step.plan_request(new_secrets)).collect::<anyhow::Result<Vec<_>>>()?;
    driver.plan_all(batch, &input.base.assumed).await
}

/// A plan may have pulled a moved tag, whose image declares another `VOLUME`. Returns whether one does.
async fn keep_volumes_of_new_images(
    steps: &mut [Step],
    plans: &[PlanReply],
    client: &Client,
) -> anyhow::Result<bool> {
    let mut has_changed = false;
    for step in steps.iter_mut().filter(|step| step.request.tag_policy() != TagPolicy::Stored) {
        let plan = plans.iter().find(|plan| plan.app == step.app.name);
        let has_new_image = plan.is_some_and(|plan| plan.differences.iter().any(|it| it.key == "image"));
        let Some(image) = step.app.image().filter(|_| has_new_image && !step.is_patch()) else { continue };

        let paths = image_volumes(image.to_owned(), client).await?;
        if paths != step.image_volumes {
            step.app.keep_image_volumes(paths.iter().map(String::as_str));
            step.image_volumes = paths;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

pub fn has_served(app: &str, apps: &[v1::AppStatus]) -> bool {
    apps.iter()
        .any(|status| app_of(status) == app && status.app.as_ref().is_some_and(|it| it.serving.is_some()))
}

impl Step {
    /// Builds or pulls the image, and uploads the files, unless the `patch` keeps both.
    pub async fn prepare(
        app: App,
        patch: Option<&Patch>,
        shared: Option<Arc<SharedBuild>>,
        running: &[v1::AppStatus],
        input: Input<'_>,
        client: &Client,
        out: &Out,
    ) -> anyhow::Result<Self> {
        let mut step = Self {
            app,
            plan: PlanReply::default(),
            action: Action::Deploy,
            state: State::Pending,
            was_up: false,
            is_stopped: false,
            is_unaffected: patch.is_some_and(Patch::is_empty),
            image_volumes: Vec::new(),
            request: input.base.clone(),
            notes: Vec::new(),
        };
        if patch.is_none_or(|patch| patch.takes_image || patch.takes_files) {
            step.build(shared, input, client, out).await?;
        } else if step.app.image().is_none() {
            let status = running.iter().find(|status| app_of(status) == step.app.name);
            step.request.image_override =
                status.and_then(|it| it.release.as_ref()).map(|it| it.image_digest.clone());
        }
        if patch.is_none_or(|patch| patch.takes_image) {
            // An image that is not built is assumed to have the volumes of the running one.
            let status = running.iter().find(|status| app_of(status) == step.app.name);
            let release = status.and_then(|it| it.release.as_ref()).filter(|_| step.request.is_unbuilt());
            let image = release.map(|it| it.image_digest.as_str()).or(step.request.image_override.as_deref());
            let image = image.or(step.app.image()).unwrap_or_default().to_owned();
            step.image_volumes = image_volumes(image, client).await?;
            step.app.keep_image_volumes(step.image_volumes.iter().map(String::as_str));
        }

        let is_pulled = input.what.build.pull
            || step.app.always_pulls
            || input.stored.is_some_and(|stored| stored.moves_all_tags);
        step.request.set_tag_policy(match is_pulled || step.app.never_pulls {
            true => TagPolicy::Stored,
            false => TagPolicy::FollowWithoutVolumes,
        });
        step.request.patch = patch.map(|patch| v1::ManifestPatch {
            baselines: patch.baselines.clone(),
            secrets: patch.secrets.iter().cloned().collect(),
            takes_image: patch.takes_image,
            takes_files: patch.takes_files,
            keeps_stopped: input.stored.is_some_and(|stored| stored.keeps_stopped),
        });
        Ok(step)
    }

    async fn build(
        &mut self,
        shared: Option<Arc<SharedBuild>>,
        input: Input<'_>,
        client: &Client,
        out: &Out,
    ) -> anyhow::Result<()> {
        let Input { what, base, .. } = input;
        let app = &self.app;
        let mut args = SourceArguments {
            reset_scale: what.reset_scale,
            discard_edits: what.discard_edits,
            restore_point_timeout: what.restore_point_timeout,
            build: what.build.clone(),
            way: Box::new(Chosen { record: what.way.record.clone(), ..Chosen::default() }),
            ..Default::default()
        };
        args.build.shared = shared;
        args.build.pull |= app.always_pulls;
        args.build.no_cache |= app.skips_cache;
        args.build.reuse_unchanged = !args.build.no_cache;
        let secrets =
            app.build_secrets.iter().map(|secret| (secret.name.clone(), secret.value.clone().into()));
        args.build.secret_values = secrets.collect();

        let mut inline = None;
        if let Some(text) = &app.dockerfile {
            let file = inline.insert(tempfile::NamedTempFile::new()?);
            file.write_all(text.as_bytes())?;
            args.build.dockerfile = Some(file.path().to_owned());
        }

        let request =
            request_of_manifest(&args, source_of(app)?, app.dir.clone(), client, out, &mut self.notes)
                .await?;
        self.request = DeployRequest {
            force: base.force,
            values: base.values,
            keeps_digest: base.keeps_digest,
            starts_stopped: base.starts_stopped,
            may_ignore_image_volumes: app.image().is_none(),
            environment: selected_environment(app, what),
            ..request
        };
        Ok(())
    }

    /// Switches to `plain`, the app with unencrypted passwords, if that is what runs. Encryption alone must neither
    /// restart a database nor repeat an import.
    pub async fn keep_if_unchanged(
        &mut self,
        mut plain: App,
        secrets: &Changes,
        apps: &[v1::AppStatus],
        client: &Client,
    ) -> anyhow::Result<()> {
        let has_new_value =
            |app: &App| app.secrets.iter().any(|secret| secrets.changed.contains(&secret.name));
        if !has_new_value(&self.app) || has_new_value(&plain) || !has_served(&plain.name, apps) {
            return Ok(());
        }

        plain.data.clone_from(&self.app.data);
        plain.keep_image_volumes(self.image_volumes.iter().map(String::as_str));
        let message = DeployRequest { force: true, ..self.request_for(&plain)? };
        let plan = match client.apps().await?.plan(request_within(message, DEPLOY_WITHIN)).await {
            // It has changed, and may need the other services to change too.
            Err(status)
                if matches!(
                    status.code(),
                    Code::FailedPrecondition | Code::InvalidArgument | Code::NotFound
                ) =>
            {
                return Ok(());
            }
            reply => reply.map_err(from_status)?.into_inner(),
        };
        if plan.reused && plan.compared_with == Some(plan.release) {
            self.notes
                .push(format!("{} keeps its passwords as plain variables until its next change", plain.name));
            self.app = plain;
        }
        Ok(())
    }

    /// Adds the secrets that the deploy stores, which the server's plan does not know.
    pub fn expect_secrets(&mut self, secrets: &Changes) {
        let mut names: Vec<String> = self.app.secrets.iter().map(|secret| secret.name.clone()).collect();
        names.retain(|name| secrets.changed.contains(name));

        // The plan takes a variable that moves into a new secret for a removed one.
        let variables = self.app.variables();
        let is_set = |key: &str| key.strip_prefix("env.").is_some_and(|name| variables.contains_key(name));
        self.plan.differences.retain(|it| it.after.is_some() || !is_set(&it.key));

        for name in names {
            self.expect_change("it gets a new secret value");
            self.plan.differences.push(v1::PlanDifference {
                key: format!("secret.{name}"),
                before: (!secrets.new.contains(&name)).then(|| "…".to_owned()),
                after: Some("…".to_owned()),
                ..Default::default()
            });
        }
    }

    /// The error of a service that is left as it is although its registry did not answer.
    pub fn tag_refusal(&self) -> Option<&str> {
        Some(self.plan.tag_refusal.as_str()).filter(|it| self.state == State::Unchanged && !it.is_empty())
    }

    pub fn is_patch(&self) -> bool {
        self.request.patch.is_some()
    }

    /// The request for a plan, which cannot refer to the `new_secrets` yet.
    pub fn plan_request(&self, new_secrets: &BTreeSet<String>) -> anyhow::Result<DeployRequest> {
        self.request_for(&self.app.without_secrets(new_secrets))
    }

    /// The digest of its image, if that was built.
    pub fn built_image(&self) -> Option<String> {
        self.request.image_override.clone()
    }

    /// Whether it gives an existing app another image, which may migrate the data.
    pub fn changes_image(&self) -> bool {
        self.action == Action::Deploy
            && self.plan.differences.iter().any(|it| it.key == "image" && it.before.is_some())
    }

    /// Deploys the app even if its plan shows no change.
    pub fn expect_change(&mut self, reason: &str) {
        if self.action != Action::Deploy {
            self.notes.push(format!("{} is deployed again: {reason}", self.app.name));
        }
        (self.action, self.state) = (Action::Deploy, State::Pending);
    }

    /// Leaves a stopped app alone, since a deploy would start it. A patch does not.
    pub fn skip_if_stopped(&mut self, project: &str) {
        if !self.is_stopped {
            return;
        }
        if self.is_patch() && !self.is_unaffected {
            self.notes
                .push(format!("{} is stopped, and has the new values when you start it", self.app.name));
            return;
        }

        self.action = Action::Keep;
        self.state = State::Unchanged;
        self.notes.clear();
        if !self.is_patch() {
            self.notes = vec![format!(
                "warning: {} is stopped and keeps its values: run `nodectl project set {project}` after you start it",
                self.app.name
            )];
        }
    }

    /// Shows the plan. The notes on defaults are left out, since the user wrote no manifest.
    pub fn show(&self, out: &Out, with_new_keys: bool) -> anyhow::Result<()> {
        let findings = self.plan.all_findings();
        let mut notes = self.notes.clone();
        notes.extend(finding::notes(findings.iter().filter(|finding| finding.needs_attention())));
        if let Some(release) =
            self.plan.compared_with.filter(|_| self.is_unaffected && self.action == Action::Keep)
        {
            let kept = PlanReply { release, reused: true, differences: Vec::new(), ..self.plan.clone() };
            return deploy_plan::show(out, &kept, &notes);
        }
        if with_new_keys || self.plan.compared_with.is_some() || out.is_json() {
            return deploy_plan::show(out, &self.plan, &notes);
        }
        deploy_plan::show(out, &PlanReply { differences: Vec::new(), ..self.plan.clone() }, &notes)
    }

    /// Deploys a variant of the app with the same image and files.
    pub async fn send(&self, app: &App, driver: &Driver) -> anyhow::Result<v1::DeployReply> {
        driver.send_interim(&self.request_for(app)?).await
    }

    /// Its part of the request that has the leader deploy the project.
    pub fn to_wire(&self) -> anyhow::Result<v1::ProjectRolloutService> {
        Ok(v1::ProjectRolloutService {
            app: self.app.name.clone(),
            name: self.app.service.clone(),
            waits_for: self.app.waits_for.clone(),
            waits_for_start: self.app.waits_for_start.clone(),
            peers: self.app.peers.clone(),
            is_one_shot: self.app.is_one_shot,
            has_one_attempt: self.app.has_one_attempt,
            was_up: self.was_up,
            deploy: (self.state == State::Pending).then(|| self.request_for(&self.app)).transpose()?,
            deployment: match self.action {
                Action::Follow { deployment } => Some(deployment),
                _ => None,
            },
        })
    }

    fn request_for(&self, app: &App) -> anyhow::Result<DeployRequest> {
        Ok(DeployRequest {
            source: Some(deploy_request::Source::Manifest(source_of(app)?)),
            ..self.request.clone()
        })
    }
}

pub fn rollout_of(reply: v1::DeployReply) -> Rollout {
    let v1::DeployReply { app, release, deployment, urls, inside, .. } = reply;
    Rollout { app, release, deployment, urls, inside }
}

/// The environment that the project is applied in, if the service has a table for it.
pub fn selected_environment(app: &App, what: &SourceArguments) -> String {
    let context = what.build.deploy_environment.context.as_ref();
    context.map(|it| it.name.clone()).filter(|name| app.has_environment(name)).unwrap_or_default()
}

pub fn source_of(app: &App) -> anyhow::Result<ManifestSource> {
    Ok(ManifestSource { file_name: format!("the manifest of {}", app.service), text: app.text()? })
}

/// The paths of the image's `VOLUME`. The plan reports an image that is missing.
async fn image_volumes(image: String, client: &Client) -> anyhow::Result<Vec<String>> {
    let message = request(v1::ImageRequest { image, ..Default::default() });
    let reply = match client.images().await?.inspect(message).await {
        Err(status) if status.code() == Code::NotFound => return Ok(Vec::new()),
        reply => reply.map_err(from_status)?.into_inner(),
    };

    let config: serde_json::Value = serde_json::from_slice(&reply.config_json).unwrap_or_default();
    Ok(config["config"]["Volumes"]
        .as_object()
        .map(|paths| paths.keys().cloned().collect())
        .unwrap_or_default())
}
