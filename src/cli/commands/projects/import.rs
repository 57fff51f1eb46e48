//! `nodectl project convert`: writes the manifests of a Compose project and reports on every key. Needs no cluster.

use super::{ComposeOptions, report};
use crate::commands::deployments::platforms;
use crate::failure::Failure;
use crate::output::{Out, OutputArguments};
use crate::target::parse_app;
use anyhow::Context;
use clap::{Args, ValueHint};
use nodectl_project::compose::{KeyReport, Project, Target};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
pub struct ConvertArguments {
    /// The file, and any Compose files that override it [default: as for docker compose]
    #[arg(value_hint = ValueHint::FilePath)]
    file: Vec<PathBuf>,
    /// The same as FILE (repeatable)
    #[arg(short = 'f', long = "file", value_name = "FILE", value_hint = ValueHint::FilePath)]
    file_flag: Vec<PathBuf>,
    /// Name for the app of a fly.toml, render.yaml or app.json; a prefix if the file has several
    #[arg(long, visible_alias = "app", visible_short_alias = 'a', value_name = "APP", value_parser = parse_app)]
    name: Option<String>,
    /// Overwrite existing manifests
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    compose: ComposeOptions,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct Import {
    project: String,
    /// Dependencies first.
    manifests: Vec<Manifest>,
    /// The secrets that the manifests name in place of passwords.
    secrets: Vec<SecretFile>,
    keys: Vec<KeyReport>,
}

#[derive(Serialize)]
struct Manifest {
    app: String,
    path: PathBuf,
}

#[derive(Serialize)]
struct SecretFile {
    name: String,
    path: PathBuf,
}

pub fn run(args: ConvertArguments) -> anyhow::Result<()> {
    let given = [args.file, args.file_flag].concat();
    // The smallest `fly.toml` is also a valid manifest, which only a deploy could take as one.
    let is_fly = |file: &&Path| given.len() == 1 && file.ends_with("fly.toml");
    if let Some(file) = platforms::select(&given)?.or(given.first().map(PathBuf::as_path).filter(is_fly)) {
        if args.compose.has_flag() {
            return Err(Failure::usage("--project-name, --profile and --env-file are for a Compose file")
                .hint("name the app with --name")
                .into());
        }
        return platforms::convert(file, args.name.as_deref(), args.force, &Out::new(args.output));
    }
    if args.name.is_some() {
        return Err(Failure::usage("--name is for a fly.toml, render.yaml or app.json")
            .hint("name that file, or name a Compose project with --project-name")
            .into());
    }

    let mut source = args.compose.options(given, PathBuf::new()).load()?;
    source.separate_private_values()?;
    let project = source.translate(Target::Import)?;

    let as_named = source.files[0].parent().unwrap_or(Path::new(""));
    let (mut manifests, mut files) = (Vec::new(), Vec::new());
    for app in &project.apps {
        let dir = if app.dir == source.dir { as_named } else { app.dir.as_path() };
        let path = dir.join(format!("{}.nodectl.toml", app.name));
        files.push((path.clone(), app.text()?));
        files.extend(app.dockerfile.clone().map(|text| (app.dockerfile_path(), text)));
        manifests.push(Manifest { app: app.name.clone(), path });
    }

    if let Some((existing, _)) = files.iter().find(|(path, _)| !args.force && path.exists()) {
        return Err(Failure::new(format!("{} exists", existing.display()))
            .hint("nothing was written; --force overwrites it")
            .into());
    }

    let secrets = save_secrets(&project)?;
    for (path, text) in &files {
        write_private(path, text.as_bytes())?;
    }

    show(&Out::new(args.output), &Import { project: project.name, manifests, secrets, keys: project.keys })
}

/// Writes each password to a file outside the project, where neither a commit nor a build includes it.
fn save_secrets(project: &Project) -> anyhow::Result<Vec<SecretFile>> {
    let secrets = project.apps.iter().flat_map(|app| &app.secrets);
    let values: BTreeMap<&String, &[u8]> = secrets.map(|secret| (&secret.name, &secret.value[..])).collect();
    if values.is_empty() {
        return Ok(Vec::new());
    }

    let directory = tempfile::Builder::new()
        .prefix("nodectl-secrets-")
        .permissions(std::fs::Permissions::from_mode(0o700))
        .tempdir()
        .context("could not create a directory for the passwords; set TMPDIR to a writable one")?
        .keep();

    let mut files = Vec::new();
    for (name, value) in values {
        let path = directory.join(name);
        write_private(&path, value)?;
        files.push(SecretFile { name: name.clone(), path });
    }
    Ok(files)
}

/// Manifests are private too, since a build argument may hold a password.
fn write_private(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(content))
        .with_context(|| format!("could not write {}", path.display()))
}

fn show(out: &Out, import: &Import) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(import);
    }

    for key in &import.keys {
        out.line(report::line(out, key))?;
    }

    if let Some(directory) = import.secrets.first().and_then(|secret| secret.path.parent()) {
        out.line("\nThe manifests have secrets in place of passwords and of values from env files. Store those first:")?;
        for SecretFile { name, path } in &import.secrets {
            out.line(format!("  nodectl secret set {name} --exact < {}", quoted(path)?))?;
        }
        out.line(format!("  rm -r {}", quoted(directory)?))?;
    }

    out.line("\nDeploy in this order:")?;
    for manifest in &import.manifests {
        out.line(format!("  nodectl deploy -f {}", quoted(&manifest.path)?))?;
    }

    Ok(())
}

fn quoted(path: &Path) -> anyhow::Result<String> {
    Ok(shlex::try_quote(&path.to_string_lossy())?.into_owned())
}
