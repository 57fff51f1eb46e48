//! `nodectl deploy`: resolves the source, previews the changes (`deploy_plan.rs`), uploads and
//! starts the rollout. `deploy_watch.rs` follows it. The server interprets the manifest.

use super::deploy_plan;
use super::deploy_watch::{self, Rollout};
use super::site::{Choice, Folder};
use super::static_choice::{builds_site, is_static_site, serves_directory};
use crate::client::upload::{TransferBar, spawn_upload};
use crate::client::{Client, request, request_within};
use crate::commands::images::build::{self, Checkout, Project};
use crate::commands::images::image::watch_load;
use crate::commands::images::image_transfer::pull_for_deploy;
use crate::commands::projects::{self, ComposeOptions};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, Tone, states};
use crate::target::{MANIFEST, label_from, parse_app};
use crate::views;
use clap::{Args, ValueHint};
use nodectl_model::manifest::{environments, flatten, parse_environment};
use nodectl_proto::v1::{self, BuildChunk, DeployRequest, ImageSource, ManifestSource};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio_stream::StreamExt;

/// The server first copies the image to the app's nodes, which takes minutes for a large one.
pub const DEPLOY_WITHIN: std::time::Duration = std::time::Duration::from_secs(30 * 60);

/// The source of a release.
#[derive(Args, Debug, Default, Clone)]
pub struct SourceArguments {
    /// A directory with a nodectl.toml, an index.html, a Dockerfile, or source for a buildpack
    #[arg(value_hint = ValueHint::DirPath, conflicts_with_all = ["file", "image"])]
    pub dir: Option<PathBuf>,
    /// Manifest or Compose file; further Compose files override the first [default: ./nodectl.toml]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "image")]
    pub file: Vec<PathBuf>,
    /// Apply the overrides in the manifest's [environment.NAME] table
    #[arg(long, value_name = "NAME", conflicts_with = "image", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub environment: Option<String>,
    /// Deploy an image without a manifest; it is pulled if the cluster lacks it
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
    #[command(flatten)]
    pub fetched: FetchedArguments,
    #[command(flatten)]
    pub build: crate::commands::images::build::BuildOptions,
}

// A server passes these when it deploys a checkout, so that the app remembers where that came from.
#[derive(Args, Debug, Default, Clone)]
pub struct FetchedArguments {
    #[arg(long, hide = true)]
    source_url: Option<String>,
    #[arg(long, hide = true)]
    source_ref: Option<String>,
    #[arg(long, hide = true)]
    source_dir: Option<String>,
    #[arg(long, hide = true)]
    source_warning: Vec<String>,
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
    /// Return once the rollout has started
    #[arg(long)]
    pub detach: bool,
    /// Supersede a rollout in progress
    #[arg(long)]
    pub force: bool,
    /// Deploy even if it removes a process, route or volume, undoes an edit, or instances cannot be placed yet
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

impl DeployArguments {
    /// Arguments that deploy a directory without confirmation, superseding any rollout in progress.
    pub fn of_dir(dir: PathBuf) -> Self {
        let what = SourceArguments { dir: Some(dir), ..SourceArguments::default() };
        Self { what, force: true, yes: true, ..Self::default() }
    }
}

/// The resolved source of a deployment.
#[derive(Debug)]
enum Source {
    Manifest { file_name: String, text: String, dir: PathBuf },
    Site { dir: PathBuf },
    Code { dir: PathBuf },
    Image { image: String },
}

/// With `leaves_on_interrupt`, Ctrl-C stops following the rollout and leaves it running; otherwise the caller
/// handles the signal.
pub async fn run(
    mut args: DeployArguments,
    client: Client,
    leaves_on_interrupt: bool,
) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    if let Some(message) = args.template.request(&args.what, &args.compose)? {
        let DeployArguments { yes, force, detach, remove_orphans, .. } = args;
        let message = v1::DeployProjectRequest { yes, force, detach, remove_orphans, ..message };
        return Box::pin(projects::template::deploy(&out, message, &client))
            .await
            .map(|()| ExitCode::SUCCESS);
    }
    let mut selected = Box::pin(args.compose.select(&mut args.what, args.remove_orphans, &client)).await?;
    if let Some(source) = selected.source.take() {
        return Box::pin(projects::deploy::run(source, args, client)).await;
    }

    let mut notes = Vec::new();
    let message = request_of(&args.what, &client, &out, &mut notes).await?;
    let message = DeployRequest { force: args.force, ..message };

    // Planning rejects an invalid request before anything changes.
    let plan = client.apps().await?.plan(request(message.clone())).await.map_err(from_status)?.into_inner();
    let has_overrides = !message.env.is_empty() || !message.volumes.is_empty();
    if has_overrides && !plan.supports_overrides {
        return Err(Failure::new("the node is too old for --env and --volume")
            .hint("upgrade it, or use a manifest")
            .into());
    }

    notes.extend(plan.notes.iter().cloned());
    deploy_plan::show(&out, &plan, &notes)?;
    if !args.yes {
        deploy_plan::confirm(&out, &plan)?;
    }

    let reply = client
        .apps()
        .await?
        .deploy(request_within(message, DEPLOY_WITHIN))
        .await
        .map_err(from_status)?
        .into_inner();

    if plan.compared_with.is_some() {
        restart_exited(&client, &reply).await?;
    }

    // The plan's notes were already shown. New notes come from concurrent changes.
    let new_notes: Vec<String> = reply.notes.iter().filter(|note| !notes.contains(note)).cloned().collect();
    follow_started(&out, &client, reply, &new_notes, "deploying", args.detach, leaves_on_interrupt).await
}

/// A deploy of the same release keeps its instances. Restarts those that have failed and that their restart policy
/// leaves so, since the rollout would wait for them.
pub(crate) async fn restart_exited(client: &Client, started: &v1::DeployReply) -> anyhow::Result<()> {
    let mut apps = client.apps().await?;
    // The rollout has started, and its watch copes with a lost connection.
    let listed = apps.list(request(v1::ListAppsRequest::default())).await;
    let listed = listed.map(|reply| reply.into_inner().apps).unwrap_or_default();

    for status in &listed {
        let started_at_ms = status.deployment.as_ref().map_or(0, |deployment| deployment.started_at_ms);
        for instance in &status.instances {
            let is_kept = states::app_name(instance.app.as_ref()) == started.app
                && instance.release == started.release
                && instance.created_at_ms < started_at_ms;
            if is_kept
                && instance.observed.as_ref().is_some_and(|it| states::has_exited(it) && it.failures > 0)
            {
                let target = format!("{}/{}", started.app, states::instance_label(instance));
                apps.restart(request(v1::RestartRequest { target, ..Default::default() }))
                    .await
                    .map_err(from_status)?;
            }
        }
    }
    Ok(())
}

/// Reports that a rollout has started and, unless `detach` is set, follows it to the end.
pub(crate) async fn follow_started(
    out: &Out,
    client: &Client,
    reply: v1::DeployReply,
    notes: &[String],
    operation: &str,
    detach: bool,
    leaves_on_interrupt: bool,
) -> anyhow::Result<ExitCode> {
    show_started(out, &reply, notes, operation)?;
    let rollout = Rollout {
        app: reply.app,
        release: reply.release,
        deployment: reply.deployment,
        urls: reply.urls,
        inside: reply.inside,
    };
    if detach {
        return show_detached(out, &rollout);
    }

    deploy_watch::follow(out, client, &rollout, leaves_on_interrupt).await
}

/// Converts the arguments to a request, building directories first.
pub(crate) async fn request_of(
    args: &SourceArguments,
    client: &Client,
    out: &Out,
    notes: &mut Vec<String>,
) -> anyhow::Result<DeployRequest> {
    let args = &mut args.clone();
    let _checkout = check_out(args)?;

    let mut source = find(args, notes)?;
    if args.port.is_some() && !matches!(source, Source::Image { .. } | Source::Code { .. }) {
        return Err(Failure::usage("--port is for --image and for builds without a manifest").into());
    }
    if let (Source::Manifest { text, .. }, Some(app)) = (&mut source, &args.name) {
        notes.extend(super::rename::set_app(text, app, args.environment.as_deref()));
    }

    let (source, original) = select_environment(source, args.environment.as_deref(), notes)?;
    let mut message = prepare(args, source, client, out, notes).await?;
    notes.extend(pull_for_deploy(&message, args.build.pull, client, out).await?);

    // The server gets the author's text, so that its errors name the right lines.
    if let Some(original) = original {
        message.source = Some(v1::deploy_request::Source::Manifest(original));
        message.environment = args.environment.clone().unwrap_or_default();
    }

    Ok(message)
}

/// Clones `--repo`, once, and points the arguments at the clone.
pub(crate) fn check_out(args: &mut SourceArguments) -> anyhow::Result<Option<Checkout>> {
    if let Some(url) = &args.build.repo {
        // A redeploy would lack these flags, and so deploy something else.
        let is_repeatable = args.file.is_empty() && args.environment.is_none() && !args.build.changes_image();
        args.fetched.source_url = Some(url.clone()).filter(|_| is_repeatable);
        args.fetched.source_ref.clone_from(&args.build.reference);
        args.fetched.source_dir = args.dir.as_ref().map(|dir| dir.display().to_string());
    }
    let checkout = Checkout::apply(&mut args.build, &mut args.dir)?;
    if let Some((checkout, file)) = checkout.as_ref().zip(args.file.first_mut()) {
        *file = nodectl_project::source::confine(&checkout.root, &file)?;
    }

    args.build.repo = None;
    Ok(checkout)
}

/// As [`request_of`], for a manifest that is not on disk. Its paths start at `dir`.
pub(crate) async fn request_of_manifest(
    args: &SourceArguments,
    manifest: ManifestSource,
    dir: PathBuf,
    client: &Client,
    out: &Out,
    notes: &mut Vec<String>,
) -> anyhow::Result<DeployRequest> {
    let source = Source::Manifest { file_name: manifest.file_name, text: manifest.text, dir };
    let message = Box::pin(prepare(args, source, client, out, notes)).await?;
    notes.extend(pull_for_deploy(&message, args.build.pull, client, out).await?);
    Ok(message)
}

/// Applies an environment to the source for its build or pull, and returns the original manifest.
fn select_environment(
    source: Source,
    environment: Option<&str>,
    notes: &mut Vec<String>,
) -> Result<(Source, Option<ManifestSource>), Failure> {
    let Some(name) = environment else {
        if let Source::Manifest { text, .. } = &source
            && let names @ [_, ..] = environments(text).as_slice()
        {
            notes.push(format!(
                "no environment is applied; --environment selects one of {}",
                names.join(", ")
            ));
        }
        return Ok((source, None));
    };
    let Source::Manifest { file_name, text, dir } = source else {
        return Err(Failure::usage(format!(
            "--environment needs a {MANIFEST} with an [environment.{name}] table"
        )));
    };

    parse_environment(&file_name, &text, environment).map_err(Failure::of_manifest)?;
    notes.push(format!("environment {name}"));

    let flat = Source::Manifest { file_name: file_name.clone(), text: flatten(&text, environment), dir };
    Ok((flat, Some(ManifestSource { file_name, text })))
}

fn find(args: &SourceArguments, notes: &mut Vec<String>) -> anyhow::Result<Source> {
    if let Some(image) = &args.image {
        return Ok(Source::Image { image: image.clone() });
    }
    match &args.file[..] {
        [] => {}
        [file] => return manifest(file),
        _ => return Err(Failure::usage("-f can be repeated only for Compose files").into()),
    }

    let dir = match &args.dir {
        Some(dir) => dir.clone(),
        None if args.build.is_checkout() || args.build.selects_method() => PathBuf::from("."),
        None => default_dir(),
    };
    if args.is_static && dir.is_dir() && !dir.join(MANIFEST).exists() && !builds_site(&dir) {
        return match dir.join("index.html").is_file() {
            true => Ok(Source::Site { dir }),
            false => Err(Failure::usage(format!("--static: {} has no index.html", dir.display())).into()),
        };
    }
    if args.build.selects_method() && dir.is_dir() && !dir.join(MANIFEST).exists() {
        return Ok(Source::Code { dir });
    }

    let by_default = args.dir.is_none();
    let instead =
        "specify a directory, a manifest (-f FILE) or an image (--image NAME; see `nodectl image ls`)";
    match check_dir(&dir, instead)? {
        DirectoryKind::Manifest if by_default => {
            let file = dir.join(MANIFEST);
            notes.push(format!("manifest {}", file.display()));
            manifest(file.strip_prefix(".").unwrap_or(&file))
        }
        DirectoryKind::Manifest => manifest(&dir.join(MANIFEST)),
        DirectoryKind::Code => Ok(Source::Code { dir }),
        DirectoryKind::Page => {
            if by_default {
                notes.push("this directory (found index.html)".to_owned());
            }
            Ok(Source::Site { dir })
        }
    }
}

/// The current directory or, if that has nothing to deploy, the project that it is part of.
pub fn default_dir() -> PathBuf {
    let here = PathBuf::from(".");
    crate::target::parent_project().filter(|_| check_dir(&here, "").is_err()).unwrap_or(here)
}

/// How a directory is deployed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryKind {
    Manifest,
    Page,
    /// A Dockerfile, or source that a buildpack recognizes.
    Code,
}

/// Determines how a directory is deployed; a manifest takes precedence. `instead` is the hint shown if there
/// is nothing to deploy.
///
/// # Errors
/// The directory does not exist or contains nothing deployable.
pub fn check_dir(dir: &Path, instead: &str) -> anyhow::Result<DirectoryKind> {
    let shown = if dir == Path::new(".") { "this directory".to_owned() } else { dir.display().to_string() };
    if dir.is_file() {
        return Err(Failure::usage(format!("{shown} is a file"))
            .hint(format!(
                "for a manifest: nodectl deploy -f {shown}\nfor an image archive: nodectl image load {shown}"
            ))
            .into());
    }
    if dir.join(MANIFEST).exists() {
        return Ok(DirectoryKind::Manifest);
    }
    if dir.join("index.html").is_file() && !nodectl_project::languages::declares_build(dir) {
        return Ok(DirectoryKind::Page);
    }
    if build::is_buildable(dir) {
        return Ok(DirectoryKind::Code);
    }
    if !dir.exists() {
        return Err(Failure::usage(format!("directory {shown} not found")).into());
    }

    Err(Failure::usage(format!(
        "nothing to deploy: {shown} has no {MANIFEST}, index.html, Dockerfile or Procfile"
    ))
    .hint(instead)
    .into())
}

fn manifest(file: &Path) -> anyhow::Result<Source> {
    let text = crate::input::read_manifest(file)
        .map_err(|error| Failure::new(format!("could not read {}: {error}", file.display())))?;
    let dir = match file.parent() {
        Some(parent) if parent != Path::new("") => parent.to_owned(),
        _ => PathBuf::from("."),
    };
    Ok(Source::Manifest { file_name: file.display().to_string(), text, dir })
}

/// Builds the source if necessary and creates the request.
async fn prepare(
    args: &SourceArguments,
    source: Source,
    client: &Client,
    out: &Out,
    notes: &mut Vec<String>,
) -> anyhow::Result<DeployRequest> {
    let mut message = DeployRequest {
        reset_scale: args.reset_scale,
        discard_edits: args.discard_edits,
        env: crate::commands::apps::exec::environment(&args.env)?,
        volumes: args.volume.clone(),
        ..DeployRequest::default()
    };
    let mut options = args.build.clone();
    options.env = message.env.clone();

    let is_directory = matches!(source, Source::Code { .. } | Source::Site { .. });
    message.source = Some(match source {
        Source::Image { image } => v1::deploy_request::Source::Image(ImageSource {
            image,
            app: args.name.clone().unwrap_or_default(),
            port: args.port.map(u32::from),
        }),
        Source::Code { dir } => {
            let app = args.name.clone().map_or_else(|| app_of(&dir, notes), Ok)?;
            options.is_site = builds_site(&dir) && (args.is_static || is_static_site(&app, client).await?);
            let image = build::for_deploy(client, &Project::new(&dir), &options, &app).await?;
            message.refuse_if_superseded = !options.reuse_unchanged;
            v1::deploy_request::Source::Image(ImageSource { image, app, port: args.port.map(u32::from) })
        }
        Source::Site { dir } => {
            let app = match &args.name {
                Some(name) => name.clone(),
                None => app_of(&dir, notes)?,
            };
            let image = if serves_directory(&dir, &app, args.is_static, client, notes).await? {
                build_site(client, out, &dir, options.site_files(), &app, notes).await?
            } else {
                message.refuse_if_superseded = !options.reuse_unchanged;
                Box::pin(build::for_deploy(client, &Project::new(&dir), &options, &app)).await?
            };
            v1::deploy_request::Source::Image(ImageSource { image, app, port: None })
        }
        Source::Manifest { file_name, text, dir } => {
            // Before the build, which may take minutes: a missing source is found at once.
            let sources = super::files::Sources { dir: &dir, is_confined: options.is_commit() };
            message.stored_files = Box::pin(super::files::upload(&text, sources, client, out, notes)).await?;

            // An invalid manifest is sent as it is, and the server reports its errors.
            let project = Project::new(&dir).with_manifest(&file_name, &text).ok();
            let page = page_app(&file_name, &text, &dir).filter(|_| !args.build.selects_method());
            let is_page =
                |project: &Project| !project.needs_build() || (args.is_static && !builds_site(&dir));
            if let Some(app) = page.filter(|_| project.as_ref().is_some_and(is_page))
                && serves_directory(&dir, &app, args.is_static, client, notes).await?
            {
                notes.push("the manifest names no image: its directory is served (found index.html)".into());
                message.image_override =
                    Some(build_site(client, out, &dir, options.site_files(), &app, notes).await?);
            } else if let Some(project) =
                project.filter(|project| project.needs_build() || args.build.selects_method())
            {
                let app = project.app().unwrap_or_default();
                options.is_site =
                    builds_site(&dir) && (args.is_static || is_static_site(&app, client).await?);
                message.image_override = Some(build::for_deploy(client, &project, &options, &app).await?);
                message.refuse_if_superseded = !options.reuse_unchanged;
            } else if let Some((app, public)) = static_build(&text) {
                let public = site_dir(&file_name, dir.join(public))?;
                message.image_override =
                    Some(build_site(client, out, &public, options.site_files(), &app, notes).await?);
            }

            v1::deploy_request::Source::Manifest(ManifestSource { file_name, text })
        }
    });

    let fetched = args.fetched.clone();
    let of_upload = notes.iter().filter_map(|note| note.strip_prefix("warning: ")).map(str::to_owned);
    message.checkout = Some(v1::AppSource {
        url: fetched.source_url.unwrap_or_default(),
        reference: fetched.source_ref.unwrap_or_default(),
        directory: fetched.source_dir.unwrap_or_default(),
        warnings: fetched.source_warning.into_iter().chain(of_upload).collect(),
        ..v1::AppSource::default()
    });
    message.is_built = is_directory || message.image_override.is_some();

    Ok(message)
}

/// Returns the app name and directory if the manifest specifies a static site. Returns `None` for an invalid
/// manifest: the server reports those errors, so that they are the same for every client.
fn static_build(text: &str) -> Option<(String, PathBuf)> {
    let table: toml::Table = toml::from_str(text).ok()?;
    let dir = table.get("build")?.get("static")?.as_str()?;
    let app = parse_app(table.get("app")?.as_str()?).ok()?;
    Some((app, PathBuf::from(dir)))
}

/// Returns the app name if the manifest only adds settings, such as a route, to a directory with an `index.html`.
/// A manifest with another file name would itself be served.
fn page_app(file_name: &str, text: &str, dir: &Path) -> Option<String> {
    let table: toml::Table = toml::from_str(text).ok()?;
    let mut processes =
        table.get("process").and_then(toml::Value::as_table).into_iter().flat_map(|it| it.values());
    let names_program = ["image", "build", "job"].iter().any(|key| table.contains_key(*key))
        || processes.any(|process| process.get("command").or(process.get("entrypoint")).is_some());

    let is_page = Path::new(file_name).ends_with(MANIFEST) && dir.join("index.html").is_file();
    parse_app(table.get("app")?.as_str()?).ok().filter(|_| is_page && !names_program)
}

/// Checks the directory that `[build] static` names.
pub fn site_dir(file_name: &str, dir: PathBuf) -> Result<PathBuf, Failure> {
    if dir.join("index.html").is_file() {
        return Ok(dir);
    }
    Err(Failure::new(format!("{file_name}: [build] static: {} has no index.html", dir.display())))
}

/// Derives an app name from the directory name.
fn app_of(dir: &Path, notes: &mut Vec<String>) -> anyhow::Result<String> {
    let real = std::fs::canonicalize(dir)
        .map_err(|error| Failure::new(format!("could not read {}: {error}", dir.display())))?;
    let name = real.file_name().and_then(|name| label_from(&name.to_string_lossy()));
    let Some(name) = name else {
        return Err(Failure::usage(format!("cannot derive an app name from {}", real.display()))
            .hint("set one with --name APP")
            .into());
    };

    notes.push(format!("app {name} (from the directory name; override with --name)"));
    Ok(name)
}

/// Uploads a directory and returns the digest of the image that serves it. A name could instead resolve to a
/// concurrent build with the same name.
pub async fn build_site(
    client: &Client,
    out: &Out,
    dir: &Path,
    choice: Choice,
    app: &str,
    notes: &mut Vec<String>,
) -> anyhow::Result<String> {
    let mut images = client.images().await?;
    let site = Folder::scan(dir, choice)?;
    if !site.left_out.is_empty() {
        notes.push(format!("skipped {}", some_of(&site.left_out)));
    }
    if !site.ignored.is_empty() {
        notes.push(format!("skipped {}, which git ignores", some_of(&site.ignored)));
        notes.extend(site.warning.clone());
    }

    let bar = TransferBar::new(out, Some(site.total_bytes));
    let (chunks, sending) = spawn_upload(move |writer| site.write_tar(writer)).split();
    let counting = bar.clone();

    let mut name = Some(app.to_owned());
    let chunks = chunks.map(move |data| {
        counting.sent(data.len());
        BuildChunk { tenant: String::new(), data, name: name.take().unwrap_or_default(), is_files: false }
    });
    let call = async {
        let stream = images.build_static(chunks).await.map_err(from_status)?.into_inner();
        watch_load(stream, &bar).await
    };
    let result = sending.drive(call).await;
    bar.clear();

    let built = result?;
    notes.extend(built.notes);
    match built.images.into_iter().next() {
        Some(image) => Ok(image.digest),
        None => Err(Failure::new("the node did not build an image from the directory").into()),
    }
}

/// Formats the first few names and the number of remaining ones.
fn some_of(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let mut text = names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN {
        text.push_str(&format!(" and {} more", names.len() - SHOWN));
    }
    text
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

fn show_detached(out: &Out, rollout: &Rollout) -> anyhow::Result<ExitCode> {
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
    fn a_manifest_that_names_no_program_serves_the_page_beside_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let app = |file: &str, rest: &str| page_app(file, &format!("app = 'docs'\n{rest}"), dir.path());
        assert_eq!(app(MANIFEST, ""), None);

        std::fs::write(dir.path().join("index.html"), "").expect("written");
        assert_eq!(app("docs/nodectl.toml", "[[route]]\nhost = 'a.example'").as_deref(), Some("docs"));
        assert_eq!(app("other.toml", ""), None);
        for rest in ["image = 'x'", "[build]", "[process.web]\ncommand = 'serve'"] {
            assert_eq!(app(MANIFEST, rest), None, "{rest}");
        }
    }

    #[test]
    fn static_build_is_detected_only_in_a_valid_manifest() {
        let build = static_build("app = \"shop\"\n[build]\nstatic = \"public\"\n");
        assert_eq!(build, Some(("shop".to_owned(), PathBuf::from("public"))));
        for text in
            ["app = ", "app = \"Shop\"\n[build]\nstatic = \"x\"", "[build]\nstatic = \"x\"", "app = \"x\""]
        {
            assert_eq!(static_build(text), None, "{text}");
        }
    }
}
