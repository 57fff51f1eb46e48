//! Turns the source of a deploy into its request, and builds or uploads the image on the way.

use super::deploy::SourceArguments;
use super::deploy_method::{self, Method};
use super::deploy_source::{Source, check_out, find, select_environment};
use super::frontend;
use super::host_app::{HostApp, runnable_source};
use super::site::{Choice, Folder};
use super::unused::Report;
use crate::client::Client;
use crate::client::upload::{TransferBar, spawn_source_upload};
use crate::commands::images::build;
use crate::commands::images::image::watch_load;
use crate::commands::images::image_transfer::pull_for_deploy;
use crate::failure::{Failure, from_status, is_denied};
use crate::output::{Out, warning_in};
use nodectl_driver::Answers;
use nodectl_model::manifest::parse;
use nodectl_project::label::some_of;
use nodectl_project::ways::Record;
use nodectl_proto::v1::{self, BuildChunk, DeployRequest, ImageSource, ManifestSource, TagPolicy};
use std::path::{Path, PathBuf};
use tokio_stream::StreamExt;

/// Converts the arguments to a request, building directories first.
pub(crate) async fn request_of(
    args: &SourceArguments,
    client: &Client,
    out: &Out,
    notes: &mut Vec<String>,
) -> anyhow::Result<DeployRequest> {
    let mut unused = Report::default();
    let message = Box::pin(request_with_report(args, client, out, notes, &mut unused)).await?;
    notes.extend(unused.notes());
    Ok(message)
}

/// As [`request_of`]. `unused` is also set after a failure, which it often explains.
pub(super) async fn request_with_report(
    args: &SourceArguments,
    client: &Client,
    out: &Out,
    notes: &mut Vec<String>,
    unused: &mut Report,
) -> anyhow::Result<DeployRequest> {
    let args = &mut args.clone();
    let _checkout = check_out(args)?;

    let source = match find(args, notes) {
        found @ (Ok(Source::Site { .. }) | Err(_)) => {
            Box::pin(runnable_source(args, client)).await.map_or(found, Ok)
        }
        found => found,
    };
    let mut source = source.inspect_err(|_| *unused = Report::of_refused(args))?;
    if args.port.is_some() && !matches!(source, Source::Image { .. } | Source::Code { .. }) {
        return Err(Failure::usage("--port is for --image and for builds without a manifest").into());
    }
    if let Source::Manifest { file_name, text, .. } = &mut source {
        let environment = &mut args.build.deploy_environment;
        if let Some(app) = &args.name {
            if let Ok(manifest) = parse(file_name, text) {
                let context = environment.context.get_or_insert_default();
                context.renamed_apps.insert(manifest.app.to_string(), app.clone());
            }
            notes.extend(super::rename::set_app(text, app, args.environment.as_deref()));
        }
        environment.manifest = Some(ManifestSource { file_name: file_name.clone(), text: text.clone() });
        environment.name = args.environment.clone().unwrap_or_default();
    }

    let (source, original) = select_environment(source, args.environment.as_deref(), notes)?;
    let method = Box::pin(deploy_method::choose(args, &source, Some(client), notes)).await;
    let method = method.inspect_err(|_| *unused = Report::of_refused(args))?;
    if let Some(app) = Box::pin(HostApp::find(&source, &method, client, notes)).await? {
        return Box::pin(prepare(args, app.source(), app.method(), client, out, notes)).await;
    }
    *unused = Box::pin(Report::of(args, &source, &method, Some(client))).await?;

    let mut message = prepare(args, source, method, client, out, notes).await?;
    message.checkout.get_or_insert_default().warnings.extend(unused.warnings());
    if !args.skips_pull {
        notes.extend(pull_for_deploy(&message, args.build.pull, client, out).await?);
    }

    // The server gets the author's text, so that its errors name the right lines.
    if let Some(original) = original {
        message.source = Some(v1::deploy_request::Source::Manifest(original));
        message.environment = args.environment.clone().unwrap_or_default();
    }

    Ok(message)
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
    let method = Box::pin(deploy_method::choose(args, &source, Some(client), notes)).await?;
    let message = Box::pin(prepare(args, source, method, client, out, notes)).await?;
    notes.extend(pull_for_deploy(&message, args.build.pull, client, out).await?);
    Ok(message)
}

/// Builds the source if necessary and creates the request.
async fn prepare(
    args: &SourceArguments,
    source: Source,
    method: Method,
    client: &Client,
    out: &Out,
    notes: &mut Vec<String>,
) -> anyhow::Result<DeployRequest> {
    let mut message = DeployRequest {
        reset_scale: args.reset_scale,
        discard_edits: args.discard_edits,
        restore_point_timeout_ms: args.restore_point_timeout.map(|limit| limit.as_millis() as u64),
        env: crate::commands::apps::exec::environment(&args.env)?,
        volumes: args.volume.clone(),
        may_ignore_image_volumes: args.converted.is_some(),
        environment_context: args.build.deploy_environment.context.clone(),
        ..DeployRequest::default()
    };
    message.set_tag_policy(if args.build.pull { TagPolicy::Stored } else { TagPolicy::Follow });
    let mut options = args.build.clone();
    options.env = message.env.clone();
    options.deploy_environment.variables = message.env.keys().cloned().collect();

    let directory = match &source {
        Source::Code { dir } | Source::Site { dir } | Source::Manifest { dir, .. } => Some(dir.clone()),
        Source::Image { .. } => None,
    };
    let is_directory = matches!(source, Source::Code { .. } | Source::Site { .. });
    if let Source::Manifest { text, dir, .. } = &source {
        // Before the build, which may take minutes: a missing source is found at once.
        let sources = super::files::Sources { dir, is_confined: options.is_commit() };
        message.stored_files = match Box::pin(super::files::upload(text, sources, client, out, notes)).await {
            Err(error) if options.is_plan && is_denied(&error) => String::new(),
            digest => digest?,
        };
    }

    let (app, built) = match method {
        Method::Image => (args.name.clone().unwrap_or_default(), None),
        Method::Site { app, dir } if options.skips_build => {
            // An upload would move the image's name. The scan finds the errors of the files.
            Folder::scan(&dir, options.site_files())?;
            (app, Some(nodectl_proto::UNBUILT_IMAGE.to_owned()))
        }
        Method::Site { app, dir } => {
            let downloads = match &source {
                Source::Manifest { file_name, text, .. } => {
                    parse(file_name, text).map_err(Failure::of_manifest)?.downloads
                }
                _ => Vec::new(),
            };
            let image = match build_site(client, out, &dir, options.site_files(), downloads, &app, notes)
                .await
            {
                Err(error) if options.is_plan && is_denied(&error) => nodectl_proto::UNBUILT_IMAGE.to_owned(),
                digest => digest?,
            };
            (app, Some(image))
        }
        Method::Build { app, project, is_site } => {
            options.is_site = is_site;
            message.refuse_if_superseded = !options.reuse_unchanged;
            if let Some(answers) = &args.answers {
                let request = before_build(args, &message, &app);
                options.preflight =
                    Some(frontend::driver(client, out, Answers::clone(answers)).preflight(request));
            }
            let image = Box::pin(build::for_deploy(client, &project, &options, &app, notes)).await?;
            (app, Some(image))
        }
    };

    let port = args.port.map(u32::from);
    message.source = Some(match source {
        Source::Image { image } => v1::deploy_request::Source::Image(ImageSource { image, app, port }),
        Source::Code { .. } | Source::Site { .. } => {
            let image = built.expect("a directory is always built");
            v1::deploy_request::Source::Image(ImageSource { image, app, port })
        }
        Source::Manifest { file_name, text, .. } => {
            message.image_override = built;
            v1::deploy_request::Source::Manifest(ManifestSource { file_name, text })
        }
    });

    message.is_built = is_directory || message.image_override.is_some();
    message.image_override = message.image_override.or_else(|| args.image_override.clone());
    // A reused image may be that of an earlier commit.
    let built_directory = directory.filter(|_| message.is_built && !options.reuse_unchanged);
    let commit_subject = built_directory.and_then(|dir| build::commit_subject(&options, &dir));

    let of_upload = notes.iter().filter_map(|note| warning_in(note));
    message.checkout = Some(v1::AppSource {
        warnings: args.checkout.warnings.iter().cloned().chain(of_upload).collect(),
        commit_subject: commit_subject.unwrap_or_default(),
        choice: args.way.record.as_ref().map(Record::encode).unwrap_or_default(),
        ..v1::AppSource::clone(&args.checkout)
    });

    Ok(message)
}

/// The request for a plan before the build. `message` has the flags.
fn before_build(args: &SourceArguments, message: &DeployRequest, app: &str) -> DeployRequest {
    let environment = &args.build.deploy_environment;
    let source = match &environment.manifest {
        Some(manifest) => v1::deploy_request::Source::Manifest(manifest.clone()),
        None => {
            let port = args.port.map(u32::from);
            v1::deploy_request::Source::Image(ImageSource { image: String::new(), app: app.to_owned(), port })
        }
    };
    DeployRequest { source: Some(source), environment: environment.name.clone(), ..message.clone() }
}

/// Uploads a directory and returns the digest of the image that serves it. A name could instead resolve to a
/// concurrent build with the same name.
pub async fn build_site(
    client: &Client,
    out: &Out,
    dir: &Path,
    choice: Choice,
    downloads: Vec<String>,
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
    let offers_list = site.is_worth_listing();
    let (upload, answer) = spawn_source_upload(offers_list, move |known, writer| match known {
        Some(known) => site.write_list(&known, writer),
        None => site.write_tar(writer),
    });
    let (chunks, sending) = upload.split();
    let counting = bar.clone();

    let first = BuildChunk { name: app.to_owned(), downloads, offers_list, ..BuildChunk::default() };
    let chunks = tokio_stream::once(first).chain(chunks.map(move |data| {
        counting.sent(data.len());
        BuildChunk { data, ..BuildChunk::default() }
    }));
    let call = async {
        let mut stream = images.build_static(chunks).await.map_err(from_status)?.into_inner();
        if offers_list {
            let reply = stream.message().await.map_err(from_status)?;
            let _ = answer.send(reply.and_then(|progress| progress.known_files));
        }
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
