//! `nodectl validate`: checks manifests without a cluster.

use super::apply::directory::Directory;
use super::apply::order::{self, ManifestFile};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{Out, OutputArguments, plain};
use clap::ValueHint;
use nodectl_model::manifest::ManifestError;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  nodectl validate\n  nodectl validate deploy shop/nodectl.toml")]
pub struct ValidateArguments {
    /// Manifests, or directories as for `apply`
    #[arg(value_name = "PATH", value_hint = ValueHint::AnyPath, default_value = ".")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Serialize)]
struct Report<'a> {
    valid: bool,
    files: Vec<String>,
    errors: Vec<ErrorView<'a>>,
}

#[derive(Serialize)]
struct ErrorView<'a> {
    file: &'a str,
    line: usize,
    key: &'a str,
    message: &'a str,
}

pub async fn run(args: ValidateArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    let tenant = client.given_tenant();
    let (directories, mut paths): (Vec<PathBuf>, Vec<PathBuf>) =
        args.paths.into_iter().partition(|path| path.is_dir());
    let (mut files, mut errors) = order::partition(paths.iter().map(|path| ManifestFile::read(path)));

    // Files that are named one by one may be alternatives for the same app.
    let mut apps = BTreeSet::new();
    files.retain(|file| apps.insert(file.app().to_owned()));
    errors.extend(check_together(&files, tenant));

    for directory in directories {
        let directory = Directory::scan(&directory)?;
        if let Some(note) = directory.note() {
            out.note(plain(&note));
        }
        let (files, own_errors) =
            order::partition(directory.manifests.iter().map(|path| ManifestFile::read(path)));
        errors.extend(own_errors);
        errors.extend(check_together(&files, tenant));
        paths.extend(directory.manifests);
    }

    show(&out, &paths, &errors)
}

/// Finds duplicate apps and cycles, without overrides and in each environment.
fn check_together(files: &[ManifestFile], tenant: Option<&str>) -> Vec<ManifestError> {
    let errors = order::by_dependencies(files.to_vec(), tenant).err().unwrap_or_default();
    if !errors.is_empty() {
        return errors;
    }

    let environments: BTreeSet<String> = files.iter().flat_map(ManifestFile::environments).collect();
    let in_environment = |name: &String| {
        let files = files.iter().map(|file| file.in_environment(Some(name.as_str()))).collect();
        let mut errors = order::by_dependencies(files, tenant).err().unwrap_or_default();
        errors.iter_mut().for_each(|error| error.message += &format!(" (in environment {name})"));
        errors
    };
    environments.iter().flat_map(in_environment).collect()
}

fn show(out: &Out, paths: &[PathBuf], errors: &[ManifestError]) -> anyhow::Result<ExitCode> {
    let files: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
    let valid = errors.is_empty();
    if out.is_json() {
        let errors = errors.iter().map(|ManifestError { file, line, key, message }| ErrorView {
            file,
            line: *line,
            key,
            message,
        });
        out.json(&Report { valid, files, errors: errors.collect() })?;
        return Ok(if valid { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }

    if !valid {
        return Err(Failure::of_manifest(errors.to_vec()).into());
    }
    for file in files {
        out.line(format!("{} is valid", plain(&file)))?;
    }

    Ok(ExitCode::SUCCESS)
}
