//! `RUN`: prepares the mounts, executes the command, and keeps its changes as a layer.
//!
//! Mount points live in a temporary scaffold layer on top of the image, so they leave no trace in
//! the result. Secrets stay in a tmpfs; the scaffold has only symbolic links to them.

use super::copy::{Overrides, Source, not_found};
use super::expand::{Scope, split_words};
use super::mount::{Kind, Spec};
use super::parse::{CommandLine, Step};
use super::{Builder, Image, lines};
use crate::cache::Entry;
use crate::executor::{Command, PRIVATE_DIR, Result, fail};
use crate::layer::{self, Attributes, Tree, Writer};
use nodectl_runtime::{Mount, MountSource, MountedFile, remove_all};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Build arguments that need no `ARG` and do not affect the cache, in upper or lower case.
const PROXY_VARIABLES: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY"];
const TMPFS_MODE: u32 = 0o1777;

/// Whether a build argument configures a proxy.
fn is_proxy_variable(name: &str) -> bool {
    PROXY_VARIABLES.iter().any(|known| known.eq_ignore_ascii_case(name))
}

impl Builder<'_> {
    pub(super) fn run(
        &mut self,
        image: &Image,
        step: &Step,
        scope: &Scope,
        line: &CommandLine,
    ) -> Result<Arc<Entry>> {
        let (args, script) = arguments(image, step, line);
        let is_offline = is_offline(step)?;
        let specs =
            step.flag_values("mount").map(|text| Spec::parse(text, scope)).collect::<Result<Vec<_>>>()?;
        let sources = specs.iter().map(|spec| self.mount_source(spec)).collect::<Result<Vec<_>>>()?;
        let fingerprints = sources.iter().flatten().map(Source::fingerprint).collect::<Result<Vec<_>>>()?;

        let (user, working_dir) = (image.config.text("User"), image.absolute("."));
        let cache_scope = (!specs.is_empty()).then_some(&self.options.cache_scope);
        let process = json!([args, script, scope.variables, user, working_dir, is_offline]);

        self.cached(image, &json!(["run", process, specs, fingerprints, cache_scope]), |builder, layer| {
            let scaffold = builder.workspace.cache.temporary()?;
            let proxies =
                builder.options.args.clone().into_iter().filter(|(name, _)| is_proxy_variable(name));
            let mut setup = Setup {
                builder,
                command: Command {
                    layers: [&[scaffold.data()], &image.directories[..]].concat(),
                    args,
                    env: proxies.chain(scope.variables.clone()).collect(),
                    user: user.to_owned(),
                    working_dir: working_dir.display().to_string(),
                    mounts: Vec::new(),
                    is_offline,
                    disk_bytes: builder.disk_bytes_left,
                },
                scaffold: builder.writer(&scaffold, image)?,
                volumes: Vec::new(),
                secrets: Vec::new(),
                discarded: vec![PRIVATE_DIR.into()],
            };

            if let Some(script) = script {
                setup.scaffold.file(
                    Path::new(&script_path()),
                    script.as_bytes(),
                    &Attributes::file(0o755),
                )?;
            }

            let mut mounts: Vec<_> = specs.iter().zip(&sources).collect();
            mounts.sort_by_key(|(spec, _)| image.absolute(&spec.target));
            let files = mounts.iter().filter(|(spec, source)| is_file(spec, source.as_ref()));
            let files: Vec<_> = files.map(|(spec, _)| image.absolute(&spec.target)).collect();
            for (spec, source) in mounts {
                let target = image.absolute(&spec.target);
                let holds_files = files.iter().any(|file| file.starts_with(&target));
                setup.mount(spec, source.as_ref(), &target, holds_files)?;
            }

            setup.execute(&layer.data())
        })
    }

    /// The content of a bind mount, or the initial content of a cache mount.
    fn mount_source(&mut self, spec: &Spec) -> Result<Option<Source>> {
        if spec.kind != Kind::Bind && spec.from.is_empty() {
            return Ok(None);
        }
        let node =
            self.source(&spec.from)?.get(&spec.source)?.ok_or_else(|| not_found(&spec.source, &spec.from))?;
        Source::new(Path::new(&spec.source), node).map(Some)
    }
}

/// Returns the arguments, and the text of the script if they execute one.
fn arguments<'a>(image: &Image, step: &'a Step, line: &CommandLine) -> (Vec<String>, Option<&'a str>) {
    let CommandLine::Shell(text) = line else { return (image.config.arguments(line), None) };
    let is_only_heredoc =
        text.starts_with("<<") && split_words(text.trim_start_matches(['<', '-']), '\\').len() == 1;
    let text = match &step.heredocs[..] {
        [script] if is_only_heredoc && script.body.starts_with("#!") => {
            return (vec![script_path()], Some(&script.body));
        }
        [script] if is_only_heredoc => script.body.clone(),
        heredocs => lines::with_heredocs(text, heredocs),
    };
    (image.config.arguments(&CommandLine::Shell(text)), None)
}

/// Whether a mount provides a single file.
fn is_file(spec: &Spec, content: Option<&Source>) -> bool {
    match spec.kind {
        Kind::Secret => !spec.target.is_empty(),
        Kind::Bind => content.is_some_and(|content| !content.is_directory()),
        Kind::Cache | Kind::Ssh | Kind::Tmpfs => false,
    }
}

fn script_path() -> String {
    format!("/{PRIVATE_DIR}/script")
}

fn is_offline(step: &Step) -> Result<bool> {
    match (step.flag("security").unwrap_or("sandbox"), step.flag("network").unwrap_or("default")) {
        ("sandbox", "default") => Ok(false),
        ("sandbox", "none") => Ok(true),
        ("sandbox", other) => fail!("--network={other} is not supported; use default or none"),
        (other, _) => fail!("--security={other} is not supported: build steps are always confined"),
    }
}

/// The container of one step, while its mounts are prepared.
struct Setup<'a> {
    builder: &'a Builder<'a>,
    command: Command,
    scaffold: Writer,
    /// Mounted directories by target, outer ones first.
    volumes: Vec<(PathBuf, Arc<Entry>)>,
    secrets: Vec<MountedFile>,
    /// Scaffold files, as link-free relative paths. Changes to them are dropped.
    discarded: Vec<PathBuf>,
}

impl Setup<'_> {
    fn mount(
        &mut self,
        spec: &Spec,
        content: Option<&Source>,
        target: &Path,
        holds_files: bool,
    ) -> Result<()> {
        let source = match (spec.kind, content) {
            // As with Docker when no agent is forwarded, an optional SSH mount is left out.
            (Kind::Ssh, _) => return Ok(()),
            (Kind::Secret, _) => return self.secret(spec, target),
            (Kind::Bind, Some(file)) if !file.is_directory() => {
                return self
                    .place_file(target, |writer, path| file.write(writer, path, &Overrides::default()));
            }
            // Size 0 is unlimited; the memory limit of the container still applies.
            (Kind::Tmpfs, _) if !holds_files => {
                MountSource::Tmpfs { size_bytes: spec.size_bytes.unwrap_or(0), mode: TMPFS_MODE }
            }
            // A tmpfs exists only in the container, so one that has to hold files is a temporary directory.
            (Kind::Bind | Kind::Cache | Kind::Tmpfs, _) => {
                let volume = self.volume(spec, content, target)?;
                self.volumes.push((target.to_owned(), volume.clone()));
                MountSource::Volume { folder: volume.directory().to_owned() }
            }
        };
        self.scaffold.directory(target)?;

        // A bind mount is a private copy, and stays writable so that other mounts can go inside it.
        let read_only = spec.is_read_only && spec.kind != Kind::Bind;
        self.command.mounts.push(Mount { path: target.display().to_string(), read_only, source });
        Ok(())
    }

    fn volume(&self, spec: &Spec, content: Option<&Source>, target: &Path) -> Result<Arc<Entry>> {
        let Builder { workspace, options, .. } = self.builder;
        let id = if spec.id.is_empty() { target } else { Path::new(&spec.id) };
        let mount = json!(["mount", options.cache_scope, id, spec.owner, spec.mode]);
        let key = format!("{}{mount}", options.cache_namespace);
        let is_cache = spec.kind == Kind::Cache;
        let is_reusable =
            is_cache && (!options.no_cache || !self.builder.reset_mounts.borrow_mut().insert(key.clone()));
        if is_reusable && let Some(volume) = workspace.cache.get_exclusive(&key) {
            return Ok(volume);
        }

        let volume = workspace.cache.temporary()?;
        let default_mode = if spec.kind == Kind::Tmpfs { TMPFS_MODE } else { 0o755 };
        Attributes { mode: spec.mode.unwrap_or(default_mode), ..Attributes::directory(spec.owner) }
            .apply(&volume.data())?;
        if let Some(content) = content {
            let mut writer = Writer::new(volume.data(), &[], self.command.disk_bytes)?;
            content.write(&mut writer, Path::new("/"), &Overrides::default())?;
        }

        Ok(if is_cache { workspace.cache.insert(&key, volume) } else { Arc::new(volume) })
    }

    fn secret(&mut self, spec: &Spec, target: &Path) -> Result<()> {
        let id = &spec.id;
        let value = match self.builder.options.secrets.get(id) {
            Some(value) => value,
            None if spec.is_required => {
                fail!("secret {id} is required; pass it with --secret id={id},src=FILE")
            }
            None => return Ok(()),
        };
        if !spec.env.is_empty() {
            let Some(text) = value.as_variable() else {
                fail!("secret {id} is not text, so it cannot be a variable")
            };
            self.command.env.push((spec.env.clone(), text.to_owned()));
        }

        if spec.target.is_empty() {
            return Ok(());
        }

        let user = (spec.owner != (0, 0)).then(|| format!("{}:{}", spec.owner.0, spec.owner.1));
        let name = self.secrets.len().to_string();
        let file = PathBuf::from(format!("/{PRIVATE_DIR}/secrets/{name}"));

        self.secrets.push(MountedFile {
            name,
            content: value.expose().to_vec().into(),
            mode: spec.mode.or(Some(0o400)),
            user,
        });

        self.place_file(target, |writer, path| writer.symlink(path, &file, &Attributes::default()))
    }

    /// Writes a file into the scaffold, or into the mounted directory that would hide it there.
    fn place_file(
        &mut self,
        target: &Path,
        write: impl FnOnce(&mut Writer, &Path) -> Result<()>,
    ) -> Result<()> {
        let mut outer = self.volumes.iter().rev();
        if let Some((path, volume)) =
            outer.find_map(|(at, volume)| Some((target.strip_prefix(at).ok()?, volume)))
        {
            return write(&mut Writer::new(volume.data(), &[], self.command.disk_bytes)?, path);
        }

        write(&mut self.scaffold, target)?;
        if let Some((parent, name)) = target.parent().zip(target.file_name()) {
            self.discarded.push(self.scaffold.tree.resolve(parent)?.0.join(name));
        }

        Ok(())
    }

    fn execute(mut self, layer: &Path) -> Result<()> {
        if !self.secrets.is_empty() {
            let source = MountSource::Files { files: self.secrets };
            self.command.mounts.push(Mount {
                path: format!("/{PRIVATE_DIR}/secrets"),
                read_only: true,
                source,
            });
        }

        let result = self.builder.workspace.executor.run(self.command, layer);
        self.volumes.iter().for_each(|(_, volume)| volume.measure());
        layer::unshift(layer, result?)?;

        let changes = Tree::open(vec![layer.to_owned()])?;
        for (parent, name) in self.discarded.iter().filter_map(|path| path.parent().zip(path.file_name())) {
            if let Some(parent) = changes.get(parent)?.filter(|parent| parent.metadata.is_dir()) {
                remove_all(&parent.path.join(name))?;
            }
        }

        Ok(())
    }
}
