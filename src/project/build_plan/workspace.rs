//! Selects the app of an npm, pnpm, Yarn or Bun workspace. The whole workspace is installed, and that member runs.

use super::{BuildPlan, Error, Inputs};
use crate::languages::{NODE, OTHER_LANGUAGES};
use crate::languages::{frameworks, package};
use crate::listing::Listing;
use crate::{glob, procfile, servers};
use regex::Regex;

/// Programs that run a script in every member.
const TASK_RUNNERS: [&str; 2] = ["lerna", "turbo"];
/// Programs that build apps and no libraries.
const APP_BUILDERS: [&str; 13] = [
    "astro",
    "docusaurus",
    "eleventy",
    "gatsby",
    "next",
    "ng",
    "nitro",
    "nuxi",
    "nuxt",
    "react-scripts",
    "vinxi",
    "vitepress",
    "vuepress",
];
/// Dependencies that mark an app, whichever program builds it.
const APP_PACKAGES: [&str; 4] = ["@astrojs/node", "@tanstack/react-start", "@tanstack/solid-start", "nuxt"];
/// Programs with which a library's `start` script watches its source.
const COMPILERS: [&str; 5] = ["microbundle", "rollup", "tsc", "tsdx", "tsup"];

struct Member {
    directory: String,
    name: String,
    package: package::Package,
}

impl BuildPlan {
    pub(super) fn choose_member(&mut self, inputs: &Inputs, source: &Listing<'_>) -> Result<(), Error> {
        let members = members(source);
        let member = match &inputs.workspace {
            Some(name) => Some(named(&members, name)?),
            None => self.default_member(inputs, source, &members)?,
        };
        let Some(member) = member else { return Ok(()) };
        self.choices.workspace = Some(member.directory.clone());

        // The workspace's own script builds its only app.
        if inputs.workspace.is_none() && source.package("").has_build() {
            return Ok(());
        }
        let script = self.build_script(source, &members, member);
        if self.add_to_package(source, "scripts", "heroku-postbuild", &script) {
            self.say(&format!("Build script for {}: {script}", member.directory));
        }
        Ok(())
    }

    /// Refuses a new app that would be only the front end of a server outside the workspace's members.
    pub(super) fn check_other_servers(&self, inputs: &Inputs, source: &Listing<'_>) -> Result<(), Error> {
        let is_site = self.builds_site || self.site_directory.is_some();
        let is_guessed = inputs.workspace.is_none() && !inputs.is_serving && !inputs.is_preview;
        let Some(member) = self.choices.workspace.clone().filter(|_| is_site && is_guessed) else {
            return Ok(());
        };

        let at_top = OTHER_LANGUAGES.iter().map(|(file, _)| *file).filter(|file| source.has(file));
        let mut files = servers::find(source);
        files.extend(at_top);
        match files.into_iter().find(|file| !file.starts_with(&self.directory())) {
            Some(file) => Err(Error::OmittedServer { member, file: file.to_owned() }),
            None => Ok(()),
        }
    }

    /// `None` if the top directory says how the app runs.
    fn default_member<'a>(
        &self,
        inputs: &Inputs,
        source: &Listing<'_>,
        members: &'a [Member],
    ) -> Result<Option<&'a Member>, Error> {
        let top = source.package("");
        let starts_all = top.script("start").is_some_and(|script| {
            TASK_RUNNERS.iter().any(|runner| script.starts_with(runner)) && !script.contains(" -")
        });
        let is_settled = (is_app(source) && !starts_all)
            || self.procfile.contains_key("web")
            || inputs.has_web_command
            || inputs.site_directory.is_some();
        if is_settled || self.buildpacks != [NODE] {
            return Ok(None);
        }
        if let Some(choices) = &inputs.current_choices {
            return choices.workspace.as_ref().map(|directory| named(members, directory)).transpose();
        }
        if inputs.is_site || inputs.has_no_web() || !inputs.uses_default_web(&self.procfile, &[]) {
            return Ok(None);
        }

        let mut apps: Vec<&Member> =
            members.iter().filter(|it| is_app(&source.below(&format!("{}/", it.directory)))).collect();
        // A task runner skips the members that lack the script.
        let runs_start = starts_all && top.script("start").is_some_and(|script| script.ends_with(" start"));
        let has_start = |member: &Member| member.package.script("start").is_some();
        if apps.iter().copied().any(has_start) {
            apps.retain(|app| {
                let is_imported = members.iter().any(|it| it.package.depends_on(&app.name));
                let is_library = app.package.uses_server_framework() && !app.package.has_server();
                has_start(app) || !(is_library && (runs_start || is_imported))
            });
        }
        match apps[..] {
            [] => Ok(None),
            [app] => Ok(Some(app)),
            _ => Err(Error::AmbiguousMember(apps.iter().map(|it| it.directory.clone()).collect())),
        }
    }

    /// Builds the member after the members that it depends on.
    fn build_script(&self, source: &Listing<'_>, members: &[Member], member: &Member) -> String {
        if source.has("turbo.json") && source.package("").depends_on("turbo") {
            return format!("turbo run build --filter=./{}", member.directory);
        }
        let default = if self.choices.uses_bun { "bun" } else { "npm" };
        let locked = [("pnpm-lock.yaml", "pnpm"), ("yarn.lock", "yarn")]
            .into_iter()
            .find(|(file, _)| source.has(file));
        let manager = locked.map_or(default, |(_, manager)| manager);

        let mut steps = Vec::new();
        let mut unseen: Vec<&Member> = members.iter().filter(|it| it.directory != member.directory).collect();
        let mut path = vec![member];
        while let Some(&last) = path.last() {
            if let Some(index) = unseen.iter().position(|it| last.package.depends_on(&it.name)) {
                path.push(unseen.remove(index));
            } else {
                steps.extend(
                    last.package
                        .script("build")
                        .map(|_| format!("(cd {} && {manager} run build)", last.directory)),
                );
                path.pop();
            }
        }
        if steps.is_empty() { "true".into() } else { steps.join(" && ") }
    }
}

/// Refuses a new app that `nx serve` would start, which watches files and listens on a port of its own.
pub(super) fn check_nx(inputs: &Inputs, source: &Listing<'_>) -> Result<(), Error> {
    let top = source.package("");
    let script = top.script(top.production_script().unwrap_or("start")).unwrap_or_default();
    if inputs.is_serving || !top.has_server() || !script.starts_with("nx serve") || script.contains(" --") {
        return Ok(());
    }
    let projects = source.paths().filter_map(|path| path.strip_suffix("/project.json"));
    Err(Error::NxServer(projects.map(str::to_owned).collect()))
}

pub(crate) fn is_member(source: &Listing<'_>, directory: &str) -> bool {
    members(source).iter().any(|member| member.directory == directory)
}

fn named<'a>(members: &'a [Member], name: &str) -> Result<&'a Member, Error> {
    if members.is_empty() {
        return Err(Error::NoWorkspace);
    }
    let found = members.iter().find(|it| it.directory == trim(name));
    found.or_else(|| members.iter().find(|it| it.name == name)).ok_or_else(|| Error::UnknownMember {
        name: name.to_owned(),
        members: members.iter().map(|it| it.directory.clone()).collect(),
    })
}

/// Whether a package is a server or a site, as opposed to a library.
fn is_app(directory: &Listing<'_>) -> bool {
    let package = directory.package("");
    let has_pages = directory.has_any(&["index.html", "public/index.html", "src/index.html"])
        || package.programs("build").iter().any(|program| APP_BUILDERS.contains(program));
    (package.has_server() && !package.script("start").is_some_and(only_compiles))
        || package.uses_server_framework()
        || directory.paths().any(|path| path.starts_with("next.config."))
        || (package.has_build() && has_pages)
        || APP_PACKAGES.iter().any(|name| package.depends_on(name))
        || frameworks::detect(directory).is_some()
}

fn only_compiles(script: &str) -> bool {
    let runs_more = script.contains(['&', ';', '|']) || script.contains("--onSuccess");
    !runs_more && script.split_whitespace().next().is_some_and(|program| COMPILERS.contains(&program))
}

fn members(source: &Listing<'_>) -> Vec<Member> {
    let patterns = patterns(source);
    // The package manager reports an invalid pattern.
    let compile = |pattern: &str| glob::path_pattern(trim(pattern)).ok();
    let included: Vec<Regex> = patterns.iter().map(String::as_str).filter_map(compile).collect();
    let excluded: Vec<Regex> = patterns.iter().filter_map(|it| compile(it.strip_prefix('!')?)).collect();
    let is_member = |directory: &&str| {
        procfile::is_plain_word(directory)
            && included.iter().any(|it| it.is_match(directory))
            && !excluded.iter().any(|it| it.is_match(directory))
    };

    let member = |directory: &str| Member {
        directory: directory.to_owned(),
        name: source.json(&format!("{directory}/package.json"))["name"]
            .as_str()
            .unwrap_or(directory)
            .to_owned(),
        package: source.package(&format!("{directory}/")),
    };
    source
        .paths()
        .filter_map(|path| path.strip_suffix("/package.json"))
        .filter(is_member)
        .map(member)
        .collect()
}

fn patterns(source: &Listing<'_>) -> Vec<String> {
    // A YAML parser would need limits on aliases and nesting, and this is one flat list.
    let text = source.read("pnpm-workspace.yaml");
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let list = lines
        .skip_while(|line| !line.starts_with("packages:"))
        .take_while(|line| line.starts_with("packages:") || !line.starts_with(char::is_alphabetic));
    let words = list.flat_map(|line| line.split([' ', ',', '[', ']', '"', '\'']));
    let of_pnpm = words.filter(|word| !["", "-", "packages:"].contains(word));

    let document = source.json(package::FILE);
    let listed = document["workspaces"].as_array().or(document["workspaces"]["packages"].as_array());
    listed
        .into_iter()
        .flatten()
        .filter_map(serde_json::Value::as_str)
        .chain(of_pnpm)
        .map(str::to_owned)
        .collect()
}

fn trim(directory: &str) -> &str {
    directory.trim_start_matches("./").trim_end_matches('/')
}
