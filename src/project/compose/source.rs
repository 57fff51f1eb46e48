//! Chooses the files, the variables, the name and the profiles of a project, as `docker compose` does.

use super::Outcome::Changed;
use super::canonical::Base;
use super::interpolate::Formula;
use super::load::{Loader, shown};
use super::load_error::LoadError;
use super::stored::{Gaps, Inputs};
use super::yaml::{entries, entries_mut, items, strings, take};
use super::{Error, KeyReport, names};
use crate::dotenv::{self, Variables};
use nodectl_model::app::secret::passwords::suggests_password;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub(crate) const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The command line's part in choosing a project.
#[derive(Clone, Default)]
pub struct Options {
    /// Later ones override earlier ones. Without any, `COMPOSE_FILE` or the default names in `dir` apply.
    pub files: Vec<PathBuf>,
    /// Empty for the working directory.
    pub dir: PathBuf,
    pub name: Option<String>,
    pub profiles: Vec<String>,
    /// Read instead of `.env`.
    pub env_files: Vec<PathBuf>,
    pub shell: Variables,
    /// `shell` is the config set of a commit, which also stands in for its `.env` and for missing env files.
    pub has_config_set: bool,
    /// Set for files that somebody else wrote, which then cannot leave this directory. It has no links, and `dir`
    /// and `files` lie below it.
    pub root: Option<PathBuf>,
}

/// A project's files, merged into one document that has only the enabled services.
#[derive(Clone, Default)]
pub struct Source {
    /// A DNS label.
    pub name: String,
    /// Absolute. Relative paths start here.
    pub dir: PathBuf,
    /// As they were named.
    pub files: Vec<PathBuf>,
    /// The name as Compose spells it, which may have underscores.
    pub(super) own_name: String,
    pub(super) document: Value,
    /// Services whose profiles are not active.
    pub(super) disabled: BTreeSet<String>,
    pub(super) keys: Vec<KeyReport>,
    /// The variables that the files could refer to.
    pub(super) variables: Variables,
    /// Those of them that the files use, and their origins.
    pub(super) inputs: Inputs,
    /// The values that are absent, and that the running services may have.
    pub(super) gaps: Gaps,
    /// Those of the variables that an env file derives from others.
    pub(super) formulas: Vec<Formula>,
    /// The derived variables in the `env_file` of each service.
    pub(super) service_formulas: BTreeMap<String, Vec<Formula>>,
    /// Set by [`Source::encrypt_passwords`].
    pub(super) unencrypted: Option<Box<Source>>,
    /// Set by [`Source::keep_encrypted`].
    pub(super) secrets_in_use: BTreeSet<String>,
    /// See [`Options::root`].
    pub(super) root: Option<PathBuf>,
    /// The services that are served as HTTP whatever their `ports` say. `None` selects the image's port.
    pub(super) http_ports: BTreeMap<String, Option<u16>>,
    /// A variable that contains one of these is stored as a secret.
    pub(super) secret_values: Vec<String>,
    /// Arguments and files with such a value become secrets too.
    pub(super) uses_placeholders: bool,
    /// The content of a template's files that have such a value, by absolute path.
    pub(super) password_files: BTreeMap<PathBuf, String>,
    /// The user chose each entry of `ports`, so it is published whatever it serves.
    pub(super) has_chosen_ports: bool,
    /// Another project has the hosts and public ports that the files name.
    pub(super) is_copy: bool,
}

/// Whether `deploy -f` should read the file as Compose. A manifest may have any name.
pub fn is_compose_file(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let is_yaml = ["yaml", "yml", "json"].iter().any(|known| extension == *known);

    // A pipe can be read only once.
    let is_readable = extension != "toml" && path != Path::new("-") && path.is_file();
    match is_readable.then(|| dotenv::read_text(path).ok()).flatten() {
        Some(text) if text.parse::<toml::Table>().is_ok_and(|table| !table.is_empty()) => false,
        Some(text) => is_yaml || text.lines().any(|line| line.starts_with("services:")),
        None => is_yaml,
    }
}

impl Options {
    /// No options, and the variables of this process.
    pub fn from_shell() -> Self {
        let variables = std::env::vars_os();
        let shell =
            variables.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self { shell: shell.collect(), ..Self::default() }
    }

    /// Whether a project can be found without `files`.
    pub fn has_default_file(&self) -> bool {
        self.names_files() || first_in(&self.dir, &DEFAULT_FILES).is_some()
    }

    /// Whether the shell or `.env` sets `COMPOSE_FILE`.
    pub(crate) fn names_files(&self) -> bool {
        let variables = self
            .variables(&mut Loader::new(PathBuf::new(), self.root.clone()), &self.dir)
            .unwrap_or_default();
        setting(&variables, "COMPOSE_FILE").is_some()
    }

    /// The Compose file with a default name in `dir`.
    pub fn default_file(dir: &Path) -> Option<PathBuf> {
        first_in(dir, &DEFAULT_FILES)
    }

    /// Reads the project.
    pub fn load(&self) -> Result<Source, Error> {
        self.read(&mut self.loader()).map_err(|error| Error::from(&error))
    }

    pub(super) fn loader(&self) -> Loader {
        let home = match &self.root {
            Some(root) => root.join("~"),
            None => PathBuf::from(setting(&self.shell, "HOME").unwrap_or("/root")),
        };
        Loader::new(home, self.root.clone())
    }

    pub(super) fn read(&self, loader: &mut Loader) -> Result<Source, LoadError> {
        let home = loader.home.clone();
        let working_dir = std::env::current_dir().map_err(LoadError::NoWorkingDirectory)?;
        let absolute = |path: &Path| Base { dir: &working_dir, home: &home }.resolve(&path.to_string_lossy());

        let (files, mut variables) = self.files_and_variables(loader)?;
        let paths: Vec<PathBuf> = files.iter().map(|file| absolute(file)).collect();
        let dir = paths[0].parent().unwrap_or(&working_dir).to_owned();

        let mut formulas = std::mem::take(&mut loader.interpolator.formulas);
        formulas.retain(|formula| !self.shell.contains_key(&formula.name));
        loader.config_set = self.has_config_set.then(|| (self.shell.clone(), dir.join(".env")));

        let given =
            self.name.clone().or_else(|| setting(&variables, "COMPOSE_PROJECT_NAME").map(str::to_owned));
        let written = match given {
            Some(name) => Some(name),
            None => loader.name(&paths, &variables)?.filter(|name| !name.is_empty()),
        };
        let written =
            written.unwrap_or_else(|| dir.file_name().unwrap_or_default().to_string_lossy().into_owned());
        let (own_name, name) = names::project(&written);
        loader.project = Some(written);
        variables.insert("COMPOSE_PROJECT_NAME".into(), own_name.clone());

        let document = loader.model(&paths, &dir, &variables)?;
        let mut source = Source {
            name,
            dir,
            files,
            own_name,
            document,
            formulas,
            root: self.root.clone(),
            ..Source::default()
        };
        let from_variable = list(setting(&variables, "COMPOSE_PROFILES"), ",");
        let profiles = if self.profiles.is_empty() { &from_variable } else { &self.profiles };
        source.complete(profiles, loader, &variables).map_err(|problem| problem.at(source.shown_file()))?;
        source.report_reading(loader);
        source.inputs = Inputs::of(loader, &variables, &source.dir);
        source.variables = variables;

        Ok(source)
    }

    /// There is at least one file.
    fn files_and_variables(&self, loader: &mut Loader) -> Result<(Vec<PathBuf>, Variables), LoadError> {
        if self.files.iter().any(|file| file == Path::new("-")) {
            return Err(LoadError::StandardInput);
        }
        if let Some(first) = self.files.first() {
            return Ok((
                self.files.clone(),
                self.variables(loader, first.parent().unwrap_or(Path::new("")))?,
            ));
        }

        // `.env` may name the files, and then the one beside them adds its variables.
        let variables = self.variables(loader, &self.dir)?;
        let separator = setting(&variables, "COMPOSE_PATH_SEPARATOR").unwrap_or(":");
        let named = list(setting(&variables, "COMPOSE_FILE"), separator);
        let mut files: Vec<PathBuf> = named.iter().map(|file| self.dir.join(file)).collect();
        if let Some(first) = files.first() {
            let beside =
                Some(first.with_file_name(".env")).filter(|file| file.is_file() && self.env_files.is_empty());
            let variables = loader.variables(&variables, beside.as_slice())?;
            return Ok((files, variables));
        }

        files.push(first_in(&self.dir, &DEFAULT_FILES).ok_or(LoadError::NoFile)?);
        files.extend(first_in(&self.dir, &OVERRIDE_FILES));
        Ok((files, variables))
    }

    fn variables(&self, loader: &mut Loader, dir: &Path) -> Result<Variables, LoadError> {
        let mut files = self.env_files.clone();
        if files.is_empty() {
            files.extend(list(setting(&self.shell, "COMPOSE_ENV_FILES"), ",").into_iter().map(PathBuf::from));
        }

        let is_disabled = matches!(setting(&self.shell, "COMPOSE_DISABLE_ENV_FILE"), Some("1" | "true"));
        if files.is_empty() && !is_disabled {
            files.extend(Some(dir.join(".env")).filter(|file| file.is_file()));
        }
        loader.variables(&self.shell, &files)
    }
}

impl Source {
    /// Has the values of those variables stored as secrets whose names suggest a password or a key.
    pub fn hide_passwords(&mut self, variables: &Variables) {
        let passwords = variables.iter().filter(|(name, _)| suggests_password(name));
        self.secret_values.extend(passwords.map(|(_, value)| value.clone()));
    }

    pub(super) fn has_secret(&self, text: &str) -> bool {
        self.secret_values.iter().any(|secret| !secret.is_empty() && text.contains(secret))
    }

    pub(super) fn services(&self) -> impl Iterator<Item = (&str, &Value)> {
        entries(&self.document["services"])
    }

    pub(super) fn service(&self, name: &str) -> &Value {
        &self.document["services"][name]
    }

    pub(super) fn shown_file(&self) -> String {
        self.files.first().map(|file| shown(file)).unwrap_or_default()
    }

    /// Applies the profiles, and copies into each service what it takes from files and other services.
    fn complete(
        &mut self,
        profiles: &[String],
        loader: &mut Loader,
        variables: &Variables,
    ) -> Result<(), LoadError> {
        // Without a profile, Compose activates the one with the empty name.
        let is_active = |profile: &str| {
            (profile.is_empty() && profiles.is_empty())
                || profiles.iter().any(|active| active == profile || active == "*")
        };
        let is_off = |service: &Value| {
            !items(&service["profiles"]).is_empty() && !strings(&service["profiles"]).any(is_active)
        };
        let disabled =
            self.services().filter(|(_, service)| is_off(service)).map(|(name, _)| name.to_owned());
        self.disabled = disabled.collect();

        for name in &self.disabled {
            let service = take(&mut self.document["services"], name);
            let profile = strings(&service["profiles"]).find(|name| !name.is_empty()).unwrap_or("'*'");
            let outcome = Changed(format!("left out; --profile {profile} includes it"));
            self.keys.push(KeyReport::new(format!("services.{name}"), outcome));
        }
        if self.services().next().is_none() {
            return Err(if self.disabled.is_empty() {
                LoadError::NoServices
            } else {
                LoadError::NoActiveServices
            });
        }

        for (name, service) in entries_mut(&mut self.document["services"]) {
            loader
                .apply_env_files(service, variables)
                .map_err(|problem| problem.at(format!("services.{name}.env_file")))?;
            self.service_formulas.insert(name.to_owned(), std::mem::take(&mut loader.interpolator.formulas));
        }
        self.share_builds(loader)?;
        super::storage::volumes::resolve_sources(self, loader)?;
        Ok(self.root.as_deref().map_or(Ok(()), |root| super::confine::check_sources(self, root))?)
    }

    /// The name that Compose gives to the image that a service builds.
    pub(super) fn built_image(&self, service: &str) -> String {
        let image = self.service(service)["image"].as_str().filter(|image| !image.is_empty());
        image.map_or_else(|| format!("{}-{service}", self.own_name), super::base_images::plain)
    }

    /// A service may run the image that another one builds, which no registry has.
    fn share_builds(&mut self, loader: &mut Loader) -> Result<(), LoadError> {
        let mut builds = Vec::new();
        for (name, service) in self.services().filter(|(_, service)| service["build"].is_object()) {
            builds.push((self.built_image(name), service["build"].clone()));
        }

        for (_, service) in entries_mut(&mut self.document["services"]) {
            let image = service["image"]
                .as_str()
                .filter(|_| service["build"].is_null())
                .map(super::base_images::plain);
            if let Some((_, build)) = builds.iter().find(|(built, _)| Some(built) == image.as_ref()) {
                service["build"] = loader.yaml.copy(build)?;
            }
        }

        Ok(())
    }

    fn report_reading(&mut self, loader: &Loader) {
        for name in &loader.interpolator.unset {
            self.keys.push(KeyReport::of_unset_variable(name));
        }
        for file in &loader.replaced_files {
            let outcome =
                Changed(format!("the commit lacks it, so the config set {} takes its place", self.name));
            self.keys.push(KeyReport::new(super::relative(&self.dir, file), outcome));
        }
        for name in &loader.yaml.numbers {
            let outcome =
                Changed("the number is passed as it is written; Compose would shorten or convert it".into());
            self.keys.push(KeyReport::new(name, outcome));
        }

        let first = &self.files[0];
        let is_default = DEFAULT_FILES.iter().any(|name| first.ends_with(name));
        let found = first_in(first.parent().unwrap_or(Path::new("")), &OVERRIDE_FILES);
        if let Some(file) = found.filter(|_| is_default && self.files.len() == 1) {
            let (first, file) = (first.display(), file.display());
            let detail = format!("not applied when files are named, as in Compose; use -f {first} -f {file}");
            self.keys.push(KeyReport::new(file.to_string(), Changed(detail)));
        }
    }
}

fn setting<'a>(variables: &'a Variables, name: &str) -> Option<&'a str> {
    variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

fn list(text: Option<&str>, separator: &str) -> Vec<String> {
    let parts = text.unwrap_or_default().split(separator).map(str::trim);
    parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

fn first_in(dir: &Path, names: &[&str]) -> Option<PathBuf> {
    names.iter().map(|name| dir.join(name)).find(|path| path.is_file())
}
