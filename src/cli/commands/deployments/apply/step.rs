//! Plans the manifests of `nodectl apply`, and deploys each of them.

use super::ApplyArguments;
use super::cluster::leftovers::short_name;
use super::order::ManifestFile;
use crate::client::{Client, request};
use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::deployments::deploy_plan;
use crate::commands::deployments::deploy_request::request_of;
use crate::commands::deployments::deploy_watch::{self, Rollout};
use crate::commands::deployments::frontend::{self, Driver, Preflight};
use crate::commands::images::build::working_revision;
use crate::commands::projects::manage::{app_of, list_apps};
use crate::commands::projects::step::rollout_of;
use crate::failure::{Failure, from_status};
use crate::output::{Out, plain};
use anyhow::Context;
use nodectl_driver::{Action, Shown, adopt_plan};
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
    let driver = frontend::driver(client, out, args.answers());
    let preflight = preflight(files, earlier, args, driver.clone());
    let mut waiting = Vec::new();
    for file in files {
        let status = earlier.start.apps.iter().find(|status| app_of(status) == file.app());
        let prepared = Step::prepare(file, status, earlier, &preflight, args, client, out).await;
        let subject =
            if prepared.as_ref().is_err_and(frontend::is_refusal) { "the apps" } else { file.app() };
        waiting.push(prepared.with_context(|| failed(subject))?);
    }

    let requests = earlier.deploys.iter().chain(waiting.iter().map(|step| &step.request)).cloned().collect();
    let plans = driver.plan_all(requests, &earlier.changes).await.with_context(|| failed("the apps"))?;
    let mut plans = plans.into_iter().filter(|plan| files.iter().any(|file| file.app() == plan.app));
    // The builds may have taken minutes.
    let mut apps = statuses(client).await?;

    let mut steps = Vec::<Step>::new();
    while !waiting.is_empty() {
        let plan = plans.next().context("the server returned too few plans")?;
        let index = waiting.iter().position(|step| step.file.app() == plan.app);
        let mut step = waiting.remove(index.unwrap_or(0));

        let app = apps.remove(&plan.app).and_then(|status| status.app);
        step.adopt(plan, &app.unwrap_or_default(), &driver).with_context(|| failed(step.file.app()))?;
        steps.push(step);
    }

    Ok(steps)
}

/// The plan of all apps that precedes the first build.
fn preflight(
    files: &[ManifestFile],
    earlier: &Earlier,
    args: &ApplyArguments,
    driver: Driver,
) -> Arc<Preflight> {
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
    let batch = earlier.deploys.iter().cloned().chain(files.iter().map(request_of)).collect();
    driver.preflight_all(batch, &earlier.changes)
}

fn environment_context(file: &ManifestFile, args: &ApplyArguments) -> Option<EnvironmentContext> {
    let name = args.environment.clone()?;
    Some(EnvironmentContext { name, renamed_apps: file.renamed_apps.clone() })
}

async fn statuses(client: &Client) -> anyhow::Result<BTreeMap<String, AppStatus>> {
    Ok(list_apps(client).await?.apps.into_iter().map(|status| (app_of(&status).to_owned(), status)).collect())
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

    /// Takes the app's plan from the batch.
    fn adopt(&mut self, plan: PlanReply, app: &App, driver: &Driver) -> anyhow::Result<()> {
        for giver in &plan.takes_routes_from {
            self.notes.push(format!("{} takes over routes from {giver}", plan.app));
        }
        adopt_plan(&mut self.request, &plan);
        self.tag_refusal.clone_from(&plan.tag_refusal);
        self.plan = plan;
        self.decide(app, driver)
    }

    /// Plans in the present state.
    async fn plan_alone(&mut self, driver: &Driver, client: &Client) -> anyhow::Result<()> {
        // Without `force`, the server refuses to plan beside a running rollout, even one of the same release.
        self.plan = driver.plan(DeployRequest { force: true, ..self.request.clone() }).await?;
        if self.is_new() {
            return self.decide(&App::default(), driver);
        }

        let query = StatusRequest { target: self.plan.app.clone(), ..StatusRequest::default() };
        let mut replies =
            client.apps().await?.status(request(query)).await.map_err(from_status)?.into_inner();
        let reply = replies.message().await.map_err(from_status)?.unwrap_or_default();
        let app = reply.apps.into_iter().find_map(|status| status.app).unwrap_or_default();
        self.decide(&app, driver)
    }

    /// An app that was stopped during its first rollout has nothing to compare with either.
    fn is_new(&self) -> bool {
        self.plan.release == 1 && !self.plan.reused
    }

    /// Chooses the action from the plan and the app's present state.
    fn decide(&mut self, app: &App, driver: &Driver) -> anyhow::Result<()> {
        if self.is_new() {
            self.action = Action::Deploy;
            return Ok(());
        }

        self.is_stopped = app.stopped;
        self.action = driver.choose_action(&self.plan, app, &self.request)?;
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
    pub async fn refresh(
        &mut self,
        accepts_unplaced: bool,
        driver: &Driver,
        client: &Client,
    ) -> anyhow::Result<()> {
        // A plan would count a stopped app against the quota.
        if self.is_stopped {
            return Ok(());
        }

        let was_unplaced = !self.plan.unplaced.is_empty();
        self.plan_alone(driver, client).await?;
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
    pub async fn execute(&self, driver: &Driver, client: &Client, out: &Out) -> anyhow::Result<ExitCode> {
        match self.action {
            Action::Keep | Action::Stopped => Ok(ExitCode::SUCCESS),
            Action::Deploy => {
                let shown = Shown { notes: self.plan.notes.clone(), ..Shown::default() };
                let reply = driver.send(&self.request, &shown).await?;
                deploy_watch::follow(out, client, &rollout_of(reply), true).await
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
