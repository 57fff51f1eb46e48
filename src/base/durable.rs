//! File operations whose result survives a power cut.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Renames `from`, whose content must be synced already, and syncs the directory of `to`.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let to = to.as_ref();
    fs::rename(from, to)?;

    let directory = to.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_dir(directory.unwrap_or(Path::new(".")))
}

/// Makes the creations, renames and removals in `directory` durable.
pub fn sync_dir(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Replaces `path` atomically through `temporary`, which is created with the permissions `mode`.
pub fn replace(path: &Path, temporary: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    let mut file = File::options().create(true).truncate(true).write(true).mode(mode).open(temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    rename(temporary, path)
}
