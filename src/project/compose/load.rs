//! Reads the files of a project into one document, as `docker compose config` does.
//!
//! Each document is interpolated and put in the long syntax. Then its `include` and `extends` are
//! resolved, and it is merged over the documents before it.

use super::canonical::{self, Base};
use super::env_file;
use super::interpolate::{Interpolator, Lookup};
use super::load_error::LoadError;
use super::merge::{merge, remove_marks};
use super::yaml::{self, entries, entries_mut, is_true, items, strings, take, text};
use crate::dotenv::{self, Variables};
use nodectl_model::syntax::text::check_values;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// Counts each time that a file is read, since files can include each other many times over.
const READS_MAX: usize = 1000;
const CHAIN_MAX: usize = 32;
pub const SERVICES_MAX: usize = 200;

/// Reads files within the limits of one project.
pub struct Loader {
    pub interpolator: Interpolator,
    pub yaml: yaml::Reader,
    /// The values that complete a commit's env files, and the path of its `.env`.
    pub config_set: Option<(Variables, PathBuf)>,
    /// The missing env files that the config set has replaced.
    pub replaced_files: BTreeSet<PathBuf>,
    /// The project's name as it was written, once that is known.
    pub project: Option<String>,
    /// The variables that `.env`, or the files in its place, define.
    pub file_variables: BTreeSet<String>,
    /// The env files with `required: false`, each with whether it exists.
    pub optional_files: BTreeMap<PathBuf, bool>,
    /// The content of the files so far. A pipe can be read only once.
    pub texts: BTreeMap<PathBuf, String>,
    pub home: PathBuf,
    /// No file outside it is read.
    root: Option<PathBuf>,
    reads: usize,
    /// The files whose `include` is being read.
    including: Vec<PathBuf>,
}

/// The surroundings of a document.
#[derive(Clone, Copy)]
struct Scope<'a> {
    dir: &'a Path,
    variables: &'a Variables,
}

impl Loader {
    pub fn new(home: PathBuf, root: Option<PathBuf>) -> Self {
        let (interpolator, yaml) = (Interpolator::default(), yaml::Reader::default());
        Self {
            interpolator,
            yaml,
            config_set: None,
            replaced_files: BTreeSet::new(),
            project: None,
            file_variables: BTreeSet::new(),
            optional_files: BTreeMap::new(),
            texts: BTreeMap::new(),
            home,
            root,
            reads: 0,
            including: Vec::new(),
        }
    }

    /// Adds the variables of `files` to `outer`, whose own values win.
    pub fn variables(&mut self, outer: &Variables, files: &[PathBuf]) -> Result<Variables, LoadError> {
        let mut variables = Variables::new();
        for file in files {
            self.env_file(file, false, &|name: &str| outer.get(name).cloned(), &mut variables)?;
        }

        self.file_variables.extend(variables.keys().cloned());
        self.yaml.count(outer.iter().map(|(name, value)| name.len() + value.len()).sum())?;
        variables.extend(outer.clone());
        Ok(variables)
    }

    /// The last top-level `name` in `files`. It is read first, because the files can refer to it.
    pub fn name(&mut self, files: &[PathBuf], variables: &Variables) -> Result<Option<String>, LoadError> {
        let mut name = None;
        for file in files {
            let content = self.read(file, dotenv::read_text)?;
            yaml::check_spaces(&content).map_err(in_file(file))?;
            let documents = yaml::Reader::default().parse(&content, &mut |text: &str| Ok(text.to_owned()));
            for document in documents.map_err(in_file(file))? {
                name = document["name"].as_str().map(str::to_owned).or(name);
            }
        }

        let lookup = |name: &str| variables.get(name).cloned();
        Ok(name.map(|name| self.interpolator.expand(&name, &lookup)).transpose()?)
    }

    /// Merges `files`, whose relative paths all start at `dir`.
    pub fn model(
        &mut self,
        files: &[PathBuf],
        dir: &Path,
        variables: &Variables,
    ) -> Result<Value, LoadError> {
        let scope = Scope { dir, variables };
        let mut model = json!({});
        for file in files {
            for mut document in self.documents(file, scope)? {
                self.include(&mut document, file, scope).map_err(in_file(file))?;
                self.extend_all(&mut document, scope).map_err(in_file(file))?;
                merge(&mut model, document, &[]);
            }
        }
        remove_marks(&mut model);

        if entries(&model["services"]).count() > SERVICES_MAX {
            return Err(LoadError::TooManyServices(SERVICES_MAX));
        }
        self.inherit(&mut model, scope)?;
        Ok(model)
    }

    /// Moves the variables of a service's `env_file` into its `environment`, which wins.
    pub fn apply_env_files(&mut self, service: &mut Value, variables: &Variables) -> Result<(), LoadError> {
        let mut from_files = Variables::new();
        let own = &service["environment"];
        let outer =
            |name: &str| variables.get(name).cloned().or_else(|| own[name].as_str().map(str::to_owned));
        for entry in items(&service["env_file"]) {
            let path = Path::new(text(&entry["path"])?);
            self.confine(path)?;
            let is_required = entry.get("required").is_none_or(is_true);
            if !is_required {
                self.optional_files.insert(path.to_owned(), path.exists());
            }

            let is_missing = is_required && !path.exists();
            if is_missing && self.config_set.is_some() {
                self.replaced_files.insert(path.to_owned());
            } else if is_missing || path.exists() {
                self.env_file(path, entry["format"] == "raw", &outer, &mut from_files)?;
            }

            if let Some((values, default_file)) = &self.config_set
                && (is_missing || path == default_file)
            {
                self.yaml.count(values.iter().map(|(name, value)| name.len() + value.len()).sum())?;
                from_files.extend(values.clone());
            }
        }

        for (name, value) in from_files {
            if service["environment"].get(&name).is_none() {
                service["environment"][name] = value.into();
            }
        }

        Ok(())
    }

    fn confine(&self, file: &Path) -> Result<(), LoadError> {
        Ok(self.root.as_deref().map_or(Ok(()), |root| super::confine::check(root, file))?)
    }

    fn read(&mut self, file: &Path, read_text: fn(&Path) -> io::Result<String>) -> Result<String, LoadError> {
        self.confine(file)?;
        self.reads += 1;
        if self.reads > READS_MAX {
            return Err(LoadError::TooManyFiles(READS_MAX));
        }

        let content = match self.texts.get(file) {
            Some(content) => content.clone(),
            None => read_text(file)?,
        };
        // Parsing takes more time and memory than the text suggests.
        self.yaml.count(4 * content.len())?;
        self.texts.insert(file.to_owned(), content.clone());
        Ok(content)
    }

    fn env_file(
        &mut self,
        file: &Path,
        is_raw: bool,
        outer: Lookup<'_>,
        variables: &mut Variables,
    ) -> Result<(), LoadError> {
        let content = self.read(file, dotenv::read_any)?;
        let parse = if is_raw { env_file::parse_raw } else { env_file::parse };

        // As in `config import`, a comment may have any bytes, unless the file has a syntax error.
        let values = |text: &str| {
            let mut values = variables.clone();
            let result = parse(text, outer, &mut values, &mut Interpolator::default());
            Some(result.map(|()| values).map_err(|_| text.to_owned()))
        };
        check_values(&content, values)
            .map_err(|error| LoadError::Invalid(error.to_string()).at(shown(file)))?;

        parse(&content, outer, variables, &mut self.interpolator)
            .map_err(|problem| LoadError::Invalid(format!("{}:{problem}", shown(file))))
    }

    fn documents(&mut self, file: &Path, scope: Scope<'_>) -> Result<Vec<Value>, LoadError> {
        let content = self.read(file, dotenv::read_text)?;
        if crate::kubernetes::is_file(&file.to_string_lossy(), &content) {
            return Err(LoadError::Kubernetes.at(shown(file)));
        }
        yaml::check_spaces(&content).map_err(in_file(file))?;

        let lookup = |name: &str| scope.variables.get(name).cloned();
        let interpolator = &mut self.interpolator;
        let parsed = self.yaml.parse(&content, &mut |text: &str| interpolator.expand(text, &lookup));
        let mut documents = parsed.map_err(in_file(file))?;
        for document in &mut documents {
            canonical::document(document, Base { dir: scope.dir, home: &self.home })
                .map_err(in_file(file))?;
            self.yaml.count_value(document).map_err(in_file(file))?;
        }

        Ok(documents)
    }

    fn resolve(&self, dir: &Path, path: &str) -> Result<PathBuf, LoadError> {
        if canonical::is_remote(path) {
            return Err(LoadError::RemoteFile(path.to_owned()));
        }
        Ok(Base { dir, home: &self.home }.resolve(path))
    }

    /// Each included file is a project of its own, with its own directory and `.env`.
    fn include(&mut self, document: &mut Value, file: &Path, scope: Scope<'_>) -> Result<(), LoadError> {
        if self.including.iter().any(|outer| outer == file) || self.including.len() == CHAIN_MAX {
            return Err(LoadError::IncludeCycle);
        }

        self.including.push(file.to_owned());
        for entry in items(&take(document, "include")) {
            let resolve_all = |paths: &Value| -> Result<Vec<PathBuf>, LoadError> {
                strings(paths).map(|path| self.resolve(scope.dir, path)).collect()
            };
            let files = resolve_all(entry.get("path").unwrap_or(entry))?;
            let mut env_files = resolve_all(&entry["env_file"])?;
            let beside =
                files.first().and_then(|first| first.parent()).ok_or(LoadError::IncludeWithoutPath)?;
            let dir = resolve_all(&entry["project_directory"])?.pop().unwrap_or_else(|| beside.to_owned());
            if env_files.is_empty() {
                env_files.extend(Some(dir.join(".env")).filter(|path| path.is_file()));
            }

            let variables = self.variables(scope.variables, &env_files)?;
            let mut included = self.model(&files, &dir, &variables)?;
            take(&mut included, "name");
            merge(&mut included, document.take(), &[]);
            *document = included;
        }
        self.including.pop();

        Ok(())
    }

    fn extend_all(&mut self, document: &mut Value, scope: Scope<'_>) -> Result<(), LoadError> {
        let extending = entries(&document["services"]).filter(|(_, service)| !service["extends"].is_null());
        let names: Vec<String> = extending.map(|(name, _)| name.to_owned()).collect();
        for name in names {
            let service = self.extended(&document["services"], &name, scope, 0);
            document["services"][&name] =
                service.map_err(|problem| problem.at(format!("services.{name}.extends")))?;
        }

        Ok(())
    }

    /// The service `name`, laid over the one that it extends.
    fn extended(
        &mut self,
        services: &Value,
        name: &str,
        scope: Scope<'_>,
        depth: usize,
    ) -> Result<Value, LoadError> {
        if depth == CHAIN_MAX {
            return Err(LoadError::ExtendsCycle(name.to_owned()));
        }

        let mut service =
            self.yaml.copy(services.get(name).ok_or_else(|| LoadError::UnknownService(name.to_owned()))?)?;
        let extends = take(&mut service, "extends");
        if extends.is_null() {
            return Ok(service);
        }

        let parent = extends["service"].as_str().ok_or(LoadError::ExtendsWithoutService)?;
        let mut base = match extends["file"].as_str() {
            None => self.extended(services, parent, scope, depth + 1)?,
            Some(file) => {
                let file = self.resolve(scope.dir, file)?;
                let scope = Scope { dir: file.parent().unwrap_or(&file), variables: scope.variables };
                let mut other = json!({});
                for document in self.documents(&file, scope)? {
                    merge(&mut other, document, &[]);
                }
                self.extended(&other["services"], parent, scope, depth + 1)?
            }
        };

        remove_marks(&mut base);
        merge(&mut base, service, &["services", name]);
        Ok(base)
    }

    /// Fills in the values that depend on the scope: variables that are only named, and the build context.
    fn inherit(&mut self, model: &mut Value, scope: Scope<'_>) -> Result<(), LoadError> {
        let lookup = |name: &str| scope.variables.get(name).cloned();
        for (_, service) in entries_mut(&mut model["services"]) {
            if let Some(build) = service.get_mut("build").filter(|build| build.is_object())
                && build["context"].is_null()
            {
                build["context"] = scope.dir.to_string_lossy().into();
            }

            for pointer in ["/environment", "/build/args"] {
                let all = service.pointer_mut(pointer).into_iter().flat_map(entries_mut);
                for (name, value) in all.filter(|(_, value)| value.is_null()) {
                    *value = self.interpolator.value(name, &lookup)?.into();
                }
            }
        }

        // The value goes to `content`, so that secrets and configs have only two forms.
        for section in ["secrets", "configs"] {
            for (_, definition) in model.get_mut(section).into_iter().flat_map(entries_mut) {
                if let Some(name) = definition["environment"].as_str()
                    && let Some(value) = self.interpolator.value(name, &lookup)?
                {
                    definition["content"] = value.into();
                }
            }
        }

        Ok(())
    }
}

fn in_file<E: Into<LoadError>>(file: &Path) -> impl Fn(E) -> LoadError {
    move |problem| problem.into().at(shown(file))
}

/// A path for a message: relative if it is below the working directory.
pub fn shown(path: &Path) -> String {
    let working_dir = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(working_dir).unwrap_or(path).display().to_string()
}
