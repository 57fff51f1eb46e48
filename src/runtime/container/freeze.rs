//! Freezes a container: for a limited time with [`Container::pause`], or until further notice with
//! [`Container::hold`].

use super::Container;
use crate::pause::Paused;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

/// In the container's run directory. The next node process does not thaw a container that has it.
pub(crate) const HOLD_MARKER: &str = "held";

impl Container {
    /// Freezes its processes until the result is dropped, but for no longer than `limit`. Pauses of one
    /// container must not overlap.
    pub async fn pause(&self, limit: Duration) -> io::Result<Paused> {
        Paused::begin(&self.shared.runtime.exe, &self.shared.order.cgroup, limit).await
    }

    /// Freezes its processes until it is released or stopped, also while no node process runs. Blocks.
    ///
    /// # Errors
    /// The host cannot freeze cgroups, or a process did not freeze within `timeout`. The container then runs on.
    pub fn hold(&self, timeout: Duration) -> io::Result<()> {
        let cgroup = &self.shared.order.cgroup;
        fs::write(self.hold_marker(), "")?;
        let frozen = cgroup.join_freezer().and_then(|_| cgroup.freeze(Instant::now() + timeout));
        frozen.inspect_err(|_| self.release())
    }

    pub fn is_held(&self) -> bool {
        self.hold_marker().exists()
    }

    /// Ends a [hold](Self::hold), if there is one.
    pub fn release(&self) {
        if fs::remove_file(self.hold_marker()).is_ok() {
            self.shared.order.cgroup.thaw();
        }
    }

    fn hold_marker(&self) -> PathBuf {
        self.shared.remains.dir.join(HOLD_MARKER)
    }
}
