//! Visits the files of a directory that a container may be changing. Follows no link, and stays on one file system.

use nodectl_runtime::volumes::Usage;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Calls `visit` for at most `entries_max` entries, except those in `skipped`. Returns whether it saw all of them.
pub(crate) fn walk(
    root: &Path,
    skipped: &[PathBuf],
    entries_max: usize,
    mut visit: impl FnMut(&Path, &Metadata),
) -> bool {
    let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let device = match root.metadata() {
        Ok(metadata) => metadata.dev(),
        Err(error) => return is_gone(&error),
    };

    let mut is_complete = true;
    let mut count = 0;
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        let entries = fs::read_dir(directory).inspect_err(|error| is_complete &= is_gone(error));
        for entry in entries.into_iter().flatten() {
            count += 1;
            if count > entries_max {
                return false;
            }

            match entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))) {
                Ok((path, metadata)) if metadata.is_dir() => {
                    if metadata.dev() == device && !skipped.contains(&path) {
                        visit(&path, &metadata);
                        pending.push(path);
                    }
                }
                Ok((path, metadata)) => visit(&path, &metadata),
                Err(error) => is_complete &= is_gone(&error),
            }
        }
    }
    is_complete
}

/// The usage of the first `entries_max` entries, and whether there are no more.
pub(super) fn measure(root: &Path, skipped: &[PathBuf], entries_max: usize) -> (Usage, bool) {
    let mut usage = Usage::default();
    walk(root, skipped, entries_max, |_, metadata| {
        let links = if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
        usage.bytes += metadata.blocks() * 512 / links;
        usage.files += 1;
    });
    (usage, usage.files < entries_max as u64)
}
