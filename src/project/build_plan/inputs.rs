//! Everything besides the source that a plan depends on: the manifest, and the app as it runs now.

use crate::languages::package;
use crate::procfile::Lines;
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::manifest::built::PROCFILE_VARIABLE;
use nodectl_model::syntax::text::without_mark;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The image label with the [`Choices`] of its build, as JSON.
pub const CHOICES_LABEL: &str = "nodectl.build-choices";
/// The program that starts the processes in an image from a builder.
pub const LAUNCHER: &str = "/cnb/lifecycle/launcher";
/// The version of Heroku's stack and builder for a new app.
pub const HEROKU_VERSION: u32 = 26;
/// That of the builds whose [`Choices`] name none.
const FORMER_HEROKU_VERSION: u32 = 24;

/// Empty values select the defaults.
#[derive(Clone, Default)]
pub struct Inputs {
    pub buildpacks: Vec<String>,
    pub stack: String,
    /// Selects Cloud Native Buildpacks.
    pub builder: String,
    /// The app's config, which buildpacks read from their environment directory.
    pub env: BTreeMap<String, String>,
    /// The manifest's `[build] workspace`.
    pub workspace: Option<String>,
    /// The manifest's `[build] static`: the directory that the build has to write.
    pub site_directory: Option<String>,
    /// The output of a build script is all that is wanted, even if the source seems to have a server.
    pub is_site: bool,
    /// The processes that the manifest has a table or a route for.
    pub declared: BTreeSet<String>,
    /// The manifest gives a process or a job its own command, which needs the app's code.
    pub has_commands: bool,
    /// The manifest gives `web` its own command.
    pub has_web_command: bool,
    /// A command of the manifest has a `$` and runs no shell.
    pub has_literal_variable: bool,
    /// A release of the app serves, so its source is known to work as it was built before.
    pub is_serving: bool,
    /// The app is a preview of another, whose source was accepted.
    pub is_preview: bool,
    /// The command of `web` in the app's current release.
    pub current_web: Option<Vec<String>>,
    pub current_port: Option<u16>,
    /// The processes of the release that serves.
    pub current_processes: BTreeSet<String>,
    /// The choices of the build that made the serving image, if that is available.
    pub current_choices: Option<Choices>,
    /// For a preview: [`Inputs::served_heroku_version`] of the app that it is a copy of.
    pub original_heroku_version: Option<u32>,
    /// The reason that the serving image could not be read.
    pub image_failure: Option<String>,
    /// The release that serves did not take its Node.js version from `.nvmrc` or `.node-version`.
    pub ignored_node_file: bool,
}

/// The decisions that an app's next build repeats. They are stored in the image, so a rollback restores them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Choices {
    /// The directory of the workspace's member.
    pub workspace: Option<String>,
    pub uses_bun: bool,
    pub adds_project_file: bool,
    pub adds_asset_script: bool,
    /// A builder's launcher expands the variables in commands that are lists.
    pub expands_lists: bool,
    /// PHP and gunicorn get at least two workers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub adds_workers: bool,
    /// The version of Heroku's stack and builder, for the builds that name neither. `None` before 0.9.
    pub heroku_version: Option<u32>,
}

impl Inputs {
    /// Takes over the processes of an app. `manifest` is the text that `spec` came from, if any.
    pub fn set_processes(&mut self, spec: &AppSpec, manifest: &str) {
        let processes = || spec.processes.values().chain(spec.jobs.iter().map(|job| &job.process));
        self.declared = declared_processes(spec, manifest);
        self.has_commands = processes().any(has_own_command);
        self.has_literal_variable = processes().any(has_literal_variable);
        self.has_web_command =
            spec.processes.iter().any(|(name, it)| name.as_str() == "web" && has_own_command(it));
    }

    /// Whether the app runs the buildpack's default `web` process. A Procfile with only workers means that it
    /// does not, unless the manifest asks for it or the app serves with it already.
    pub fn uses_default_web(&self, procfile: &Lines, command: &[String]) -> bool {
        procfile.keys().all(|name| name == "release")
            || self.declared.contains("web")
            || self.current_web.as_deref().map(without_launcher) == Some(without_launcher(command))
    }

    pub fn serves_with_start_script(&self) -> bool {
        self.serves_with(package::is_start_command)
    }

    /// Whether the app serves, with a `web` command whose text matches.
    pub fn serves_with(&self, is_match: impl Fn(&str) -> bool) -> bool {
        self.is_serving && self.current_web.as_ref().is_some_and(|web| is_match(&web.join(" ")))
    }

    /// `None` unless buildpacks have built the serving image, or may have.
    pub fn served_heroku_version(&self) -> Option<u32> {
        match &self.current_choices {
            Some(choices) => Some(choices.heroku_version.unwrap_or(FORMER_HEROKU_VERSION)),
            None => self.image_failure.is_some().then_some(FORMER_HEROKU_VERSION),
        }
    }

    /// An app keeps its version, until a build names a newer one.
    pub(super) fn heroku_version(&self) -> u32 {
        let kept = self.served_heroku_version().or(self.original_heroku_version).unwrap_or(HEROKU_VERSION);
        let tag = self.stack.strip_prefix("heroku/heroku:").or(self.builder.strip_prefix("heroku/builder:"));
        let named = tag.and_then(|tag| tag.trim_end_matches("-build").parse().ok());
        kept.max(named.unwrap_or(0))
    }

    /// Whether the serving image was built without this choice.
    pub(super) fn served_without(&self, choice: impl Fn(&Choices) -> bool) -> bool {
        self.current_choices.as_ref().is_some_and(|choices| !choice(choices))
    }

    /// Whether the manifest or the serving release has only other processes than `web`.
    pub(super) fn has_no_web(&self) -> bool {
        let runs_others = self.has_commands && !self.declared.is_empty();
        (runs_others || (self.is_serving && self.current_web.is_none())) && !self.declared.contains("web")
    }
}

/// A command without the word that selects the launcher's form.
pub fn without_launcher(command: &[String]) -> &[String] {
    match command {
        [first, rest @ ..] if first == "--" || first == LAUNCHER => rest,
        _ => command,
    }
}

/// Reads the tables from the text, because the spec of a manifest without any has `web` too.
fn declared_processes(spec: &AppSpec, manifest: &str) -> BTreeSet<String> {
    let document: toml::Table = toml::from_str(without_mark(manifest)).unwrap_or_default();
    let tables =
        document.get("process").and_then(toml::Value::as_table).into_iter().flat_map(|table| table.keys());
    let routed =
        spec.routes.iter().map(|route| &route.process).chain(spec.tcp.iter().map(|tcp| &tcp.process));
    tables.cloned().chain(routed.map(ToString::to_string)).collect()
}

fn has_own_command(process: &ProcessSpec) -> bool {
    !process.env.contains_key(PROCFILE_VARIABLE)
        && (process.command.is_some() || process.container.entrypoint.is_some())
}

fn has_literal_variable(process: &ProcessSpec) -> bool {
    let Some([program, arguments @ ..]) = process.command.as_deref() else { return false };
    has_own_command(process) && !program.ends_with("sh") && arguments.iter().any(|word| word.contains('$'))
}
