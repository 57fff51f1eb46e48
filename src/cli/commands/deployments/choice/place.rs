//! The source of a deploy, and the translation between its arguments and a [`Recipe`].

use crate::commands::deployments::deploy::SourceArguments;
use crate::commands::deployments::deploy_source::default_dir;
use crate::commands::projects::ComposeOptions;
use crate::failure::Failure;
use crate::output::plain;
use crate::target::{MANIFEST, label_from};
use nodectl_model::manifest::{SourceBuild, parse_environment};
use nodectl_project::build_plan::public_name;
use nodectl_project::compose::{Options, is_compose_file};
use nodectl_project::listing::Listing;
use nodectl_project::platforms::Conversion;
use nodectl_project::source::confine;
use nodectl_project::ways::{self, Caller, Recipe, Survey};
use std::path::{Path, PathBuf};

pub(super) struct Place {
    /// The source's directory, as an argument.
    pub dir: PathBuf,
    /// The same directory, absolute and without links.
    pub root: PathBuf,
    pub caller: Caller,
    /// It has a manifest, which says nothing about the build. Only the flags of a build can then be a way.
    pub has_manifest: bool,
    /// The directory that relative arguments start at: the working directory, or the clone.
    base: PathBuf,
    /// The directory that recorded paths start at: `root`, or `base` if a plain deploy there finds the same app.
    top: PathBuf,
    is_checkout: bool,
}

impl Place {
    /// `None` if an image, a manifest or a pipe is the way, or if the deploy will report a missing directory.
    pub fn find(what: &SourceArguments, compose: &ComposeOptions) -> Option<Self> {
        if what.is_chosen || what.image.is_some() {
            return None;
        }
        let base = what.cloned.as_ref().map_or(Path::new("."), |clone| clone.root.as_path());
        let base = base.canonicalize().ok()?;
        let dir = directory(what, compose, &base)?;
        let root = dir.canonicalize().ok().filter(|root| root.is_dir())?;

        let mut caller = caller(what, &dir);
        if let Some(project) = compose.project_name.as_deref().and_then(label_from) {
            caller.app = project;
            caller.is_named = true;
        }
        let has_manifest = what.file.is_empty()
            && what.choose.is_none()
            && !compose.selects_project()
            && dir.join(MANIFEST).exists();
        if has_manifest {
            let app = app_of_open_manifest(&dir, what.environment.as_deref())?;
            caller.app = what.name.clone().unwrap_or(app);
        } else if what.environment.is_some() {
            return None;
        }

        let has_name = |path: &Path| label_of(path).is_some_and(|label| label == caller.app);
        let is_context = !has_manifest && root.starts_with(&base) && has_name(&base) && !has_name(&root);
        let top = if is_context { base.clone() } else { root.clone() };
        Some(Self { dir, root, caller, has_manifest, base, top, is_checkout: what.build.is_checkout() })
    }

    pub fn survey<T>(&self, read: impl FnOnce(&Survey<'_>) -> T) -> T {
        survey(self.is_checkout, &self.root, &self.caller, read)
    }

    /// A manifest replaces a deployment file, and has its own context.
    pub fn admits(&self, recipe: &Recipe) -> bool {
        !self.has_manifest || (!recipe.has_files() && self.locate(recipe).context.is_empty())
    }

    /// The project that the shell selects, unless a flag names one.
    pub fn project_of_shell(&self) -> Option<String> {
        if self.caller.is_named || self.is_checkout {
            return None;
        }
        label_from(&std::env::var("COMPOSE_PROJECT_NAME").ok()?)
    }

    /// The way that the arguments have.
    pub fn recipe(&self, what: &SourceArguments, compose: &ComposeOptions) -> Recipe {
        let build = &what.build;
        let is_compose = what.file.first().map_or(compose.has_flag(), |file| !Conversion::accepts(file));
        let mut recipe = Recipe {
            is_compose,
            is_static: what.is_static,
            files: what.file.iter().map(|file| self.recorded_path(file)).collect(),
            profiles: compose.profile.clone(),
            env_files: compose.env_file.iter().map(|file| self.recorded_path(file)).collect(),
            dockerfile: build.dockerfile.as_deref().map(|file| self.recorded_path(file)),
            target: build.target.clone(),
            buildpacks: build.buildpack.iter().map(|name| public_name(name)).collect(),
            stack: build.stack.clone(),
            builder: build.builder.clone(),
            ..Recipe::default()
        };
        recipe.lacks_credentials = recipe.buildpacks != build.buildpack;

        if recipe.has_files() {
            recipe.name = compose.project_name.clone().or_else(|| what.name.clone());
        } else if build.selects_method() {
            let dir = what.dir.as_ref().and_then(|dir| dir.canonicalize().ok());
            let context = dir.as_deref().and_then(|dir| dir.strip_prefix(&self.top).ok());
            recipe.context = context.map(|it| it.join("").to_string_lossy().into_owned()).unwrap_or_default();
        }
        recipe
    }

    /// The recipe with paths that start at `root`. It may have been recorded in a directory above.
    pub fn locate(&self, recipe: &Recipe) -> Recipe {
        if recipe.paths().all(|path| confine(&self.root, path).is_ok()) {
            return recipe.clone();
        }
        // The directory of a commit has no name of its own.
        let directory =
            if self.caller.is_server { Path::new(&self.caller.directory) } else { self.root.as_path() };
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        recipe.seen_from(&[name.as_ref(), self.caller.app.as_str()]).unwrap_or_else(|| recipe.clone())
    }

    /// Points the arguments at a recipe whose paths start at `root`.
    pub fn apply(
        &self,
        recipe: &Recipe,
        what: &mut SourceArguments,
        compose: &mut ComposeOptions,
    ) -> anyhow::Result<()> {
        if recipe.is_compose {
            // The files of a commit are looked up from its top.
            let dir = if self.is_checkout { &self.root } else { &self.dir };
            what.file = recipe.files.iter().map(|file| dir.join(file)).collect();
            what.name = None;
            compose.project_name = compose.project_name.take().or_else(|| recipe.name.clone());
            compose.profile.clone_from(&recipe.profiles);
            compose.env_file.extend(recipe.env_files.iter().map(|file| dir.join(file)));
            return Ok(());
        }

        if recipe.has_files() {
            what.file = recipe.files.iter().map(|file| self.dir.join(file)).collect();
            what.name.clone_from(&recipe.name);
        } else if !recipe.context.is_empty() {
            what.dir = Some(self.context(&recipe.context)?);
            what.name.get_or_insert_with(|| self.caller.app.clone());
        } else if self.dir != Path::new(".") {
            what.dir = Some(self.dir.clone());
        }

        what.is_static = recipe.is_static;
        let build = &mut what.build;
        build.dockerfile = recipe.dockerfile.as_ref().map(|file| confine(&self.dir, file)).transpose()?;
        build.target.clone_from(&recipe.target);
        build.buildpack.clone_from(&recipe.buildpacks);
        build.stack.clone_from(&recipe.stack);
        build.builder.clone_from(&recipe.builder);
        Ok(())
    }

    fn context(&self, context: &str) -> anyhow::Result<PathBuf> {
        let directory = confine(&self.dir, context)?;
        // A server has checked only the manifest of the directory that it was given.
        if self.caller.is_server && directory.join(MANIFEST).symlink_metadata().is_ok() {
            let message = format!("{context} has a manifest: name {context}{MANIFEST} as the path to deploy");
            return Err(Failure::usage(plain(&message)).into());
        }
        Ok(directory)
    }

    /// The path of a file from `top`. Of a pipe, or of a file outside, only the name is kept.
    fn recorded_path(&self, argument: &Path) -> String {
        let path = self.base.join(argument);
        let name = path.file_name().unwrap_or_default();
        let directory = path.parent().and_then(|parent| parent.canonicalize().ok());
        let inside = directory.as_deref().and_then(|it| it.strip_prefix(&self.top).ok());
        let directory = match inside {
            Some(inside) if path.is_file() => inside,
            _ => Path::new(".."),
        };
        directory.join(name).to_string_lossy().into_owned()
    }
}

/// The directory of the source. For a deployment file, that is the repository or the working directory around it.
fn directory(what: &SourceArguments, compose: &ComposeOptions, base: &Path) -> Option<PathBuf> {
    let here = || what.dir.clone().unwrap_or_else(|| PathBuf::from("."));
    let Some(first) = what.file.first() else {
        let is_here = what.dir.is_some()
            || what.build.is_checkout()
            || what.build.selects_method()
            || compose.selects_project();
        return Some(if is_here { here() } else { default_dir() });
    };

    if !what.file.iter().all(|file| file.is_file()) || !(Conversion::accepts(first) || is_compose_file(first))
    {
        return None;
    }
    if what.build.is_checkout() {
        return Some(here());
    }
    let parent = base.join(first).parent()?.canonicalize().ok()?;
    let top = parent.ancestors().find(|it| *it == base || it.join(".git").exists()).unwrap_or(&parent);
    Some(if top == base { here() } else { top.to_owned() })
}

/// The app of the directory's manifest. `None` if that settles the build, or is invalid.
fn app_of_open_manifest(dir: &Path, environment: Option<&str>) -> Option<String> {
    let text = crate::input::read_manifest(&dir.join(MANIFEST)).ok()?;
    let manifest = parse_environment(MANIFEST, &text, environment).ok()?;
    let SourceBuild { context, workspace, dockerfile, target, buildpacks, builder, stack, run_image, .. } =
        manifest.source_build.clone().unwrap_or_default();

    let keys = [context, workspace, dockerfile, target, builder, stack, run_image];
    let is_settled = manifest.image.is_some()
        || manifest.build.is_some()
        || buildpacks.is_some()
        || keys.iter().any(Option::is_some);
    (!is_settled).then(|| manifest.app.to_string())
}

fn label_of(directory: &Path) -> Option<String> {
    label_from(&directory.file_name()?.to_string_lossy())
}

/// Describes the deploy of `dir` for the commands that it prints.
pub(crate) fn caller(what: &SourceArguments, dir: &Path) -> Caller {
    let top = what.cloned.as_ref().map_or(Path::new("."), |clone| clone.root.as_path());
    let directory =
        Path::new(what.commit_dir.as_deref().unwrap_or("")).join(dir.strip_prefix(top).unwrap_or(dir));
    let of_directory = || label_of(&dir.canonicalize().ok()?);
    Caller {
        app: what.name.clone().or_else(of_directory).unwrap_or_else(|| "app".to_owned()),
        is_named: what.name.is_some(),
        directory: directory.join("").display().to_string(),
        flags: what.cloned.iter().flat_map(|clone| clone.flags.clone()).collect(),
        is_server: what.commit_dir.is_some(),
    }
}

/// Lists the directory `root`, which is absolute and has no links.
pub(crate) fn with_survey<T>(
    what: &SourceArguments,
    root: &Path,
    caller: &Caller,
    read: impl FnOnce(&Survey<'_>) -> T,
) -> T {
    survey(what.build.is_checkout(), root, caller, read)
}

fn survey<T>(is_checkout: bool, root: &Path, caller: &Caller, read: impl FnOnce(&Survey<'_>) -> T) -> T {
    // A commit may be anybody's, so it gets no file or variable of this machine.
    let compose = match is_checkout {
        true => Options { root: Some(root.to_owned()), ..Options::default() },
        false => Options::from_shell(),
    };
    read(&Survey { root, source: &Listing::of_directory_without(root, ways::is_skipped), caller, compose })
}
