//! A read-only view of stacked layers, merged by the rules of overlayfs.

use super::{ENTRIES_MAX, is_opaque, is_whiteout, normalize};
use crate::executor::{Failure, Result, fail};
use crate::glob;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The kernel's limit: path_resolution(7).
const SYMLINKS_MAX: usize = 40;
const TEXT_BYTES_MAX: u64 = 4 << 20;

pub(crate) struct Tree {
    pub root: Node,
}

/// A file, directory or link in the merged view.
#[derive(Clone)]
pub(crate) struct Node {
    /// Host path in the topmost layer that has it.
    pub path: PathBuf,
    pub metadata: fs::Metadata,
    /// The host directories merged into this one, top first. Empty for other file types.
    directories: Vec<PathBuf>,
}

impl Tree {
    /// Opens one or more layers, top first.
    pub fn open(layers: Vec<PathBuf>) -> Result<Self> {
        let Some(path) = layers.first().cloned() else { fail!("the stage has no files") };
        Ok(Self { root: Node { metadata: fs::metadata(&path)?, path, directories: layers } })
    }

    /// Follows links as if the tree were the root. Returns the link-free relative path, and the
    /// node if it exists.
    pub fn resolve(&self, path: &Path) -> Result<(PathBuf, Option<Node>)> {
        let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
        let mut pending = reversed(path);
        let mut walked: Vec<(OsString, Option<Node>)> = Vec::new();
        let mut links = 0;
        while let Some(name) = pending.pop() {
            match name.as_encoded_bytes() {
                b"/" => walked.clear(),
                b"." => {}
                b".." => _ = walked.pop(),
                _ => {
                    let parent = walked.last().map_or(Some(&self.root), |(_, node)| node.as_ref());
                    match parent.map(|parent| parent.child(&name)).transpose()?.flatten() {
                        Some(link) if link.metadata.is_symlink() => {
                            links += 1;
                            pending.extend(reversed(&fs::read_link(&link.path)?));
                        }
                        node => walked.push((name, node)),
                    }
                }
            }

            if links > SYMLINKS_MAX {
                fail!("{}: too many levels of symbolic links", path.display());
            }
        }

        let resolved = walked.iter().map(|(name, _)| name).collect();
        Ok((resolved, walked.pop().map_or_else(|| Some(self.root.clone()), |(_, node)| node)))
    }

    pub fn get(&self, path: impl AsRef<Path>) -> Result<Option<Node>> {
        Ok(self.resolve(path.as_ref())?.1)
    }

    pub fn is_directory(&self, path: &Path) -> Result<bool> {
        Ok(self.get(path)?.is_some_and(|node| node.metadata.is_dir()))
    }

    /// Reads a small text file; a missing file reads as empty.
    pub fn read_text(&self, path: &str) -> Result<String> {
        let Some(node) = self.get(path)?.filter(|node| node.metadata.is_file()) else {
            return Ok(String::new());
        };
        if node.metadata.len() > TEXT_BYTES_MAX {
            fail!("{path} is larger than 4 MiB");
        }
        Ok(nodectl_model::syntax::text::decode(&fs::read(node.path)?))
    }

    /// Returns the paths that match a pattern, with links followed.
    pub fn glob(&self, pattern: &str) -> Result<Vec<(PathBuf, Node)>> {
        let mut matches = vec![(PathBuf::new(), self.root.clone())];
        for part in &normalize(Path::new(pattern)) {
            let text = part.to_string_lossy();
            let regex = glob::has_wildcard(&text).then(|| glob::path_pattern(&text));
            let regex = regex.transpose().map_err(Failure)?;
            for (path, node) in std::mem::take(&mut matches) {
                let mut names = BTreeSet::from([part.to_owned()]);
                if let Some(regex) = &regex {
                    names.extend(
                        node.names()?.into_keys().filter(|name| regex.is_match(&name.to_string_lossy())),
                    );
                }

                for path in names.iter().map(|name| path.join(name)) {
                    matches.extend(self.get(&path)?.map(|node| (path, node)));
                }
                if matches.len() > ENTRIES_MAX {
                    fail!("{pattern} matches more than {ENTRIES_MAX} files");
                }
            }
        }

        Ok(matches)
    }
}

impl Node {
    /// Wraps a regular file that the builder itself has written.
    pub fn file(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), metadata: fs::metadata(path)?, directories: Vec::new() })
    }

    /// Looks up one name without following links.
    pub(super) fn child(&self, name: &OsStr) -> io::Result<Option<Node>> {
        Self::child_among(&self.directories, name)
    }

    fn child_among<'a>(
        directories: impl IntoIterator<Item = &'a PathBuf>,
        name: &OsStr,
    ) -> io::Result<Option<Node>> {
        let mut found: Option<Node> = None;
        for directory in directories {
            let path = directory.join(name);
            let metadata = match fs::symlink_metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                other => other?,
            };
            if is_whiteout(&metadata) {
                break;
            }

            let is_directory = metadata.is_dir();
            let node =
                found.get_or_insert_with(|| Node { path: path.clone(), metadata, directories: Vec::new() });
            node.directories.extend(is_directory.then(|| path.clone()));
            if !is_directory || is_opaque(&path) {
                break;
            }
        }

        Ok(found)
    }

    /// The names in all merged directories, including deleted ones, each with the directories that have it.
    fn names(&self) -> io::Result<BTreeMap<OsString, Vec<&PathBuf>>> {
        let mut names: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for directory in &self.directories {
            for entry in fs::read_dir(directory)? {
                names.entry(entry?.file_name()).or_default().push(directory);
            }
        }
        Ok(names)
    }

    /// Lists this node (with an empty path) and everything below it, sorted, parents first.
    pub fn walk(self) -> Result<Vec<(PathBuf, Node)>> {
        self.walk_pruned(|_| false)
    }

    /// As [`Self::walk`], without the paths that `is_pruned` selects and everything below them.
    pub fn walk_pruned(self, is_pruned: fn(&Path) -> bool) -> Result<Vec<(PathBuf, Node)>> {
        let (mut all, mut pending) = (Vec::new(), vec![(PathBuf::new(), self)]);
        while let Some((path, node)) = pending.pop() {
            for (name, directories) in node.names()?.into_iter().rev() {
                if !is_pruned(&path.join(&name)) {
                    pending.extend(
                        Self::child_among(directories, &name)?.map(|child| (path.join(&name), child)),
                    );
                }
            }
            all.push((path, node));
            if all.len() > ENTRIES_MAX {
                fail!("the source has more than {ENTRIES_MAX} files");
            }
        }

        Ok(all)
    }
}
