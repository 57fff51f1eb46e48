//! Finds the deployment files and Dockerfiles of a directory, and has their readers outline them.

use super::{Build, Caller, Kind, Outline, Volume, Way, Ways, foreign};
use crate::build_plan::{BuildPlan, Inputs, public_name};
use crate::compose::{self, Options};
use crate::dockerfile::{Dockerfile, is_dockerfile};
use crate::languages::{self, Page};
use crate::listing::{self, Listing, split};
use crate::platforms::{Conversion, Format};
use crate::source::{confine, find_dockerfile, read_text};
use crate::{servers, unmarked};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Deep enough for `compose/production/django/Dockerfile`.
const DEPTH_MAX: usize = 4;
/// Of each kind. It bounds the work for a repository of examples.
const FILES_MAX: usize = 50;
/// Words in the paths of files that are not for production.
const DEVELOPMENT_WORDS: &str = "base builder ci deb debug demo dev devcontainer devel develop development e2e example \
    gitpod integration lint local override playwright preview rpm sample staging template templates test testing tests";
/// Top directories that hold the means to deploy the repository, and seldom an app of their own.
const TOOLING_DIRECTORIES: [&str; 9] =
    [".docker", "build", "compose", "deploy", "deployment", "docker", "packaging", "scripts", "tools"];

/// The directory to search.
pub struct Survey<'a> {
    /// Absolute, and without links.
    pub root: &'a Path,
    pub source: &'a Listing<'a>,
    pub caller: &'a Caller,
    /// For the Compose reader: the variables, and the directory that a commit's files cannot leave.
    pub compose: Options,
}

/// Whether a path, and everything below it, is left out of the listing of a [`Survey`].
pub fn is_skipped(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_ignored = servers::is_auxiliary(&name) || listing::is_skipped(Path::new(&*name));
    path.iter().count() > DEPTH_MAX || (is_ignored && !TOOLING_DIRECTORIES.contains(&&*name))
}

/// Whether a path in a repository selects a file that is read with the whole repository around it. Any other file named
/// `Dockerfile` selects its directory, as in a repository of several apps.
pub fn is_named_from_top(path: &str) -> bool {
    let (directory, name) = split(path);
    if name == "Dockerfile" {
        return directory.split('/').next().is_some_and(|top| TOOLING_DIRECTORIES.contains(&top));
    }
    // A directory may well be named `dockerfile`.
    (is_dockerfile(path) && name.contains(['.', 'D', 'C']))
        || Format::of(path, &Listing::of_texts(&[])).is_some_and(|format| format != Format::Compose)
}

impl Ways {
    pub fn find(survey: &Survey<'_>) -> Self {
        let source = survey.source;
        let plain = survey.plain();
        let is_compose = plain.as_ref().is_none_or(|way| compose::DEFAULT_FILES.contains(&way.file.as_str()));
        if is_compose && survey.options(Vec::new()).names_files() {
            return Self::default();
        }

        let mut paths: Vec<&str> = source.paths().collect();
        paths.sort_by_key(|path| (path.matches('/').count(), path.len()));
        let files =
            paths.iter().filter(|path| Format::of(path, source).is_some() || foreign::is_foreign(path));
        let dockerfiles = paths.iter().filter(|path| is_dockerfile(path));

        // A link and its target are one way.
        let mut seen =
            BTreeSet::from_iter(plain.as_ref().and_then(|way| confine(survey.root, &way.file).ok()));
        let mut others = Vec::new();
        for path in files.take(FILES_MAX).chain(dockerfiles.take(FILES_MAX)) {
            if !confine(survey.root, path).is_ok_and(|real| !seen.insert(real)) {
                others.push(survey.read(path));
            }
        }

        let is_unbuildable = |way: &Way| is_dockerfile(&way.file) && way.outline.refusal.is_some();
        if plain.as_ref().is_some_and(is_unbuildable) {
            others.extend(Way::of_buildpacks(survey.root, source));
        }
        Self { plain, others }
    }
}

impl Way {
    /// `None` if no buildpack recognizes the source.
    pub fn of_buildpacks(root: &Path, source: &Listing<'_>) -> Option<Self> {
        if !languages::recognizes(root) && unmarked::project_file(source).is_none() {
            return None;
        }
        // The build reports source that has no plan.
        let names = match BuildPlan::of(&Inputs::default(), source, "x86_64") {
            Ok(plan) => plan.buildpacks.iter().map(|name| public_name(name)).collect(),
            Err(_) => Vec::new(),
        };
        Some(without_file(Kind::Buildpacks(names)))
    }
}

impl Survey<'_> {
    /// The way of one file.
    pub fn read(&self, path: &str) -> Way {
        let (kind, outline) =
            self.outline(path).unwrap_or_else(|error| (Kind::Unreadable(error), Outline::default()));
        let is_partial = match &kind {
            Kind::Dockerfile { context } => !context.is_empty(),
            _ => self.is_in_subproject(path),
        };

        let mut way = Way { file: path.to_owned(), kind, is_partial, outline };
        for build in std::mem::take(&mut way.outline.builds) {
            self.add_build(&mut way.outline, &build);
        }
        let mut seen = BTreeSet::new();
        way.outline.volumes.sort_by_key(|volume| !volume.is_own);
        way.outline.volumes.retain(|volume| seen.insert(volume.path.clone()));
        way.outline.is_for_development |= is_for_development(path);
        way
    }

    /// Has the order of precedence that a deploy has.
    fn plain(&self) -> Option<Way> {
        if let Some(name) = find_dockerfile(self.root) {
            return Some(self.read(name));
        }
        let has_page = self.source.has("index.html") && !languages::declares_build(self.root);
        if has_page && languages::classify_page(self.source) == Page::Site {
            return Some(without_file(Kind::Site));
        }
        match default_compose_file("", self.source) {
            Some(file) if !has_page && !languages::recognizes(self.root) => Some(self.read(&file)),
            _ => Way::of_buildpacks(self.root, self.source),
        }
    }

    fn outline(&self, path: &str) -> Result<(Kind, Outline), String> {
        let text = self.text(&self.root.join(path))?;
        if is_dockerfile(path) {
            return Ok(self.dockerfile(&Dockerfile::parse(path, &text)));
        }
        if foreign::is_foreign(path) {
            let read = foreign::read(path, &text, find_dockerfile(self.root));
            let (outline, dockerfile) = read.map_err(|error| error.to_string())?;
            return Ok((Kind::Foreign { dockerfile }, outline));
        }
        if Conversion::accepts(&self.root.join(path)) {
            self.platform(path)
        } else {
            self.compose_project(path)
        }
    }

    fn dockerfile(&self, file: &Dockerfile) -> (Kind, Outline) {
        let context = file.context(self.source).to_owned();
        let build = Build { context: self.root.join(&context), dockerfile: self.root.join(&file.path) };
        let base = file.base_image().rsplit('/').next().unwrap_or_default();
        let outline = Outline {
            apps: vec![self.caller.app_in(&context)],
            is_for_development: file.path.contains('/') && compose::is_backing(base),
            builds: vec![build],
            ..Outline::default()
        };
        (Kind::Dockerfile { context }, outline)
    }

    /// One app gets the name that a plain deploy would give it, by which other commands find it.
    fn platform(&self, path: &str) -> Result<(Kind, Outline), String> {
        let read = |name: Option<&str>| {
            Conversion::read(self.root, &self.root.join(path), name).map_err(|error| error.to_string())
        };
        let own_name = self.caller.app_in(if self.is_in_subproject(path) { split(path).0 } else { "" });
        let mut name = Some(own_name);
        let mut conversion = read(name.as_deref())?;
        let has_several_apps = conversion.deployment.apps.len() > 1;
        if has_several_apps && !self.caller.is_named {
            name = None;
            conversion = read(None)?;
        }

        let mut outline = conversion.outline();
        if has_several_apps && self.caller.is_server {
            outline.refusal = Some("it has several apps, so run `nodectl deploy -f` in a clone".to_owned());
        }
        let deployment = &conversion.deployment;
        let has_secrets =
            deployment.apps.iter().any(|app| !app.generated.is_empty() || !app.required.is_empty());
        let has_resources = has_several_apps || has_secrets || !deployment.databases.is_empty();
        Ok((Kind::Platform { name, has_resources }, outline))
    }

    fn compose_project(&self, path: &str) -> Result<(Kind, Outline), String> {
        let (directory, _) = split(path);
        // Compose would name the project after a directory such as `docker`.
        let project = (self.caller.is_named || !directory.is_empty())
            .then(|| self.caller.app_in(if self.is_in_subproject(path) { directory } else { "" }));
        let may_be_published = !languages::recognizes(self.root) || self.source.paths().any(is_dockerfile);
        let read = |base: Option<String>| {
            let files = base.as_deref().into_iter().chain([path]).map(|file| self.root.join(file)).collect();
            let options = Options { name: project.clone(), ..self.options(files) };
            let outline = options.outline(&self.caller.app, may_be_published);
            let mut outline = outline.map_err(|error| self.shorten(&error.to_string(), path))?;
            outline.missing_values = outline.missing_values.map(|error| self.shorten(&error, path));
            Ok::<_, String>((Kind::Compose { base, project: project.clone() }, outline))
        };

        // A file that is incomplete by itself overrides the default one.
        read(None).or_else(|error| {
            let base = default_compose_file(directory, self.source).filter(|base| base != path);
            base.and_then(|base| read(Some(base)).ok()).ok_or(error)
        })
    }

    fn options(&self, files: Vec<PathBuf>) -> Options {
        Options { files, dir: self.root.to_owned(), ..self.compose.clone() }
    }

    /// Adds the `VOLUME`s of a Dockerfile, and refuses one that cannot be built from a clone.
    fn add_build(&self, outline: &mut Outline, build: &Build) {
        let Ok(text) = self.text(&build.dockerfile) else { return };
        let file = Dockerfile::parse("", &text);
        outline.volumes.extend(file.volumes().iter().map(|path| Volume::new(path, true)));

        let Ok(context) = confine(self.root, &build.context) else { return };
        if let Some(missing) = file.missing_files(&context).iter().find(|it| it.is_required) {
            outline
                .refusal
                .get_or_insert(format!("its build copies {}, which the source lacks", missing.path));
        }
    }

    /// The content of a regular file that lies in the source.
    fn text(&self, path: &Path) -> Result<String, String> {
        let file = confine(self.root, path).ok().filter(|file| file.is_file());
        let file = file.ok_or("it is no file inside the source")?;
        read_text(&file).map_err(|error| self.shorten(&error.to_string(), ""))
    }

    fn is_in_subproject(&self, path: &str) -> bool {
        let mut directories = path.match_indices('/').map(|(slash, _)| &path[..=slash]);
        directories.any(|directory| {
            !TOOLING_DIRECTORIES.contains(&directory.trim_end_matches('/'))
                && self.source.below(directory).paths().any(|file| languages::of_file(file).is_some())
        })
    }

    /// A reader's error about the file at `path`, without that path and the source's directory.
    fn shorten(&self, error: &str, path: &str) -> String {
        let error = error.replace(&format!("{}/", self.root.display()), "");
        error
            .split_once(&format!("{path}: "))
            .filter(|_| !path.is_empty())
            .map_or(&*error, |it| it.1)
            .to_owned()
    }
}

fn without_file(kind: Kind) -> Way {
    Way { file: String::new(), kind, is_partial: false, outline: Outline::default() }
}

fn default_compose_file(directory: &str, source: &Listing<'_>) -> Option<String> {
    compose::DEFAULT_FILES.iter().map(|name| format!("{directory}{name}")).find(|file| source.has(file))
}

/// Whether a path, or the name of a build's stage, is that of something for developers.
pub(crate) fn is_for_development(path: &str) -> bool {
    // A Dockerfile there builds a package, as one in `rpm` does.
    let path = path.to_lowercase().replace("packaging/debian/", "deb/");
    path.split(['/', '.', '-', '_']).any(|word| DEVELOPMENT_WORDS.split_whitespace().any(|it| it == word))
}
