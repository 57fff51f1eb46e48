//! Layers as directories in overlayfs format, read and written without mounting them.
//!
//! Their content is untrusted. Every path goes through [`Tree::resolve`], which follows symbolic
//! links inside the root only, and no container can write to a directory while it is resolved.

mod export;
mod extract;
mod tree;
mod writer;

pub(super) use export::{date_directories, unshift, write_tar};
pub(super) use extract::open_archive;
pub(super) use tree::{Node, Tree};
pub use writer::{Attributes, Owner, Writer};

pub(super) use nodectl_project::source::normalize;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// Bounds the memory needed to list a tree. The image store accepts no larger layer.
pub(crate) const ENTRIES_MAX: usize = 600_000;
/// Charged for each file, so that empty files also count against a disk limit.
const ENTRY_BYTES: u64 = 512;
const CAPABILITY_XATTR: &str = "security.capability";

/// Estimates the bytes used below a directory, which may be changing.
pub fn disk_usage(root: &Path) -> u64 {
    let (mut total, mut pending) = (0, vec![root.to_owned()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                pending.push(entry.path());
            }
            let links = if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
            // Holes count: they are written out when the layer is exported.
            let bytes = metadata.len().max(metadata.blocks() * 512) / links;
            total = bytes.saturating_add(ENTRY_BYTES).saturating_add(total);
        }
    }

    total
}

fn is_whiteout(metadata: &fs::Metadata) -> bool {
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

fn is_opaque(directory: &Path) -> bool {
    xattr(directory, "trusted.overlay.opaque").is_some_and(|value| value == b"y")
}

/// Reads a short extended attribute.
fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    let length = rustix::fs::lgetxattr(path, name, &mut value[..]).ok()?;
    Some(value[..length].to_vec())
}
