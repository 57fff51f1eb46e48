//! PID 1 for `init = true`: forwards signals to the app and reaps orphaned processes.
//!
//! The container's first process forks once it is fully confined, and the parent stays behind as
//! the init. It executes nothing, so it needs no file in the image however nodectl was linked.

use crate::host::sys;
use std::io;
use std::mem::MaybeUninit;

/// Forks. Returns in the child; the parent exits with the child's status.
pub(crate) fn fork_app(broadcast_signal: Option<i32>) -> io::Result<()> {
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
            sys::end_at_once(supervise(app, &signals, broadcast_signal))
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
fn supervise(app: libc::pid_t, signals: &libc::sigset_t, broadcast_signal: Option<i32>) -> i32 {
    // Only in a pid namespace of its own does "every process" mean those of the container.
    let broadcast_signal = broadcast_signal.filter(|_| std::process::id() == 1);
    let (mut status, mut is_stopping) = (None, false);
    loop {
        // SAFETY: the set is valid, and the info pointer may be null.
        let signal = unsafe { libc::sigwaitinfo(signals, std::ptr::null_mut()) };
        if Some(signal) == broadcast_signal {
            is_stopping = true;
            // SAFETY: plain integers. It reaches the other processes of this pid namespace.
            unsafe { libc::kill(-1, signal) };
        } else if signal > 0 && signal != libc::SIGCHLD && status.is_none() {
            // SAFETY: plain integers. The app has not been reaped, so the pid is still its own.
            unsafe { libc::kill(app, signal) };
        }

        // The end of this process kills the others, so a server outlives the shell that started it
        // only while this waits. The shim enforces the grace period.
        let has_children = reap(app, &mut status);
        if let Some(status) = status.filter(|_| !(is_stopping && has_children)) {
            return status;
        }
    }
}

/// Reaps exited children, and returns whether others remain. Records the app's status; 128 + n for signal n.
fn reap(app: libc::pid_t, app_status: &mut Option<i32>) -> bool {
    loop {
        let mut status = 0;
        // SAFETY: writes only to the local.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            ..0 => return false,
            0 => return true,
            pid if pid != app || app_status.is_some() => {}
            _ if libc::WIFSIGNALED(status) => *app_status = Some(128 + libc::WTERMSIG(status)),
            _ => *app_status = Some(libc::WEXITSTATUS(status)),
        }
    }
}
