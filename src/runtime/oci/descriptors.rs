//! The file descriptors that a container inherits: `--preserve-fds` and those of a socket unit.

use super::Error;
use crate::host::sys;
use std::fs::File;
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};

/// Of `count` descriptors that are to be passed on, from 3 on, some may not be open: they would be taken by
/// ours. So something takes them that is closed when the container's program is executed.
pub(super) fn fill_descriptors(count: u32) -> Result<(), Error> {
    let end = count.saturating_add(3);
    loop {
        let wrap = |error| Error::io(format!("pass on {count} descriptors"), error);
        // The lowest that is free (open(2)).
        let taken = OwnedFd::from(File::open("/dev/null").map_err(wrap)?);
        if u32::try_from(taken.as_raw_fd()).is_ok_and(|fd| fd >= end) {
            return Ok(());
        }
        let _ = taken.into_raw_fd();
    }
}

/// How many, from 3 on: those of a socket unit first.
pub(super) fn kept_descriptors(preserve: u32) -> Result<i32, Error> {
    let count = preserve.saturating_add(listening_descriptors());
    fill_descriptors(count)?;
    Ok(i32::try_from(count).unwrap_or(i32::MAX))
}

/// sd_listen_fds(3): what a socket unit passes on to this process comes along. What is meant for
/// another is forgotten, since libcontainer does not look who it is meant for.
fn listening_descriptors() -> u32 {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u32>().ok());
    let is_ours = number("LISTEN_PID") == Some(std::process::id());
    match number("LISTEN_FDS").filter(|count| is_ours && *count > 0) {
        Some(count) => count,
        None => {
            assert_eq!(sys::thread_count(), 1, "it changes the environment: it must have one thread");
            // SAFETY: no other thread reads the environment meanwhile.
            unsafe { std::env::remove_var("LISTEN_FDS") };
            0
        }
    }
}
