//! PID 1 for `init = true`: forwards signals to the app and reaps orphaned processes.
//!
//! The container's first process forks once it is fully confined, and the parent stays behind as
//! the init. It executes nothing, so it needs no file in the image however nodectl was linked.

use crate::host::sys;
use std::io;
use std::mem::MaybeUninit;

/// Forks. Returns in the child; the parent exits with the child's status.
pub(crate) fn fork_app() -> io::Result<()> {
    // Keeps the app away from this process's memory and mapped host files in /proc/1.
    nix::sys::prctl::set_dumpable(false)?;

    // Blocked before the fork, so that an early SIGCHLD stays pending.
    let signals = block_all_signals();
    // SAFETY: this process has one thread, so the child may do anything the parent could.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            sys::reset_signals();
            Ok(())
        }
        app => {
            // The shim takes the closing of the error pipe as the sign that the app has started.
            // SAFETY: no descriptor is used or dropped between here and `_exit`.
            let _ = unsafe { sys::close_all_but(3, &[]) };
            sys::end_at_once(supervise(app, &signals))
        }
    }
}

/// Keeps the container alive for `duration` without an app. Returns only with an error.
pub(crate) fn idle(duration: std::time::Duration) -> io::Result<()> {
    nix::sys::prctl::set_dumpable(false)?;
    // SAFETY: installs no handler. With SIGCHLD ignored, the kernel reaps orphans itself.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
    // SAFETY: no descriptor is used or dropped between here and `_exit`.
    let _ = unsafe { sys::close_all_but(3, &[]) };
    std::thread::sleep(duration);
    sys::end_at_once(0)
}

fn block_all_signals() -> libc::sigset_t {
    let mut signals = MaybeUninit::<libc::sigset_t>::zeroed();
    // SAFETY: the set is initialised and outlives both calls.
    unsafe {
        libc::sigfillset(signals.as_mut_ptr());
        libc::sigprocmask(libc::SIG_SETMASK, signals.as_ptr(), std::ptr::null_mut());
        signals.assume_init()
    }
}

/// Returns the app's exit status. Uses libc, since nix has no real-time signals.
fn supervise(app: libc::pid_t, signals: &libc::sigset_t) -> i32 {
    loop {
        // SAFETY: the set is valid, and the info pointer may be null.
        let signal = unsafe { libc::sigwaitinfo(signals, std::ptr::null_mut()) };
        if signal > 0 && signal != libc::SIGCHLD {
            // SAFETY: plain integers. The app has not been reaped, so the pid is still its own.
            unsafe { libc::kill(app, signal) };
        }
        if let Some(status) = reap(app) {
            return status;
        }
    }
}

/// Reaps exited children. Returns the app's status if it was among them; 128 + n for signal n.
fn reap(app: libc::pid_t) -> Option<i32> {
    loop {
        let mut status = 0;
        // SAFETY: writes only to the local.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            ..=0 => return None,
            pid if pid != app => {}
            _ if libc::WIFSIGNALED(status) => return Some(128 + libc::WTERMSIG(status)),
            _ => return Some(libc::WEXITSTATUS(status)),
        }
    }
}
