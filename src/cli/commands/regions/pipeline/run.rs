//! `nodectl pipeline run`: performs the steps in order, and skips the ones that are done.

use super::approval::Approval;
use super::copy::{Transfer, copy};
use super::image::{Image, Source};
use super::review::reviewed_image;
use super::target::Target;
use super::{Pipeline, RunArguments};
use crate::advice::{Selection, with_client};
use crate::commands::deployments::deploy_plan;
use crate::commands::deployments::deploy_watch::{self, Rollout};
use crate::commands::deployments::frontend::{self, Driver};
use crate::commands::images::image::short_digest;
use crate::commands::projects::step::rollout_of;
use crate::failure::Failure;
use crate::output::{Out, Tone, units};
use nodectl_driver::Answers;
use nodectl_project::pipeline::tags::IMAGE_PREFIX;
use nodectl_project::pipeline::{Progress, Step};
use nodectl_proto::v1::PlanReply;
use serde::Serialize;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

/// The exit status of a pipeline that waits for an approval.
pub(super) const NEEDS_APPROVAL: u8 = 3;
/// Tags of earlier versions stay for runs that have not finished.
const OLD_TAGS_KEPT: usize = 9;

/// A line of `-o json`. The lines of `deploy -o json` appear between them.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Line<'a> {
    Image { digest: &'a str },
    Copy { step: &'a str, transfer: Transfer },
    Step { step: &'a str, status: &'a str },
}

pub async fn run(pipeline: &Pipeline, args: &RunArguments) -> anyhow::Result<ExitCode> {
    check(pipeline, &args.approve)?;
    let out = Out::new(args.output).surviving_reader();
    let image = choose_image(pipeline, args, &out).await?;
    let run = Run { pipeline, args, out, image, has_changes: AtomicBool::new(false) };
    run.report(&Line::Image { digest: &run.image.digest }, format!("image {}", run.image.digest))?;

    for (position, step) in pipeline.steps.iter().enumerate() {
        let result = match step {
            Step::Deploy(target) => with_client(&target.client, Box::pin(run.deploy(target)))
                .await
                .map_err(|error| in_step(target, &error, command_to_resume(args))),
            Step::Approval(name) => run.approve(position, name).await,
        };
        if let Err(error) = result {
            run.report_step(
                step.name(),
                if needs_approval(&error) { "needs_approval" } else { "failed" },
                "",
            )?;
            return Err(error);
        }
    }

    if !run.has_changes.load(Ordering::Relaxed) {
        deploy_plan::check_tag(&run.image.tag_refusal)?;
    }
    if !run.out.is_json() {
        let done = run.out.paint.paint(Tone::Good, "pipeline done");
        run.out.line(format!("{done}: every step runs {}", short_digest(&run.image.digest)))?;
    }

    Ok(ExitCode::SUCCESS)
}

/// With `--approve`, the image that was reviewed. Otherwise the image of the local files.
async fn choose_image(pipeline: &Pipeline, args: &RunArguments, out: &Out) -> anyhow::Result<Image> {
    let (first, source) = (pipeline.first(), Source::of(pipeline)?);
    if let Some(position) = pipeline.steps.first_approved(&args.approve) {
        let step = pipeline.steps[position].name();
        match reviewed_image(pipeline, args, &source, position).await {
            Ok(Some(image)) => return Ok(image),
            Ok(None) => {}
            Err(error) => {
                if out.is_json() {
                    let status = if needs_approval(&error) { "needs_approval" } else { "failed" };
                    out.json_line(&Line::Step { step, status })?;
                }
                return Err(error);
            }
        }
    }

    let obtain = with_client(&first.client, Box::pin(source.obtain(pipeline, args.rebuild, out)));
    let image = first.while_reachable(args.cluster_timeout, obtain).await;
    image.map_err(|error| in_step(first, &error, "the same command"))
}

fn needs_approval(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.code == NEEDS_APPROVAL)
}

/// Finds mistakes before anything changes. Logins are needed only up to the next approval, so the
/// CI job for staging needs no credentials for production.
fn check(pipeline: &Pipeline, approved: &[String]) -> anyhow::Result<()> {
    let reached = pipeline.steps.reached_with(approved).map_err(|error| Failure::usage(error.to_string()))?;
    for target in reached {
        target.client.address()?;
    }

    pipeline.steps.check_distinct(Target::location).map_err(|error| {
        let hint = "give each step its own `tenant` or app name, or check `nodectl context ls`";
        Failure::usage(error.to_string()).hint(hint).into()
    })
}

/// Repeating a run with these flags could produce another image than the one that was reviewed.
fn command_to_resume(args: &RunArguments) -> &'static str {
    let repeats_build = args.rebuild || args.source.build.pull;
    if repeats_build { "the command without --rebuild and --pull" } else { "the same command" }
}

struct Run<'a> {
    pipeline: &'a Pipeline,
    args: &'a RunArguments,
    out: Out,
    image: Image,
    /// Some step was not current.
    has_changes: AtomicBool,
}

impl Run<'_> {
    async fn deploy(&self, target: &Target) -> anyhow::Result<()> {
        let (out, name, timeout) = (&self.out, &target.name, self.args.cluster_timeout);
        self.report_step(
            name,
            "started",
            &format!("app {} in context {}", target.app(), target.destination.context),
        )?;

        let driver = frontend::driver(&target.client, out, Answers::of_yes(self.args.yes));
        let prepare = async {
            self.provide_image(target).await?;
            // Without `force`, a rollout in progress would refuse the plan.
            let plan = driver.plan(target.deploy_request(&self.image.digest, true)).await?;
            let progress = target.progress(&plan).await?;
            Ok((plan, progress))
        };
        let (plan, progress) = target.while_reachable(timeout, prepare).await?;
        let code = match progress {
            Progress::Current => {
                return self.report_step(name, "skipped", &format!("skipped, v{} is current", plan.release));
            }
            Progress::Deploying(deployment) => {
                out.note(format!("following the rollout of v{} that is in progress", plan.release));
                let rollout = Rollout {
                    app: plan.app,
                    release: plan.release,
                    deployment,
                    urls: Vec::new(),
                    inside: Vec::new(),
                };
                target
                    .while_reachable(timeout, deploy_watch::follow(out, &target.client, &rollout, false))
                    .await?
            }
            Progress::Pending => Box::pin(self.roll_out(target, &plan, &driver)).await?,
        };

        self.has_changes.store(true, Ordering::Relaxed);
        // With JSON output, the rollout's own result line has the reason.
        anyhow::ensure!(code == ExitCode::SUCCESS, "the rollout did not succeed");
        let pruned = target.prune_tags(IMAGE_PREFIX, &self.image.tag, OLD_TAGS_KEPT);
        if let Err(error) = target.while_reachable(timeout, pruned).await {
            out.note(format!("warning: could not remove the tags of old pipeline runs: {error:#}"));
        }

        self.report_step(name, "deployed", "")
    }

    async fn provide_image(&self, target: &Target) -> anyhow::Result<()> {
        let Image { digest, tag, .. } = &self.image;
        if target.find_image(&target.image_name(tag)).await?.as_ref() == Some(digest) {
            return Ok(());
        }
        if target.find_image(digest).await?.is_some() {
            return target.tag(digest, tag).await;
        }

        let first = self.pipeline.first();
        let copying = copy(&self.image, first, target, &self.out);
        let transfer = first.while_reachable(self.args.cluster_timeout, copying).await?;
        let text = format!(
            "copied {} of {} blobs ({})",
            transfer.copied_blobs,
            transfer.copied_blobs + transfer.present_blobs,
            units::bytes(transfer.copied_bytes)
        );
        self.report(&Line::Copy { step: &target.name, transfer }, text)?;
        if target.find_image(digest).await?.is_none() {
            return Err(Failure::new("the image was copied, but this cluster cannot run it")
                .hint(format!("for the reason: nodectl plan --image {}", target.image_name(tag)))
                .into());
        }

        Ok(())
    }

    async fn roll_out(&self, target: &Target, plan: &PlanReply, driver: &Driver) -> anyhow::Result<ExitCode> {
        let mut request = target.deploy_request(&self.image.digest, self.args.force);
        request.may_roll_back = !self.args.run_release_command;
        // Outside the timeout, since it may wait for a person.
        let shown = driver.approve(&mut request, plan, Vec::new()).await?;

        let work = async {
            let rollout = rollout_of(driver.send(&request, &shown).await?);
            // A handler for Ctrl-C would stay installed for the later steps, so the signal keeps its default.
            deploy_watch::follow(&self.out, &target.client, &rollout, false).await
        };
        target.while_reachable(self.args.cluster_timeout, work).await
    }

    async fn approve(&self, position: usize, name: &str) -> anyhow::Result<()> {
        let approval = Approval::new(self.pipeline, position, &self.image);
        let (holder, timeout) = (approval.holder(), self.args.cluster_timeout);
        if holder.while_reachable(timeout, approval.is_passed()).await? {
            return self.report_step(name, "skipped", "already approved");
        }
        if !self.args.approve.iter().any(|approved| approved == name) && !self.confirm(position, name)? {
            let failure = Failure::new(format!("step {name} needs to be approved"))
                .hint(format!("to continue, add --approve {name} to {}", command_to_resume(self.args)));
            return Err(Failure { code: NEEDS_APPROVAL, ..failure }.into());
        }

        holder.while_reachable(timeout, approval.record()).await?;
        self.report_step(name, "approved", "approved")
    }

    /// False without a terminal.
    fn confirm(&self, position: usize, name: &str) -> io::Result<bool> {
        if self.out.is_json() || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Ok(false);
        }
        let next = self.pipeline.steps.guarded_by(position);
        let image = short_digest(&self.image.digest);
        deploy_plan::prompt_yes_no(&format!("step {name}: deploy {image} to {}? [y/N] ", next.join(", ")))
    }

    /// An empty `text` appears only in JSON output.
    fn report_step(&self, step: &str, status: &str, text: &str) -> anyhow::Result<()> {
        if text.is_empty() && !self.out.is_json() {
            return Ok(());
        }
        let heading = self.out.paint.paint(Tone::Bold, &format!("step {step}"));
        self.report(&Line::Step { step, status }, format!("{heading}: {text}"))
    }

    fn report(&self, line: &Line<'_>, text: String) -> anyhow::Result<()> {
        if self.out.is_json() { self.out.json_line(line) } else { self.out.line(text) }
    }
}

/// Adds the step and the way to resume to an error.
fn in_step(target: &Target, error: &anyhow::Error, command: &str) -> anyhow::Error {
    let advice =
        error.downcast_ref::<Failure>().and_then(|failure| failure.hint.as_deref()).unwrap_or_default();
    let selection = Selection::of(&target.client);
    let hint = format!(
        "{}\nthe pipeline has stopped; to resume, run {command}",
        selection.qualify(advice.trim_end())
    );
    Failure::new(selection.qualify(&format!("step {}: {error:#}", target.name)))
        .hint(hint.trim_start())
        .into()
}
