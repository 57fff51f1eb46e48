//! Replaces the content of a single-file mount. A rename would not reach running containers, so the file is
//! overwritten. The staged copy stays until that is durable, and the next run finishes an interrupted write from it.

use super::{Entry, FILES, STAGED, inspect, merge, open_file};
use crate::host::sys::fd_path;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::fd::OwnedFd;
use std::path::Path;

/// Moves the content of [`STAGED`] into [`FILES`]. Both must be regular files.
pub(super) fn overwrite(volume: &OwnedFd) -> io::Result<()> {
    let staged = fd_path(volume).join(STAGED);
    let mounted = fd_path(volume).join(FILES);
    let source = open_file(&staged)?;
    source.sync_all()?;
    rustix::fs::fsync(volume)?;

    // Notice a full disk while the old content is intact. Not every file system supports this.
    let target = File::options().write(true).open(&mounted)?;
    let reserved = rustix::fs::fallocate(&target, FallocateFlags::KEEP_SIZE, 0, source.metadata()?.len());
    if let Err(error @ (Errno::NOSPC | Errno::DQUOT)) = reserved {
        return Err(error.into());
    }

    fs::copy(&staged, &mounted)?;
    target.sync_all()?;
    fs::remove_file(staged)
}

/// Finishes an interrupted [`overwrite`] with `intended`, unless a container has written the file since.
pub(super) fn recover(volume: &OwnedFd, intended: &Entry) -> io::Result<()> {
    let staged = fd_path(volume).join(STAGED);
    let mounted = fd_path(volume).join(FILES);

    if matches!(intended, Entry::File(..))
        && merge::is_same(inspect(&staged)?.as_ref(), Some(intended))
        && matches!(inspect(&mounted)?, Some(Entry::File(..)))
        && is_partial_copy(&mounted, &staged)?
    {
        overwrite(volume)?;
    }
    Ok(())
}

/// Whether `copy` is the start of `source`. A power cut can leave zeros in place of unwritten blocks.
fn is_partial_copy(copy: &Path, source: &Path) -> io::Result<bool> {
    let mut source = BufReader::new(open_file(source)?).bytes();
    for byte in BufReader::new(open_file(copy)?).bytes() {
        let byte = byte?;
        let expected = source.next().transpose()?;
        if expected.is_none_or(|expected| byte != expected && byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}
