//! Parses targets (`shop`, `shop/web`, `shop/web.3`) and finds the default app. The server
//! validates names again; checking here gives a faster error.

use super::failure::Failure;
use crate::output::OutputArguments;
use clap::Args;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

pub use nodectl_project::label::label_from;

/// An app, process or instance: named, or taken from `-a` or ./nodectl.toml.
#[derive(Args, Debug, Clone, Default)]
pub struct TargetArguments {
    /// APP, APP/PROCESS or APP/PROCESS.N [default: the app in ./nodectl.toml]
    #[arg(value_parser = parse_target)]
    pub target: Option<Target>,
    /// App name (alternative to TARGET)
    #[arg(short, long, value_parser = parse_app, conflicts_with = "target")]
    pub app: Option<String>,
}

#[derive(Args, Debug)]
pub struct TargetOnly {
    #[command(flatten)]
    pub target: TargetArguments,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// An app, process or instance, as the user names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub app: String,
    pub process: Option<String>,
    pub slot: Option<u32>,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.app)?;
        if let Some(process) = &self.process {
            write!(f, "/{process}")?;
        }
        if let Some(slot) = self.slot {
            write!(f, ".{slot}")?;
        }
        Ok(())
    }
}

impl Target {
    pub fn app(app: impl Into<String>) -> Self {
        Self { app: app.into(), process: None, slot: None }
    }
}

/// Parses a target.
///
/// # Errors
/// The text is not a valid target; the message shows the expected form.
pub fn parse_target(text: &str) -> Result<Target, String> {
    let Some((app, rest)) = text.split_once('/') else {
        if let Some((process, slot)) = text.split_once('.')
            && slot.parse::<u32>().is_ok()
        {
            return Err(format!("missing app name: use APP/{process}.{slot}"));
        }
        return Ok(Target::app(parse_app(text)?));
    };

    let app = parse_app(app)?;
    let (process, slot) = match rest.split_once('.') {
        None => (rest, None),
        Some((process, slot)) => {
            let slot = slot.parse::<u32>().map_err(|_| {
                format!("invalid instance number {slot:?}: expected a target such as {app}/{process}.1")
            })?;
            (process, Some(slot))
        }
    };

    Ok(Target { process: Some(parse_label("process", process)?), app, slot })
}

/// Reads an app's name.
///
/// # Errors
/// It is not a DNS label of at most 40 bytes.
pub fn parse_app(text: &str) -> Result<String, String> {
    parse_label("app", text)
}

/// Reads the name of a tenant.
pub(super) fn parse_tenant(text: &str) -> Result<String, String> {
    parse_label("tenant", text)
}

/// Reads the name of a context.
pub(super) fn parse_context(text: &str) -> Result<String, String> {
    parse_label("context", text)
}

/// Reads the name of a config set.
///
/// # Errors
/// It is not a DNS label of at most 40 bytes.
pub fn parse_set(text: &str) -> Result<String, String> {
    parse_label("config set", text)
}

/// Reads the name of a secret.
///
/// # Errors
/// It is not a DNS label of at most 40 bytes.
pub fn parse_secret(text: &str) -> Result<String, String> {
    parse_label("secret", text)
}

/// Reads the name of a process.
///
/// # Errors
/// It is not a DNS label of at most 40 bytes.
pub fn parse_process(text: &str) -> Result<String, String> {
    parse_label("process", text)
}

/// Names become host names, so they must be DNS labels. The server applies the same rule from the model.
fn parse_label(kind: &str, name: &str) -> Result<String, String> {
    let fits = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let problem = if name.is_empty() {
        "is empty"
    } else if name.len() > 40 {
        "is longer than 40 characters"
    } else if name.starts_with('-') || name.ends_with('-') {
        "starts or ends with a hyphen"
    } else if !name.bytes().all(fits) {
        "has characters other than a-z, 0-9 and hyphen"
    } else {
        return Ok(name.to_owned());
    };

    Err(format!("the {kind} name {name:?} {problem}"))
}

/// The manifest that supplies the app name when no argument does.
pub const MANIFEST: &str = "nodectl.toml";

/// A target, with a note on its origin if it is a default.
pub struct Chosen {
    pub target: Target,
    pub note: Option<String>,
}

/// Returns the target argument, else the app from `-a`, else the app in ./nodectl.toml.
///
/// # Errors
/// None of them is present, or the manifest cannot be read.
pub fn choose(args: &TargetArguments) -> anyhow::Result<Chosen> {
    match choose_optional(args)? {
        Some(chosen) => Ok(chosen),
        None => Err(Failure::usage("no app specified, and no nodectl.toml in this directory")
            .hint("specify APP, APP/PROCESS, APP/PROCESS.N or -a APP; see `nodectl app ls`")
            .into()),
    }
}

/// Like [`choose`], but `None` where nothing names an app.
///
/// # Errors
/// The manifest is there and cannot be read.
pub fn choose_optional(args: &TargetArguments) -> anyhow::Result<Option<Chosen>> {
    if let Some(target) = &args.target {
        return Ok(Some(Chosen { target: target.clone(), note: None }));
    }
    if let Some(app) = &args.app {
        return Ok(Some(Chosen { target: Target::app(app), note: None }));
    }
    let path = find_manifest();
    let Some(ManifestApps { top, environments }) = manifest_apps(&path)? else { return Ok(None) };
    let app = crate::environment::choose(top, &environments)?;
    let note = format!("app {app} ({})", path.display());
    Ok(Some(Chosen { target: Target::app(app), note: Some(note) }))
}

/// Returns the given app, else the app in ./nodectl.toml.
///
/// # Errors
/// As for [`choose`].
pub fn choose_app(app: Option<&String>) -> anyhow::Result<Chosen> {
    choose(&TargetArguments { target: None, app: app.cloned() })
}

/// The app of an environment.
pub struct EnvironmentApp {
    pub app: String,
    /// Neither the top level nor another environment has that app.
    pub is_exclusive: bool,
}

/// Returns the app that an environment of ./nodectl.toml has.
///
/// # Errors
/// The manifest is missing or unreadable, or has no such environment.
pub fn app_of_environment(name: &str) -> anyhow::Result<EnvironmentApp> {
    let path = find_manifest();
    let Some(ManifestApps { top, mut environments }) = manifest_apps(&path)? else {
        anyhow::bail!("--environment needs a {MANIFEST} in this directory; name the app with -a APP");
    };
    if let Some(app) = environments.remove(name) {
        let is_exclusive = app != top && environments.values().all(|other| *other != app);
        return Ok(EnvironmentApp { app, is_exclusive });
    }

    let known: Vec<String> = environments.into_keys().collect();
    let known = if known.is_empty() { "no [environment.NAME] table".to_owned() } else { known.join(", ") };
    anyhow::bail!("there is no environment {name:?}: {} has {}", path.display(), crate::output::plain(&known))
}

/// The manifest of the current directory, else the nearest one above it. The file may not exist.
pub fn find_manifest() -> PathBuf {
    parent_project().unwrap_or_else(|| ".".into()).join(MANIFEST)
}

/// The nearest parent directory with a manifest, if the current one has none. As with git, the search ends at the root
/// of a repository, and ignores another user's file, such as one in /tmp.
pub fn parent_project() -> Option<PathBuf> {
    use std::os::unix::fs::MetadataExt;

    let current = std::env::current_dir().ok()?;
    let owners = [current.metadata().ok()?.uid(), rustix::process::geteuid().as_raw()];
    for (depth, directory) in current.ancestors().enumerate() {
        if let Ok(file) = directory.join(MANIFEST).symlink_metadata() {
            return (depth > 0 && owners.contains(&file.uid()))
                .then(|| std::iter::repeat_n("..", depth).collect());
        }
        if directory.join(".git").exists() {
            break;
        }
    }
    None
}

/// The apps that a manifest deploys.
struct ManifestApps {
    top: String,
    /// By the environment's name.
    environments: BTreeMap<String, String>,
}

/// `None` if there is no such file.
fn manifest_apps(path: &Path) -> anyhow::Result<Option<ManifestApps>> {
    let name = path.display();
    let text = match crate::input::read_manifest(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        // The directory is closed to this user, as another user's home is after `sudo -u`.
        Err(_) if path.symlink_metadata().is_err() => return Ok(None),
        Err(error) => return Err(Failure::new(format!("could not read {name}: {error}")).into()),
    };
    let table: toml::Table = toml::from_str(&text).map_err(|error| {
        Failure::new(format!("{name} is not valid TOML: {}", error.message()))
            .hint("run `nodectl deploy` to locate the error, or specify the app with -a APP")
    })?;
    let parse = |app: &str| parse_app(app).map_err(|problem| Failure::new(format!("{name}: {problem}")));
    let Some(top) = table.get("app").and_then(toml::Value::as_str) else {
        return Err(Failure::new(format!("{name} has no `app = \"…\"`"))
            .hint("add it, or name the app with -a APP")
            .into());
    };

    let mut apps = ManifestApps { top: parse(top)?, environments: BTreeMap::new() };
    for (environment, overrides) in
        table.get("environment").and_then(toml::Value::as_table).into_iter().flatten()
    {
        let app = overrides.get("app").and_then(toml::Value::as_str).unwrap_or(top);
        apps.environments.insert(environment.clone(), parse(app)?);
    }
    Ok(Some(apps))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_round_trip() {
        for text in ["shop", "shop/web", "shop/web.3", "a-1/b-2.0"] {
            assert_eq!(parse_target(text).expect(text).to_string(), text);
        }
    }

    #[test]
    fn invalid_target_error_explains_the_syntax() {
        for (text, part) in [
            ("", "is empty"),
            ("Shop", "a-z"),
            ("shop/", "process name \"\" is empty"),
            ("shop/web.x", "invalid instance number"),
            ("shop/web.", "invalid instance number"),
            ("web.3", "APP/web.3"),
            ("-shop", "hyphen"),
            ("a/b/c", "a-z"),
        ] {
            let error = parse_target(text).expect_err(text);
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
