//! Forks a process that creates a container, reports its PID and exits.
//!
//! Creation needs a separate process because it changes the caller's state. The container's first process is
//! a child of this process (`as_sibling`), so it outlives the forked one and can be waited for.

use crate::host::sys;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nodectl_base::errors::chain;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// `PIPE_BUF`: the largest atomic write to a pipe.
const MESSAGE_MAX: usize = 4096;

/// A handle to the forked process.
pub(crate) struct Maker {
    pid: i32,
    result_reader: OwnedFd,
}

/// Forks and runs `make` in the child, which inherits this process's state.
///
/// # Errors
/// The kernel cannot create another process.
pub(crate) fn fork<E: std::error::Error>(make: impl FnOnce() -> Result<i32, E>) -> io::Result<Maker> {
    let (result_reader, result_writer) = sys::pipe()?;
    assert_eq!(sys::thread_count(), 1, "it forks: it must have one thread");

    // SAFETY: this process has one thread, so the child may do all that this one could.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        drop(result_reader);
        let text = match make() {
            Ok(pid) => pid.to_string(),
            Err(error) => format!("!{}", chain(&error)),
        };
        let _ = rustix::io::write(&result_writer, &text.as_bytes()[..text.len().min(MESSAGE_MAX)]);
        // SAFETY: nothing of the parent's is to be run or flushed here.
        unsafe { libc::_exit(0) };
    }

    match pid {
        pid if pid < 0 => Err(io::Error::last_os_error()),
        pid => Ok(Maker { pid, result_reader }),
    }
}

impl Maker {
    /// Reads the maker's result, a single write of at most a page; on failure, also reaps the maker. Does not
    /// wait for EOF, because the container's process holds a copy of the pipe.
    ///
    /// # Errors
    /// Creation failed; the text is user-facing.
    pub(crate) fn read_result(&self) -> Result<i32, String> {
        let mut page = [0; MESSAGE_MAX];
        let length = self
            .wait_for_result()
            .and_then(|()| Ok(rustix::io::ioctl_fionbio(&self.result_reader, true)?))
            .and_then(|()| Ok(rustix::io::read(&self.result_reader, &mut page)?))
            .unwrap_or(0);
        let text = String::from_utf8_lossy(&page[..length]);
        if let Some(pid) = text.parse::<i32>().ok().filter(|pid| *pid > 0) {
            self.reap_intermediate(pid);
            return Ok(pid);
        }
        self.wait();

        Err(match text.strip_prefix('!') {
            Some(reason) => reason.to_owned(),
            None => {
                "the process that makes the container was killed: is its memory limit too low?".to_owned()
            }
        })
    }

    /// Waits for the maker to exit. Any result has been written by then.
    pub(crate) fn wait(&self) {
        // SAFETY: our own child; without an address nothing is written.
        unsafe { libc::waitpid(self.pid, std::ptr::null_mut(), 0) };
    }

    /// Waits for libcontainer's intermediate process, which is a child of this process too. Until then it counts
    /// against the container's pid limit, and can hold the pipe whose end signals the start.
    fn reap_intermediate(&self, container: i32) {
        // libcontainer does not return its pid. The kernel lists children in the order of their creation.
        let next_child = sys::children().into_iter().skip_while(|child| *child != self.pid).nth(1);
        if let Some(intermediate) = next_child.filter(|child| *child != container) {
            // Fails only if there is nothing left to reap.
            let _ = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(intermediate), None);
        }
    }

    /// Waits until the result is readable or the maker has exited.
    fn wait_for_result(&self) -> io::Result<()> {
        self.wait_beside(&[]).map(drop)
    }

    /// Waits until the maker reports or exits (`None`), or one of `others` is readable or at EOF (its index).
    ///
    /// # Errors
    /// A system call fails.
    pub(crate) fn wait_beside(&self, others: &[BorrowedFd<'_>]) -> io::Result<Option<usize>> {
        let maker = sys::pidfd_open(self.pid)?;
        let own = [self.result_reader.as_fd(), maker.as_fd()];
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
