//! Makes a project from a template, or from the text of a Compose file, as a server does for a client.
//!
//! ```text
//! coolify.rs ─┐                hosts.rs                 restrict.rs
//! dokploy.rs ─┴─► Draft ─► files in a directory ─► Source ─► a project like any other
//!   generate.rs
//! ```

mod catalog;
mod coolify;
mod dokploy;
mod generate;
mod hosts;
mod restrict;

pub use catalog::Catalog;
pub use hosts::{Ingress, host_of};

use super::Outcome::{Changed, Refused};
use super::interpolate::{Reference, references};
use super::merge::remove_marks;
use super::order::is_awaited;
use super::yaml::{self, items};
use super::{Error, KeyReport, Options, Source, names};
use crate::dotenv::Variables;
use generate::Generator;
use hosts::{Exposure, Hosts};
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
}

/// Everything that decides a project.
#[derive(Default, Serialize, Deserialize)]
pub struct Request {
    pub project: String,
    pub template: Template,
    pub record: Record,
    pub ingress: Ingress,
    /// The project's existing apps, by service.
    pub apps: BTreeMap<String, String>,
}

pub struct Instance {
    pub source: Source,
    pub inputs: Vec<Input>,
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

impl Request {
    /// Writes the project's files into the empty directory `dir`, and reads them.
    pub fn instantiate(&self, dir: &Path) -> Result<Instance, Error> {
        let root = dir.canonicalize().map_err(|error| Error(format!("{}: {error}", dir.display())))?;
        let inside = format!("{}/", root.join(PROJECT_DIR).display());
        self.instantiate_in(&root).map_err(|problem| Error(problem.replace(&inside, "")))
    }

    fn instantiate_in(&self, root: &Path) -> Result<Instance, String> {
        let mut generator = Generator::new(self.record.seed, self.record.created_at_ms);
        let draft = self.draft(&mut generator)?;
        let hosts = Hosts::choose(self, &draft.exposures, &generator.hosts)?;
        let inputs = draft.inputs();
        let missing = || inputs.iter().filter(|input| input.is_required).map(|input| &input.name);

        let compose =
            File { path: Path::new(PROJECT_DIR).join(COMPOSE_FILE), content: Some(draft.compose.clone()) };
        for File { path, content } in &draft.files {
            write(
                root,
                &File { path: path.clone(), content: content.as_deref().map(|it| hosts.substitute(it)) },
            )?;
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
        source.hide_passwords(&self.record.variables);
        if self.record.template.is_empty() {
            return Ok(Instance { source, inputs, urls: BTreeMap::new() });
        }

        draft.complete(&mut source);
        hosts.substitute_all(&mut source.document);
        let urls = restrict::apply(&mut source, &draft.exposures, &hosts);
        Ok(Instance { source, inputs, urls })
    }

    fn draft(&self, generator: &mut Generator) -> Result<Draft, String> {
        let (Template { compose, settings, .. }, given) = (&self.template, &self.record.variables);
        let compose = compose.trim_start_matches('\u{feff}');
        match settings {
            _ if self.record.template.is_empty() => Ok(Draft {
                references: references_in(&parse_raw(compose)?),
                compose: compose.to_owned(),
                variables: given.clone(),
                ..Draft::default()
            }),
            Some(settings) => dokploy::read(compose, settings, given, generator),
            None => coolify::read(compose, given, generator),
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

        for file in self
            .files
            .iter()
            .filter(|file| file.content.as_deref().is_some_and(|it| source.has_secret(it)))
            .collect::<Vec<_>>()
        {
            let outcome = Changed("the file has a password, and is stored unencrypted".into());
            source.keys.push(KeyReport::new(file.path.display().to_string(), outcome));
        }
    }
}

/// The document without interpolation.
fn parse_raw(text: &str) -> Result<Value, String> {
    let mut reader = yaml::Reader::default();
    reader.merges_lists = true;
    let parsed = super::load::check_spaces(text)
        .and_then(|()| reader.parse(text, &mut |text: &str| Ok(text.to_owned())));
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
