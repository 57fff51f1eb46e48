//! Builds an image from a Dockerfile. Start at [`build`].
//!
//! ```text
//! text ─ lines ─ parse ─▶ stages ─▶ for each step: cache hit, or run / copy ─▶ Image ─ export ─▶ store
//! ```
//! A stage is built when the target first needs it, so unreachable stages never run.

mod config;
mod copy;
mod expand;
mod image;
mod lines;
mod mode;
mod mount;
mod parse;
mod run;
#[cfg(test)]
mod tests;

pub use image::Image;

use super::cache::{Cache, Entry};
use super::executor::{Executor, Result, fail};
use super::layer::{Tree, Writer};
use super::mirror::Index;
use expand::Scope;
use nodectl_images::{Platform, Store};
use nodectl_model::app::secret::SecretValue;
use nodectl_model::ids::TenantName;
pub use nodectl_project::dockerfile::ARGUMENT_PREFIX;
use parse::{Dockerfile, Instruction, Setting, Stage, Step};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// The user's choices for one build.
#[derive(Clone)]
pub struct Options {
    /// The steps have the network access of this tenant.
    pub tenant: TenantName,
    /// Empty: the last stage.
    pub target: String,
    pub args: BTreeMap<String, String>,
    pub secrets: BTreeMap<String, SecretValue>,
    pub no_cache: bool,
    /// The steps reach no app, and may ignore that failure. Only other plans reuse their layers.
    pub is_plan: bool,
    /// Starts every cache key. Builds in different namespaces share nothing.
    pub cache_namespace: String,
    /// Builds with the same scope share cache mounts, and layers that were built with secrets.
    pub cache_scope: String,
    pub disk_bytes: u64,
    /// The Dockerfile is our own, so its steps and line numbers mean nothing to the user.
    pub is_generated: bool,
}

/// The resources of one build.
#[derive(Clone, Copy)]
pub struct Workspace<'a> {
    pub context: &'a Path,
    /// The hashes of the context's files, as far as they are known.
    pub index: &'a Index,
    pub store: &'a Store,
    pub cache: &'a Cache,
    pub executor: &'a dyn Executor,
}

/// Checks the syntax of a Dockerfile.
pub fn check(file: &str, text: &str) -> Result<()> {
    parse::parse(file, text).map(drop)
}

/// Builds the target stage. `file` names the Dockerfile in errors.
pub fn build(workspace: Workspace<'_>, file: &str, text: &str, options: &Options) -> Result<Image> {
    let dockerfile = &parse::parse(file, text)?;
    let mut builder = Builder {
        workspace,
        options,
        dockerfile,
        globals: global_scope(dockerfile, options)?,
        started: BTreeSet::new(),
        stages: BTreeMap::new(),
        images: BTreeMap::new(),
        reset_mounts: RefCell::default(),
        disk_bytes_left: options.disk_bytes,
    };

    let target = match builder.find_stage(&options.target, dockerfile.stages.len()) {
        Some(index) => index,
        None if options.target.is_empty() => dockerfile.stages.len() - 1,
        None => {
            let names: Vec<_> = dockerfile.stages.iter().filter_map(|stage| stage.name.as_deref()).collect();
            fail!("{file} has no stage {:?}; its named stages are {names:?}", options.target);
        }
    };
    builder.stage(target)
}

struct Builder<'a> {
    workspace: Workspace<'a>,
    options: &'a Options,
    dockerfile: &'a Dockerfile,
    globals: Scope,
    started: BTreeSet<usize>,
    stages: BTreeMap<usize, Image>,
    /// External images by name, so that a tag means one image throughout the build.
    images: BTreeMap<String, Image>,
    /// The cache mounts that `no_cache` has emptied; later steps of the build reuse them.
    reset_mounts: RefCell<BTreeSet<String>>,
    disk_bytes_left: u64,
}

impl Builder<'_> {
    fn progress(&self, line: &str) {
        if !self.options.is_generated {
            self.workspace.executor.log(line);
        }
    }

    fn find_stage(&self, name: &str, before: usize) -> Option<usize> {
        let name = Some(name.to_lowercase());
        self.dockerfile.stages[..before].iter().rposition(|stage| stage.name == name)
    }

    fn stage(&mut self, index: usize) -> Result<Image> {
        if let Some(image) = self.stages.get(&index) {
            return Ok(image.clone());
        }

        let stage = &self.dockerfile.stages[index];
        let name = stage.name.clone().unwrap_or_else(|| format!("stage-{index}"));
        if !self.started.insert(index) {
            fail!("{}: stage {name} depends on itself", stage.from.location);
        }

        let mut image = self.base(index, stage, &name)?;
        image.config.has_own_cmd = false;
        let file = format!("{}: ONBUILD", stage.from.location);
        let triggers = parse::parse_steps(&file, &image.config.list("OnBuild").join("\n"), '\\')?;
        image.config.remove("OnBuild");

        let count = triggers.len() + stage.steps.len();
        for (step, number) in triggers.iter().chain(&stage.steps).zip(1..) {
            let scope = self.scope(&image);
            self.build_dependencies(step, &scope)?;
            self.workspace.executor.check_cancelled()?;
            self.progress(&format!("[{name} {number}/{count}] {}", summary(&step.text)));
            let layers = self
                .step(&mut image, step, &scope)
                .map_err(|error| if self.options.is_generated { error } else { error.at(&step.location) })?;
            image.record_all(&step.text, layers)?;
        }

        self.stages.insert(index, image.clone());
        Ok(image)
    }

    fn base(&mut self, index: usize, stage: &Stage, stage_name: &str) -> Result<Image> {
        let location = &stage.from.location;
        let expand = |text| self.globals.expand(text).map_err(|error| error.at(location));
        let (name, platform) =
            (expand(&stage.base)?, expand(stage.from.flag("platform").unwrap_or_default())?);

        let architecture = platform.trim_start_matches("linux").split('/').find(|part| !part.is_empty());
        let here = Platform::of_this_machine();
        if architecture.is_some_and(|wanted| wanted != here.architecture && wanted != std::env::consts::ARCH)
        {
            fail!("{location}: cannot build for {platform} on a {here} server");
        }

        let parent = self.find_stage(&name, index).map(|parent| self.stage(parent)).transpose()?;
        self.progress(&format!("[{stage_name}] FROM {name}"));
        parent.map_or_else(|| self.external_image(&name).map_err(|error| error.at(location)), Ok)
    }

    fn external_image(&mut self, name: &str) -> Result<Image> {
        let image = match (name, self.images.get(name)) {
            ("", _) => fail!("the image name is empty; declare its ARG before the first FROM"),
            ("scratch", _) => Image::scratch(),
            (_, Some(known)) => known.clone(),
            (_, None) => Image::load(self.workspace.store, self.workspace.executor.image(name)?)?,
        };
        self.images.insert(name.to_owned(), image.clone());
        Ok(image)
    }

    /// Builds the stages that a step reads, so that their output and errors are not attributed to it.
    fn build_dependencies(&mut self, step: &Step, scope: &Scope) -> Result<()> {
        let mounts = step.flag_values("mount").filter_map(|text| mount::Spec::parse(text, scope).ok());
        let copied = step.flag("from").and_then(|from| scope.expand(from).ok());
        for name in mounts.map(|mount| mount.from).chain(copied) {
            if let Some(index) = self.source_stage(&name) {
                self.stage(index)?;
            }
        }
        Ok(())
    }

    fn source_stage(&self, name: &str) -> Option<usize> {
        let count = self.dockerfile.stages.len();
        self.find_stage(name, count).or_else(|| name.parse().ok().filter(|index| *index < count))
    }

    /// Opens the files of a stage or an image, or of the context if `from` is empty.
    fn source(&mut self, from: &str) -> Result<Tree> {
        match self.source_stage(from) {
            Some(index) => self.stage(index)?.tree(),
            None if from.is_empty() => Tree::open(vec![self.workspace.context.to_owned()]),
            None => self.external_image(from)?.tree(),
        }
    }

    fn scope(&self, image: &Image) -> Scope {
        let variables = image.config.env().chain(image.args.clone()).collect();
        Scope { variables, escape: self.dockerfile.escape }
    }

    /// Executes one step and returns its layers.
    fn step(&mut self, image: &mut Image, step: &Step, scope: &Scope) -> Result<Vec<Arc<Entry>>> {
        match &step.instruction {
            Instruction::Run(command) => self.run(image, step, scope, command).map(|layer| vec![layer]),
            Instruction::Copy { sources, destination, is_add } => {
                self.copy(image, step, scope, sources, destination, *is_add)
            }
            Instruction::Workdir(path) => self.workdir(image, &scope.expand(path)?).map(Vec::from_iter),
            Instruction::Set(setting) => {
                // As in BuildKit, the later of an `ARG` and an `ENV` of the same name wins.
                if let Setting::Env(pairs) = setting {
                    for (name, _) in pairs {
                        image.args.remove(&scope.expand(name)?);
                    }
                }
                image.config.apply(setting, step, scope).map(|()| Vec::new())
            }
            Instruction::Arg(args) => {
                for (name, default) in args {
                    let value = argument(self.options, name, default.as_deref(), &self.scope(image))?;
                    let value = value.or_else(|| self.globals.variables.get(name).cloned());
                    image.args.extend(value.map(|value| (name.clone(), value)));
                }
                Ok(Vec::new())
            }
            Instruction::From { .. } => fail!("FROM is not allowed after ONBUILD"),
        }
    }

    fn workdir(&mut self, image: &mut Image, path: &str) -> Result<Option<Arc<Entry>>> {
        let path = image.absolute(path);
        image.config.fields["WorkingDir"] = path.to_string_lossy().into();
        if image.tree().and_then(|tree| tree.is_directory(&path)) == Ok(true) {
            return Ok(None);
        }

        let owner = image.owner(image.config.text("User"))?;
        let layer = self.cached(image, &json!(["workdir", path, owner]), |builder, layer| {
            let mut writer = builder.writer(layer, image)?;
            writer.parent_owner = owner;
            writer.directory(&path).map(drop)
        });
        layer.map(Some)
    }

    /// Returns the cached layer for `inputs` on top of `image`, or has `produce` fill a new one.
    fn cached(
        &mut self,
        image: &Image,
        inputs: &Value,
        produce: impl FnOnce(&Self, &Entry) -> Result<()>,
    ) -> Result<Arc<Entry>> {
        let (layer, was_cached) = self.find_or_produce(image, inputs, produce)?;
        if was_cached {
            self.progress("  cached");
        }
        Ok(layer)
    }

    /// As [`Self::cached`], but tells the caller instead of the user whether the cache had it.
    fn find_or_produce(
        &mut self,
        image: &Image,
        inputs: &Value,
        produce: impl FnOnce(&Self, &Entry) -> Result<()>,
    ) -> Result<(Arc<Entry>, bool)> {
        let cache = self.workspace.cache;
        let hash = blake3::hash(json!([image.id, inputs]).to_string().as_bytes());
        let shared_key = format!("{}{hash}", self.options.cache_namespace);
        let key = if self.options.is_plan { format!("{shared_key}-plan") } else { shared_key.clone() };
        if !self.options.no_cache
            && let Some(layer) = cache.get(&shared_key).or_else(|| cache.get(&key))
        {
            return Ok((layer, true));
        }

        let layer = cache.temporary()?;
        produce(self, &layer)?;
        let layer = cache.insert(&key, layer);
        self.disk_bytes_left = self.disk_bytes_left.saturating_sub(layer.record().size_bytes);

        Ok((layer, false))
    }

    fn writer(&self, layer: &Entry, image: &Image) -> Result<Writer> {
        Writer::new(layer.data(), &image.directories, self.disk_bytes_left)
    }
}

/// The variables that `FROM` sees: the platform, and the arguments before the first stage.
fn global_scope(dockerfile: &Dockerfile, options: &Options) -> Result<Scope> {
    let Platform { os, architecture, .. } = Platform::of_this_machine();
    let platform = format!("{os}/{architecture}");
    let mut scope = Scope { variables: BTreeMap::new(), escape: dockerfile.escape };
    for (name, value) in [("PLATFORM", &*platform), ("OS", &os), ("ARCH", &architecture), ("VARIANT", "")] {
        scope.variables.extend(["BUILD", "TARGET"].map(|side| (format!("{side}{name}"), value.to_owned())));
    }

    for step in &dockerfile.global_args {
        let Instruction::Arg(args) = &step.instruction else { continue };
        for (name, default) in args {
            let value = argument(options, name, default.as_deref(), &scope)
                .map_err(|error| error.at(&step.location))?;
            scope.variables.extend(value.map(|value| (name.clone(), value)));
        }
    }

    Ok(scope)
}

fn argument(options: &Options, name: &str, default: Option<&str>, scope: &Scope) -> Result<Option<String>> {
    // An empty secret stands for a variable that the user has not set.
    let secret = options.secrets.get(&format!("{ARGUMENT_PREFIX}{name}"));
    let secret = secret.and_then(SecretValue::as_variable).filter(|value| !value.is_empty());
    match options.args.get(name).map(String::as_str).or(secret) {
        Some(given) => Ok(Some(given.to_owned())),
        None => default.map(|default| scope.expand(default)).transpose(),
    }
}

/// Shortens a step to one line of output.
fn summary(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match text.char_indices().nth(160) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}
