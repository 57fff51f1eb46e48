//! Decides, from the source and before the build, how an app is built and started. Pure; start at [`BuildPlan::of`].
//!
//! The client shows the plan, both build methods follow it, and the finished image is checked against it.

mod bun;
mod document_root;
mod error;
pub mod go;
mod inputs;
mod node;
mod output;
mod port;
mod selection;
mod start;
mod summary;
#[cfg(test)]
mod tests;
mod versions;
mod workers;
mod workspace;

pub use error::Error;
pub use inputs::{CHOICES_LABEL, Choices, HEROKU_VERSION, Inputs, LAUNCHER, without_launcher};
pub use selection::Mode;
pub use start::{Condition, Start};
pub(crate) use summary::ANY_OUTPUT;
pub use summary::{Summary, public_name};
pub(crate) use workspace::is_member;

use crate::languages::frameworks::{self, Framework};
use crate::languages::{self, NODE, PHP, PYTHON};
use crate::languages::{package, python};
use crate::listing::Listing;
use crate::procfile::{self, Lines};
use crate::unmarked;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct BuildPlan {
    /// Empty for Heroku's classic buildpacks.
    pub builder: String,
    /// The image that those run on.
    pub stack: String,
    pub mode: Mode,
    /// Empty if the builder or the stack chooses.
    pub buildpacks: Vec<String>,
    /// The versions that the source asks for, by runtime.
    pub versions: BTreeMap<&'static str, String>,
    /// The range from `.nvmrc` or `.node-version`, if it applies.
    pub node_version: Option<String>,
    pub framework: Option<&'static Framework>,
    pub procfile: Lines,
    /// The first whose condition holds is the command of `web`. Without one, the buildpack's default is.
    pub starts: Vec<Start>,
    /// The servers that any build of a Node.js app may write. They come after `starts`.
    pub outputs: Vec<Start>,
    /// The `start` script runs a framework's development server, and is not used.
    pub skips_start_script: bool,
    /// The file that the `start` script serves. If the build writes a static site instead, that is served.
    pub served_output: Option<String>,
    /// The server whose workers the image's entrypoint counts.
    pub worker_server: Option<&'static str>,
    /// The text of the `start` script, which is the default of Node.js buildpacks, if it runs a server.
    pub start_script: Option<String>,
    /// The process that the Go buildpack will list for the web server.
    pub go_program: Option<String>,
    /// The port of a server that does not read `PORT`.
    pub port: Option<u16>,
    /// The build's output is served as a static site, unless a start command applies.
    pub builds_site: bool,
    pub site_directory: Option<String>,
    /// A file of a server that such a site would leave out.
    pub server_file: Option<String>,
    /// The directory that a PHP app serves, unless that is its top directory.
    pub document_root: Option<String>,
    /// Programs of the start script that the image may lack.
    pub required_programs: Vec<String>,
    /// The file that `web` gives to its interpreter.
    pub entry_file: Option<String>,
    /// Texts to write into the build's copy of the source, by path.
    pub files: BTreeMap<String, String>,
    /// As `files`, but written only if they are missing.
    pub default_files: BTreeMap<String, &'static str>,
    /// Defaults for the build's variables.
    pub env: BTreeMap<String, String>,
    /// The default for `HOST`, for a server that would listen only on loopback, whichever command starts it.
    pub listen_host: Option<&'static str>,
    pub choices: Choices,
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
}

impl BuildPlan {
    /// # Errors
    /// The source is ambiguous, or cannot be built.
    pub fn of(inputs: &Inputs, source: &Listing<'_>, architecture: &str) -> Result<Self, Error> {
        let procfile = procfile::parse(&source.read("Procfile"))?;
        let heroku_version = inputs.heroku_version();
        let stack = match inputs.stack.as_str() {
            "" => format!("heroku/heroku:{heroku_version}-build"),
            named => named.to_owned(),
        };
        let mut plan = Self {
            builder: inputs.builder.clone(),
            stack,
            choices: Choices { heroku_version: Some(heroku_version), ..Choices::default() },
            site_directory: inputs.site_directory.clone(),
            procfile: procfile.clone(),
            ..Self::default()
        };
        if let Some(cause) = &inputs.image_failure {
            plan.warn(&format!("The serving image could not be read ({cause}), so its build choices are not repeated; check the plan"));
        }
        plan.add_project_file(inputs, source);
        let added = plan.files.clone();
        let source = &source.with_files(&added);

        plan.choose_buildpacks(inputs, source, &procfile, architecture)?;
        plan.choose_node_version(inputs, source);
        plan.choose_bun(inputs, source);
        plan.choose_member(inputs, source)?;
        plan.choose_asset_script(inputs, source);
        plan.choose_expansion(inputs);

        let directory = plan.directory();
        let names_web = procfile.contains_key("web") || inputs.has_web_command;
        if !names_web && !inputs.is_site && inputs.site_directory.is_none() {
            plan.choose_web(inputs, source, &source.below(&directory))?;
        } else if let Some(line) = procfile.get("web").filter(|_| !inputs.has_web_command) {
            plan.follow_procfile(source, line);
        }
        plan.choose_port(inputs, source);
        plan.choose_workers(inputs, source);
        if plan.framework.is_none() && source.package(&directory).depends_on("@astrojs/node") {
            plan.say("HOST defaults to 0.0.0.0, for Astro");
            plan.listen_host = Some("0.0.0.0");
        }
        if let Some(file) = python::settings_without_hosts(source).filter(|_| !inputs.is_serving) {
            plan.warn(&format!("ALLOWED_HOSTS in {file} is empty, so Django answers 400 on your domain"));
        }

        let edits = plan.files.clone();
        let edited = source.with_files(&edits);
        plan.versions = versions::requested(&edited);
        let may_be_site = procfile.is_empty() && !inputs.has_commands;
        let has_only_output = plan.skips_start_script && plan.starts.is_empty();
        plan.builds_site = may_be_site && (has_only_output || edited.package(&directory).builds_site());
        plan.served_output.take_if(|_| !may_be_site);
        plan.check_other_servers(inputs, source)?;
        plan.server_file =
            languages::find_server(&source.below(&directory)).map(|file| format!("{directory}{file}"));
        plan.install_bun(&edited);
        Ok(plan)
    }

    /// The app's directory in the source: empty, or that of a workspace's member with a final slash.
    pub fn directory(&self) -> String {
        self.choices.workspace.as_ref().map_or_else(String::new, |member| format!("{member}/"))
    }

    /// Adds the file without which Heroku's buildpack would reject the source.
    fn add_project_file(&mut self, inputs: &Inputs, source: &Listing<'_>) {
        let may_need_none = !inputs.stack.is_empty() && inputs.served_without(|it| it.adds_project_file);
        let has_other_buildpack =
            selection::named(inputs, source).iter().any(|name| !name.starts_with("heroku/"));
        if may_need_none || has_other_buildpack || !self.has_heroku_method() {
            return;
        }

        let implied = unmarked::project_file(source).map(|(name, text)| (name, text.to_owned()));
        let Some((name, text)) = implied.or_else(|| Some(("requirements.txt", requirements(source)?))) else {
            return;
        };
        self.say(&format!("Adding {name}, which the buildpack needs"));
        self.files.insert(name.to_owned(), text);
        self.choices.adds_project_file = true;
    }

    fn choose_buildpacks(
        &mut self,
        inputs: &Inputs,
        source: &Listing<'_>,
        procfile: &Lines,
        architecture: &str,
    ) -> Result<(), Error> {
        let named = selection::named(inputs, source);
        if !named.is_empty() {
            self.mode = Mode::All;
            self.buildpacks = named;
            return Ok(());
        }

        let has_only_official = inputs.stack.is_empty() && inputs.builder.is_empty();
        if has_only_official && languages::detect(source).is_empty() && !languages::is_hugo_site(source) {
            return Err(Error::NoLanguage(
                unmarked::advice(source).unwrap_or_else(|| "it has no files".into()),
            ));
        }
        selection::check_hugo(inputs, source)?;
        if selection::needs_builder(inputs, source, architecture) {
            self.say("Using Cloud Native Buildpacks, because the classic ones for this app need amd64");
            self.builder = format!("heroku/builder:{}", inputs.heroku_version());
        }

        let (mode, buildpacks) = match selection::choose(inputs, source, procfile) {
            // A builder has its own order of languages.
            Err(_) if !self.builder.is_empty() => return Ok(()),
            chosen => chosen?,
        };
        if !self.builder.is_empty() && mode == Mode::Chain {
            if !source.package("").has_build() {
                return Ok(());
            }
            if !source.has_any(&package::LOCK_FILES) {
                self.warn("The builder may skip the assets, because package.json has no lock file; add one");
                return Ok(());
            }
        }
        self.mode = mode;
        self.buildpacks = buildpacks.into_iter().map(str::to_owned).collect();
        Ok(())
    }

    /// Before 0.6, a builder's launcher expanded the variables in a list. Apps that rely on it keep that.
    fn choose_expansion(&mut self, inputs: &Inputs) {
        if self.builder.is_empty() || !inputs.has_literal_variable {
            return;
        }
        self.choices.expands_lists = inputs.is_serving && !inputs.served_without(|it| it.expands_lists);
        self.warn(if self.choices.expands_lists {
            "A command in the manifest is a list with a `$`, which is expanded as before; write it as a string"
        } else {
            "A command in the manifest has a `$` that no shell expands; to expand it, write the command as a string"
        });
    }

    /// `app` is the part of `source` in the app's directory.
    fn choose_web(&mut self, inputs: &Inputs, source: &Listing<'_>, app: &Listing<'_>) -> Result<(), Error> {
        self.choose_framework(inputs, source, app);

        if inputs.uses_default_web(&self.procfile, &[]) || inputs.current_web.is_some() {
            let languages: Vec<&str> = languages::detect(app).into_iter().map(|(name, _)| name).collect();
            if languages.contains(&PHP) {
                self.choose_document_root(inputs, app)?;
            }
            if languages == [NODE] && self.site_directory.is_none() {
                workspace::check_nx(inputs, app)?;
                self.choose_node_start(inputs, source, app);
            }
            self.choose_other_start(inputs, app)?;
        }
        Ok(())
    }

    fn choose_framework(&mut self, inputs: &Inputs, source: &Listing<'_>, app: &Listing<'_>) {
        let Some(framework) = frameworks::detect(app) else { return };
        // A static site could not run the Procfile's processes.
        if (framework.site.is_some() && !self.procfile.is_empty())
            || (framework.replaces.is_some() && inputs.serves_with_start_script())
        {
            return;
        }

        let directory = self.directory();
        self.framework = Some(framework);
        self.site_directory =
            framework.site.filter(|_| !inputs.has_commands).map(|site| format!("{directory}{site}"));
        self.env.extend(framework.build_env.iter().map(|&(name, value)| (name.into(), value.into())));
        for &(file, line) in framework.starts {
            // A workspace may install the packages of its members anywhere.
            let is_dependency = !directory.is_empty() && file.starts_with("node_modules/");
            let condition =
                if is_dependency { Condition::Always } else { Condition::File(format!("{directory}{file}")) };
            self.start(framework.name, line, condition);
        }

        if let Some(script) = framework.build_script {
            self.add_build_script(source, framework.name, script);
        }
    }

    /// Gives an app at the top of the source a `build` script, unless it has one.
    fn add_build_script(&mut self, source: &Listing<'_>, framework: &str, script: &str) {
        if self.choices.workspace.is_none()
            && !source.package("").has_build()
            && self.add_to_package(source, "scripts", "build", script)
        {
            self.say(&format!("Default build script for {framework}: {script}"));
        }
    }

    /// Whether the build uses classic buildpacks or Heroku's builder.
    fn has_heroku_method(&self) -> bool {
        self.builder.is_empty() || self.builder.contains("heroku/")
    }

    /// Returns false if `package.json` has that key already.
    fn add_to_package(&mut self, source: &Listing<'_>, object: &str, key: &str, value: &str) -> bool {
        let text = self.files.get(package::FILE).cloned().unwrap_or_else(|| source.read(package::FILE));
        let Some(edited) = package::with_entry(&text, object, key, value) else { return false };
        self.files.insert(package::FILE.to_owned(), edited);
        true
    }

    fn say(&mut self, text: &str) {
        self.notes.push(text.to_owned());
    }

    fn warn(&mut self, text: &str) {
        self.warnings.push(text.to_owned());
    }
}

/// The `requirements.txt` of a Python project that lists its dependencies only in `pyproject.toml`, with no lock file.
fn requirements(source: &Listing<'_>) -> Option<String> {
    let has_other_list = source.has_any(&["Pipfile", "pdm.lock", "poetry.lock", "uv.lock"]);
    if has_other_list || !languages::detect(source).contains(&(PYTHON, "pyproject.toml")) {
        return None;
    }
    // The buildpack reports an invalid file.
    let document: toml::Table = toml::from_str(&source.read("pyproject.toml")).ok()?;
    let dependencies = document.get("project")?.get("dependencies")?.as_array()?;
    Some(dependencies.iter().filter_map(toml::Value::as_str).collect::<Vec<_>>().join("\n"))
}
