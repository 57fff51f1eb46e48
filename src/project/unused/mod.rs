//! Accounts for the deployment files, Dockerfiles and servers of a source that a deploy does not use. Pure; start at
//! [`find`].
//!
//! `files.rs` reports the ways that `crate::ways` has found, `arguments.rs` the `ARG`s that get no value, and
//! `framework_data.rs` the data that no file declares.

mod arguments;
mod files;
mod framework_data;
mod sqlite_file;
#[cfg(test)]
mod tests;

use crate::build_plan::{BuildPlan, Inputs, Summary};
use crate::dockerfile::Dockerfile;
use crate::listing::{Listing, split};
use crate::ways::{Caller, Way};
use crate::{languages, servers};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::manifest::SourceBuild;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// It bounds the work for a repository of examples.
const SERVERS_MAX: usize = 50;

/// The deploy that the source is compared with.
#[derive(Default)]
pub struct Deploy {
    pub caller: Caller,
    /// The app has a release already.
    pub is_existing: bool,
    /// The user has chosen among the ways to deploy.
    pub is_chosen: bool,
    pub method: Method,
    /// `[build]`, with the flags that override it.
    pub build: SourceBuild,
    pub has_manifest: bool,
    /// The settings that the app has or gets: those of its manifest, the flags and its current release.
    pub specs: Vec<AppSpec>,
    /// Its variables. The value of a secret is `None`.
    pub variables: BTreeMap<String, Option<String>>,
}

#[derive(Default)]
pub enum Method {
    #[default]
    Buildpacks,
    Dockerfile(Dockerfile),
    /// The source is a static site, or is refused.
    NoBuild,
}

/// A file that the deploy does not use, or uses only in part.
#[derive(Debug, Serialize)]
pub struct Unused {
    pub file: String,
    /// One sentence. It quotes no command and no value, because viewers of the release see it.
    pub summary: String,
    /// The ways to use the file or its parts.
    pub advice: Vec<String>,
    /// The app may lack something without it.
    #[serde(rename = "warning")]
    pub is_warning: bool,
}

/// The files that the deploy has not settled, with the warnings last. `ways` are those of the source.
pub fn find(source: &Listing<'_>, ways: &[Way], deploy: &Deploy) -> Vec<Unused> {
    let inputs = Inputs {
        workspace: deploy.build.workspace.clone(),
        buildpacks: deploy.build.buildpacks.clone().unwrap_or_default(),
        ..Inputs::default()
    };
    // The build reports source that has no plan.
    let plan = deploy.uses_buildpacks().then(|| BuildPlan::of(&inputs, source, "x86_64").ok()).flatten();
    let plan = plan.map(|plan| Summary::of(&plan, &inputs)).unwrap_or_default();
    let survey = Survey { source, deploy, plan };

    let mut found: Vec<Unused> = ways.iter().filter_map(|way| files::of_way(way, source, deploy)).collect();
    let is_data_declared = ways.iter().any(|way| !way.lost_paths(&[], true).is_empty());
    if !deploy.is_existing && !is_data_declared {
        found.extend(framework_data::check(source, deploy));
    }
    found.extend(files::of_procfile(source, deploy));
    found.extend(arguments::check(deploy));

    if !deploy.is_build_settled() {
        for file in survey.unstarted_servers() {
            // The server's notice has the command of its Dockerfile.
            found.retain(|it| it.file != format!("{}Dockerfile", split(file).0));
            found.push(survey.server(file));
        }
    }

    found.retain(|it| {
        !deploy.build.unused.iter().any(|path| Path::new(&it.file).starts_with(path.trim_start_matches("./")))
    });
    found.sort_by_key(|it| it.is_warning);
    found
}

impl Deploy {
    /// Adds settings with their variables, which override earlier ones.
    pub fn add_spec(&mut self, spec: AppSpec) {
        let of_processes = spec.processes.values().map(|process| (&process.env, &process.secrets));
        for (plain, secrets) in std::iter::once((&spec.env, &spec.secrets)).chain(of_processes) {
            self.variables.extend(plain.iter().map(|(name, value)| (name.clone(), Some(value.clone()))));
            self.variables.extend(secrets.keys().map(|name| (name.clone(), None)));
        }
        self.specs.push(spec);
    }

    fn uses_buildpacks(&self) -> bool {
        matches!(self.method, Method::Buildpacks)
    }

    fn dockerfile(&self) -> Option<&Dockerfile> {
        match &self.method {
            Method::Dockerfile(file) => Some(file),
            Method::Buildpacks | Method::NoBuild => None,
        }
    }

    /// Whether the manifest says which part of the source is built, or how.
    fn is_build_settled(&self) -> bool {
        let SourceBuild { dockerfile, buildpacks, builder, workspace, .. } = &self.build;
        self.has_manifest
            && (dockerfile.is_some() || buildpacks.is_some() || builder.is_some() || workspace.is_some())
    }

    fn processes(&self) -> impl Iterator<Item = (&str, &ProcessSpec)> {
        self.specs.iter().flat_map(|spec| &spec.processes).map(|(name, process)| (name.as_str(), process))
    }

    fn has_database(&self) -> bool {
        self.specs.iter().any(|spec| !spec.network.databases.is_empty())
    }

    /// The paths of its volumes, including those that a new app gets from its Dockerfile, and those that it gives up.
    fn kept_paths(&self) -> Vec<String> {
        let mut paths = self.dockerfile().map(Dockerfile::volumes).unwrap_or_default();
        for (_, process) in self.processes() {
            paths.extend(process.mounts.iter().map(|mount| mount.path.clone()));
            paths.extend(process.container.disposable.iter().cloned());
        }
        paths
    }
}

struct Survey<'a> {
    source: &'a Listing<'a>,
    deploy: &'a Deploy,
    /// Empty unless buildpacks build the source.
    plan: Summary,
}

impl Survey<'_> {
    /// The project files of the servers whose directory no command of the app names.
    fn unstarted_servers(&self) -> Vec<&str> {
        let mut commands = self.plan.web.clone();
        commands.extend(self.plan.workspace.iter().chain(&self.plan.document_root).cloned());
        commands.extend(self.deploy.dockerfile().map(Dockerfile::text));
        commands.extend(
            self.deploy.processes().flat_map(|(_, process)| process.command.iter().flatten().cloned()),
        );
        commands.extend(self.source.package("").start_words().map(|words| words.join(" ")));
        commands.push(self.source.read("Procfile"));

        let words = commands.iter().filter(|text| !text.starts_with(crate::build_plan::ANY_OUTPUT));
        let words = words.flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && !"-_.".contains(c)));
        // `backend.main` is a module of Python in the directory `backend`.
        let names: BTreeSet<&str> = words
            .filter(|word| !word.ends_with(".js"))
            .flat_map(|word| [word, word.split('.').next().unwrap_or(word)])
            .collect();

        let is_named = |file: &str| file.rsplit('/').nth(1).is_some_and(|name| names.contains(name));
        servers::find(self.source).into_iter().filter(|file| !is_named(file)).take(SERVERS_MAX).collect()
    }

    fn server(&self, file: &str) -> Unused {
        let (directory, name) = split(file);
        Unused {
            file: file.to_owned(),
            summary: format!(
                "{directory} may hold a server (found {name}), and no command of this app starts it"
            ),
            advice: vec![format!("to run it: {}", self.directory_advice(directory))],
            // A script in the image may start it.
            is_warning: self.deploy.dockerfile().is_none(),
        }
    }

    /// The way to deploy a subdirectory, which has a final slash.
    fn directory_advice(&self, directory: &str) -> String {
        let dockerfile = format!("{directory}Dockerfile");
        let member = directory.trim_end_matches('/');
        if self.source.has(&dockerfile) {
            let file = Dockerfile::parse(&dockerfile, &self.source.read(&dockerfile));
            self.deploy.caller.deploy(file.context(self.source), Some(&dockerfile))
        } else if crate::build_plan::is_member(self.source, member) {
            format!("set workspace = {member:?} in [build] of its manifest")
        } else if languages::detect(&self.source.below(directory)).is_empty() {
            format!("add {dockerfile}, and run {}", self.deploy.caller.deploy(directory, None))
        } else {
            self.deploy.caller.deploy(directory, None)
        }
    }
}
