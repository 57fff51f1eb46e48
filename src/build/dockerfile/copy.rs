//! `COPY` and `ADD`.

use super::expand::Scope;
use super::parse::Step;
use super::{Builder, Image, Options, mode};
use crate::cache::Entry;
use crate::executor::{Failure, Result, fail};
use crate::glob;
use crate::ignore::Ignore;
use crate::layer::{self, Attributes, Node, Owner, Tree, Writer};
use crate::mirror::Index;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A file or directory to copy.
pub(super) struct Source {
    name: PathBuf,
    /// The source itself, with an empty path, and then its content.
    nodes: Vec<(PathBuf, Node)>,
    /// Extract it if it is an archive.
    unpacks: bool,
}

/// Changes to the attributes of copied files.
#[derive(Default)]
pub(super) struct Overrides {
    owner: Option<Owner>,
    mode: String,
}

impl Builder<'_> {
    pub(super) fn copy(
        &mut self,
        image: &Image,
        step: &Step,
        scope: &Scope,
        patterns: &[String],
        destination: &str,
        is_add: bool,
    ) -> Result<Vec<Arc<Entry>>> {
        let flag = |name| scope.expand(step.flag(name).unwrap_or_default());
        let owner = Some(flag("chown")?)
            .filter(|text| !text.is_empty())
            .map(|text| image.owner(&text))
            .transpose()?;

        let overrides = Overrides { owner, mode: flag("chmod")? };
        let destination = scope.expand(destination)?;
        let names_directory = matches!(destination.rsplit('/').next(), Some("" | "." | ".."));
        let destination = image.absolute(&destination);

        let request = json!([image.id, step.text, scope.variables, destination, owner, self.options.is_plan]);
        let request = blake3::hash(request.to_string().as_bytes()).to_string();
        if let Some(layers) = self.unchanged_parts(&request) {
            self.progress("  cached");
            return Ok(layers);
        }

        let scratch = self.workspace.cache.temporary()?;
        let sources = self.sources(step, scope, patterns, is_add, &scratch.data())?;
        if let [source] = &sources[..]
            && flag("from")?.is_empty()
            && !self.options.is_generated
            && let Some(groups) = source.divide(image.directories.len())
        {
            let layers = self.copy_parts(image, source, &groups, &destination, &overrides)?;
            let Options { cache_namespace, cache_scope, .. } = self.options;
            let step = format!("{cache_namespace}{cache_scope} {}", step.location);
            self.workspace.cache.replace_parts(&step, &layers);
            self.workspace.index.results().insert(request, layers.iter().map(|layer| layer.key()).collect());
            return Ok(layers);
        }

        let fingerprints = sources.iter().map(Source::fingerprint).collect::<Result<Vec<_>>>()?;
        let inputs = json!(["copy", fingerprints, destination, names_directory, owner, overrides.mode]);

        let layer = self.cached(image, &inputs, |builder, layer| {
            let mut writer = builder.writer(layer, image)?;
            writer.parent_owner = owner.unwrap_or_default();
            for source in &sources {
                if source.unpacks
                    && let Some(archive) = layer::open_archive(&source.nodes[0].1.path)?
                {
                    writer
                        .extract(archive, &destination, owner)
                        .map_err(|error| error.at(source.name.display()))?;
                    continue;
                }

                let is_inside =
                    !source.is_directory() && (names_directory || writer.tree.is_directory(&destination)?);
                let target = if is_inside { destination.join(&source.name) } else { destination.clone() };
                source.write(&mut writer, &target, &overrides)?;
            }

            Ok(())
        })?;
        Ok(vec![layer])
    }

    /// The layers that the same request gave, if no file of the context has changed since. No file is looked at.
    fn unchanged_parts(&self, request: &str) -> Option<Vec<Arc<Entry>>> {
        let keys = self.workspace.index.results().get(request).filter(|_| !self.options.no_cache)?.clone();
        keys.iter().map(|key| self.workspace.cache.get(key)).collect()
    }

    /// Gives each part of a directory a layer. None depends on another, so each is cached by itself.
    fn copy_parts(
        &mut self,
        image: &Image,
        source: &Source,
        groups: &[Vec<usize>],
        destination: &Path,
        overrides: &Overrides,
    ) -> Result<Vec<Arc<Entry>>> {
        let mut layers = Vec::new();
        let mut is_all_cached = true;
        for group in groups {
            let fingerprint = source.part_fingerprint(group, self.workspace.index)?;
            let inputs = json!(["copy part", fingerprint, destination, overrides.owner, overrides.mode]);
            let (layer, was_cached) = self.find_or_produce(image, &inputs, |builder, layer| {
                let mut writer = builder.writer(layer, image)?;
                writer.parent_owner = overrides.owner.unwrap_or_default();
                source.part(group).write(&mut writer, destination, overrides)?;
                Ok(layer::date_directories(&layer.data())?)
            })?;
            is_all_cached &= was_cached;
            layers.push(layer);
        }

        if is_all_cached {
            self.progress("  cached");
        }
        Ok(layers)
    }

    /// Finds the sources of a step. Downloads and here-documents become files in `scratch`.
    fn sources(
        &mut self,
        step: &Step,
        scope: &Scope,
        patterns: &[String],
        is_add: bool,
        scratch: &Path,
    ) -> Result<Vec<Source>> {
        let flag = |name| scope.expand(step.flag(name).unwrap_or_default());
        let (from, unpack) = (flag("from")?, flag("unpack")?);
        let excluded =
            step.flag_values("exclude").map(|text| scope.expand(text)).collect::<Result<Vec<_>>>()?;
        let excluded = Ignore::parse(&excluded.join("\n")).map_err(|error| Failure(error).at("--exclude"))?;

        let tree = self.source(&from)?;
        let mut sources = Vec::new();
        for pattern in patterns {
            let pattern = scope.expand(pattern)?;
            if pattern.contains("://") || pattern.starts_with("git@") {
                if !is_add {
                    fail!("COPY cannot download {pattern}; use ADD");
                }
                let file = scratch.join(sources.len().to_string());
                sources.push(Source {
                    unpacks: unpack == "true",
                    ..self.download(&pattern, &flag("checksum")?, &file)?
                });
                continue;
            }

            let matches = tree.glob(&pattern)?;
            if matches.is_empty() && !glob::has_wildcard(&pattern) {
                return Err(not_found(&pattern, &from));
            }
            if flag("parents")? == "true" {
                sources.extend(with_parents(&tree, &pattern)?);
                continue;
            }
            for (path, node) in matches {
                let unpacks = is_add && unpack != "false" && node.metadata.is_file();
                sources.push(Source { unpacks, ..Source::new(&path, node)? });
            }
        }

        sources.retain(|source| source.is_directory() || !excluded.excludes(&source.name));
        if step.flag("exclude").is_some() {
            sources.iter_mut().for_each(|source| source.nodes.retain(|(path, _)| !excluded.excludes(path)));
        }
        for (index, heredoc) in step.heredocs.iter().enumerate() {
            let file = scratch.join(format!("heredoc-{index}"));
            fs::write(
                &file,
                if heredoc.expands { scope.expand_heredoc(&heredoc.body)? } else { heredoc.body.clone() },
            )?;
            sources.push(Source::generated(&heredoc.name, &file, 0o644)?);
        }

        Ok(sources)
    }

    fn download(&self, url: &str, checksum: &str, file: &Path) -> Result<Source> {
        let path = url.split(['?', '#']).next().unwrap_or_default();
        if !url.starts_with("http") || path.ends_with(".git") {
            fail!("ADD supports only HTTP and HTTPS downloads; for a repository, use RUN git clone");
        }

        self.workspace.executor.download(url, file, self.disk_bytes_left)?;
        if !checksum.is_empty() {
            let mut hasher = digest_io::IoWrapper(Sha256::new());
            std::io::copy(&mut File::open(file)?, &mut hasher)?;
            let actual = format!("sha256:{}", hex::encode(hasher.0.finalize()));
            if !actual.eq_ignore_ascii_case(checksum) {
                fail!("checksum mismatch: expected {checksum}, downloaded {actual}");
            }
        }

        Source::generated(&percent_encoding::percent_decode_str(path).decode_utf8_lossy(), file, 0o600)
    }
}

pub(super) fn not_found(path: &str, from: &str) -> Failure {
    Failure(match from {
        "" => format!("{path:?} is not in the build context; check the path and .dockerignore"),
        _ => format!("{path:?} does not exist in {from}"),
    })
}

/// The source for `--parents`: the matches and their parents, below the `/./` in the pattern if it has one.
fn with_parents(tree: &Tree, pattern: &str) -> Result<Option<Source>> {
    let (root, pattern) = pattern.split_once("/./").unwrap_or(("", pattern));
    let Some(root) = tree.get(root)? else { return Ok(None) };
    let pattern = layer::normalize(Path::new(pattern));
    let regex = glob::path_pattern(&pattern.to_string_lossy()).map_err(Failure)?;

    let mut source = Source::new(Path::new(""), root)?;
    let paths = source.nodes.iter().map(|(path, _)| path);
    let matches = paths.filter(|path| path.ancestors().any(|path| regex.is_match(&path.to_string_lossy())));
    let kept: std::collections::BTreeSet<_> =
        matches.flat_map(|path| path.ancestors()).map(Path::to_owned).collect();
    source.nodes.retain(|(path, _)| kept.contains(path));

    Ok((!kept.is_empty()).then_some(source))
}

impl Source {
    pub fn new(path: &Path, node: Node) -> Result<Self> {
        Ok(Self { name: path.file_name().unwrap_or_default().into(), nodes: node.walk()?, unpacks: false })
    }

    fn generated(name: &str, file: &Path, mode: u32) -> Result<Self> {
        Attributes::file(mode).apply(file)?;
        Self::new(Path::new(name), Node::file(file)?)
    }

    pub fn is_directory(&self) -> bool {
        self.nodes[0].1.metadata.is_dir()
    }

    /// The positions of the nodes in each part of a large directory, for an image that has `layers` already.
    fn divide(&self, layers: usize) -> Option<Vec<Vec<usize>>> {
        let size = |node: &Node| if node.metadata.is_file() { node.metadata.len() } else { 0 };
        let entries: Vec<(&Path, u64)> =
            self.nodes.iter().map(|(path, node)| (path.as_path(), size(node))).collect();
        crate::groups::divide(&entries, layers).filter(|_| self.is_directory())
    }

    fn part(&self, group: &[usize]) -> Self {
        let nodes = group.iter().map(|&position| self.nodes[position].clone()).collect();
        Self { name: self.name.clone(), nodes, unpacks: false }
    }

    /// As [`Self::fingerprint`], for a part of the context, whose files belong to root and have no capabilities.
    fn part_fingerprint(&self, group: &[usize], index: &Index) -> Result<String> {
        let mut bytes = Vec::new();
        for &position in group {
            let (name, Node { path, metadata, .. }) = &self.nodes[position];
            bytes.extend_from_slice(name.as_os_str().as_encoded_bytes());
            bytes.push(0);
            bytes.extend_from_slice(&metadata.mode().to_le_bytes());
            if metadata.is_file() {
                bytes.extend_from_slice(&index.hash(path)?);
            } else if metadata.is_symlink() {
                bytes.extend_from_slice(fs::read_link(path)?.as_os_str().as_encoded_bytes());
                bytes.push(0);
            }
        }
        Ok(blake3::hash(&bytes).to_string())
    }

    /// Hashes names, content, modes and owners. Modification times do not count.
    pub fn fingerprint(&self) -> Result<String> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(format!("{:?}", (&self.name, self.unpacks)).as_bytes());
        for (name, Node { path, metadata, .. }) in &self.nodes {
            let Attributes { owner, capabilities, .. } = Attributes::of(path, metadata);
            let target = metadata.is_symlink().then(|| fs::read_link(path)).transpose()?;
            hasher.update(format!("{:?}", (name, metadata.mode(), owner, capabilities, target)).as_bytes());
            if metadata.is_file() {
                hasher.update(&metadata.len().to_le_bytes()).update_reader(File::open(path)?)?;
            }
        }

        Ok(hasher.finalize().to_string())
    }

    /// Copies the source to `target`. An existing target directory keeps its attributes.
    pub fn write(&self, writer: &mut Writer, target: &Path, overrides: &Overrides) -> Result<()> {
        let keeps_target = self.is_directory() && writer.tree.is_directory(target)?;
        for (name, node) in self.nodes.iter().skip(usize::from(keeps_target)) {
            let mut attributes = Attributes::of(&node.path, &node.metadata);
            attributes.owner = overrides.owner.unwrap_or(attributes.owner);
            // Docker copies the content of a directory, so a private source gives a readable target.
            if self.is_directory() && name.as_os_str().is_empty() {
                attributes.mode |= 0o755;
            }
            if !overrides.mode.is_empty() {
                attributes.mode = mode::apply(&overrides.mode, attributes.mode, node.metadata.is_dir())
                    .ok_or_else(|| Failure(format!("invalid --chmod={}: use 755 or u+x", overrides.mode)))?;
            }
            writer.copy(&target.join(name), node, &attributes)?;
        }

        Ok(())
    }
}
