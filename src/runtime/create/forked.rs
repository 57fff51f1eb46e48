//! Forks a process that creates a container, reports its PID and exits.
//!
//! A process of its own, since making changes the one that makes. The container's first process is
//! not its child but ours (`as_sibling`), so that it can be waited for and outlives it.

use crate::runtime::host::sys;
use crate::runtime::shim::chain;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// PIPE_BUF: what one write to a pipe carries undivided.
const MESSAGE_MAX: usize = 4096;

/// The forked process, at work.
pub(crate) struct Maker {
    pid: i32,
    told: OwnedFd,
}

/// Forks; `make` runs in the child alone, which has everything that this process had.
///
/// # Errors
/// The kernel has no room for another process.
pub(crate) fn fork<E: std::error::Error>(make: impl FnOnce() -> Result<i32, E>) -> io::Result<Maker> {
    let (told, tell) = sys::pipe()?;
    assert_eq!(sys::thread_count(), 1, "it forks: it must have one thread");
    // SAFETY: this process has one thread, so the child may do all that this one could.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        drop(told);
        let text = match make() {
            Ok(pid) => pid.to_string(),
            Err(error) => format!("!{}", chain(&error)),
        };
        let _ = rustix::io::write(&tell, &text.as_bytes()[..text.len().min(MESSAGE_MAX)]);
        // SAFETY: nothing of the parent's is to be run or flushed here.
        unsafe { libc::_exit(0) };
    }
    match pid {
        pid if pid < 0 => Err(io::Error::last_os_error()),
        pid => Ok(Maker { pid, told }),
    }
}

impl Maker {
    /// What it tells, in one write and at most a page of it; it has ended when that was no
    /// success. Not until the pipe's end: the container's process has a copy of it.
    ///
    /// # Errors
    /// Why there is no container, for people.
    pub(crate) fn hear(&self) -> Result<i32, String> {
        let mut page = [0; MESSAGE_MAX];
        let length = self
            .wait_to_hear()
            .and_then(|()| Ok(rustix::io::ioctl_fionbio(&self.told, true)?))
            .and_then(|()| Ok(rustix::io::read(&self.told, &mut page)?))
            .unwrap_or(0);
        let text = String::from_utf8_lossy(&page[..length]);
        if let Some(pid) = text.parse::<i32>().ok().filter(|pid| *pid > 0) {
            return Ok(pid);
        }
        self.wait();
        Err(match text.strip_prefix('!') {
            Some(why) => why.to_owned(),
            None => {
                "the process that makes the container was killed: is its memory limit too low?".to_owned()
            }
        })
    }

    /// Until it has ended: it has told by then, or never will.
    pub(crate) fn wait(&self) {
        // SAFETY: our own child; without an address nothing is written.
        unsafe { libc::waitpid(self.pid, std::ptr::null_mut(), 0) };
    }

    /// Until there is something to read, or the maker is dead.
    fn wait_to_hear(&self) -> io::Result<()> {
        self.wait_beside(&[]).map(drop)
    }

    /// Until it has told or is dead (`None`), or one of these is readable or at its end: which.
    ///
    /// # Errors
    /// The kernel refuses.
    pub(crate) fn wait_beside(&self, others: &[BorrowedFd<'_>]) -> io::Result<Option<usize>> {
        let maker = sys::pidfd_open(self.pid)?;
        let own = [self.told.as_fd(), maker.as_fd()];
        let mut all: Vec<PollFd<'_>> =
            others.iter().copied().chain(own).map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        loop {
            match poll(&mut all, PollTimeout::NONE) {
                Err(nix::errno::Errno::EINTR) => continue,
                other => other?,
            };
            let ready = all.iter().position(|fd| fd.any().unwrap_or(false));
            return Ok(ready.filter(|at| *at < others.len()));
        }
    }
}
