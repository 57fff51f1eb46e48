//! The form in which a release remembers its way to deploy, so that a plain deploy can repeat it. Pure.

use super::{Kind, Way};
use crate::listing::Listing;
use crate::platforms::Format;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Stored as JSON in the `choice` of a release's source.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The name by which a plain deploy of the source looks for its app.
    pub name: String,
    pub recipe: Recipe,
    /// Rises with each change of a project's way. An unchanged service keeps its record, so the highest one counts.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: u32,
    /// If an app and a project have the same name, a plain deploy updates the app, unless only the project has this.
    #[serde(skip_serializing_if = "is_default")]
    pub is_preferred: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub has_several_apps: bool,
    /// The app of the project's main service has the project's name.
    #[serde(skip_serializing_if = "is_default")]
    pub names_main_service: bool,
    /// The volumes that have another name than in the files, by `APP/NAME` of the files.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_names: BTreeMap<String, String>,
}

/// The arguments that select a way. Viewers see it, so it has no build argument and no secret.
///
/// Paths start at the top of the source. One that lay outside it begins with `../`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recipe {
    #[serde(skip_serializing_if = "is_default")]
    pub is_compose: bool,
    /// The directory is served as a site, although it has a Dockerfile.
    #[serde(skip_serializing_if = "is_default")]
    pub is_static: bool,
    /// Empty for a project that has Compose's default files.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<String>,
    /// Replaces the names in the files.
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub profiles: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub env_files: Vec<String>,
    /// Empty, or with a final slash.
    #[serde(skip_serializing_if = "is_default")]
    pub context: String,
    #[serde(skip_serializing_if = "is_default")]
    pub dockerfile: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub target: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub buildpacks: Vec<String>,
    /// The URL of a buildpack had a password or a query, which is left out.
    #[serde(skip_serializing_if = "is_default")]
    pub lacks_credentials: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub stack: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub builder: Option<String>,
}

impl Record {
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("it has only strings as keys")
    }

    /// `None` for any other text, including a record of 0.8. [`super::Survey::read_record`] reads that too.
    pub fn decode(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }
}

impl Recipe {
    /// Whether it leaves everything to the detection.
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// Whether it deploys a Compose file or the file of another platform.
    pub fn has_files(&self) -> bool {
        self.is_compose || !self.files.is_empty()
    }

    pub fn uses_buildpacks(&self) -> bool {
        !self.buildpacks.is_empty() || self.stack.is_some() || self.builder.is_some()
    }

    /// Whether both differ at most in the name that they give.
    pub fn is_same_way(&self, other: &Self) -> bool {
        *self == Self { name: self.name.clone(), ..other.clone() }
    }

    /// The files and the directory that a repetition needs, apart from env files.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let all = self.files.iter().chain([&self.context]).chain(&self.dockerfile);
        all.map(String::as_str).filter(|path| !path.is_empty())
    }

    /// The recipe as seen from a directory that has one of these `names`, if it was recorded from further up.
    /// `None` if its paths do not all lead through such a directory.
    pub fn seen_from(&self, names: &[&str]) -> Option<Self> {
        let first = self.paths().next()?;
        let mut directories = first.rmatch_indices('/').map(|(slash, _)| &first[..slash]);
        let directory =
            directories.find(|it| it.rsplit('/').next().is_some_and(|name| names.contains(&name)))?;
        let prefix = format!("{directory}/");
        if !self.paths().all(|path| path.starts_with(&prefix)) {
            return None;
        }

        let mut recipe = self.clone();
        let paths = recipe.files.iter_mut().chain(&mut recipe.env_files).chain(&mut recipe.dockerfile);
        for path in paths.chain([&mut recipe.context]) {
            *path = path.strip_prefix(&prefix).map_or_else(|| path.clone(), str::to_owned);
        }
        Some(recipe)
    }
}

impl Way {
    pub fn recipe(&self) -> Recipe {
        let files = vec![self.file.clone()];
        match &self.kind {
            Kind::Site => Recipe::default(),
            Kind::Buildpacks(names) => Recipe { buildpacks: names.clone(), ..Recipe::default() },
            Kind::Dockerfile { context } => {
                Recipe { context: context.clone(), dockerfile: Some(self.file.clone()), ..Recipe::default() }
            }
            Kind::Foreign { dockerfile } => Recipe { dockerfile: dockerfile.clone(), ..Recipe::default() },
            Kind::Compose { base, project } => {
                let files = base.iter().cloned().chain(files).collect();
                Recipe { is_compose: true, files, name: project.clone(), ..Recipe::default() }
            }
            Kind::Platform { name, .. } => Recipe { files, name: name.clone(), ..Recipe::default() },
            Kind::Unreadable(_) => {
                let is_compose = Format::of(&self.file, &Listing::of_texts(&[])) == Some(Format::Compose);
                Recipe { is_compose, files, ..Recipe::default() }
            }
        }
    }
}

/// Such as `Dockerfile.prod with the target web`.
impl fmt::Display for Recipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sources: Vec<&str> = self.files.iter().chain(&self.dockerfile).map(String::as_str).collect();
        if sources.is_empty() {
            sources.push(match self {
                Self { is_compose: true, .. } => "the Compose file",
                Self { is_static: true, .. } => "a static site",
                Self { target: Some(_), .. } => "the Dockerfile",
                _ if self.uses_buildpacks() => "buildpacks",
                _ => "a plain build",
            });
        }
        f.write_str(&sources.join(" and "))?;

        let mut options = Vec::new();
        options.extend(self.profiles.iter().map(|name| format!("the profile {name}")));
        options.extend(self.env_files.iter().map(|file| format!("the env file {file}")));
        if !self.context.is_empty() {
            options.push(format!("the context {}", self.context));
        }
        options.extend(self.target.iter().map(|name| format!("the target {name}")));
        options.extend(self.buildpacks.iter().cloned());
        options.extend(self.stack.iter().map(|name| format!("the stack {name}")));
        options.extend(self.builder.iter().map(|name| format!("the builder {name}")));
        if !options.is_empty() {
            write!(f, " with {}", options.join(", "))?;
        }
        Ok(())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_text_keeps_its_meaning() {
        let text = r#"{"name":"shop","recipe":{"context":"api/","dockerfile":"api/Dockerfile.prod","target":"web"}}"#;
        let record = Record::decode(text).unwrap();
        assert_eq!(record.recipe.to_string(), "api/Dockerfile.prod with the context api/, the target web");
        assert_eq!(record.encode(), text);
    }

    #[test]
    fn paths_from_further_up_are_found_only_through_the_directorys_own_name() {
        let seen = |files: &[&str]| {
            let recipe =
                Recipe { files: files.iter().map(ToString::to_string).collect(), ..Recipe::default() };
            recipe.seen_from(&["wiki"]).map(|recipe| recipe.files.join(" "))
        };
        assert_eq!(seen(&["all/wiki/ops/a.yaml", "all/wiki/b.yaml"]).as_deref(), Some("ops/a.yaml b.yaml"));
        assert_eq!(seen(&["docker/compose.yaml"]), None);
        assert_eq!(seen(&["wiki/a.yaml", "b.yaml"]), None);
    }
}
