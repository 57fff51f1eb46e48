//! The throwaway volumes of a restore drill, in `.scratch/NAME/`. A node runs one drill at a time.

use super::{CONTENT, DiskSpace, Volumes, remove_all};
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

const SCRATCH: &str = ".scratch";

#[doc(hidden)]
impl Volumes {
    /// Creates the directory to mount for a scratch volume, unless it exists.
    pub fn scratch_folder(&self, name: &str) -> io::Result<PathBuf> {
        let folder = self.root.join(SCRATCH).join(name);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        Ok(folder)
    }

    /// The path to restore a scratch volume's files to. It does not exist yet.
    pub fn scratch_content(&self, name: &str) -> io::Result<PathBuf> {
        Ok(self.scratch_folder(name)?.join(CONTENT))
    }

    /// The bytes that scratch volumes may take without putting the disk under pressure.
    pub fn scratch_capacity(&self) -> io::Result<u64> {
        let space = DiskSpace::of(if self.root.exists() { self.root.as_path() } else { self.data_dir() })?;
        Ok(space.free_bytes.saturating_sub(space.low_bytes))
    }

    pub fn clear_scratch(&self) -> io::Result<()> {
        remove_all(&self.root.join(SCRATCH))
    }
}
