//! Executes a command with the same confinement as the container's processes.
//!
//! The confinement is applied in an order that leaves each step the privileges it needs: session and
//! terminal, limits, ids, capabilities, `no_new_privs`, working directory, filters.

use super::Refused;
use super::builtin::Builtin;
use super::enter::become_user;
use crate::create::confine::Confinement;
use crate::host::sys;
use nix::sys::resource::{Resource, setrlimit};
use nodectl_base::errors::chain;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// Why the command was not executed.
pub(crate) enum Stopped {
    Refused(Refused),
    Failed(String),
}

impl From<String> for Stopped {
    fn from(reason: String) -> Self {
        Stopped::Failed(reason)
    }
}

/// Everything that execve takes, made before the fork.
pub(crate) struct Command {
    pub args: Vec<CString>,
    /// `NAME=value`.
    pub env: Vec<CString>,
    pub cwd: CString,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub umask: u32,
    /// (resource, soft limit, hard limit).
    pub rlimits: Vec<(Resource, u64, u64)>,
    pub confinement: Confinement,
    /// The number of descriptors, starting at 3, that the command keeps.
    pub keep_fds: i32,
    pub dies_with_parent: bool,
}

/// The command's standard input, output and error.
pub(crate) struct Streams<'a> {
    pub fds: [&'a OwnedFd; 3],
    /// Whether the streams are a terminal, which becomes the controlling terminal.
    pub is_terminal: bool,
}

/// # Errors
/// A string contains a NUL byte.
pub(crate) fn c_strings(strings: &[String]) -> Result<Vec<CString>, String> {
    let c =
        |text: &String| CString::new(text.as_str()).map_err(|_| "the command contains a NUL byte".to_owned());
    strings.iter().map(c).collect()
}

impl Command {
    /// Executes the command in the child; returns only on failure. Without `streams` it inherits this
    /// process's. `errors` stays open until execve, for reporting the failure.
    ///
    /// # Safety
    /// Other descriptors are closed behind their owners' backs: the caller ends in `_exit` without touching them.
    pub(crate) unsafe fn execute(&self, streams: Option<&Streams<'_>>, errors: &OwnedFd) -> Stopped {
        // SAFETY: as the caller promises.
        if let Err(reason) = unsafe { self.confine(streams, errors) } {
            return Stopped::Failed(reason);
        }

        let (error, found) = self.execvpe();
        let name = self.args[0].to_string_lossy();
        // The statuses are POSIX's (XCU 2.8.2).
        let (status, reason) = match (error.raw_os_error(), found) {
            (Some(libc::ENOENT | libc::ENOTDIR), None) => (127, format!("has no command `{name}`")),
            (Some(libc::ENOENT), Some(path)) => {
                (126, format!("has `{name}`, but {}", crate::interpreter::explain(&path)))
            }
            (Some(libc::EACCES), _) => (126, format!("has `{name}`, which is not executable")),
            (Some(libc::ENOEXEC), _) => (
                126,
                format!("has `{name}`, which is neither an executable for this machine nor a script (#!)"),
            ),
            _ => (126, format!("could not execute `{name}`: {error}")),
        };

        Stopped::Refused(Refused { status, why: reason })
    }

    /// As [`Self::execute`], for a command that this binary implements.
    ///
    /// # Safety
    /// As for [`Self::execute`].
    pub(super) unsafe fn run_builtin(
        &self,
        builtin: Builtin,
        streams: &Streams<'_>,
        errors: &OwnedFd,
    ) -> Stopped {
        // SAFETY: as the caller promises.
        if let Err(reason) = unsafe { self.confine(Some(streams), errors) } {
            return Stopped::Failed(reason);
        }
        let work = match builtin.start() {
            Ok(work) => work,
            Err(why) => return Stopped::Refused(Refused { status: 1, why }),
        };

        // SAFETY: closing `errors` tells the parent that the command runs, as execve would. Its owner is never
        // dropped, because the process ends here without running what the parent registered.
        unsafe {
            libc::close(errors.as_raw_fd());
            libc::_exit(super::builtin::finish(work))
        }
    }

    /// # Safety
    /// As for [`Self::execute`].
    unsafe fn confine(&self, streams: Option<&Streams<'_>>, errors: &OwnedFd) -> Result<(), String> {
        let _ = rustix::process::setsid();
        streams.map_or(Ok(()), Streams::connect)?;
        // SAFETY: as the caller promises.
        unsafe { sys::close_all_but(3 + self.keep_fds, &[errors]) }.map_err(step("close files"))?;
        self.prepare()
    }

    fn prepare(&self) -> Result<(), String> {
        for (resource, soft, hard) in &self.rlimits {
            setrlimit(*resource, *soft, *hard)
                .map_err(|error| format!("could not set {resource:?} to {soft} and {hard}: {error}"))?;
        }

        // Keep capabilities across the id change; execve resets this flag.
        nix::sys::prctl::set_keepcaps(true).map_err(|e| step("keep capabilities")(e.into()))?;
        // SAFETY: a NUL-terminated path that lives through the call.
        let entered = unsafe { libc::chdir(self.cwd.as_ptr()) } == 0;
        become_user(self.uid, self.gid, &self.groups).map_err(step("become its user"))?;

        // From here on, an app with the same uid has the same privileges as this process. In the host's user
        // namespace it could ptrace it, bypassing the filters and using its descriptors. Stay undumpable
        // until execve; set this after every uid change, which may reset it.
        nix::sys::prctl::set_dumpable(false).map_err(|e| step("become undumpable")(e.into()))?;
        self.confinement.drop_capabilities().map_err(step("drop capabilities"))?;
        // SAFETY: as above; now with the user's own rights.
        if !entered && unsafe { libc::chdir(self.cwd.as_ptr()) } < 0 {
            return Err(step("enter the working directory")(io::Error::last_os_error()));
        }

        // A working directory outside the root has no path inside it (CVE-2024-21626).
        if !std::env::current_dir().is_ok_and(|dir| dir.is_absolute()) {
            return Err("the working directory is not inside the container".to_owned());
        }
        // SAFETY: plain integers.
        if self.confinement.no_new_privileges
            && unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) } < 0
        {
            return Err(step("forbid new privileges")(io::Error::last_os_error()));
        }

        rustix::process::umask(rustix::fs::Mode::from_raw_mode(self.umask));
        if self.dies_with_parent {
            sys::die_with_parent().map_err(step("bind it to its helper"))?;
        }
        sys::reset_signals();

        self.confinement.filter().map_err(|error| chain(&error))
    }

    /// Returns only on failure, with the error and a file of that name, if there is one.
    fn execvpe(&self) -> (io::Error, Option<std::path::PathBuf>) {
        let list = |strings: &[CString]| -> Vec<*const libc::c_char> {
            strings.iter().map(|s| s.as_ptr()).chain([std::ptr::null()]).collect()
        };
        let (args, env) = (list(&self.args), list(&self.env));
        let path =
            self.env.iter().find_map(|e| e.to_bytes().strip_prefix(b"PATH=")).unwrap_or(b"/bin:/usr/bin");
        let name = self.args[0].to_bytes();

        let mut last = io::Error::from_raw_os_error(libc::ENOENT);
        let candidates: Vec<Vec<u8>> = if name.contains(&b'/') {
            vec![name.to_vec()]
        } else {
            path.split(|b| *b == b':').map(|dir| [dir, b"/", name].concat()).collect()
        };

        let mut found = None;
        for candidate in candidates {
            let Ok(candidate) = CString::new(candidate) else { continue };
            // SAFETY: NUL-terminated strings and null-terminated lists that live through the call.
            unsafe { libc::execve(candidate.as_ptr(), args.as_ptr(), env.as_ptr()) };
            let error = io::Error::last_os_error();
            // SAFETY: a NUL-terminated path that lives through the call.
            let there = unsafe { libc::access(candidate.as_ptr(), libc::F_OK) } == 0;
            if there {
                found = Some(candidate.to_string_lossy().into_owned().into());
            }
            if there || !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) {
                last = error;
            }
        }

        (last, found)
    }
}

fn step(operation: &'static str) -> impl Fn(io::Error) -> String {
    move |error| format!("could not {operation}: {error}")
}

impl Streams<'_> {
    fn connect(&self) -> Result<(), String> {
        let [stdin, stdout, stderr] = self.fds;
        nix::unistd::dup2_stdin(stdin)
            .and_then(|()| nix::unistd::dup2_stdout(stdout))
            .and_then(|()| nix::unistd::dup2_stderr(stderr))
            .map_err(|e| step("connect its streams")(e.into()))?;
        if self.is_terminal {
            rustix::process::ioctl_tiocsctty(stdin).map_err(|e| step("give it the terminal")(e.into()))?;
        }
        Ok(())
    }
}
