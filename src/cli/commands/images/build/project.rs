//! Combines a source directory, its manifest and the command line into a build request.

use super::missing_files::Problem;
use super::{BuildOptions, repository};
use crate::commands::apps::task::LimitArguments;
use crate::failure::Failure;
use anyhow::Context as _;
use nodectl_model::manifest::{self, Manifest, SourceBuild};
use nodectl_project::build_plan::{BuildPlan, Inputs, Summary};
use nodectl_project::dockerfile::Dockerfile;
use nodectl_project::languages::package::Package;
use nodectl_project::listing::Listing;
use nodectl_project::source::{self, Context};
use nodectl_project::unmarked;
use nodectl_project::unused;
use nodectl_proto::v1::{self, build_spec::Method};
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

const SECRET_BYTES_MAX: usize = 500 << 10;
/// As for a Dockerfile on disk.
const DOCKERFILE_BYTES_MAX: usize = 1 << 20;

pub struct Project {
    directory: PathBuf,
    manifest: Option<(Manifest, v1::ManifestSource)>,
    settings: SourceBuild,
}

/// Whether a directory has a Dockerfile or files that a buildpack recognizes.
pub fn is_buildable(directory: &Path) -> bool {
    source::find_dockerfile(directory).is_some() || source::suits_buildpack(directory)
}

/// Whether a directory has a program whose project file the build adds.
fn is_unmarked(directory: &Path) -> bool {
    unmarked::project_file(&Listing::of_directory(directory)).is_some()
}

impl Project {
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), manifest: None, settings: SourceBuild::default() }
    }

    /// Validates the whole manifest, so that a typo is reported before the build rather than after it.
    pub fn with_manifest(self, file_name: &str, text: &str) -> Result<Self, Failure> {
        let manifest = manifest::parse(file_name, text).map_err(|errors| {
            Failure::new(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
        })?;
        let source = v1::ManifestSource { file_name: file_name.to_owned(), text: text.to_owned() };
        Ok(Self {
            settings: manifest.source_build.clone().unwrap_or_default(),
            manifest: Some((manifest, source)),
            ..self
        })
    }

    pub fn app(&self) -> Option<String> {
        self.manifest.as_ref().map(|(manifest, _)| manifest.app.to_string())
    }

    /// Whether the manifest's image has to be built from source.
    pub fn needs_build(&self) -> bool {
        self.builds_site()
            || self.manifest.as_ref().is_some_and(|(manifest, _)| {
                manifest.image.is_none()
                    && manifest.build.is_none()
                    && (manifest.source_build.is_some()
                        || is_buildable(&self.directory)
                        || is_unmarked(&self.directory))
            })
    }

    /// Whether the directory of `[build] static` has yet to be written by the build script.
    pub(crate) fn builds_site(&self) -> bool {
        let site = self.manifest.as_ref().and_then(|(manifest, _)| manifest.build.as_ref());
        site.is_some_and(|site| !self.directory.join(&site.folder).join("index.html").is_file())
            && Package::read(&self.directory).has_build()
    }

    /// The build's context directory, and the parts of the deploy that the manifest and the build's flags decide.
    pub(crate) fn outline(&self, options: &BuildOptions) -> anyhow::Result<(PathBuf, unused::Deploy)> {
        let root = self.context_directory(options)?;
        let method = match self.dockerfile(&root, options) {
            Ok(None) => unused::Method::Buildpacks,
            // Only the build may read a pipe.
            Ok(Some(file)) if !file.is_file() => unused::Method::Dockerfile(Dockerfile::parse("stdin", "")),
            Ok(Some(file)) => {
                let absolute = file.canonicalize()?;
                let path = absolute.strip_prefix(root.canonicalize()?).unwrap_or(&file);
                unused::Method::Dockerfile(Dockerfile::parse(
                    &path.to_string_lossy(),
                    &source::read_text(&file)?,
                ))
            }
            // The build reports the error.
            Err(_) => unused::Method::NoBuild,
        };

        let mut build = SourceBuild { args: self.arguments(options), ..self.settings.clone() };
        if !options.buildpack.is_empty() {
            build.buildpacks = Some(options.buildpack.clone());
        }
        let mut deploy = unused::Deploy { method, build, ..unused::Deploy::default() };
        if let Some((manifest, _)) = &self.manifest {
            deploy.has_manifest = true;
            deploy.add_spec(manifest.spec.clone());
        }
        Ok((root, deploy))
    }

    fn context_directory(&self, options: &BuildOptions) -> std::io::Result<PathBuf> {
        self.confine(Path::new(self.settings.context.as_deref().unwrap_or(".")), options)
    }

    /// Joins a path of the manifest. One that goes up may lead anywhere in the repository.
    fn confine(&self, relative: &Path, options: &BuildOptions) -> std::io::Result<PathBuf> {
        let inside = source::confine(&self.directory, relative);
        if inside.is_ok() || relative.iter().all(|name| name != "..") {
            return inside;
        }
        let root = options.clone_root.clone().map_or_else(|| source::repository_root(&self.directory), Ok)?;
        source::confine(&root, self.directory.canonicalize()?.join(relative))
    }

    fn arguments(&self, options: &BuildOptions) -> BTreeMap<String, String> {
        let given = options.build_arg.iter().filter_map(|text| match text.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((text.clone(), std::env::var(text).ok()?)),
        });
        self.settings.args.clone().into_iter().chain(given).collect()
    }

    pub(super) fn limits(&self, flags: LimitArguments) -> LimitArguments {
        let SourceBuild { cpu, memory, disk, timeout, .. } = self.settings.clone();
        LimitArguments {
            cpu: flags.cpu.or(cpu),
            memory: flags.memory.or(memory),
            disk: flags.disk.or(disk),
            timeout: flags.timeout.or(timeout),
        }
    }

    pub(crate) fn request(
        &self,
        options: &BuildOptions,
        tags: &[String],
    ) -> anyhow::Result<(v1::BuildSpec, Context)> {
        let root = self.context_directory(options)?;
        let (method, context) = match self.dockerfile(&root, options)? {
            Some(file) => (self.dockerfile_method(&file, options)?, Context::for_dockerfile(&root, &file)?),
            None => {
                (self.buildpack_method(options), Context::for_buildpack(&root, options.revision.is_some())?)
            }
        };

        let secrets = options.secret_values.clone().into_iter().map(Ok);
        let secrets = secrets.chain(options.secret.iter().map(|text| read_secret(text)));
        // A checkout has only committed files, and buildpacks get no ignored one.
        let may_have_ignored = matches!(method, Method::Dockerfile(_)) && !options.is_checkout();
        let spec = v1::BuildSpec {
            ignored_env_files: if may_have_ignored { context.ignored_env_files()? } else { Vec::new() },
            tags: tags.to_vec(),
            method: Some(method),
            args: self.arguments(options),
            secrets: secrets.collect::<Result<_, _>>()?,
            stored_secrets: self.settings.secrets.clone(),
            no_cache: options.no_cache,
            pull: options.pull,
            assumed_configs: options.assumed_configs.clone(),
            source_hash: String::new(),
            is_plan: options.is_plan,
            offers_list: false,
            environment: Some(*options.deploy_environment.clone()).filter(|it| it.manifest.is_some()),
            revision: options
                .revision
                .clone()
                .or_else(|| repository::working_revision(&root))
                .unwrap_or_default(),
        };

        Ok((spec, context))
    }

    /// The plan of the app's first build on an amd64 server.
    pub(crate) fn plan(&self, options: &BuildOptions) -> anyhow::Result<Summary> {
        let (spec, context) = self.request(options, &[])?;
        let problem = Problem::find(&spec, context.root());
        let build = match spec.method {
            Some(Method::Buildpack(build)) => build,
            Some(Method::Dockerfile(build)) => {
                return Ok(Summary {
                    method: "dockerfile",
                    from: Some(build.file_name),
                    warnings: problem.iter().map(Problem::warning).collect(),
                    ..Summary::default()
                });
            }
            Some(Method::Stack(_)) | None => unreachable!("a project has a Dockerfile or buildpacks"),
        };

        let mut inputs = Inputs {
            buildpacks: build.buildpacks,
            stack: build.stack,
            builder: build.builder,
            is_site: build.is_site,
            workspace: self.settings.workspace.clone(),
            ..Inputs::default()
        };
        if let Some((manifest, source)) = &self.manifest {
            inputs.set_processes(&manifest.spec, &source.text);
            inputs.site_directory = manifest.build.as_ref().map(|site| site.folder.clone());
            inputs.env.clone_from(&manifest.spec.env);
        }
        inputs.env.extend(build.env.into_iter().chain(spec.args));

        let plan = BuildPlan::of(&inputs, &context.listing(), "x86_64")
            .map_err(|error| Failure::new(error.to_string()))?;
        Ok(Summary::of(&plan, &inputs))
    }

    /// Chooses the Dockerfile; `None` selects buildpacks.
    fn dockerfile(&self, root: &Path, options: &BuildOptions) -> anyhow::Result<Option<PathBuf>> {
        let settings = &self.settings;
        if options.dockerfile.is_some() || options.selects_buildpack() {
            return Ok(options.dockerfile.clone());
        }
        if let Some(file) = &settings.dockerfile {
            let path = Path::new(settings.context.as_deref().unwrap_or(".")).join(file);
            return Ok(Some(self.confine(&path, options)?));
        }

        let has_target = options.target.is_some() || settings.target.is_some();
        let wants_buildpack = settings.buildpacks.is_some()
            || settings.stack.is_some()
            || settings.builder.is_some()
            || settings.run_image.is_some()
            || settings.workspace.is_some()
            || self.builds_site();
        // In a monorepo, the Dockerfile of the top belongs to another app.
        let is_above = self.directory.canonicalize()?.starts_with(root.canonicalize()?);
        let has_own = is_above && source::find_dockerfile(&self.directory).is_some();
        let directory = if has_own { &self.directory } else { root };
        match source::find_dockerfile(directory) {
            _ if wants_buildpack && !has_target => Ok(None),
            Some(name) => Ok(Some(source::confine(directory, name)?)),
            None if (source::suits_buildpack(root) || is_unmarked(root)) && !has_target => Ok(None),
            None => Err(Failure::usage(format!("nothing to build: {} has no Dockerfile", root.display()))
                .hint("name one with --dockerfile FILE, or add a Procfile to build with a buildpack")
                .into()),
        }
    }

    fn dockerfile_method(&self, file: &Path, options: &BuildOptions) -> anyhow::Result<Method> {
        let (name, text) = match file == Path::new("-") {
            true => (
                Path::new("stdin"),
                crate::input::read_text(file, DOCKERFILE_BYTES_MAX)
                    .context("could not read the Dockerfile from standard input")?,
            ),
            false => (file.strip_prefix(&self.directory).unwrap_or(file), source::read_text(file)?),
        };
        let target = options.target.clone().or(self.settings.target.clone()).unwrap_or_default();
        Ok(Method::Dockerfile(v1::DockerfileBuild { file_name: name.display().to_string(), text, target }))
    }

    fn buildpack_method(&self, options: &BuildOptions) -> Method {
        let settings = self.settings.clone();
        let given = Some(options.buildpack.clone()).filter(|list| !list.is_empty());
        Method::Buildpack(v1::BuildpackBuild {
            buildpacks: given.or(settings.buildpacks).unwrap_or_default(),
            stack: options.stack.clone().or(settings.stack).unwrap_or_default(),
            builder: if options.selects_buildpack() { options.builder.clone() } else { settings.builder }
                .unwrap_or_default(),
            run_image: settings.run_image.unwrap_or_default(),
            manifest: self.manifest.as_ref().map(|(_, source)| source.clone()),
            env: options.env.clone(),
            settings: None,
            is_site: options.is_site,
        })
    }
}

/// Reads the value that a `--secret` flag refers to. Errors never quote the flag: it may hold the value.
fn read_secret(text: &str) -> anyhow::Result<(String, bytes::Bytes)> {
    let usage = || Failure::usage("--secret expects id=ID,src=FILE or id=ID,env=VARIABLE");
    let (mut id, mut source, mut is_variable) = (None, None, false);
    for option in text.split(',') {
        match option.split_once('=').ok_or_else(usage)? {
            ("id", value) => id = Some(value),
            ("src" | "source", value) => source = Some(value),
            ("env", value) => (source, is_variable) = (Some(value), true),
            ("type", kind @ ("env" | "file")) => is_variable = kind == "env",
            _ => return Err(usage().into()),
        }
    }

    let id = id.ok_or_else(usage)?;
    let name = source.unwrap_or(id);
    let value = match std::env::var_os(name) {
        Some(value) if is_variable || source.is_none() => value.into_vec(),
        None if is_variable => anyhow::bail!("secret {id}: the variable {name} is not set"),
        _ => crate::input::read(Path::new(name), SECRET_BYTES_MAX)
            .with_context(|| format!("secret {id}: could not read {name}"))?,
    };
    anyhow::ensure!(value.len() <= SECRET_BYTES_MAX, "secret {id} is larger than 500 KiB");

    Ok((id.to_owned(), value.into()))
}
