//! The files of Heroku, Fly and Render, which `nodectl_project::platforms` converts to manifests. This file reports on
//! their keys and writes the manifests, and `deploy.rs` deploys them without writing any.

pub(crate) mod deploy;

use crate::failure::Failure;
use crate::output::notices::Notice;
use crate::output::{Out, Tone, plain, say_note};
use anyhow::Context;
use nodectl_model::manifest::ManifestError;
use nodectl_project::compose::Outcome;
use nodectl_project::platforms::{Conversion, Key};
use serde_json::json;
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The deployment file among the files of a command.
///
/// # Errors
/// There are other files beside it.
pub(crate) fn select(files: &[PathBuf]) -> Result<Option<&Path>, Failure> {
    match files.iter().find(|file| Conversion::accepts(file)) {
        Some(file) if files.len() > 1 => {
            Err(Failure::usage(format!("{} cannot be combined with other files", file.display())))
        }
        found => Ok(found.map(PathBuf::as_path)),
    }
}

/// `nodectl project convert`. With `overwrites`, existing files are replaced.
pub(crate) fn convert(file: &Path, name: Option<&str>, overwrites: bool, out: &Out) -> anyhow::Result<()> {
    let conversion = read(file, name).map_err(refusal)?;
    let files = conversion.files();
    if let Some((existing, _)) = files.iter().find(|(path, _)| !overwrites && path.symlink_metadata().is_ok())
    {
        return Err(Failure::new(format!("{} exists", existing.display()))
            .hint("nothing was written; --force overwrites it")
            .into());
    }
    for (path, text) in &files {
        write(path, text, overwrites).with_context(|| format!("could not write {}", path.display()))?;
    }

    let apps = &conversion.deployment.apps;
    let generated: BTreeSet<&String> = apps.iter().flat_map(|app| &app.generated).collect();
    let encoding = if conversion.deployment.generates_base64 { "base64" } else { "hex" };
    let mut commands: Vec<String> = generated
        .iter()
        .map(|name| format!("openssl rand -{encoding} 32 | nodectl secret set {name}"))
        .collect();
    for app in apps {
        commands.extend(app.required.iter().map(|name| secret_command(name, &app.name)));
    }
    let root = conversion.root.to_string_lossy();
    commands.push(format!("nodectl apply {}", shlex::try_quote(if root.is_empty() { "." } else { &root })?));
    commands.extend(
        apps.iter()
            .filter_map(|app| Some(format!("nodectl job run {}/{}", app.name, app.setup_job.as_ref()?))),
    );

    if out.is_json() {
        let manifests =
            apps.iter().map(|app| json!({ "app": app.name, "path": conversion.manifest_path(app) }));
        return out.json(&json!({
            "manifests": manifests.collect::<Vec<_>>(),
            "files": files.iter().map(|(path, _)| path).collect::<Vec<_>>(),
            "commands": commands,
            "keys": conversion.deployment.keys,
        }));
    }

    differences(&conversion)
        .into_iter()
        .try_for_each(|(tone, line)| out.line(out.paint.paint(tone, &line)))?;
    files.iter().try_for_each(|(path, _)| out.line(plain(&format!("wrote {}", path.display()))))?;
    out.line(match generated.is_empty() {
        true => "\nTo deploy:",
        false => "\nTo deploy, skipping any secret that `nodectl secret ls` already lists:",
    })?;
    commands.iter().try_for_each(|command| out.line(plain(&format!("  {command}"))))
}

/// Checks a file for `nodectl app validate`.
pub(super) fn validate(file: &Path, out: &Out) -> Vec<ManifestError> {
    read(file, None).map(|conversion| show_differences(&conversion, out)).err().unwrap_or_default()
}

/// # Errors
/// The file is invalid, or has refused keys.
fn read(file: &Path, name: Option<&str>) -> Result<Conversion, Vec<ManifestError>> {
    read_below(Path::new(""), file, name)
}

/// As [`read`], for a file of the clone at `top`.
fn read_below(top: &Path, file: &Path, name: Option<&str>) -> Result<Conversion, Vec<ManifestError>> {
    let shown = |path: &Path| path.strip_prefix(top).unwrap_or(path).display().to_string();
    let conversion = Conversion::read(top, file, name).map_err(|error| {
        let text = error.to_string();
        let message = plain(text.strip_prefix(&format!("line {}: ", error.line())).unwrap_or(&text));
        vec![ManifestError { file: shown(file), line: error.line(), key: String::new(), message }]
    })?;

    let error = |(key, reason): (&Key, &str)| ManifestError {
        file: shown(&conversion.root.join(&key.file)),
        line: key.line,
        key: key.report.key.clone(),
        message: plain(format!("{}: {reason}", key.report.key).trim_start_matches(": ")),
    };
    let errors: Vec<ManifestError> = conversion.refusals().map(error).collect();
    if errors.is_empty() { Ok(conversion) } else { Err(errors) }
}

fn refusal(errors: Vec<ManifestError>) -> Failure {
    Failure::of_manifest(errors).hint("nothing was changed")
}

fn write(path: &Path, text: &str, overwrites: bool) -> std::io::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let mut options = std::fs::File::options();
    options
        .write(true)
        .create(true)
        .truncate(true)
        .create_new(!overwrites)
        .open(path)?
        .write_all(text.as_bytes())
}

fn secret_command(variable: &str, app: &str) -> String {
    format!("nodectl secret set {} -a {app}", shlex::try_quote(variable).unwrap_or_default())
}

fn show_differences(conversion: &Conversion, out: &Out) {
    if !out.is_json() {
        let lines = differences(conversion).into_iter().map(|(_, line)| line);
        out.select_notices(Notice::in_order(lines)).iter().for_each(|line| say_note(Tone::Dim, line));
    }
}

/// Keys with the same outcome share a line, and losses come last, where they are seen.
fn differences(conversion: &Conversion) -> Vec<(Tone, String)> {
    let mut groups = Vec::<(&Outcome, Vec<String>)>::new();
    for key in conversion.deployment.keys.iter().filter(|key| key.report.outcome != Outcome::Kept) {
        let place = format!("{} ({}:{})", key.report.key, key.file, key.line);
        match groups.iter_mut().rev().take(1000).find(|(outcome, _)| **outcome == key.report.outcome) {
            Some((_, places)) => places.push(place),
            None => groups.push((&key.report.outcome, vec![place])),
        }
    }

    groups.sort_by_key(|(outcome, _)| matches!(outcome, Outcome::Unsupported(_)));
    let line = |(outcome, places): (&Outcome, Vec<String>)| {
        let (tone, word, detail) = match outcome {
            Outcome::Kept | Outcome::Refused(_) => return None,
            Outcome::Changed(detail) => (Tone::Dim, "changed", detail),
            Outcome::Unsupported(detail) => (Tone::Warn, "warning: unsupported", detail),
        };
        Some((tone, plain(&format!("{word}: {}: {detail}", places.join(", ")))))
    };
    groups.into_iter().filter_map(line).collect()
}
