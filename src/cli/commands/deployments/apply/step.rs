//! Plans the manifests of `nodectl apply`, and deploys each of them.

use super::ApplyArguments;
use super::cluster::leftovers::short_name;
use super::order::ManifestFile;
use crate::client::{Client, request, request_within};
use crate::commands::deployments::deploy::{self, DEPLOY_WITHIN, SourceArguments};
use crate::commands::deployments::deploy_plan;
use crate::commands::deployments::deploy_request::request_of;
use crate::commands::deployments::deploy_watch::{self, Rollout};
use crate::commands::deployments::preflight::{self, Preflight};
use crate::commands::images::build::working_revision;
use crate::commands::projects::manage::{app_of, list_apps};
use crate::failure::{Failure, from_status};
use crate::output::{Out, plain};
use anyhow::Context;
use nodectl_model::finding::{self, Finding, Level};
use nodectl_proto::v1::assumed_change::Kind;
use nodectl_proto::v1::deploy_request::Source;
use nodectl_proto::v1::{
    App, AppStatus, AssumedChange, DeployCondition, DeployRequest, EnvironmentContext, ListAppsReply,
    ManifestSource, PlanDifference, PlanReply, StatusRequest, TagPolicy,
};
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::Arc;

/// The action that brings an app to its manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Keep,
    Deploy,
    /// The app has changes, but deploying them would start it.
    Stopped,
    /// The planned release is already being rolled out, for example by an interrupted `apply`.
    Follow {
        deployment: u64,
    },
}

pub(super) struct Step {
    pub file: ManifestFile,
    request: DeployRequest,
    pub plan: PlanReply,
    pub action: Action,
    pub is_stopped: bool,
    /// From the first plan, since no later one asks the registry.
    pub tag_refusal: String,
    notes: Vec<String>,
}

/// The cluster at the start, and the work of the cluster file, which precedes the apps.
#[derive(Default)]
pub(super) struct Earlier {
    /// Read before the first build. An app is deployed only if no later command has given it other code.
    pub start: ListAppsReply,
    pub changes: Vec<AssumedChange>,
    /// Of the projects' services.
    pub deploys: Vec<DeployRequest>,
    /// The apps that `--reset-scale` skips, because they have exactly the counts of the file.
    pub keeps_scale: BTreeSet<String>,
    /// The values of `--image`, by app.
    pub images: BTreeMap<String, String>,
}

/// Builds or pulls every image, and returns the steps in the order in which to perform them. `files` have
/// their dependencies first.
pub(super) async fn plan_all(
    files: &[ManifestFile],
    earlier: &Earlier,
    args: &ApplyArguments,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Vec<Step>> {
    let failed = |subject: &str| format!("could not plan {subject}, so nothing was deployed");
    let preflight = preflight(files, earlier, args, out);
    let mut waiting = Vec::new();
    for file in files {
        let status = earlier.start.apps.iter().find(|status| app_of(status) == file.app());
        let prepared = Step::prepare(file, status, earlier, &preflight, args, client, out).await;
        let subject =
            if prepared.as_ref().is_err_and(preflight::is_refusal) { "the apps" } else { file.app() };
        waiting.push(prepared.with_context(|| failed(subject))?);
    }

    let plans = plan_batch(&waiting, earlier, args, client, out).await.with_context(|| failed("the apps"))?;
    let mut plans = plans.into_iter().filter(|plan| files.iter().any(|file| file.app() == plan.app));
    // The builds may have taken minutes.
    let mut apps = statuses(client).await?;

    let mut steps = Vec::<Step>::new();
    while !waiting.is_empty() {
        let plan = plans.next().context("the server returned too few plans")?;
        let index = waiting.iter().position(|step| step.file.app() == plan.app);
        let mut step = waiting.remove(index.unwrap_or(0));

        let app = apps.remove(&plan.app).and_then(|status| status.app);
        step.adopt(plan, &app.unwrap_or_default()).with_context(|| failed(step.file.app()))?;
        steps.push(step);
    }

    Ok(steps)
}

/// The plan of all apps that precedes the first build.
fn preflight(files: &[ManifestFile], earlier: &Earlier, args: &ApplyArguments, out: &Out) -> Arc<Preflight> {
    let request_of = |file: &ManifestFile| DeployRequest {
        source: Some(Source::Manifest(ManifestSource {
            file_name: file.path.display().to_string(),
            text: file.text.to_string(),
        })),
        environment: file.environment.clone().unwrap_or_default(),
        environment_context: environment_context(file, args),
        reset_scale: args.reset_scale && !earlier.keeps_scale.contains(file.app()),
        discard_edits: args.discard_edits,
        ..DeployRequest::default()
    };
    let batch: Vec<DeployRequest> =
        earlier.deploys.iter().cloned().chain(files.iter().map(request_of)).collect();
    let first = batch.first().cloned().unwrap_or_default();
    Preflight::new(DeployRequest { batch, assumed: earlier.changes.clone(), ..first }, args.answers(), out)
}

fn environment_context(file: &ManifestFile, args: &ApplyArguments) -> Option<EnvironmentContext> {
    let name = args.environment.clone()?;
    Some(EnvironmentContext { name, renamed_apps: file.renamed_apps.clone() })
}

async fn statuses(client: &Client) -> anyhow::Result<BTreeMap<String, AppStatus>> {
    Ok(list_apps(client).await?.apps.into_iter().map(|status| (app_of(&status).to_owned(), status)).collect())
}

/// Returns a plan for each deploy, in the order in which to perform them.
async fn plan_batch(
    steps: &[Step],
    earlier: &Earlier,
    args: &ApplyArguments,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Vec<PlanReply>> {
    let batch: Vec<DeployRequest> =
        earlier.deploys.iter().cloned().chain(steps.iter().map(Step::plan_request)).collect();
    let Some(first) = batch.first().cloned() else { return Ok(Vec::new()) };
    let message = DeployRequest { batch, assumed: earlier.changes.clone(), ..first };
    Ok(deploy_plan::fetch(client, out, message, &args.answers()).await?.batch)
}

impl Step {
    async fn prepare(
        file: &ManifestFile,
        status: Option<&AppStatus>,
        earlier: &Earlier,
        preflight: &Arc<Preflight>,
        args: &ApplyArguments,
        client: &Client,
        out: &Out,
    ) -> anyhow::Result<Self> {
        let release = status.and_then(|status| status.release.as_ref());
        let is_running = |image: &str| {
            release.is_some_and(|release| {
                short_name(&release.image_name) == short_name(image) || image.ends_with(&release.image_digest)
            })
        };
        let image_override = earlier.images.get(file.app()).cloned();
        let image = image_override.as_ref().or(file.manifest().image.as_ref());
        let mut source = SourceArguments {
            file: vec![file.path.clone()],
            environment: file.environment.clone(),
            reset_scale: args.reset_scale && !earlier.keeps_scale.contains(file.app()),
            skips_pull: !args.pull && image.is_none_or(|image| is_running(image)),
            image_override,
            ..args.source()
        };
        for change in &earlier.changes {
            if let Some(Kind::ChangeConfig(config)) = &change.kind {
                source.build.assumed_configs.push(config.clone());
            }
        }

        source.build.deploy_environment.context = environment_context(file, args);
        source.build.preflight = Some(preflight.clone());

        let mut notes = Vec::new();
        let mut request = request_of(&source, client, out, &mut notes).await?;
        if !args.pull {
            request.set_tag_policy(TagPolicy::FollowWithoutVolumes);
        }
        let directory = file.path.with_file_name(".");
        if args.check
            && request.is_built
            && working_revision(&directory).is_some_and(|it| it.ends_with("-dirty"))
        {
            notes.push("the source includes files that are not committed: see `git status`".to_owned());
        }

        let condition = (!args.is_preview()).then(|| DeployCondition {
            began_at_index: earlier.start.index,
            deployment: status.and_then(|status| status.deployment.as_ref()).map_or(0, |it| it.id),
        });
        let request = DeployRequest { force: args.force, condition, ..request };
        let file = file.clone();
        Ok(Self {
            file,
            request,
            plan: PlanReply::default(),
            action: Action::Keep,
            is_stopped: false,
            tag_refusal: String::new(),
            notes,
        })
    }

    /// Without `force`, the server refuses to plan beside a running rollout, even one of the same release.
    fn plan_request(&self) -> DeployRequest {
        DeployRequest { force: true, ..self.request.clone() }
    }

    /// Takes the app's plan from the batch.
    fn adopt(&mut self, plan: PlanReply, app: &App) -> anyhow::Result<()> {
        for giver in &plan.takes_routes_from {
            self.notes.push(format!("{} takes over routes from {giver}", plan.app));
        }
        self.request.takes_routes_from.clone_from(&plan.takes_routes_from);
        // This plan is confirmed before the deploy. The server refuses a finding that only a later one has.
        self.request.accept_plan(&plan);
        self.request.use_planned_image(&plan);
        self.tag_refusal.clone_from(&plan.tag_refusal);
        self.plan = plan;
        self.decide(app)
    }

    /// Plans in the present state.
    async fn plan_alone(&mut self, client: &Client) -> anyhow::Result<()> {
        let message = request(self.plan_request());
        self.plan = client.apps().await?.plan(message).await.map_err(from_status)?.into_inner();
        if self.is_new() {
            return self.decide(&App::default());
        }

        let query = StatusRequest { target: self.plan.app.clone(), ..StatusRequest::default() };
        let mut replies =
            client.apps().await?.status(request(query)).await.map_err(from_status)?.into_inner();
        let reply = replies.message().await.map_err(from_status)?.unwrap_or_default();
        let app = reply.apps.into_iter().find_map(|status| status.app).unwrap_or_default();
        self.decide(&app)
    }

    /// An app that was stopped during its first rollout has nothing to compare with either.
    fn is_new(&self) -> bool {
        self.plan.release == 1 && !self.plan.reused
    }

    /// Chooses the action from the plan and the app's present state.
    fn decide(&mut self, app: &App) -> anyhow::Result<()> {
        if self.is_new() {
            self.action = Action::Deploy;
            return Ok(());
        }

        self.is_stopped = app.stopped;
        self.action = choose_action(&self.plan, app, &self.request)?;
        if self.request.reset_scale && !app.scale.is_empty() {
            let counts: Vec<String> =
                app.scale.iter().map(|(process, count)| format!("{process}={count}")).collect();
            self.notes.push(format!("--reset-scale removes {} (from `nodectl scale`)", counts.join(" ")));
        }
        Ok(())
    }

    /// Whether only the variables of its dependencies differ, which is certain only once those are deployed.
    pub fn changes_only_dependency_variables(&self) -> bool {
        let is_injected = |change: &PlanDifference| {
            let origin = if change.after.is_some() { &change.after_origin } else { &change.before_origin };
            origin.as_ref().is_some_and(|origin| origin.starts_with("dependency "))
        };
        !self.plan.differences.is_empty() && self.plan.differences.iter().all(is_injected)
    }

    /// The key of the manifest that changes the number of a process's instances to something other than `count`.
    pub fn changed_count_key(&self, process: &str, count: u32) -> Option<&str> {
        self.plan.compared_with?;
        let prefix = format!("process.{process}.");
        let changes_count = |change: &&PlanDifference| match (change.key.strip_prefix(&prefix), &change.after)
        {
            (Some("count"), Some(after)) => *after != count.to_string() && self.states_count(process),
            (Some("autoscale.min" | "autoscale.max" | "schedule"), Some(_)) => true,
            _ => false,
        };
        self.plan.differences.iter().find(changes_count).map(|change| change.key.as_str())
    }

    /// Whether the manifest has a `count` for the process, as opposed to leaving it to its default.
    fn states_count(&self, process: &str) -> bool {
        let Some(Source::Manifest(source)) = &self.request.source else { return false };
        let text = nodectl_model::manifest::flatten(&source.text, self.file.environment.as_deref());
        toml::from_str::<toml::Table>(&text)
            .is_ok_and(|table| table.get("process").and_then(|it| it.get(process)?.get("count")).is_some())
    }

    /// Plans again, now that the apps before this one are deployed.
    pub async fn refresh(&mut self, accepts_unplaced: bool, client: &Client) -> anyhow::Result<()> {
        // A plan would count a stopped app against the quota.
        if self.is_stopped {
            return Ok(());
        }

        let was_unplaced = !self.plan.unplaced.is_empty();
        self.plan_alone(client).await?;
        if self.action != Action::Deploy || self.plan.unplaced.is_empty() || was_unplaced || accepts_unplaced
        {
            return Ok(());
        }

        Err(Failure::new(format!("not deployed: {}", plain(&self.plan.unplaced.join("; "))))
            .hint("add capacity, or use --yes to deploy anyway and wait for it")
            .into())
    }

    /// Shows the plan. An unchanged app takes one line.
    pub fn show(&self, out: &Out) -> anyhow::Result<()> {
        let mut findings: Vec<Finding> =
            self.notes.iter().map(|it| Finding::of_note(&self.plan.app, it)).collect();
        findings.extend(self.plan.all_findings());
        findings.retain(|finding| self.action != Action::Keep || finding.level > Level::Note);
        deploy_plan::show(out, &self.plan, &finding::notes(&findings))?;

        if self.action == Action::Stopped {
            let app = &self.plan.app;
            out.note(format!(
                "warning: {app} is stopped, so it is not deployed; run `nodectl app start {app}` and apply again, or `nodectl deploy` it"
            ));
        }
        Ok(())
    }

    /// Returns when the rollout has ended.
    pub async fn execute(&self, client: &Client, out: &Out) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Keep | Action::Stopped => Ok(ExitCode::SUCCESS),
            Action::Deploy => {
                let message = request_within(self.request.clone(), DEPLOY_WITHIN);
                let reply = client.apps().await?.deploy(message).await.map_err(from_status)?.into_inner();
                let is_new = |note: &&String| !self.plan.notes.contains(note);
                let notes: Vec<String> = reply.notes.iter().filter(is_new).cloned().collect();
                deploy::follow_started(out, client, reply, &notes, "deploying", false, true).await
            }
            Action::Follow { deployment } => {
                let (app, release) = (self.plan.app.clone(), self.plan.release);
                out.note(format!("waiting for the rollout of {app} v{release}, which has already started"));
                let rollout = Rollout { app, release, deployment, urls: Vec::new(), inside: Vec::new() };
                deploy_watch::follow(out, client, &rollout, true).await
            }
        }
    }
}

pub(crate) fn choose_action(plan: &PlanReply, app: &App, message: &DeployRequest) -> Result<Action, Failure> {
    let resets_scale = message.reset_scale && !app.scale.is_empty();
    let is_target = plan.reused && app.target == Some(plan.release) && !resets_scale;
    match app.deployment {
        Some(deployment) if is_target => Ok(Action::Follow { deployment }),
        Some(_) if !message.force => {
            Err(Failure::new(format!("another release of {} is being deployed", plan.app)).hint(format!(
                "wait for it with `nodectl status {} --watch`; `deploy` and `apply` can supersede it \
                 with --force",
                plan.app
            )))
        }
        None if is_target && app.serving == app.target => Ok(Action::Keep),
        None if app.stopped => Ok(Action::Stopped),
        _ => Ok(Action::Deploy),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deploy_is_skipped_only_if_the_planned_release_is_serving() {
        let plan = PlanReply { release: 2, reused: true, ..PlanReply::default() };
        for (serving, target, deployment, force, expected) in [
            (2, 2, None, false, Some(Action::Keep)),
            (1, 1, None, false, Some(Action::Deploy)),
            // Failed rollouts without `auto_revert`.
            (1, 2, None, false, Some(Action::Deploy)),
            (2, 3, None, false, Some(Action::Deploy)),
            (1, 2, Some(7), false, Some(Action::Follow { deployment: 7 })),
            (2, 3, Some(7), false, None),
            (2, 3, Some(7), true, Some(Action::Deploy)),
        ] {
            let app = App { serving: Some(serving), target: Some(target), deployment, ..App::default() };
            let message = DeployRequest { force, ..DeployRequest::default() };
            assert_eq!(choose_action(&plan, &app, &message).ok(), expected, "{app:?}");
        }
    }

    #[test]
    fn stopped_app_is_never_deployed_and_a_scale_is_reset_only_on_request() {
        for (reused, stopped, is_scaled, reset_scale, expected) in [
            (true, true, false, false, Action::Keep),
            (false, true, false, false, Action::Stopped),
            (true, true, true, true, Action::Stopped),
            (true, false, true, false, Action::Keep),
            (true, false, false, true, Action::Keep),
            (true, false, true, true, Action::Deploy),
        ] {
            let plan = PlanReply { release: 2, reused, ..PlanReply::default() };
            let scale = is_scaled.then(|| ("web".to_owned(), 2)).into_iter().collect();
            let app = App { serving: Some(2), target: Some(2), stopped, scale, ..App::default() };
            let message = DeployRequest { reset_scale, ..DeployRequest::default() };
            assert_eq!(choose_action(&plan, &app, &message).ok(), Some(expected), "{app:?}");
        }
    }
}
