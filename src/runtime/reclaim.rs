//! Releases all host resources of a container, whatever state it was left in.

use crate::runtime::cgroup::CgroupPath;
use crate::runtime::host::ids::Pool;
use crate::runtime::rootfs::remove::remove_all;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// The resources that a container may have left behind.
#[derive(Clone, Debug)]
pub(crate) struct Leftovers {
    pub key: String,
    pub cgroup: CgroupPath,
    pub folder: PathBuf,
    pub scratch: PathBuf,
    pub id_base: Option<u32>,
    pub ids: Pool,
}

impl Leftovers {
    /// Kills what still runs, and removes all of it; idempotent. Blocking.
    ///
    /// The run folder goes last: as long as it is there, a later sweep tries again.
    ///
    /// # Errors
    /// A process that the kernel doesn't let die, or a disk that refuses.
    pub(crate) fn reclaim(&self) -> io::Result<()> {
        self.cgroup.destroy(Duration::from_secs(10))?;
        remove_all(&self.scratch)?;
        match self.id_base {
            Some(base) => self.ids.release_base(base),
            None => self.ids.release(&self.key),
        }
        remove_all(&self.folder)
    }
}
