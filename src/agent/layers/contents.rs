//! Decides which files of a layer are worth keeping. Unlike `scan`, which only chooses the names for warnings, it
//! reads the whole layer and takes every doubtful file for data.

use super::rules::{SQLITE_HEADER, SQLITE_JOURNAL_SUFFIXES, is_system_file, is_temporary};
use super::scan::{describe, is_after_start};
use crate::disk::walk::walk;
use nodectl_model::app::volume::layer_files::{LayerFiles, is_within};
use nodectl_runtime::layers::Origin;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Whether the file at `path`, which lies in `layer`, may be deleted to free the disk.
pub(crate) fn is_expendable(layer: &Path, path: &Path, disposable: &[String]) -> bool {
    let inside = in_container(layer, path);
    is_within(&inside, disposable) || is_temporary(&inside) && !is_sqlite(database_of(path)).unwrap_or(true)
}

/// Whether the file is a setting that the container wrote during its start-up, and that its successor will write again.
pub(crate) fn is_from_entrypoint(
    layer: &Path,
    path: &Path,
    metadata: &fs::Metadata,
    origin: &Origin,
) -> bool {
    let inside = in_container(layer, path);
    is_system_file(&inside, &origin.working_dir)
        && !is_after_start(origin, metadata)
        && !is_within(&inside, &origin.image_volumes)
        && !is_sqlite(database_of(path)).unwrap_or(true)
}

/// Deletes the logs, and the temporary and disposable files. Blocks.
pub(super) fn trim(layer: &Path, origin: &Origin) {
    walk(layer, &[], usize::MAX, |path, metadata| {
        if !metadata.is_dir()
            && is_expendable(layer, path, &origin.disposable)
            && let Err(error) = fs::remove_file(path)
        {
            tracing::debug!(%error, path = %path.display(), "could not delete a temporary file of a layer");
        }
    });
}

/// Adds the sizes of the files that `files` does not name, and that were written after the start-up. Of a paused
/// layer, every file counts. Blocks.
pub(super) fn count_unnamed(layer: &Path, origin: &Origin, files: &mut LayerFiles) {
    let named: Vec<String> = files.paths.iter().map(|it| it.path.clone()).collect();
    let mut common: Option<PathBuf> = None;
    let is_complete = walk(layer, &[], usize::MAX, |path, metadata| {
        let has_content = metadata.is_file() && metadata.len() > 0;
        let is_new = files.was_paused || is_after_start(origin, metadata);
        if !has_content || !is_new {
            return;
        }

        let inside = in_container(layer, path);
        if is_within(&inside, &origin.disposable) || is_within(database_of(&inside), &named) {
            return;
        }

        if is_temporary(&inside) && !files.was_paused {
            files.temporary_bytes = files.temporary_bytes.saturating_add(metadata.len());
        } else {
            files.other_bytes = files.other_bytes.saturating_add(metadata.len());
            let above = common.get_or_insert_with(|| inside.clone());
            while !inside.starts_with(&*above) && above.pop() {}
        }
    });
    if !is_complete {
        files.other_bytes = files.other_bytes.max(1);
    }

    // It stays until somebody purges it, so it must be mentioned.
    if files.was_paused && !files.is_empty() {
        files.is_used = true;
        if files.paths.is_empty() {
            files.paths.push(describe(common.as_deref().unwrap_or(Path::new("/")), None));
            files.bytes = std::mem::take(&mut files.other_bytes);
        }
    }
}

pub(crate) fn in_container(layer: &Path, path: &Path) -> PathBuf {
    Path::new("/").join(path.strip_prefix(layer).unwrap_or(path))
}

/// The database, if `path` is named like its journal; otherwise `path`.
fn database_of(path: &Path) -> &Path {
    let stem = |text| SQLITE_JOURNAL_SUFFIXES.iter().find_map(|suffix| str::strip_suffix(text, *suffix));
    path.to_str().and_then(stem).map_or(path, Path::new)
}

fn is_sqlite(path: &Path) -> io::Result<bool> {
    if !path.symlink_metadata().is_ok_and(|metadata| metadata.is_file()) {
        return Ok(false);
    }

    let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    let mut header = Vec::new();
    file.take(SQLITE_HEADER.len() as u64).read_to_end(&mut header)?;
    Ok(header == SQLITE_HEADER)
}
