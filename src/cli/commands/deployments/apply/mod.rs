//! `nodectl apply`: makes the cluster match a directory of manifests and its cluster file.
//!
//! `directory.rs` finds the files, and `order.rs` validates and orders the manifests. `environment.rs` leaves out
//! those of another environment, and `selection.rs` those that are not selected. `plan.rs` has the server plan
//! everything together before the first change. Then come the changes of `cluster/`, the projects, and the apps of
//! `step.rs`. Each is performed only if no later command has changed its subject.
//! Nothing records the progress: the next run compares again, and so finds the rest.

pub(crate) mod cluster;
pub(crate) mod directory;
mod environment;
pub(super) mod order;
mod plan;
mod selection;
pub(crate) mod step;
mod summary;

use super::consent;
use super::deploy::SourceArguments;
use super::deploy_plan;
use super::deploy_watch::{self, INTERRUPTED};
use super::frontend;
use crate::client::Client;
use crate::failure::{self, Failure};
use crate::output::{Out, OutputArguments, plain};
use clap::ValueHint;
use cluster::guard::Guard;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use nodectl_driver::{Action, Answers};
use nodectl_model::finding::code;
use plan::{Plan, Project};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use step::Step;
use summary::{AppResult, Summary, TableResult};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  nodectl apply deploy --dry-run\n  nodectl apply deploy --environment staging\n  \
    nodectl apply deploy --check\n  nodectl apply deploy --app shop --image shop:4f2a9c1\n\n\
    The directory's nodectl-cluster.toml describes databases, config sets, ingress, backups and more.\n\
    Apps, databases and volumes are never deleted."
)]
pub struct ApplyArguments {
    /// A directory with NAME.toml manifests, or with subdirectories that have a nodectl.toml
    #[arg(value_hint = ValueHint::DirPath, default_value = ".")]
    dir: PathBuf,
    /// Use this environment's overrides, and leave production alone where it shares the cluster
    #[arg(long, value_name = "NAME")]
    environment: Option<String>,
    /// Apply only this app or project, and no other table of the cluster file (repeatable)
    #[arg(short, long, value_name = "NAME", value_parser = crate::target::parse_app)]
    app: Vec<String>,
    /// Deploy this image in place of the manifest's image or build; APP= is optional for a single app (repeatable)
    #[arg(long, value_name = "APP=REF")]
    image: Vec<String>,
    /// Show the plans without deploying
    #[arg(long)]
    dry_run: bool,
    /// Change nothing; exit with 3 if there are changes to apply, and with 4 for other differences
    #[arg(long)]
    check: bool,
    /// Pull images again, also for apps with volumes, and build apps whose source is unchanged
    #[arg(long)]
    pull: bool,
    /// Reset counts set by `scale` to those in the manifests
    #[arg(long)]
    reset_scale: bool,
    /// Drop the changes made with `app set` and `domain`, which otherwise outlast a deploy
    #[arg(long)]
    discard_edits: bool,
    /// Supersede rollouts in progress
    #[arg(long)]
    force: bool,
    /// Also wait for the watch after the rollouts, and fail if it reverts a release
    #[arg(long)]
    wait_for_watch: bool,
    /// Deploy even if it removes a process, route or volume, replaces an environment, or instances cannot be placed yet
    #[arg(short, long)]
    yes: bool,
    /// Consent to only this finding of the plans: CODE:SUBJECT, or CODE for all subjects (repeatable)
    #[arg(long, value_name = "FINDING")]
    accept: Vec<String>,
    #[command(flatten)]
    output: OutputArguments,
}

impl ApplyArguments {
    /// Whether it only shows the plan.
    fn is_preview(&self) -> bool {
        self.check || self.dry_run
    }

    /// A preview needs no consent.
    fn answers(&self) -> Answers {
        Answers {
            yes: self.yes || self.is_preview(),
            accepted: self.accept.clone(),
            way: None,
            has_accept_flag: true,
        }
    }

    /// The flags that every deploy gets.
    fn source(&self) -> SourceArguments {
        let mut source = SourceArguments {
            reset_scale: self.reset_scale,
            discard_edits: self.discard_edits,
            ..SourceArguments::default()
        };
        source.build.pull = self.pull;
        source.build.is_plan = self.is_preview();
        source.build.deploy_environment.replace = self.answers().may_accept(code::REPLACED_ENVIRONMENT);
        source.build.reuse_unchanged = true;
        source
    }
}

pub async fn run(mut args: ApplyArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    // For a check, the rollout of another release is a difference, not an error.
    args.force |= args.check;
    let mut plan = Box::pin(Plan::make(&args, &client, &out)).await?;

    plan.show_cluster(&out)?;
    let mut summary = Summary {
        apps: show_apps(&plan.steps, &plan.tenant, &out)?,
        changes: plan
            .changes
            .iter()
            .map(|change| TableResult { name: change.subject(), result: "pending" })
            .collect(),
        projects: plan.projects.iter().map(expected_result).collect(),
        removals: plan.removals(),
        left_alone: std::mem::take(&mut plan.leftovers),
        skipped: std::mem::take(&mut plan.skipped),
    };
    if args.check {
        summary.show(&out)?;
        return Ok(summary.check(&out));
    }
    if args.dry_run {
        summary.show(&out)?;
        let given = Answers { yes: args.yes, ..args.answers() };
        plan.deploys().for_each(|plan| consent::show_needed(&out, plan, &given));
        plan.show_needed_resets(&out, &given);
        let unplaced: Vec<&str> =
            plan.deploys().flat_map(|plan| &plan.unplaced).map(String::as_str).collect();
        if unplaced.is_empty() || args.yes {
            return Ok(ExitCode::SUCCESS);
        }

        return Err(Failure::new(format!("would not be deployed: {}", plain(&unplaced.join("; "))))
            .hint("add capacity, or use --yes to deploy anyway and wait for it")
            .into());
    }

    if !args.yes {
        plan.confirm(&out, &frontend::driver(&client, &out, args.answers()))?;
    }
    let code = Box::pin(perform(plan, &mut summary, &args, &client, &out)).await;

    summary.show(&out)?;
    if code != ExitCode::SUCCESS {
        out.note("the finished changes stay; the same command continues with the rest");
    }
    Ok(code)
}

/// Shows the plans, and returns the results of a dry run.
fn show_apps(steps: &[Step], tenant: &str, out: &Out) -> anyhow::Result<Vec<AppResult>> {
    let mut results = Vec::<AppResult>::new();
    for step in steps {
        let is_pending =
            |app: &&str| results.iter().any(|other| other.app == *app && other.result == "pending");
        let deployed_first: Vec<&str> =
            step.file.local_dependencies(Some(tenant)).into_iter().filter(is_pending).collect();
        step.show(out)?;
        if !deployed_first.is_empty() && !step.is_stopped {
            out.note(format!("{} is planned again after {}", step.file.app(), deployed_first.join(", ")));
        }

        let result = match step.action {
            Action::Stopped => "stopped",
            Action::Keep if deployed_first.is_empty() || step.is_stopped => "unchanged",
            Action::Keep => "may-change",
            Action::Deploy if !deployed_first.is_empty() && step.changes_only_dependency_variables() => {
                "may-change"
            }
            Action::Deploy | Action::Follow { .. } => "pending",
        };
        results.push(AppResult {
            app: step.file.app().to_owned(),
            file: step.file.path.display().to_string(),
            result,
        });
    }

    Ok(results)
}

fn expected_result(project: &Project) -> TableResult {
    let result = match project.planned.changed.is_empty() {
        true => "unchanged",
        false if project.is_stopped => "stopped",
        false => "pending",
    };
    TableResult { name: format!("project.{}", project.name), result }
}

/// Stops at the first part that fails, and returns its exit status.
async fn perform(
    mut plan: Plan,
    summary: &mut Summary,
    args: &ApplyArguments,
    client: &Client,
    out: &Out,
) -> ExitCode {
    let mut run = Run { code: ExitCode::SUCCESS, interrupt: tokio::signal::ctrl_c().boxed_local() };
    let (last, first): (Vec<_>, Vec<_>) =
        plan.changes.iter().zip(&mut summary.changes).partition(|(change, _)| change.follows_apps());
    let mut guard = Guard::new(&plan.file, args.reset_scale);
    let mut deployed = BTreeSet::new();

    for (change, entry) in first {
        entry.result = run.part(&entry.name, guard.perform(change, client, out).boxed_local()).await;
    }
    let tag_refusals: Vec<_> = plan.projects.iter().map(|project| project.planned.tag_refusals()).collect();
    for (project, entry) in plan.projects.into_iter().zip(&mut summary.projects) {
        if entry.result == "pending" {
            deployed.extend(project.planned.changed.iter().map(|plan| plan.app.clone()));
            let deploy = project.planned.deploy(client, out);
            entry.result = run.part(&entry.name, deploy.boxed_local()).await;
        }
    }

    for (step, entry) in plan.steps.iter_mut().zip(&mut summary.apps) {
        let dependencies = step.file.local_dependencies(Some(&plan.tenant));
        let follows_dependency = dependencies.into_iter().any(|app| deployed.contains(app));
        let deploy = deploy_app(step, follows_dependency, args, client, out);
        let result = run.part(&entry.app, deploy.boxed_local()).await;
        entry.result = match (result, step.action) {
            ("applied" | "skipped", Action::Keep) => "unchanged",
            ("applied" | "skipped", Action::Stopped) => "stopped",
            ("applied", _) => "deployed",
            (other, _) => other,
        };
        if entry.result == "deployed" {
            deployed.insert(entry.app.clone());
        }
    }

    guard.expire();
    for (change, entry) in last {
        entry.result = run.part(&entry.name, guard.perform(change, client, out).boxed_local()).await;
    }

    if args.wait_for_watch {
        run.part("the watch", await_watches(&deployed, &mut summary.apps, client, out).boxed_local()).await;
    }

    // A registry that does not answer holds back no other change, so these failures come last.
    for (refusals, entry) in tag_refusals.iter().zip(&mut summary.projects) {
        for refusal in refusals {
            run.check_tag(refusal, &mut entry.result);
        }
    }
    for (step, entry) in plan.steps.iter().zip(&mut summary.apps) {
        if step.action == Action::Keep {
            run.check_tag(&step.tag_refusal, &mut entry.result);
        }
    }
    run.code
}

/// Waits for all watches at once, and marks the reverted apps as failed.
async fn await_watches(
    deployed: &BTreeSet<String>,
    results: &mut [AppResult],
    client: &Client,
    out: &Out,
) -> anyhow::Result<ExitCode> {
    let watches = deployed.iter().map(|app| deploy_watch::await_watch(out, client, app));
    let outcomes = futures_util::future::join_all(watches).await;

    let mut code = ExitCode::SUCCESS;
    for (app, outcome) in deployed.iter().zip(outcomes) {
        let Err(error) = outcome else { continue };
        code = failure::report(&error.context(app.clone()));
        for entry in results.iter_mut().filter(|entry| entry.app == *app) {
            entry.result = "failed";
        }
    }
    Ok(code)
}

async fn deploy_app(
    step: &mut Step,
    follows_dependency: bool,
    args: &ApplyArguments,
    client: &Client,
    out: &Out,
) -> anyhow::Result<ExitCode> {
    let driver = frontend::driver(client, out, args.answers());

    // An unchanged app stays as it is, unless a dependency publishes new values. Another one may have been stopped
    // during a build or a prompt.
    if follows_dependency || step.action == Action::Deploy {
        let before = step.plan.differences.clone();
        step.refresh(args.yes, &driver, client).await?;
        if step.plan.differences != before {
            deploy_plan::show(out, &step.plan, &[])?;
        }
    }
    step.execute(&driver, client, out).await
}

/// The exit status so far.
struct Run {
    code: ExitCode,
    /// The first rollout installs a handler for Ctrl-C, which would swallow it between rollouts.
    interrupt: LocalBoxFuture<'static, std::io::Result<()>>,
}

impl Run {
    fn check_tag(&mut self, refusal: &str, result: &mut &'static str) {
        let Err(error) = deploy_plan::check_tag(refusal) else { return };
        let code = failure::report(&error);
        if self.code == ExitCode::SUCCESS {
            self.code = code;
        }
        *result = "failed";
    }

    /// Performs one part unless an earlier one has failed, and returns its result for the summary.
    async fn part(&mut self, name: &str, work: LocalBoxFuture<'_, anyhow::Result<ExitCode>>) -> &'static str {
        if self.code != ExitCode::SUCCESS {
            return "skipped";
        }

        let code = tokio::select! {
            // A rollout that is being followed reports the interruption itself.
            biased;
            result = work => result.unwrap_or_else(|error| failure::report(&error.context(name.to_owned()))),
            _ = &mut self.interrupt => ExitCode::from(INTERRUPTED),
        };
        self.code = code;
        if code == ExitCode::SUCCESS {
            "applied"
        } else if code == ExitCode::from(INTERRUPTED) {
            "interrupted"
        } else {
            "failed"
        }
    }
}
