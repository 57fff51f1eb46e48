//! The throwaway volumes of a restore drill, in `.scratch/DRILL/NAME/`.

use super::{CONTENT, DiskSpace, SHARED, Volumes, remove_all};
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Mutex;

const SCRATCH: &str = ".scratch";

/// Keeps one drill from removing the shared directory while another creates its own in it.
static SHARED_DIRECTORY: Mutex<()> = Mutex::new(());

impl Volumes {
    /// Creates the directory to mount for a scratch volume, unless it exists.
    pub fn scratch_folder(&self, drill: u32, name: &str) -> io::Result<PathBuf> {
        let folder = self.root.join(SCRATCH).join(drill.to_string()).join(name);
        let _guard = SHARED_DIRECTORY.lock();
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        Ok(folder)
    }

    /// Lets several containers mount a scratch volume.
    pub fn share_scratch(&self, drill: u32, name: &str) -> io::Result<()> {
        fs::write(self.scratch_folder(drill, name)?.join(SHARED), "")
    }

    /// The path to restore a scratch volume's files to. It does not exist yet.
    pub fn scratch_content(&self, drill: u32, name: &str) -> io::Result<PathBuf> {
        Ok(self.scratch_folder(drill, name)?.join(CONTENT))
    }

    /// The bytes that scratch volumes may take without putting the disk under pressure.
    pub fn scratch_capacity(&self) -> io::Result<u64> {
        let space = DiskSpace::of(if self.root.exists() { self.root.as_path() } else { self.data_dir() })?;
        Ok(space.free_bytes.saturating_sub(space.low_bytes))
    }

    /// Deletes the volumes of one drill, or with `None` of all.
    pub fn clear_scratch(&self, drill: Option<u32>) -> io::Result<()> {
        let all = self.root.join(SCRATCH);
        let Some(drill) = drill else { return remove_all(&all) };
        remove_all(&all.join(drill.to_string()))?;

        // It fails while another drill runs.
        let _guard = SHARED_DIRECTORY.lock();
        _ = fs::remove_dir(all);
        Ok(())
    }
}
