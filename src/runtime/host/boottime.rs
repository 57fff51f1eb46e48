//! Instants on CLOCK_BOOTTIME, which is monotonic, includes suspend and is shared by all processes.
//! Used for deadlines that outlive the process that set them.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Milliseconds since this machine's boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BootTime(pub u64);

impl BootTime {
    pub fn now() -> Self {
        let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME);
        // Every kernel that runs containers has it.
        let now = now.expect("the kernel has CLOCK_BOOTTIME");
        Self((now.tv_sec() as u64) * 1000 + (now.tv_nsec() as u64) / 1_000_000)
    }

    pub fn plus(self, by: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX)))
    }

    /// The time elapsed since this instant; zero if it is in the future.
    pub fn age(self) -> Duration {
        Duration::from_millis(Self::now().0.saturating_sub(self.0))
    }
}
