//! Enforces an exclusive container's lease in the shim, so that it expires even if the node process
//! fails.
//!
//! The lease runs from when the servers were *asked*, not from their response. A renewal carries that time,
//! and an older one is ignored. The timer uses `CLOCK_BOOTTIME`, so it fires on resume if the machine was
//! suspended past the deadline.

use crate::host::boottime::BootTime;
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nodectl_model::app::placement::EXCLUSIVE_LIFE;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

pub(super) struct Lease {
    asked_at: BootTime,
    timer: TimerFd,
}

impl Lease {
    pub(super) fn from(asked_at: BootTime) -> io::Result<Self> {
        let timer =
            TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK)?;
        let lease = Self { asked_at: asked_at.min(BootTime::now()), timer };
        lease.arm()?;
        Ok(lease)
    }

    /// Extends the lease if `asked_at` is later than the current request time.
    pub(super) fn renew(&mut self, asked_at: BootTime) -> io::Result<()> {
        // Clamp a request time that is in the future.
        let asked_at = asked_at.min(BootTime::now());
        if asked_at > self.asked_at {
            self.asked_at = asked_at;
            self.arm()?;
        }
        Ok(())
    }

    pub(super) fn is_over(&self) -> bool {
        BootTime::now() >= self.ends()
    }

    fn ends(&self) -> BootTime {
        self.asked_at.plus(EXCLUSIVE_LIFE)
    }

    fn arm(&self) -> io::Result<()> {
        let at = TimeSpec::from(Duration::from_millis(self.ends().0));
        Ok(self.timer.set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}

/// Becomes readable when the lease may have expired.
impl AsFd for Lease {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.timer.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ago(ms: u64) -> BootTime {
        BootTime(BootTime::now().0.saturating_sub(ms))
    }

    #[test]
    fn only_a_newer_renewal_extends_the_lease() {
        let lifetime = u64::try_from(EXCLUSIVE_LIFE.as_millis()).expect("short");
        let mut lease = Lease::from(ago(lifetime + 1000)).expect("a timer");
        assert!(lease.is_over());

        // A long-delayed response does not extend the lease.
        lease.renew(ago(lifetime + 500)).expect("renewed");
        assert!(lease.is_over());
        lease.renew(ago(1)).expect("renewed");
        assert!(!lease.is_over());

        let ends = lease.ends();
        lease.renew(ago(5000)).expect("renewed");
        assert_eq!(lease.ends(), ends, "an older moment took time away");

        // A future request time cannot extend the lease beyond its lifetime.
        lease.renew(BootTime(u64::MAX)).expect("renewed");
        assert!(lease.ends() <= BootTime::now().plus(EXCLUSIVE_LIFE));
    }
}
