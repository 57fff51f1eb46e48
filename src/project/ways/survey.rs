//! Finds the deployment files and Dockerfiles of a directory, and has their readers outline them.

use super::{Build, Caller, Kind, Outline, Recipe, Record, Service, Volume, Way, Ways, foreign};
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
        // Only the first few are described in full.
        others.sort_by_key(|way| (way.outline.is_for_development, is_for_development(&way.file)));
        let mut ways = Self { plain, others };
        ways.mark_side_containers(survey);
        ways
    }

    /// Beside the app's Dockerfile, another one is a side container if a file builds both, or if it lies in a directory
    /// of its own and takes nothing else from the source.
    fn mark_side_containers(&mut self, survey: &Survey<'_>) {
        let has_top_dockerfile = self.plain.as_ref().is_some_and(Way::is_dockerfile);
        let is_main = |way: &Way| way.outline.copies_source && !way.outline.is_for_development;
        let has_main = has_top_dockerfile || self.others.iter().any(is_main);
        let mut of_other_services = BTreeSet::new();
        for services in self.others.iter().map(|way| &way.outline.services) {
            if has_top_dockerfile && services.iter().any(|service| service.is_plain) {
                let others = services.iter().filter(|service| !service.is_plain);
                of_other_services.extend(others.filter_map(Service::dockerfile).map(Path::to_owned));
            }
        }

        for way in self.others.iter_mut().filter(|way| way.is_dockerfile() && !way.is_partial) {
            let is_self_contained = has_main && way.file.contains('/') && !way.outline.copies_source;
            let is_other_service =
                confine(survey.root, &way.file).is_ok_and(|it| of_other_services.contains(&it));
            if is_self_contained || is_other_service {
                way.is_partial = true;
                way.outline.is_side_container = true;
                let directory = split(&way.file).0;
                way.outline.apps =
                    vec![survey.caller.app_in(if directory.is_empty() { &way.file } else { directory })];
            }
        }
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
        self.complete(&mut way.outline, is_dockerfile(path).then_some(path));
        let has_only_tools =
            way.outline.project.is_some() && way.outline.services.iter().all(|it| !it.is_own);
        way.outline.is_for_development |= has_only_tools || is_for_development(path);
        way
    }

    /// The outline of a recipe that has files. `None` if they cannot be read.
    pub fn read_recipe(&self, recipe: &Recipe) -> Option<Outline> {
        // A record may name any path.
        let inside = |file: &String| self.text(&self.root.join(file)).ok().map(|_| self.root.join(file));
        let files: Vec<PathBuf> = recipe.files.iter().map(inside).collect::<Option<_>>()?;
        let mut outline = if recipe.is_compose {
            let options = Options {
                name: recipe.name.clone(),
                profiles: recipe.profiles.clone(),
                env_files: recipe.env_files.iter().filter_map(inside).collect(),
                ..self.options(files)
            };
            options.outline(&self.caller.app, self.may_be_published()).ok()?
        } else {
            Conversion::read(self.root, files.first()?, recipe.name.as_deref()).ok()?.outline()
        };
        self.complete(&mut outline, None);

        // A file elsewhere, or one of tools, is deployed beside the source and not in its place.
        let name = &self.caller.app;
        let has_own_name = outline.project.as_ref() == Some(name) || outline.apps.contains(name);
        let is_at_top = recipe.files.first().is_none_or(|file| !file.contains('/'));
        let is_all_there_is = match self.plain().map(|way| way.kind) {
            None => true,
            Some(Kind::Compose { .. }) => has_own_name,
            Some(_) => false,
        };
        outline.runs_source = outline.services.iter().any(|service| service.is_plain)
            || ((has_own_name || is_at_top) && (outline.runs_source || is_all_there_is));
        Some(outline)
    }

    /// The recipe that builds only the main service of a project.
    pub fn main_build(&self, recipe: &Recipe) -> Option<Recipe> {
        let outline = self.read_recipe(recipe)?;
        let build = outline.main()?.build.as_ref()?;
        let relative = |path: &Path| Some(path.strip_prefix(self.root).ok()?.to_string_lossy().into_owned());
        let directory = relative(&build.context)?;
        Some(Recipe {
            context: if directory.is_empty() { directory } else { format!("{directory}/") },
            dockerfile: Some(relative(build.dockerfile.as_ref()?)?),
            target: build.target.clone(),
            ..Recipe::default()
        })
    }

    /// Reads a release's `choice`. That of 0.8 is `NAME:FILE`, and the file has the rest.
    pub fn read_record(&self, text: &str) -> Option<Record> {
        if text.starts_with('{') {
            return Record::decode(text);
        }
        let (name, file) = text.split_once(':')?;
        let way = self.read(file);
        let has_several_apps = matches!(way.kind, Kind::Platform { .. }) && way.outline.apps.len() > 1;
        Some(Record { name: name.to_owned(), recipe: way.recipe(), has_several_apps, ..Record::default() })
    }

    /// Has the order of precedence that a deploy has.
    pub fn plain(&self) -> Option<Way> {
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
            let read = foreign::read(path, &text, self.root);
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
        let dockerfile = Some(self.root.join(&file.path));
        let build = Some(Build { context: self.root.join(&context), dockerfile, target: None });
        let base = file.base_image().rsplit('/').next().unwrap_or_default();
        let outline = Outline {
            apps: vec![self.caller.app_in(&context)],
            is_for_development: file.path.contains('/') && compose::is_backing(base),
            copies_source: context.is_empty() && file.copies_from_other_directories(),
            services: vec![Service { is_own: true, build, ..Service::default() }],
            ..Outline::default()
        };
        (Kind::Dockerfile { context }, outline)
    }

    /// One app gets the name that a plain deploy would give it, by which other commands find it. The app of a file for
    /// staging keeps its own.
    fn platform(&self, path: &str) -> Result<(Kind, Outline), String> {
        let read = |name: Option<&str>| {
            Conversion::read(self.root, &self.root.join(path), name).map_err(|error| error.to_string())
        };
        let own_name = self.caller.app_in(if self.is_in_subproject(path) { split(path).0 } else { "" });
        let mut name = (self.caller.is_server || !is_for_development(path)).then_some(own_name);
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
        let project = (self.caller.is_named || !directory.is_empty() || is_for_development(path))
            .then(|| self.caller.app_in(if self.is_in_subproject(path) { directory } else { "" }));
        let may_be_published = self.may_be_published();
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

    /// Whether a project that builds nothing may run the source's image under any name.
    fn may_be_published(&self) -> bool {
        !languages::recognizes(self.root) || self.source.paths().any(is_dockerfile)
    }

    /// Compares the services with the plain way, and lists their volumes. `dockerfile` is set if the way is only that.
    fn complete(&self, outline: &mut Outline, dockerfile: Option<&str>) {
        let top = find_dockerfile(self.root).and_then(|name| confine(self.root, name).ok());
        for service in &mut outline.services {
            let Some(build) = &mut service.build else { continue };
            build.dockerfile = build.dockerfile.as_ref().and_then(|file| confine(self.root, file).ok());
            build.context = confine(self.root, &build.context).unwrap_or_else(|_| build.context.clone());
            service.is_plain = match (dockerfile, &top) {
                // `Dockerfile.prod` is a variant of the top directory's build.
                (Some(path), _) => !path.contains('/') || (top.is_some() && build.dockerfile == top),
                (None, Some(_)) => build.dockerfile == top,
                (None, None) => build.context == self.root,
            };
        }

        let has_plain = outline.services.iter().any(|service| service.is_plain);
        for service in &mut outline.services {
            if service.is_own || service.is_plain {
                let refusal = self.add_dockerfile(service);
                outline.refusal = outline.refusal.take().or(refusal);
            }
            if has_plain {
                service.is_own = service.is_plain;
            }

            let volume = |path: &String| Volume {
                path: path.trim_end_matches('/').to_owned(),
                is_own: service.is_own,
                is_plain: service.is_plain,
            };
            outline.volumes.extend(service.paths.iter().map(volume));
        }

        let mut seen = BTreeSet::new();
        outline.volumes.sort_by_key(|volume| !volume.is_own);
        outline.volumes.retain(|volume| seen.insert(volume.path.clone()));
    }

    /// Adds the `VOLUME`s of the service's Dockerfile. Returns the reason if that cannot be built from a clone.
    fn add_dockerfile(&self, service: &mut Service) -> Option<String> {
        // The outline of a Dockerfile is that of its last stage.
        let build = service.build.as_ref().filter(|build| build.target.is_none())?;
        let file = Dockerfile::parse("", &self.text(build.dockerfile.as_ref()?).ok()?);
        service.paths.extend(file.volumes());

        let context = confine(self.root, &build.context).ok()?;
        let missing = file.missing_files(&context).into_iter().find(|it| it.is_required)?;
        Some(format!("its build copies {}, which the source lacks", missing.path))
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
pub fn is_for_development(path: &str) -> bool {
    // A Dockerfile there builds a package, as one in `rpm` does.
    let path = path.to_lowercase().replace("packaging/debian/", "deb/");
    path.split(['/', '.', '-', '_']).any(|word| DEVELOPMENT_WORDS.split_whitespace().any(|it| it == word))
}
