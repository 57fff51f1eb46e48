//! Turns the source of a deploy into its request, and builds or uploads the image on the way.

use super::deploy::SourceArguments;
use super::deploy_source::{Source, check_out, find, select_environment};
use super::site::{Choice, Folder};
use super::static_choice::{builds_site, is_static_site, serves_directory, staticfile_root};
use crate::client::Client;
use crate::client::upload::{TransferBar, spawn_upload};
use crate::commands::images::build::{self, Project};
use crate::commands::images::image::watch_load;
use crate::commands::images::image_transfer::pull_for_deploy;
use crate::failure::{Failure, from_status};
use crate::output::Out;
use crate::target::{MANIFEST, label_from, parse_app};
use nodectl_proto::v1::{self, BuildChunk, DeployRequest, ImageSource, ManifestSource};
use std::path::{Path, PathBuf};
use tokio_stream::StreamExt;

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

    let directory = match &source {
        Source::Code { dir } | Source::Site { dir } | Source::Manifest { dir, .. } => Some(dir.clone()),
        Source::Image { .. } => None,
    };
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
            let dir = staticfile_root(&dir)?.unwrap_or(dir);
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

    message.is_built = is_directory || message.image_override.is_some();
    // A reused image may be that of an earlier commit.
    let built_directory = directory.filter(|_| message.is_built && !options.reuse_unchanged);
    let commit_subject = built_directory.and_then(|dir| build::commit_subject(&options, &dir));

    let fetched = args.fetched.clone();
    let of_upload = notes.iter().filter_map(|note| note.strip_prefix("warning: ")).map(str::to_owned);
    message.checkout = Some(v1::AppSource {
        url: fetched.source_url.unwrap_or_default(),
        reference: fetched.source_ref.unwrap_or_default(),
        directory: fetched.source_dir.unwrap_or_default(),
        warnings: fetched.source_warning.into_iter().chain(of_upload).collect(),
        commit_subject: commit_subject.unwrap_or_default(),
        ..v1::AppSource::default()
    });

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
