//! `nodectl pipeline`: deploys one image through the steps of a manifest. Start at `run.rs`.
//! The rules are in [`nodectl_project::pipeline`].
//!
//! The CLI keeps no state, so any machine can resume a run. The clusters hold the progress:
//!
//! ```text
//! built     the first cluster has the image APP:pipeline-FINGERPRINT      image.rs
//! deployed  the step's app serves the release that a deploy would create  target.rs
//! approved  the cluster before the approval has a tag for it              approval.rs
//! ```

mod approval;
mod copy;
mod image;
mod review;
mod run;
mod status;
mod target;

use crate::client::Client;
use crate::commands::images::build::{BuildOptions, Checkout};
use crate::failure::Failure;
use crate::output::{OutputArguments, units};
use crate::target::MANIFEST;
use clap::{Args, Subcommand, ValueHint};
use nodectl_project::pipeline::Steps;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use target::Target;

#[derive(Subcommand, Debug)]
pub enum PipelineVerb {
    /// Run the manifest's pipeline, or resume it
    #[command(
        long_about = "Build the image once and deploy it through the [[pipeline]] steps of the manifest. \
         A failed step reverts and stops the pipeline. Run the command again to resume: finished steps are \
         skipped. Without a terminal, an approval stops the pipeline with exit status 3.",
        after_help = "Examples:\n  nodectl pipeline run\n  nodectl pipeline run --approve production"
    )]
    Run(Box<RunArguments>),
    /// Show the release that each step runs, and the steps that remain
    Show(Box<StatusArguments>),
}

#[derive(Args, Debug)]
pub struct RunArguments {
    /// Pass this approval step, for an image that has already passed the steps before it (repeatable)
    #[arg(long, value_name = "STEP")]
    approve: Vec<String>,
    /// Build again even if these files were built before
    #[arg(long, conflicts_with = "image")]
    rebuild: bool,
    /// Supersede another rollout in progress
    #[arg(long)]
    force: bool,
    /// Run the release command even if the image has served before the present one
    #[arg(long)]
    run_release_command: bool,
    /// Deploy even if it removes a process or route, or instances cannot be placed yet
    #[arg(short, long)]
    yes: bool,
    /// Stop if a cluster does not answer for this long
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = units::read_duration)]
    cluster_timeout: Duration,
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    source: PipelineSource,
}

#[derive(Args, Debug)]
pub struct StatusArguments {
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    source: PipelineSource,
}

#[derive(Args, Debug)]
struct PipelineSource {
    /// A directory with a nodectl.toml [default: .]
    #[arg(value_hint = ValueHint::DirPath, conflicts_with = "file")]
    dir: Option<PathBuf>,
    /// Manifest file [default: ./nodectl.toml]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    file: Option<PathBuf>,
    /// Use this image of the first step's cluster instead of the manifest's image or build
    #[arg(long, value_name = "REF")]
    image: Option<String>,
    #[command(flatten)]
    build: BuildOptions,
}

pub async fn run(verb: PipelineVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        PipelineVerb::Run(mut args) => {
            args.source.build.deploy_environment.replace = args.yes;
            run::run(&Pipeline::load(&args.source, &client)?, &args).await
        }
        PipelineVerb::Show(args) => status::run(&Pipeline::load(&args.source, &client)?, &args).await,
    }
}

/// A checked manifest and its steps.
struct Pipeline {
    steps: Steps<Target>,
    /// The value of `--tenant`.
    tenant: Option<String>,
    dir: PathBuf,
    image: Option<String>,
    build: BuildOptions,
    _checkout: Option<Checkout>,
}

impl Pipeline {
    fn load(source: &PipelineSource, client: &Client) -> anyhow::Result<Self> {
        let (mut build, mut dir) = (source.build.clone(), source.dir.clone());
        let checkout = Checkout::apply(&mut build, &mut dir)?;
        let file = match (&source.file, &checkout) {
            (Some(file), Some(checkout)) => nodectl_project::source::confine(&checkout.root, file)?,
            (Some(file), None) => file.clone(),
            (None, _) => dir.or_else(crate::target::parent_project).unwrap_or_default().join(MANIFEST),
        };

        let file_name = file.display().to_string();
        let text = crate::input::read_manifest(&file)
            .map_err(|error| Failure::new(format!("could not read {file_name}: {error}")))?;
        let steps = Steps::parse(&file_name, &text, |step| Target::new(step, client));
        let steps = steps.map_err(Failure::of_manifest)?.ok_or_else(|| {
            Failure::usage(format!("{file_name} has no pipeline"))
                .hint("add a [[pipeline]] table for each step, with context = \"NAME\" or approval = true")
        })?;
        let tenant = client.given_tenant().map(str::to_owned);
        let directory =
            file.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new(".")).to_owned();
        Ok(Self { steps, tenant, dir: directory, image: source.image.clone(), build, _checkout: checkout })
    }

    /// The step whose cluster builds the image.
    fn first(&self) -> &Target {
        self.steps.first_target()
    }
}
