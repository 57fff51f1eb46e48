//! Gives the layout of a synced volume to content that lacks it, such as an imported archive of the app's files.
//!
//! The entries move into [`GATHERING`], which is renamed to [`GATHERED`] and then to `files`. An interrupted
//! conversion continues from either name.

use super::{FILES, Run, STAGED, STATE, exists};
use crate::host::sys::fd_path;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

const GATHERING: &str = ".nodectl-gathering";
const GATHERED: &str = ".nodectl-gathered";
/// An empty directory that marks a converted volume.
const CONVERTED: &str = ".nodectl-converted";
/// Version 0.4 put the containers' side of conflicts here.
const REPLACED: &str = "replaced";

/// Whether the volume's data has moved to `files`. A mount without `sync`, as after a rollback, must follow it.
pub(in crate::rootfs) fn is_converted(content: &Path) -> io::Result<bool> {
    exists(&content.join(CONVERTED))
}

pub(super) fn convert(run: &Run<'_>) -> io::Result<()> {
    let volume = fd_path(run.volume);
    if !exists(&volume.join(GATHERED))? {
        let names =
            fs::read_dir(&volume)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        if has_layout(run, &names)? {
            return Ok(());
        }

        if run.upload.is_dir() {
            gather_directory(&volume, &names)?;
        } else {
            gather_file(&volume, &names)?;
        }
    }

    if !is_converted(&volume)? {
        fs::create_dir(volume.join(CONVERTED))?;
    }
    fs::rename(volume.join(GATHERED), volume.join(FILES))?;
    Ok(rustix::fs::fsync(run.volume)?)
}

/// An app may have a `state.json` or a `files` of its own.
fn has_layout(run: &Run<'_>, names: &[OsString]) -> io::Result<bool> {
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    let has_only = |known: &[&str]| names.iter().all(|name| known.iter().any(|known| name == known));

    if has_only(&[STAGED]) || has(CONVERTED) {
        return Ok(true);
    }
    if has(STATE) {
        match run.read_state() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            state => return state.map(|_| true),
        }
    }
    Ok(has(FILES) && has_only(&[FILES, STATE, STAGED, REPLACED]) && !run.upload.join(FILES).exists())
}

fn gather_directory(volume: &Path, names: &[OsString]) -> io::Result<()> {
    let gathering = volume.join(GATHERING);
    // This fails if an archive has put a link there.
    if !gathering.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        fs::create_dir(&gathering)?;
    }
    let root = fs::metadata(volume)?;
    lchown(&gathering, Some(root.uid()), Some(root.gid()))?;
    fs::set_permissions(&gathering, root.permissions())?;

    for name in names.iter().filter(|name| *name != GATHERING) {
        fs::rename(volume.join(name), gathering.join(name))?;
    }
    fs::rename(gathering, volume.join(GATHERED))
}

fn gather_file(volume: &Path, names: &[OsString]) -> io::Result<()> {
    match names {
        [name] if fs::symlink_metadata(volume.join(name))?.is_file() => {
            fs::rename(volume.join(name), volume.join(GATHERED))
        }
        _ => Err(io::Error::other(
            "it is a single file, but its volume has other content: import an archive with only that file",
        )),
    }
}
