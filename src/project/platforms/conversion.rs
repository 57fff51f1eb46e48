//! Turns a deployment file into the files of a directory for `apply`. Start at [`Conversion::read`].

use super::deployment::{App, Deployment};
use super::document::Key;
use super::{Error, Format, has_project};
use crate::compose::Outcome;
use crate::compose::syntax::yaml::{entries, entries_mut};
use crate::label::label_from;
use crate::listing::{self, Listing};
use crate::source;
use crate::ways::Mounted;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const MANIFEST: &str = "nodectl.toml";
const CLUSTER_FILE: &str = "nodectl-cluster.toml";

pub struct Conversion {
    /// The top of the source, at which the paths of the files start.
    pub root: PathBuf,
    /// The deployment file, from `root`.
    pub file: String,
    pub deployment: Deployment,
}

impl Conversion {
    /// Whether the path names a `fly.toml`, `render.yaml` or `app.json`. A manifest or a Compose file that has such a
    /// name is none.
    pub fn accepts(path: &Path) -> bool {
        let text = || source::read_text(path).ok();
        match format_of(path) {
            Some(_) if path.exists() && !path.is_file() => false,
            Some(Format::Fly) => text().is_none_or(|text| !is_manifest(path, &text)),
            Some(_) => text().is_none_or(|text| !is_compose(&text)),
            None => false,
        }
    }

    /// Reads the file and the source around it. `name` names the app, or is a prefix if there are several.
    /// `top` is the clone that `path` lies in, or empty for the working directory.
    ///
    /// # Errors
    /// The file is unreadable or has a syntax error. Refused keys are among the [`Deployment`]'s keys.
    pub fn read(top: &Path, path: &Path, name: Option<&str>) -> Result<Self, Error> {
        let format = format_of(path).ok_or(Error::NoFormat)?;
        let text = source::read_text(path)?;
        let (root, file) = split_at_root(top, path, format);
        let directory = if root.as_os_str().is_empty() { Path::new(".") } else { root.as_path() };

        let absolute = directory.canonicalize()?;
        let directory_name = absolute.file_name().and_then(|name| label_from(&name.to_string_lossy()));
        let listing = Listing::of_directory_without(directory, is_skipped);
        let input = super::Input {
            path: &file,
            text: &text,
            source: &listing,
            name,
            directory_name: directory_name.as_deref().unwrap_or("app"),
        };
        let deployment = convert(format, &input)?;
        drop(listing);
        Ok(Self { root, file, deployment })
    }

    pub fn refusals(&self) -> impl Iterator<Item = (&Key, &str)> {
        self.deployment.keys.iter().filter_map(|key| match &key.report.outcome {
            Outcome::Refused(reason) => Some((key, reason.as_str())),
            _ => None,
        })
    }

    /// The paths and texts of all files.
    pub fn files(&self) -> Vec<(PathBuf, String)> {
        let mut files = Vec::new();
        for app in &self.deployment.apps {
            files.push((self.manifest_path(app), format!("# Converted from {}.\n{}", self.file, app.text())));
            if let Some(text) = &app.dockerfile {
                let context = self.root.join(app.get("build.context").as_str().unwrap_or_default());
                let path = context.join(app.get("build.dockerfile").as_str().unwrap_or_default());
                files.push((path.clone(), text.clone()));
                files.push((path.with_added_extension("dockerignore"), app.dockerignore.clone()));
            }
        }
        files.extend(self.cluster_file().map(|text| (self.root.join(CLUSTER_FILE), text)));
        files
    }

    /// A single app gets the default name, so that a plain `deploy` finds it. So does a site in a subdirectory, for
    /// `apply` to find it.
    pub fn manifest_path(&self, app: &App) -> PathBuf {
        let directory = self.root.join(&app.directory);
        let shares_directory =
            self.deployment.apps.iter().filter(|it| it.directory == app.directory).count() > 1;
        if shares_directory || (self.deployment.apps.len() > 1 && app.directory.is_empty()) {
            return directory.join(format!("{}.{MANIFEST}", app.name));
        }
        directory.join(MANIFEST)
    }

    fn cluster_file(&self) -> Option<String> {
        let mut document = Value::Null;
        for database in &self.deployment.databases {
            let table = &mut document["database"][&database.name];
            table["engine"] = database.engine.as_str().into();
            if let Some(image) = &database.image {
                table["image"] = image.as_str().into();
            }
            if let Some(bytes) = database.memory_bytes {
                table["memory"] = format!("{}MiB", bytes >> 20).into();
            }
        }
        for app in self.deployment.apps.iter().filter(|app| !app.required.is_empty()) {
            document["app"][&app.name] = json!({ "secrets": app.required });
        }
        (!document.is_null()).then(|| to_toml(&document))
    }
}

impl App {
    pub fn text(&self) -> String {
        to_toml(&self.manifest)
    }

    /// Its named volumes.
    pub fn mounted(&self) -> Vec<Mounted> {
        Mounted::of_manifest(&self.name, &self.manifest)
    }

    /// As [`Self::text`], with the names of [`crate::ways::Record::volume_names`].
    pub fn text_with_volumes(&self, names: &BTreeMap<String, String>) -> String {
        let mut manifest = self.manifest.clone();
        for (_, process) in manifest.get_mut("process").into_iter().flat_map(entries_mut) {
            for mount in process.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
                let key = format!("{}/{}", self.name, mount["name"].as_str().unwrap_or_default());
                if let Some(name) = names.get(&key) {
                    mount["name"] = name.as_str().into();
                }
            }
        }
        to_toml(&manifest)
    }

    /// Refuses each key of the file from which an invalid key of the manifest came.
    fn check(&self) -> Vec<Key> {
        let errors = nodectl_model::manifest::parse(MANIFEST, &self.text()).err().unwrap_or_default();
        let refusal = |error: nodectl_model::manifest::ManifestError| {
            let mut prefixes = error.key.rmatch_indices('.').map(|(end, _)| &error.key[..end]);
            let origin =
                self.origins.get(&error.key).or_else(|| prefixes.find_map(|key| self.origins.get(key)));
            origin.unwrap_or(&self.origins["app"]).with(Outcome::Refused(error.message))
        };
        errors.into_iter().map(refusal).collect()
    }
}

pub(super) fn convert(format: Format, input: &super::Input<'_>) -> Result<Deployment, Error> {
    let mut deployment = format.read_deployment(input)?;
    let is_refused = deployment.keys.iter().any(|key| key.report.is_refused);
    for app in &mut deployment.apps {
        let used: Vec<&str> = entries(app.get("env")).filter_map(|(_, it)| it["secret"].as_str()).collect();
        app.generated = app.generated.iter().filter(|name| used.contains(&name.as_str())).cloned().collect();
        if !is_refused {
            deployment.keys.extend(app.check());
        }
    }

    deployment.keys.sort_by_key(|key| (key.file != input.path, key.file.clone(), key.line));
    deployment.keys.dedup_by(|one, other| {
        one.report.key == other.report.key && one.report.outcome == other.report.outcome
    });
    Ok(deployment)
}

/// The format that a file's name has. Unlike in a search of the source, any name with the platform's word counts.
fn format_of(path: &Path) -> Option<Format> {
    let name = path.file_name()?.to_str()?;
    let words: Vec<&str> = name.split(['.', '-', '_']).collect();
    match words[..] {
        [.., "nodectl", "toml"] => None,
        [.., "toml"] if words.contains(&"fly") => Some(Format::Fly),
        [.., "yaml" | "yml"] if words.contains(&"render") => Some(Format::Render),
        ["app", .., "json"] => Some(Format::AppJson),
        _ => None,
    }
}

/// An invalid manifest counts too, so that its errors are reported.
fn is_manifest(path: &Path, text: &str) -> bool {
    const MANIFEST_KEYS: [&str; 5] = ["databases", "image", "job", "process", "route"];
    const FLY_KEYS: [&str; 7] =
        ["experimental", "http_service", "mounts", "primary_region", "processes", "services", "vm"];

    let table = text.parse::<toml::Table>().unwrap_or_default();
    let has_any = |keys: &[&str]| keys.iter().any(|key| table.contains_key(*key));
    let has_usual_name = path.ends_with("fly.toml");
    !has_any(&FLY_KEYS)
        && (has_any(&MANIFEST_KEYS)
            || !has_usual_name
            || nodectl_model::manifest::parse(MANIFEST, text).is_ok())
}

/// Compose has its services in a mapping, and Render in a list.
fn is_compose(text: &str) -> bool {
    let document = super::document::Document::yaml("", text);
    document.is_ok_and(|document| {
        let top = document.root().value;
        top["services"].is_object() || !top["include"].is_null()
    })
}

/// A `fly.toml` in a directory such as `deploy` describes the app in `top`, or else the nearest one around it.
fn split_at_root(top: &Path, path: &Path, format: Format) -> (PathBuf, String) {
    let path = path.strip_prefix(".").unwrap_or(path);
    let parent = path.parent().unwrap_or(Path::new(""));
    let is_project = |directory: &Path| has_project(&Listing::of_directory(&Path::new(".").join(directory)));
    let below = path.strip_prefix(top).ok().filter(|it| it.is_relative() && !it.starts_with(".."));
    if below.is_some() && format == Format::Fly && !is_project(parent) {
        let between = parent.ancestors().take_while(|directory| *directory != top);
        let root = std::iter::once(top).chain(between).find(|directory| is_project(directory));
        if let Some((root, file)) = root.and_then(|root| Some((root, path.strip_prefix(root).ok()?))) {
            return (root.to_owned(), file.to_string_lossy().into_owned());
        }
    }
    (parent.to_owned(), path.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

/// Build scripts and Dockerfiles may lie deeper than the files that identify a language.
fn is_skipped(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    let is_read = name == ".gitignore" || name == ".ruby-version";
    path.iter().count() > 5 || (!is_read && listing::is_skipped(Path::new(name)))
}

fn to_toml(document: &Value) -> String {
    let table = toml::Table::try_from(document).expect("the readers write no null, and only small numbers");
    table.to_string()
}
