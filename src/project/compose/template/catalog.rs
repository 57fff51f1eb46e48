//! Finds the templates in a directory, which is a checkout of a catalogue or a part of one.

use super::{Template, coolify};
use crate::dotenv::read_text;
use crate::label::label_from;
use crate::source::confine;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// The directories in which Coolify and Dokploy keep their templates.
const LAYOUTS: [&str; 2] = ["templates/compose", "blueprints"];
const SETTINGS: &str = "template.toml";
const COMPOSE_FILES: [&str; 4] = ["docker-compose.yml", "docker-compose.yaml", "compose.yaml", "compose.yml"];

#[derive(Default)]
pub struct Catalog {
    /// By name.
    pub templates: BTreeMap<String, Template>,
    /// The entries that are left out, each with the reason.
    pub skipped: Vec<String>,
}

impl Catalog {
    /// Reads each `NAME.yaml` in Coolify's format, and each `NAME/template.toml` in Dokploy's.
    pub fn read(root: &Path) -> io::Result<Self> {
        let root = root.canonicalize()?;
        let dir =
            LAYOUTS.iter().find_map(|layout| confine(&root, layout).ok()).unwrap_or_else(|| root.clone());
        let mut paths = match dir.join(SETTINGS).is_file() {
            true => vec![dir],
            false => dir.read_dir()?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
        };
        paths.sort();

        let mut catalog = Self::default();
        for path in paths {
            let shown = path.file_name().unwrap_or_default().to_string_lossy();
            let stem = shown.trim_end_matches(".yaml").trim_end_matches(".yml");
            let Some(name) = label_from(stem).filter(|_| !stem.starts_with('.')) else { continue };
            match read_template(&root, &path) {
                Ok(None) => {}
                Ok(Some(_)) if catalog.templates.contains_key(&name) => {
                    catalog.skipped.push(format!("{shown}: another template has the name {name}"));
                }
                Ok(Some(template)) => drop(catalog.templates.insert(name, template)),
                Err(error) => catalog.skipped.push(format!("{shown}: {error}")),
            }
        }
        Ok(catalog)
    }
}

/// `None` if it is no template, or one that its catalogue has withdrawn.
fn read_template(root: &Path, path: &Path) -> io::Result<Option<Template>> {
    // A link must not publish a file of this machine.
    let read = |path: &Path| read_text(&confine(root, path)?);

    if path.join(SETTINGS).exists() {
        let file = COMPOSE_FILES.iter().map(|name| path.join(name)).find(|file| file.exists());
        let compose = read(&file.ok_or_else(|| io::Error::other("it has no docker-compose.yml"))?)?;
        let about =
            read(&path.join("meta.json")).ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
        let about = about.unwrap_or_default();
        return Ok(Some(Template {
            compose,
            settings: Some(read(&path.join(SETTINGS))?),
            description: about["description"].as_str().unwrap_or_default().to_owned(),
            tags: crate::compose::yaml::strings(&about["tags"]).map(str::to_owned).collect(),
        }));
    }
    if path.extension().is_none_or(|extension| extension != "yaml" && extension != "yml") {
        return Ok(None);
    }

    let compose = read(path)?;
    if !compose.contains("services") {
        return Err(io::Error::other("it has no services"));
    }
    let header = |name: &str| coolify::header(&compose, name).unwrap_or_default().to_owned();
    let tags =
        header("tags").split(',').map(str::trim).filter(|tag| !tag.is_empty()).map(str::to_owned).collect();
    let (description, is_withdrawn) = (header("slogan"), header("ignore") == "true");
    Ok((!is_withdrawn).then_some(Template { compose, settings: None, description, tags }))
}
