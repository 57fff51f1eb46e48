//! Adapts the walker of `nodectl_base::tree` to this crate's errors and to the restic format.

use crate::error::{Error, Result};
use data_encoding::HEXLOWER;
use nodectl_base::tree::{self, is_copied_attribute};
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

pub(crate) use nodectl_base::tree::{Attributes, DEPTH_MAX, Entry, Found, Stamp, open_at};

/// The restic format has no place for an attribute's name that is not UTF-8, so its hex digits follow this.
const ESCAPED_NAME: &str = "user.nodectl-hex.";

pub(crate) fn walk(root: &Arc<File>) -> impl Iterator<Item = Result<Found>> + Send + use<> {
    walk_without(root, Vec::new())
}

pub(crate) fn walk_without(
    root: &Arc<File>,
    excluded: Vec<PathBuf>,
) -> impl Iterator<Item = Result<Found>> + Send + use<> {
    tree::Walk::new(root).excluding(excluded).map(|found| found.map_err(Error::from))
}

impl From<tree::Error> for Error {
    fn from(error: tree::Error) -> Self {
        Self::failed(error)
    }
}

/// Identifies this state of the file at this path.
pub(crate) fn fingerprint(entry: &Entry) -> [u8; 16] {
    let Stamp { inode, size, modified, changed, mode, .. } = entry.stamp;
    let mut hasher = blake3::Hasher::new();
    for number in [inode.into(), size.into(), modified, changed, mode.into()] {
        hasher.update(&i128::to_le_bytes(number));
    }
    let hash = hasher.update(entry.path.as_os_str().as_bytes()).finalize();
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// The name on disk of an attribute in a snapshot; `None` if restores leave it out.
pub(crate) fn attribute_name(stored: &str) -> Option<Vec<u8>> {
    let unescaped = stored.strip_prefix(ESCAPED_NAME).and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok());
    Some(unescaped.unwrap_or_else(|| stored.into())).filter(|name| is_copied_attribute(name))
}

pub(crate) fn stored_name(name: &[u8]) -> String {
    match str::from_utf8(name) {
        Ok(name) if !name.starts_with(ESCAPED_NAME) => name.to_owned(),
        _ => format!("{ESCAPED_NAME}{}", HEXLOWER.encode(name)),
    }
}
