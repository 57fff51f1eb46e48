//! The merged view of the layers below the one being unpacked.
//!
//! An archive may list `tmp/x` without `tmp`. Overlayfs takes a directory's mode and owner from
//! the highest layer that has it, so a `tmp` created with defaults would hide the sticky one
//! below, and a `bin` would hide the link `bin -> usr/bin`. Layers are first unpacked on their
//! own, in parallel; [`ImpliedParents::depend_on`] finds the few that need a second pass with
//! this view.

use rustix::fs::lgetxattr;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The list is checked at every container start, so it has to stay short.
const MAX_IMPLIED_PARENTS: usize = 1_000;

/// One directory of the merged view: its parts in each layer, top first. Each path was reached
/// through real directories of an immutable layer, so joining a name to it follows no link.
#[derive(Clone, Default)]
pub(super) struct Lower(pub Vec<PathBuf>);

/// An entry of the merged view.
pub(super) enum LowerEntry {
    Directory(Lower, Metadata),
    Symlink(Vec<u8>),
    /// Absent, deleted, or a file that a directory simply replaces.
    Other,
}

impl Lower {
    /// Looks up a single path component.
    pub fn entry(&self, name: &[u8]) -> LowerEntry {
        let mut parts = Vec::new();
        let mut top = None;
        for path in self.0.iter().map(|directory| directory.join(OsStr::from_bytes(name))) {
            let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
            if !metadata.is_dir() {
                match fs::read_link(&path) {
                    Ok(target) if top.is_none() => {
                        return LowerEntry::Symlink(target.into_os_string().into_vec());
                    }
                    _ => break,
                }
            }

            top.get_or_insert(metadata);
            let is_opaque = lgetxattr(&path, super::attributes::OPAQUE, &mut [0u8; 1][..]).is_ok();
            parts.push(path);
            if is_opaque {
                break;
            }
        }

        top.map_or(LowerEntry::Other, |metadata| LowerEntry::Directory(Lower(parts), metadata))
    }

    /// Whether a directory created at `path` with the default mode and owner would change the view.
    fn differs_from_default(&self, path: &str) -> bool {
        let (name, rest) = path.split_once('/').unwrap_or((path, ""));
        match (self.entry(name.as_bytes()), rest) {
            (LowerEntry::Directory(_, found), "") => {
                (found.mode() & 0o7777, found.uid(), found.gid()) != (super::root::FOLDER_MODE, 0, 0)
            }
            (LowerEntry::Directory(inner, _), rest) => inner.differs_from_default(rest),
            (LowerEntry::Symlink(_), "") => true,
            _ => false,
        }
    }
}

/// The directories that a layer uses without listing them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ImpliedParents {
    paths: Vec<String>,
    /// Some were left out: there were too many, or a name was not UTF-8.
    is_partial: bool,
}

impl ImpliedParents {
    pub(super) fn add(&mut self, path: Vec<u8>) {
        match String::from_utf8(path) {
            Ok(path) if self.paths.len() < MAX_IMPLIED_PARENTS => self.paths.push(path),
            _ => self.is_partial = true,
        }
    }

    /// Whether the layer may unpack differently on top of `lower` (top first) than on its own.
    pub fn depend_on(&self, lower: &[PathBuf]) -> bool {
        let view = Lower(lower.to_vec());
        !lower.is_empty()
            && (self.is_partial || self.paths.iter().any(|path| view.differs_from_default(path)))
    }
}
