//! `nodectl image build`, and the build step of `nodectl deploy`.

mod missing_files;
mod project;
mod pull_request;
mod repository;
mod reuse;

pub(crate) use project::{Project, is_buildable};
pub(crate) use repository::{Checkout, commit_subject, working_revision};
pub(crate) use reuse::{SharedBuild, for_deploy};

use crate::client::Client;
use crate::client::upload::spawn_source_upload;
use crate::commands::apps::task::{self, LimitArguments, TaskVerb};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::commands::deployments::site::Choice;
use crate::failure::{Failure, from_status, is_broken_pipe};
use crate::output::{Out, OutputArguments, Tone, say, units};
use crate::target::{MANIFEST, label_from};
use anyhow::Context;
use clap::{Args, Subcommand, ValueHint};
use nodectl_project::source;
use nodectl_proto::v1::{self, exec_input::Input, task_start::Work};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_stream::StreamExt;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BuildArguments {
    #[command(subcommand)]
    verb: Option<BuildVerb>,
    /// The source directory [default: .]
    #[arg(value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,
    /// Name for the image (repeatable) [default: APP:nodectl-build]
    #[arg(short, long, value_name = "NAME[:TAG]")]
    tag: Vec<String>,
    /// Same as --dockerfile
    #[arg(short, long, conflicts_with_all = ["dockerfile", "buildpack", "stack", "builder"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    options: BuildOptions,
    #[command(flatten)]
    limits: LimitArguments,
}

#[derive(Subcommand, Debug)]
enum BuildVerb {
    #[command(flatten)]
    Task(TaskVerb),
    /// Empty the build cache on every server
    Prune,
}

const HEADING: &str = "Build options";

// The flags that `build` and `deploy` share. They override the manifest's `[build]` table.
#[derive(Args, Clone, Debug, Default)]
pub struct BuildOptions {
    /// Clone this Git repository, or with hg+URL a Mercurial one; paths are then relative to it
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    pub repo: Option<String>,
    /// Branch, tag or commit of --repo [default: its default branch]
    #[arg(long = "ref", value_name = "REF", requires = "repo", help_heading = HEADING)]
    pub reference: Option<String>,
    /// The Dockerfile; - reads standard input [default: DIR/Dockerfile]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    pub dockerfile: Option<PathBuf>,
    /// Build this stage of the Dockerfile [default: the last]
    #[arg(long, value_name = "STAGE", help_heading = HEADING)]
    pub target: Option<String>,
    /// Set a build argument; NAME alone copies it from this shell (repeatable)
    #[arg(long, value_name = "NAME=VALUE", help_heading = HEADING)]
    build_arg: Vec<String>,
    /// Pass a secret to the build: id=ID,src=FILE or id=ID,env=VARIABLE (repeatable)
    #[arg(long, value_name = "SPEC", help_heading = HEADING)]
    secret: Vec<String>,
    /// Build with this buildpack: a name, URL or path (repeatable)
    #[arg(long, conflicts_with_all = ["dockerfile", "target"], help_heading = HEADING)]
    pub buildpack: Vec<String>,
    /// The stack or image that buildpacks run on [default: heroku/heroku:26-build]
    #[arg(long, value_name = "IMAGE", conflicts_with_all = ["dockerfile", "target"], help_heading = HEADING)]
    pub stack: Option<String>,
    /// Build with this Cloud Native Buildpacks builder (experimental)
    #[arg(long, value_name = "IMAGE", conflicts_with_all = ["dockerfile", "target", "buildpack", "stack"], help_heading = HEADING)]
    pub builder: Option<String>,
    /// Run every step, even if it is cached
    #[arg(long, help_heading = HEADING)]
    pub no_cache: bool,
    /// Pull images even if the cluster has ones of the same name
    #[arg(long)]
    pub pull: bool,
    /// Record DIR as a clean checkout of this revision [default: ask Git]
    #[arg(long, value_name = "ID", help_heading = HEADING)]
    pub revision: Option<String>,
    /// The first line of that revision's message.
    #[arg(skip)]
    pub commit_subject: Option<String>,
    /// The clone of `repo`.
    #[arg(skip)]
    pub clone_root: Option<PathBuf>,
    /// Skips the build if the app runs the image of the same source.
    #[arg(skip)]
    pub reuse_unchanged: bool,
    /// The image is only for a plan, so a build that would get access to the app's data does not run.
    #[arg(skip)]
    pub is_plan: bool,
    /// With `is_plan`: no build runs at all.
    #[arg(skip)]
    pub skips_build: bool,
    /// Serves the output of a build script, even if the source seems to have a server.
    #[arg(skip)]
    pub is_site: bool,
    /// The variables that the deploy sets, which buildpacks see too.
    #[arg(skip)]
    pub env: BTreeMap<String, String>,
    /// Changes of configs that will precede the deploy, which buildpacks see too.
    #[arg(skip)]
    pub assumed_configs: Vec<v1::ChangeConfigRequest>,
    /// The environment of the deploy, which the server checks before the build.
    #[arg(skip)]
    pub deploy_environment: Box<v1::BuildEnvironment>,
    /// Runs before the first build of a command.
    #[arg(skip)]
    pub preflight: Option<Arc<crate::commands::deployments::frontend::Preflight>>,
    /// Build secrets that are already read, by id.
    #[arg(skip)]
    pub secret_values: BTreeMap<String, bytes::Bytes>,
    /// Set if other apps of this deploy have the same build.
    #[arg(skip)]
    pub shared: Option<Arc<SharedBuild>>,
}

impl BuildOptions {
    /// Whether the flags choose how to build, whatever the directory contains.
    pub(crate) fn selects_method(&self) -> bool {
        self.dockerfile.is_some() || self.target.is_some() || self.selects_buildpack()
    }

    /// Whether the image depends on a flag.
    pub(crate) fn changes_image(&self) -> bool {
        self.selects_method() || self.has_inputs()
    }

    /// Whether the build gets arguments or secrets, which an app does not remember.
    pub(crate) fn has_inputs(&self) -> bool {
        !self.build_arg.is_empty() || !self.secret.is_empty()
    }

    /// Whether the directory is a checkout of a commit, which may be somebody else's.
    pub(crate) fn is_commit(&self) -> bool {
        self.revision.is_some()
    }

    /// Whether the source is a checkout, which may come from anyone and must not name other files.
    pub(crate) fn is_checkout(&self) -> bool {
        self.repo.is_some() || self.revision.is_some()
    }

    pub(crate) fn site_files(&self) -> Choice {
        if self.revision.is_some() { Choice::CommittedSite } else { Choice::Site }
    }

    pub(crate) fn selects_buildpack(&self) -> bool {
        !self.buildpack.is_empty() || self.stack.is_some() || self.builder.is_some()
    }
}

pub async fn run(mut args: BuildArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    match args.verb {
        Some(BuildVerb::Task(verb)) => return task::manage(verb, "build", client).await,
        Some(BuildVerb::Prune) => return prune(&out, &client).await,
        None => {}
    }

    args.options.dockerfile = args.options.dockerfile.or(args.file);
    let _checkout = Checkout::apply(&mut args.options, &mut args.dir)?;
    if args.dir.is_none() && !args.options.selects_method() {
        args.dir = Some(crate::commands::deployments::deploy_source::default_dir());
    }
    let directory = args.dir.as_deref().unwrap_or(Path::new("."));
    if !directory.is_dir() {
        return Err(Failure::usage(format!("{} is not a directory", directory.display())).into());
    }

    let mut project = Project::new(directory);
    if directory.join(MANIFEST).exists() {
        let file = source::confine(directory, MANIFEST)?;
        project = project.with_manifest(
            &file.display().to_string(),
            &crate::input::read_manifest(&file)
                .with_context(|| format!("could not read {}", file.display()))?,
        )?;
    }

    if args.tag.is_empty() {
        let name = project
            .app()
            .or_else(|| label_from(&directory.canonicalize().ok()?.file_name()?.to_string_lossy()));
        args.tag.push(
            name.as_deref().map(default_name).ok_or_else(|| Failure::usage("name the image with -t NAME"))?,
        );
    }

    // A deploy of the image sees no source, and so could not warn.
    let (root, deploy) = project.outline(&args.options)?;
    let unused = crate::commands::deployments::unused::find(&root, &[], &deploy);
    let of_procfile = unused.into_iter().find(|it| it.file == "Procfile").map(|it| it.summary);
    crate::confirm::warn(of_procfile.as_slice());

    let (spec, context) = project.request(&args.options, &args.tag)?;
    let task = submit(&client, spec, context, project.limits(args.limits)).await?;
    if out.is_json() {
        return out.json(&task::to_json(&task));
    }

    out.line(format!("built {} ({}) in {}", args.tag.join(", "), task.image, task::duration(&task)))?;
    out.next(format!("nodectl deploy --image {}", args.tag[0]));
    Ok(())
}

/// Local names take precedence over registries, so with `:latest` an app named `nginx` would
/// replace the public image, even in its own `FROM`.
fn default_name(app: &str) -> String {
    format!("{app}:nodectl-build")
}

/// Uploads the source and follows the build on standard error. Ending this process cancels it.
async fn submit(
    client: &Client,
    spec: v1::BuildSpec,
    context: source::Context,
    limits: LimitArguments,
) -> anyhow::Result<v1::Task> {
    crate::commands::mcp::check_may_build()?;
    missing_files::Problem::find(&spec, context.root()).map_or(Ok(()), missing_files::Problem::report)?;
    if let Some(warning) = &context.warning {
        say(Tone::Warn, warning);
    }

    // Before the upload, whose thread inherits the signal mask.
    let interrupt = crate::interrupt::catch()?;
    let size = units::bytes(context.size_bytes);
    let spec = v1::BuildSpec { offers_list: context.is_worth_listing(), ..spec };
    let (upload, answer) = spawn_source_upload(spec.offers_list, move |known, writer| match known {
        Some(known) => Ok(context.write_list(&known, writer)?),
        None => Ok(context.write_tar(writer)?),
    });
    let (chunks, sending) = upload.split();
    let input = chunks.map(Input::Stdin).chain(tokio_stream::once(Input::Eof(v1::ExecEof {})));
    let input = input.map(|input| v1::ExecInput { input: Some(input) });
    let build = sending.drive(async {
        let (task, events) = task::start(client, Work::Build(spec), limits, input).await?;
        let has_files = task.known_files.as_ref().is_some_and(|hashes| !hashes.is_empty());
        let part = if has_files { "the changes to " } else { "" };
        say(Tone::Dim, &format!("build {} on {}: sending {part}{size}", task.id, task.node));
        let _ = answer.send(task.known_files);
        task::finish(events, &mut std::io::stderr()).await
    });
    let result = tokio::select! {
        result = build => result,
        () = interrupt => {
            let failure = Failure::new("build cancelled by Ctrl-C").kind(tonic::Code::Cancelled);
            Err(Failure { code: INTERRUPTED, ..failure }.hint("run the command again to restart it").into())
        }
    };
    match result {
        Ok(task) if task.state != "succeeded" => {
            Err(Failure::new(format!("build failed: {}", task.message)).into())
        }
        // Elsewhere a closed pipe counts as success, but here it has cancelled the build.
        Err(error) if is_broken_pipe(&error) => {
            Err(Failure::new("build cancelled: its output was closed").into())
        }
        result => result,
    }
}

async fn prune(out: &Out, client: &Client) -> anyhow::Result<()> {
    let reply = task::connect(client)
        .await?
        .prune_cache(v1::PruneCacheRequest::default())
        .await
        .map_err(from_status)?
        .into_inner();
    reply.missed.iter().for_each(|reason| out.note(reason));
    out.line(format!("freed {}", units::bytes(reply.freed_bytes)))
}
