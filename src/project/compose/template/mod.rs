//! Makes a project from a template, or from the text of a Compose file, as a server does for a client.
//!
//! ```text
//! coolify.rs ─┐                hosts.rs                 restrict.rs
//! dokploy.rs ─┴─► Draft ─► files in a directory ─► Source ─► a project like any other
//!   generate.rs
//! ```

mod adapt;
mod audit;
mod catalog;
mod coolify;
mod dokploy;
mod environment;
mod formulas;
mod from_files;
mod generate;
mod hosts;
mod passwords;
mod patch;
mod ports;
mod restrict;

pub use catalog::Catalog;
pub use environment::Environment;
pub use from_files::{Origin, files_record_name};
pub use hosts::{Ingress, host_of};
pub use patch::{GivenValues, Patch};
pub use ports::Port;

use super::Outcome::{Changed, Refused};
use super::interpolate::{Formula, Reference, references};
use super::merge::remove_marks;
use super::order::is_awaited;
use super::yaml::{self, items};
use super::{Error, Inputs, KeyReport, Options, Source, names};
use crate::dotenv::Variables;
use generate::Generator;
use hosts::{Exposure, Hosts};
use nodectl_model::app::secret::VALUE_BYTES_MAX;
use nodectl_model::syntax::text::without_mark;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Dokploy's templates find their files at `../files`, so the Compose file lies one level down.
const PROJECT_DIR: &str = "project";
const COMPOSE_FILE: &str = "compose.yaml";

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Template {
    pub compose: String,
    /// Dokploy's `template.toml`. Without it, the format is Coolify's.
    pub settings: Option<String>,
    pub description: String,
    pub tags: Vec<String>,
}

/// The choices that a project keeps from one deploy to the next. It is stored as the secret [`record_name`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// `CATALOG/NAME`, or empty for a plain Compose file.
    pub template: String,
    /// All generated values follow from this.
    pub seed: [u8; 32],
    pub created_at_ms: u64,
    /// The values that the user gave.
    pub variables: Variables,
    /// Replaces the first host, unless it is empty.
    pub host: String,
    /// The text of the template or Compose file, compressed. Empty if the cluster does not have it.
    #[serde(default)]
    pub files: String,
    /// The random secrets so far, by their place in the template.
    #[serde(default)]
    pub generated: BTreeMap<String, String>,
    /// Those of `variables` that replace a fixed value in the services' `environment`.
    #[serde(default)]
    pub overridden: BTreeSet<String>,
    /// The public port by [`Port::key`].
    #[serde(default)]
    pub published: BTreeMap<String, String>,
    /// It has secret arguments and files, and routes to second ports. These would restart an older project, which
    /// therefore gets them with an update.
    #[serde(default)]
    pub uses_level_5: bool,
    #[serde(default)]
    pub origin: Origin,
    /// The text as a client has stored it, in place of `files`.
    #[serde(default)]
    pub compose: String,
    /// Set in place of the text, if that needs other files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Environment>,
    /// The Compose text is that of another project, which keeps its hosts and public ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
    /// The lines of `.env` that derive further values from `variables`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub formulas: Vec<Formula>,
    /// See [`Source::encrypt_passwords`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts_passwords: bool,
    /// The services in the files, in lower case. A push removes those that its commit lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// For a deploy from a checkout that lacks the values. Unset before version 0.7, and if they are too large.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Inputs>,
}

/// Everything that decides a project.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Request {
    pub project: String,
    pub template: Template,
    pub record: Record,
    pub ingress: Ingress,
    /// The project's existing apps, by service.
    pub apps: BTreeMap<String, String>,
    /// The TLS mode of each host that they have.
    pub tls: BTreeMap<String, String>,
    /// The stored record. If there is one, the deploy replaces it with `record`.
    pub previous: Option<Record>,
    /// The log index at which that was read.
    #[serde(default)]
    pub read_at_index: u64,
    /// Set if the deploy applies only the effects of these values.
    #[serde(default)]
    pub given: Option<GivenValues>,
    pub backs_up_first: bool,
    /// It also backs up first if its plan gives a service another image.
    #[serde(default)]
    pub backs_up_for_new_image: bool,
    /// The images to pull again, because their tags may have moved in their registries.
    #[serde(default)]
    pub refreshed_images: BTreeSet<String>,
    /// The backup neither stops the project nor fails the deploy. An update of a template needs its backup.
    #[serde(default)]
    pub is_backup_optional: bool,
    /// The deploy skips the stopped services, instead of starting them.
    #[serde(default)]
    pub keeps_stopped: bool,
    /// A service keeps the image that it runs, even if its tag has moved.
    #[serde(default)]
    pub keeps_digests: bool,
    /// The command is `project update`, which also moves the tags of services with volumes.
    #[serde(default)]
    pub moves_all_tags: bool,
}

pub struct Instance {
    pub source: Source,
    pub inputs: Vec<Input>,
    pub ports: Vec<Port>,
    /// For [`Record::generated`].
    pub generated: BTreeMap<String, String>,
    /// The content of the template's files, by relative path.
    pub files: BTreeMap<PathBuf, String>,
    /// By service.
    pub urls: BTreeMap<String, Vec<String>>,
}

/// A variable that the user may set.
pub struct Input {
    pub name: String,
    pub default: String,
    /// It has no value, and needs one.
    pub is_required: bool,
    pub is_generated: bool,
}

/// A template in terms that both formats share. Its hosts are still placeholders.
#[derive(Default)]
struct Draft {
    /// A second HTTP port gets a host of its own.
    routes_ports: bool,
    compose: String,
    variables: Variables,
    references: Vec<Reference>,
    /// The names of the variables with generated values.
    generated: BTreeSet<String>,
    files: Vec<File>,
    exposures: Vec<Exposure>,
    /// The services that get every variable that they name, with the text of their files.
    scripts: BTreeMap<String, String>,
    /// The services that are restarted unless they state a policy.
    restarted: Vec<String>,
}

struct File {
    /// Relative, and without `..`.
    path: PathBuf,
    /// `None` for a directory.
    content: Option<String>,
}

/// It outlasts the project's other secrets, because volumes and backups are of no use without their passwords.
pub fn record_name(project: &str) -> String {
    names::distinct(&format!("{project}-template"), &format!("template/{project}"))
}

impl Instance {
    /// Whether both give the same project, wherever their files are.
    pub fn is_same(&self, other: &Self) -> bool {
        let text = |source: &Source| {
            let root = source.root.as_deref().and_then(Path::to_str).unwrap_or_default();
            source.document.to_string().replace(root, "")
        };
        self.files == other.files && text(&self.source) == text(&other.source)
    }
}

impl Request {
    /// Writes the project's files into the empty directory `dir`, and reads them.
    pub fn instantiate(&self, dir: &Path) -> Result<Instance, Error> {
        let root = dir.canonicalize().map_err(|error| Error(format!("{}: {error}", dir.display())))?;
        let inside = format!("{}/", root.join(PROJECT_DIR).display());
        self.instantiate_in(&root).map_err(|problem| Error(problem.replace(&inside, "")))
    }

    fn instantiate_in(&self, root: &Path) -> Result<Instance, String> {
        let mut generator = Generator::new(self.record.seed, self.record.created_at_ms);
        generator.kept.clone_from(&self.record.generated);
        let mut draft = self.draft(&mut generator)?;
        for mut exposure in std::mem::take(&mut draft.exposures) {
            if self.record.uses_level_5 && exposure.rival(&draft.exposures).is_some() {
                exposure.take_own_host(&mut generator);
            }
            draft.exposures.push(exposure);
        }
        let hosts = Hosts::choose(self, &draft.exposures, &generator.hosts)?;
        let inputs = draft.inputs();
        let missing = || inputs.iter().filter(|input| input.is_required).map(|input| &input.name);

        let compose =
            File { path: Path::new(PROJECT_DIR).join(COMPOSE_FILE), content: Some(draft.compose.clone()) };
        let mut contents = BTreeMap::new();
        for File { path, content } in &draft.files {
            let file =
                File { path: path.clone(), content: content.as_deref().map(|it| hosts.substitute(it)) };
            write(root, &file)?;
            contents.extend(file.content.map(|content| (path.clone(), content)));
        }
        write(root, &compose)?;

        // A missing value must not hide the rest of the project.
        let mut shell = draft.variables.clone();
        shell.extend(missing().map(|name| (name.clone(), "1".to_owned())));
        let (files, name) = (vec![root.join(compose.path)], Some(self.project.clone()));
        let options = Options { files, name, shell, root: Some(root.to_owned()), ..Options::default() };
        let mut source = options.load().map_err(|error| error.0)?;
        source.files = vec![COMPOSE_FILE.into()];
        for name in missing() {
            let outcome = Refused(format!("it needs a value, as with -e {name}=VALUE"));
            source.keys.push(KeyReport::new(format!("${name}"), outcome));
        }

        source.secret_values = generator.secrets;
        // A deploy from a directory has only the rule of `encrypt_passwords`, and both must give the same releases.
        if self.record.origin != Origin::Directory {
            source.hide_passwords(&self.record.variables);
        }
        source.uses_placeholders = self.record.uses_level_5;
        source.is_copy = self.record.is_copy;
        let mut urls = BTreeMap::new();
        let mut ports = Vec::new();
        if !self.record.template.is_empty() {
            draft.complete(&mut source);
            find_password_files(&mut source, root, &contents);
            hosts.substitute_all(&mut source.document);
            ports = ports::apply(&mut source, &draft.exposures, &self.record.published);
            urls = restrict::apply(&mut source, &draft.exposures, &hosts, self.record.uses_level_5);
            adapt::mount_missing_files(&mut source);
            if self.record.uses_level_5 {
                adapt::raise_process_limits(&mut source);
            }
        }

        self.override_environment(&mut source);
        if let Some(environment) = &self.record.environment {
            source.secret_values.extend(environment.passwords.iter().cloned());
        }
        if self.record.encrypts_passwords || self.record.environment.is_some() {
            source.encrypt_passwords();
        }
        Ok(Instance { source, inputs, urls, ports, generated: generator.kept, files: contents })
    }

    fn override_environment(&self, source: &mut Source) {
        for (_, service) in yaml::entries_mut(&mut source.document["services"]) {
            for (name, value) in service.get_mut("environment").into_iter().flat_map(yaml::entries_mut) {
                if let Some(given) =
                    self.record.variables.get(name).filter(|_| self.record.overridden.contains(name))
                {
                    *value = given.as_str().into();
                }
            }
        }
    }

    fn draft(&self, generator: &mut Generator) -> Result<Draft, String> {
        let (Template { compose, settings, .. }, given) = (&self.template, &self.record.variables);
        let compose = without_mark(compose);
        match settings {
            _ if self.record.template.is_empty() => Ok(Draft {
                references: references_in(&parse_raw(compose)?),
                compose: compose.to_owned(),
                variables: self.record.values().map_err(|error| error.0)?,
                ..Draft::default()
            }),
            Some(settings) => dokploy::read(compose, settings, given, generator),
            None => coolify::read(compose, self.record.uses_level_5, given, generator),
        }
    }
}

impl Draft {
    fn inputs(&self) -> Vec<Input> {
        let mut inputs = BTreeMap::new();
        let generated = self.generated.iter().map(|name| (name, None, ""));
        let used = self.references.iter().map(|it| (&it.name, it.operator, it.operand.as_str()));
        for (name, operator, operand) in
            generated.chain(used).filter(|(name, ..)| *name != "COMPOSE_PROJECT_NAME")
        {
            let input = inputs.entry(name).or_insert_with(|| Input {
                name: name.clone(),
                default: String::new(),
                is_required: false,
                is_generated: self.generated.contains(name),
            });
            input.is_required |=
                operator == Some('?') && self.variables.get(name).is_none_or(String::is_empty);
            if operator == Some('-') && input.default.is_empty() && !input.is_generated {
                operand.clone_into(&mut input.default);
            }
        }
        inputs.into_values().collect()
    }

    /// Gives the services what their platform would have added.
    fn complete(&self, source: &mut Source) {
        let env_file = source.dir.join(".env");
        let names: Vec<String> = source.services().map(|(name, _)| name.to_owned()).collect();
        for name in names {
            let is_restarted = self.restarted.contains(&name)
                && !is_awaited(&name, "service_completed_successfully", source);
            let service = &mut source.document["services"][&name];
            if is_restarted && service["restart"].is_null() {
                service["restart"] = "unless-stopped".into();
            }

            let has_all =
                items(&service["env_file"]).iter().any(|it| it["path"].as_str() == env_file.to_str());
            let texts = self.scripts.get(&name).map(|scripts| format!("{service} {scripts}"));
            let named: BTreeSet<String> =
                references(&texts.unwrap_or_default()).into_iter().map(|it| it.name).collect();
            for (variable, value) in self.variables.iter().filter(|(it, _)| has_all || named.contains(*it)) {
                if service["environment"][variable].is_null() {
                    service["environment"][variable] = value.as_str().into();
                }
            }
        }
    }
}

fn find_password_files(source: &mut Source, root: &Path, contents: &BTreeMap<PathBuf, String>) {
    for (path, content) in contents {
        if !source.has_secret(content) {
            continue;
        }
        let absolute = root.join(path);
        // A build would copy the placeholder.
        let is_built = source
            .services()
            .any(|(_, it)| it["build"]["context"].as_str().is_some_and(|dir| absolute.starts_with(dir)));
        if source.uses_placeholders && !is_built && content.len() <= VALUE_BYTES_MAX {
            source.password_files.insert(absolute, content.clone());
        } else {
            let outcome = Changed("the file has a password, and is stored unencrypted".into());
            source.keys.push(KeyReport::new(path.display().to_string(), outcome));
        }
    }
}

/// The document without interpolation.
fn parse_raw(text: &str) -> Result<Value, String> {
    let mut reader = yaml::Reader::default();
    reader.merges_lists = true;
    let parsed = yaml::check_spaces(text).map_err(|error| error.to_string()).and_then(|()| {
        reader.parse(text, &mut |text: &str| Ok(text.to_owned())).map_err(|error| error.to_string())
    });
    let mut document = serde_json::json!({});
    for part in
        parsed.map_err(|problem| format!("{COMPOSE_FILE}: {problem}"))?.into_iter().filter(|it| !it.is_null())
    {
        super::merge::merge(&mut document, part, &[]);
    }
    remove_marks(&mut document);
    Ok(document)
}

fn references_in(value: &Value) -> Vec<Reference> {
    match value {
        Value::String(text) => references(text),
        Value::Array(list) => list.iter().flat_map(references_in).collect(),
        other => yaml::entries(other).flat_map(|(_, inner)| references_in(inner)).collect(),
    }
}

/// Every file is executable, since a template cannot say which are scripts.
fn write(root: &Path, file: &File) -> Result<(), String> {
    let path = root.join(&file.path);
    let written = || -> io::Result<()> {
        let Some(content) = &file.content else { return fs::create_dir_all(&path) };
        fs::create_dir_all(path.parent().unwrap_or(root))?;
        fs::write(&path, content)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))
    };
    written().map_err(|error| format!("could not write {}: {error}", file.path.display()))
}
