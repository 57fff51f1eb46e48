//! `nodectl import compose`: one manifest for each service of a compose file, and a report on
//! every key. Needs no cluster.
//!
//! `yaml.rs` and `interpolate.rs` read the file, `service.rs` translates a service, and
//! `network.rs` and `storage.rs` handle its ports and mounts.

mod interpolate;
mod network;
mod service;
mod storage;
#[cfg(test)]
mod tests;
mod yaml;

use crate::cli::commands::apps::config::dotenv::{self, Variables};
use crate::cli::failure::Failure;
use crate::cli::output::OutputArguments;
use crate::cli::output::{Out, Tone, plain};
use anyhow::Context;
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum ImportVerb {
    /// Write SERVICE.nodectl.toml beside a Docker Compose file, for each of its services
    #[command(after_help = "Example:\n  nodectl import compose compose.yaml")]
    Compose(ComposeArguments),
}

#[derive(Args, Debug)]
pub struct ComposeArguments {
    /// The compose file
    file: PathBuf,
    /// Overwrite existing manifests
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Debug, Default, Serialize)]
struct Import {
    /// Dependencies first.
    manifests: Vec<Manifest>,
    keys: Vec<KeyReport>,
}

#[derive(Debug, Serialize)]
struct Manifest {
    app: String,
    path: PathBuf,
    #[serde(skip)]
    text: String,
}

#[derive(Debug, Serialize)]
struct KeyReport {
    key: String,
    #[serde(flatten)]
    outcome: Outcome,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "outcome", content = "detail", rename_all = "lowercase")]
enum Outcome {
    Kept,
    Changed(String),
    Unsupported(String),
}

pub fn run(ImportVerb::Compose(args): ImportVerb) -> anyhow::Result<()> {
    let dir = args.file.parent().unwrap_or(Path::new(""));
    let env_file = dir.join(".env");
    let mut variables = if env_file.is_file() { dotenv::read(&env_file)? } else { Variables::new() };
    variables.extend(
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())),
    );
    let import = translate(&dotenv::read_text(&args.file)?, dir, &variables)
        .map_err(|problem| Failure::new(format!("{}: {problem}", args.file.display())))?;
    if let Some(existing) = import.manifests.iter().find(|manifest| !args.force && manifest.path.exists()) {
        return Err(Failure::new(format!("{} exists", existing.path.display()))
            .hint("nothing was written; --force overwrites it")
            .into());
    }
    for Manifest { path, text, .. } in &import.manifests {
        // Private, since the environment often includes passwords.
        let file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .with_context(|| format!("could not write {}", path.display()))?;
    }
    show(&Out::new(args.output), &import)
}

fn show(out: &Out, import: &Import) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(import);
    }
    for KeyReport { key, outcome } in &import.keys {
        let (tone, word, text) = match outcome {
            Outcome::Kept => (Tone::Dim, "kept", key.clone()),
            Outcome::Changed(detail) => (Tone::Warn, "changed", format!("{key}: {detail}")),
            Outcome::Unsupported(detail) => (Tone::Bad, "unsupported", format!("{key}: {detail}")),
        };
        out.line(format!("{} {}", out.paint.paint(tone, &format!("{word:<11}")), plain(&text)))?;
    }
    out.line("\nCheck the manifests for passwords before you commit them. Deploy in this order:")?;
    for manifest in &import.manifests {
        out.line(format!("  nodectl deploy -f {}", shlex::try_quote(&manifest.path.to_string_lossy())?))?;
    }
    Ok(())
}

fn translate(text: &str, dir: &Path, variables: &Variables) -> Result<Import, String> {
    // Common in text copied from a web page. YAML would take it as part of a key or a word.
    if let Some(index) =
        text.lines().position(|line| line.chars().take_while(|c| *c != '#').any(|c| c == '\u{a0}'))
    {
        return Err(format!(
            "line {}: no-break space; use a plain space, or \\u00a0 in double quotes",
            index + 1
        ));
    }
    let mut interpolator = interpolate::Interpolator::new(variables);
    let document = yaml::parse(text, &mut |text| interpolator.expand(text))?;
    let services = &document["services"];
    if yaml::entries(services).next().is_none() {
        return Err("it has no services".into());
    }
    let mut import = Import::default();
    for name in interpolator.unset {
        import.keys.push(KeyReport {
            key: format!("${name}"),
            outcome: Outcome::Changed("not set, so it is empty".into()),
        });
    }
    for (key, value) in yaml::entries(&document).filter(|(key, _)| *key != "services") {
        import.keys.push(KeyReport { key: key.to_owned(), outcome: top_level(key, value) });
    }
    for name in deploy_order(services)? {
        let project = service::Project { document: &document, dir, variables };
        let (manifest, keys) = service::translate(name, project)?;
        if import.manifests.iter().any(|other| other.app == manifest.app) {
            return Err(format!("two services would become the app {}: rename one", manifest.app));
        }
        import.manifests.push(manifest);
        import.keys.extend(keys);
    }
    Ok(import)
}

fn top_level(key: &str, value: &Value) -> Outcome {
    match key {
        "volumes" if yaml::entries(value).any(|(_, options)| yaml::entries(options).next().is_some()) => {
            Outcome::Changed("volumes are local and start empty; their options are dropped".into())
        }
        "volumes" | "secrets" => Outcome::Kept,
        "version" | "name" => Outcome::Changed("not needed".into()),
        "networks" => Outcome::Changed(network::ONE_NETWORK.into()),
        _ if key.starts_with("x-") => Outcome::Changed("expanded where it is used".into()),
        _ => Outcome::Unsupported("dropped".into()),
    }
}

fn deploy_order(services: &Value) -> Result<Vec<&str>, String> {
    let mut waiting: Vec<&str> = yaml::entries(services).map(|(name, _)| name).collect();
    let mut order = Vec::new();
    while !waiting.is_empty() {
        let is_ready = |name: &&str| {
            yaml::pairs(&services[*name]["depends_on"]).iter().all(|(other, _)| !waiting.contains(other))
        };
        let next = waiting
            .iter()
            .position(is_ready)
            .ok_or_else(|| format!("depends_on has a cycle among {}", waiting.join(", ")))?;
        order.push(waiting.remove(next));
    }
    Ok(order)
}
