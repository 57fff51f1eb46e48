//! `nodectl deploy`: makes a request (`deploy_request.rs`), and gives it to the driver (`frontend.rs`).
//! `deploy_watch.rs` follows the rollout. The server interprets the manifest.

use super::choice::{self, Mode};
use super::deploy_request::request_with_report;
use super::deploy_source::{Cloned, check_out};
use super::deploy_watch::{self, Rollout};
use super::frontend::{self, Driver};
use super::plan::{self, DeployFlags, PlanArguments};
use super::platforms;
use super::unused::Report;
use crate::client::Client;
use crate::commands::projects::step::rollout_of;
use crate::commands::projects::{self, ComposeOptions};
use crate::commands::routing::reachability::{self, Site};
use crate::failure::Failure;
use crate::output::{Out, OutputArguments, Tone};
use crate::target::parse_app;
use crate::views;
use clap::{ArgAction, Args, ValueHint};
use nodectl_driver::{Answers, DryRun, Started};
use nodectl_model::backup::restore_point::TIMEOUT_MAX;
use nodectl_model::finding::{ConsentWay, code};
use nodectl_model::syntax::quantity::parse_duration;
use nodectl_proto::v1::{self, DeployRequest};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

pub use nodectl_driver::DEPLOY_WITHIN;

/// The source of a release.
#[derive(Args, Debug, Default, Clone)]
pub struct SourceArguments {
    /// A directory with a nodectl.toml, an index.html, a Dockerfile, or source for a buildpack
    #[arg(value_hint = ValueHint::DirPath, conflicts_with_all = ["file", "image"])]
    pub dir: Option<PathBuf>,
    /// Manifest, fly.toml, render.yaml, app.json or Compose file; further Compose files override the first [default: ./nodectl.toml]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "image")]
    pub file: Vec<PathBuf>,
    /// Apply the overrides in the manifest's [environment.NAME] table
    #[arg(long, value_name = "NAME", conflicts_with = "image", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub environment: Option<String>,
    /// Deploy an image without a manifest; it is pulled if the cluster lacks it or its tag has moved
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// App name [default: the manifest's app, else the directory or image name]
    #[arg(long, visible_alias = "app", visible_short_alias = 'a', value_name = "APP", value_parser = parse_app)]
    pub name: Option<String>,
    /// Port the image listens on [default: its exposed port]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Deploy a static site, even if the directory has files that suggest a server
    #[arg(long = "static", conflicts_with_all = ["image", "port", "dockerfile", "target"])]
    pub is_static: bool,
    /// Set an environment variable; KEY alone copies it from this shell (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Keep PATH in a named volume; add :ro for read-only (repeatable)
    #[arg(short, long, value_name = "NAME:PATH")]
    pub volume: Vec<String>,
    /// Reset counts set by `scale` to those in the manifest
    #[arg(long)]
    pub reset_scale: bool,
    /// Drop the changes made with `app set` and `domain`, which otherwise outlast a deploy
    #[arg(long)]
    pub discard_edits: bool,
    /// Longest wait of the release command for its restore point; 0s goes without one [default: the manifest's, else 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse_point_timeout)]
    pub restore_point_timeout: Option<Duration>,
    /// The cluster is known to have the image.
    #[arg(skip)]
    pub skips_pull: bool,
    /// Replaces the image of the manifest, and its build.
    #[arg(skip)]
    pub image_override: Option<String>,
    /// The manifest, if `file` is that of another platform.
    #[arg(skip)]
    pub converted: Option<platforms::deploy::Converted>,
    /// The way to deploy is settled, so `choice` offers no other.
    #[arg(skip)]
    pub is_chosen: bool,
    #[arg(skip)]
    pub way: Box<choice::Chosen>,
    /// Set if the app is planned by itself before its build; see [`nodectl_driver::Preflight`].
    #[arg(skip)]
    pub answers: Option<Box<Answers>>,
    /// Set once `--repo` is cloned.
    #[arg(skip)]
    pub cloned: Option<Cloned>,
    /// Set if a server deploys a commit: the path of the working directory in the repository.
    #[arg(skip)]
    pub commit_dir: Option<String>,
    /// The deployment file or Dockerfile that the path of a push or of `--repo` names.
    #[arg(skip)]
    pub choose: Option<String>,
    /// The repository for the app to remember, and the warnings about its checkout.
    #[arg(skip)]
    pub checkout: Box<v1::AppSource>,
    #[command(flatten)]
    pub build: crate::commands::images::build::BuildOptions,
}

fn parse_point_timeout(text: &str) -> Result<Duration, String> {
    let limit = parse_duration(text)?;
    if limit > TIMEOUT_MAX {
        return Err(format!("must be at most {}h", TIMEOUT_MAX.as_secs() / 3600));
    }
    Ok(limit)
}

#[derive(Args, Debug, Default)]
pub struct DeployArguments {
    #[command(flatten)]
    pub what: SourceArguments,
    #[command(flatten)]
    pub compose: ComposeOptions,
    #[command(flatten)]
    pub template: projects::template::TemplateOptions,
    /// Remove the project's apps whose services the Compose file no longer has
    #[arg(long, help_heading = projects::HEADING)]
    pub remove_orphans: bool,
    /// Set for a commit. Unlike the flag above, it spares the apps that joined the project with a manifest.
    #[arg(skip)]
    pub remove_deleted_services: bool,
    /// Set if a server deploys a commit.
    #[arg(skip)]
    pub consent_way: Option<Box<ConsentWay>>,
    /// Set if a server wants the dry run of the deploy's requests.
    #[arg(skip)]
    pub server_dry_run: Option<DryRun>,
    /// Show the plan without deploying, as `nodectl plan` does
    #[arg(long)]
    pub dry_run: bool,
    /// Return once the rollout has started
    #[arg(long)]
    pub detach: bool,
    /// Also wait for the watch after the rollout, and fail if it reverts the release
    #[arg(long, conflicts_with = "detach")]
    pub wait_for_watch: bool,
    /// Supersede a rollout in progress
    #[arg(long)]
    pub force: bool,
    /// Deploy even if it removes a process, route or volume, undoes an edit, replaces an environment, or instances cannot be placed yet
    #[arg(short, long)]
    pub yes: bool,
    /// Consent to only this finding of the plan: CODE:SUBJECT, or CODE for all subjects (repeatable)
    #[arg(long, value_name = "FINDING")]
    pub accept: Vec<String>,
    /// Print every note, such as the defaults that apply
    #[arg(long = "verbose", action = ArgAction::SetFalse)]
    pub folds_notices: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

impl DeployArguments {
    /// Arguments that deploy a directory without confirmation, superseding any rollout in progress.
    pub fn of_dir(dir: PathBuf) -> Self {
        let what = SourceArguments { dir: Some(dir), is_chosen: true, ..SourceArguments::default() };
        Self { what, force: true, yes: true, ..Self::default() }
    }

    pub(crate) fn out(&self) -> Out {
        let out = Out::new(self.output).surviving_reader();
        if self.folds_notices { out.folding_notices() } else { out }
    }

    pub(crate) fn answers(&self) -> Answers {
        let way = self.consent_way.as_deref().cloned();
        Answers { yes: self.yes, accepted: self.accept.clone(), way, has_accept_flag: true }
    }

    pub(crate) fn driver(&self, client: &Client, out: &Out) -> Driver {
        frontend::driver(client, out, self.answers()).with_dry_run(self.server_dry_run.clone())
    }

    fn into_plan(self) -> PlanArguments {
        let flags =
            DeployFlags { force: self.force, remove_orphans: self.remove_orphans, answers: self.answers() };
        let Self { what, compose, template, output, .. } = self;
        PlanArguments { what, compose, template, of_deploy: Some(flags), output, ..PlanArguments::default() }
    }

    fn check_project_flags(&self) -> anyhow::Result<()> {
        if self.wait_for_watch {
            return Err(Failure::new(
                "--wait-for-watch applies to one app, not to a Compose project or a template",
            )
            .hint("deploy without it, and check `nodectl status` after the watch")
            .into());
        }
        Ok(())
    }
}

/// With `leaves_on_interrupt`, Ctrl-C stops following the rollout and leaves it running; otherwise the caller
/// handles the signal.
pub async fn run(
    mut args: DeployArguments,
    client: Client,
    leaves_on_interrupt: bool,
) -> anyhow::Result<ExitCode> {
    if args.dry_run {
        return Box::pin(plan::run(args.into_plan(), client)).await.map(|()| ExitCode::SUCCESS);
    }

    let out = args.out();
    args.what.build.deploy_environment.replace = args.answers().may_accept(code::REPLACED_ENVIRONMENT);
    args.what.answers = Some(Box::new(args.answers()));
    if args.server_dry_run.is_some() {
        args.what.build.is_plan = true;
        args.what.build.skips_build = true;
    }
    if let Some(message) = args.template.request(&args.what, &args.compose)? {
        args.check_project_flags()?;
        let DeployArguments { yes, force, detach, remove_orphans, .. } = args;
        let accepted_findings = args.accept.clone();
        let message =
            v1::DeployProjectRequest { yes, force, detach, remove_orphans, accepted_findings, ..message };
        return Box::pin(projects::template::deploy(&out, message, &client))
            .await
            .map(|()| ExitCode::SUCCESS);
    }
    let _checkout = check_out(&mut args.what)?;
    let mode = if crate::confirm::is_interactive(&out) && !args.yes { Mode::Person } else { Mode::Script };
    args.compose.removes_orphans = args.remove_orphans;
    let second_app =
        Box::pin(choice::choose(&mut args.what, &mut args.compose, mode, Some(&client), &out)).await?;
    if let Some(finding) = second_app {
        args.driver(&client, &out).confirm_all(&[&super::consent::announce(&finding)])?;
    }
    if !args.compose.has_flag()
        && !args.remove_orphans
        && let Some(source) = platforms::deploy::Source::find(&args.what, &out)?
    {
        return Box::pin(source.deploy(args, client, &out, leaves_on_interrupt)).await;
    }
    if let Some(source) = Box::pin(args.compose.select(&args.what, args.remove_orphans, &client)).await? {
        args.check_project_flags()?;
        return Box::pin(projects::deploy::run(source, None, args, client)).await;
    }

    Box::pin(deploy_one(&args, client, &out, leaves_on_interrupt)).await
}

/// Deploys one app, and then reports the files that it does not use.
pub(super) async fn deploy_one(
    args: &DeployArguments,
    client: Client,
    out: &Out,
    leaves_on_interrupt: bool,
) -> anyhow::Result<ExitCode> {
    let mut unused = Report::default();
    let result = Box::pin(deploy_app(args, client, out, leaves_on_interrupt, &mut unused)).await;
    // A connected repository keeps only the last lines of a failure, which must have its cause.
    if result.is_err() && !args.what.checkout.url.is_empty() {
        unused.show_names(out);
    } else {
        unused.show(out);
    }
    result
}

async fn deploy_app(
    args: &DeployArguments,
    client: Client,
    out: &Out,
    leaves_on_interrupt: bool,
    unused: &mut Report,
) -> anyhow::Result<ExitCode> {
    let mut notes = Vec::new();
    let request = request_with_report(&args.what, &client, out, &mut notes, unused).await?;
    // In text, they come last.
    notes.extend(unused.notes().filter(|_| out.is_json()));
    let request = DeployRequest { force: args.force, ..request };
    let started = Box::pin(args.driver(&client, out).deploy(request, notes)).await?;
    let Some(Started { reply, is_first }) = started else { return Ok(ExitCode::SUCCESS) };

    let sites = reply.urls.iter().filter_map(|url| Site::of_url(url)).collect();
    let rollout = rollout_of(reply);
    let code = if args.wait_for_watch {
        Box::pin(deploy_watch::follow_through_watch(out, &client, &rollout)).await?
    } else if args.detach {
        show_detached(out, &rollout)?
    } else {
        deploy_watch::follow(out, &client, &rollout, leaves_on_interrupt).await?
    };

    // A server that deploys a push would see no firewall, and must not connect to hosts that a tenant chose.
    if is_first && code == ExitCode::SUCCESS && !args.detach && client.is_far()? {
        reachability::check(out, sites).await;
    }
    Ok(code)
}

pub(crate) fn show_started(
    out: &Out,
    reply: &v1::DeployReply,
    notes: &[String],
    operation: &str,
) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json_line(&views::DeployLine::Started {
            app: reply.app.clone(),
            release: reply.release,
            deployment: reply.deployment,
            reused: reply.reused,
            notes: notes.to_vec(),
            urls: reply.urls.clone(),
            inside: reply.inside.clone(),
        });
    }

    for note in notes {
        out.note(note);
    }

    let (app, release) = (out.paint.paint(Tone::Bold, &reply.app), reply.release);
    out.line(match (operation, reply.reused) {
        ("rolling back", _) => format!("rolling {app} back to v{release}"),
        (_, true) => {
            format!("{operation} {app} v{release} (an existing release with the same image and settings)")
        }
        (_, false) => format!("{operation} {app} v{release}"),
    })
}

pub(super) fn show_detached(out: &Out, rollout: &Rollout) -> anyhow::Result<ExitCode> {
    if out.is_json() {
        let running = rollout.result_line("running", None, String::new(), None, Vec::new());
        out.json_line(&running)?;
    } else {
        rollout.show_places(out)?;
        out.next(format!("nodectl status {} --watch", rollout.app));
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_point_timeout_has_the_range_of_the_manifest_key() {
        assert_eq!(parse_point_timeout("0s"), Ok(Duration::ZERO));
        assert_eq!(parse_point_timeout("24h"), Ok(TIMEOUT_MAX));
        assert_eq!(parse_point_timeout("25h").unwrap_err(), "must be at most 24h");
    }
}
