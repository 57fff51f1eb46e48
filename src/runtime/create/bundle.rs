//! Creates a container from an OCI spec without starting it. This is the only entry to
//! libcontainer, used by the shim (`shim::maker`) and the OCI command line (`oci::create`).
//!
//! Runs in a separate process ([`forked`](super::forked)), because libcontainer changes its caller's
//! cgroups, `oom_score_adj`, dumpable flag and working directory. Other libcontainer behaviour worked
//! around here: it has no system call filter without libseccomp; it drops capabilities before a filter could
//! be installed; it joins the caller's session keyring; it keeps the caller's supplementary groups if the spec
//! lists none; it does not report an execve failure after the start.

use crate::create::confine::{CapabilitySets, Confinement};
use crate::create::init;
use crate::create::inside::{Inside, find_executable};
use crate::host::sys;
use crate::seccomp::{self, Filters};
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::syscall::syscall::SyscallType;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use nodectl_base::errors::chain;
use oci_spec::runtime::Spec;
use std::convert::Infallible;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// Creation parameters that are not part of the OCI spec.
pub(crate) struct Bundle<'a> {
    pub id: &'a str,
    /// An existing runtime-owned directory for the spec that is passed to libcontainer.
    pub dir: &'a Path,
    /// libcontainer's root: its state, and the socket that starts the container.
    pub state: &'a Path,
    /// Standard input, output and error; `None` leaves the caller's own.
    pub streams: Option<[OwnedFd; 3]>,
    /// The socket that receives the terminal's master descriptor.
    pub console_socket: Option<&'a Path>,
    pub no_pivot: bool,
    /// The number of descriptors, starting at 3, that the process keeps.
    pub keep_fds: i32,
    /// System call filters, compiled: libcontainer has none.
    pub filters: Filters,
    /// Setup steps to run inside the container before execve.
    pub inside: Inside,
    /// Closed by a successful execve; otherwise carries the error.
    pub executing: OwnedFd,
    /// The pidfd of a process whose exit must kill the container.
    pub watch: Option<OwnedFd>,
    /// Set if the creating process detaches from the container after creation.
    pub creator: Option<Creator>,
}

/// A socket to the process that creates the container. The container process announces itself on it (the
/// kernel supplies the pid) and waits until the pid is recorded. Until then it dies with its parent, so no
/// untracked process is left behind.
#[derive(Clone, Debug)]
pub(crate) struct Creator(Arc<OwnedFd>);

impl Creator {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Self(socket.into())
    }

    fn show_oneself(&self) -> io::Result<()> {
        rustix::net::send(&*self.0, b"x", rustix::net::SendFlags::NOSIGNAL)?;
        match rustix::io::read(&*self.0, &mut [0; 1])? {
            0 => Err(io::Error::other("the process that makes the container is gone")),
            _ => sys::live_without_parent(),
        }
    }

    /// Installs a seccomp filter that notifies an agent, whose address only the creator knows. The creator
    /// fetches the descriptor by number, since any call but write(2) may already block on the agent.
    fn listen(&self, filters: &Filters) -> io::Result<()> {
        let listener =
            seccomp::install_listening(filters).map_err(|error| io::Error::other(chain(&error)))?;
        rustix::io::write(&*self.0, &listener.as_raw_fd().to_ne_bytes())?;
        match rustix::io::read(&*self.0, &mut [0; 1])? {
            0 => Err(io::Error::other("the agent of linux.seccomp was not reached")),
            _ => Ok(()),
        }
    }
}

/// Why container creation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not write the specification")]
    Write(#[source] io::Error),
    #[error("could not create the container")]
    Libcontainer(#[from] LibcontainerError),
    #[error("could not create the container: {0}")]
    Explained(String),
}

impl Error {
    /// Appends the root cause, which libcontainer only logs; it returns just the outermost error ("failed to
    /// prepare rootfs").
    fn explained(self, capture: &ErrorCapture) -> Self {
        let Error::Libcontainer(error) = &self else { return self };
        let reason = chain(error);
        match capture.first().filter(|first| !already_mentions(&reason, first)) {
            Some(first) => Error::Explained(format!("{reason}: {first}")),
            None => self,
        }
    }
}

/// Whether `more` would add nothing to `reason`.
fn already_mentions(reason: &str, more: &str) -> bool {
    let innermost = reason.rsplit(": ").next().unwrap_or_default();
    let adds_path = more.split('"').any(|quoted| quoted.starts_with('/') && !reason.contains(quoted));
    !adds_path && (more.contains(innermost) || reason.contains(more))
}

/// Captures libcontainer's error log in a memory file, which its forked processes share.
struct ErrorCapture(File);

impl ErrorCapture {
    fn new() -> io::Result<Self> {
        let file = rustix::fs::memfd_create("nodectl-told", rustix::fs::MemfdFlags::CLOEXEC)?;
        Ok(Self(File::from(file)))
    }

    fn dispatch(&self) -> io::Result<tracing::Dispatch> {
        let lines = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::ERROR)
            .with_writer(std::sync::Mutex::new(self.0.try_clone()?))
            .without_time()
            .with_level(false)
            .with_target(false)
            .with_ansi(false);
        Ok(tracing::Dispatch::new(lines.finish()))
    }

    /// The first logged error, which is closest to the cause.
    fn first(&self) -> Option<String> {
        let mut text = vec![0; 4096];
        let length = self.0.read_at(&mut text, 0).ok()?;
        let text = String::from_utf8_lossy(&text[..length]).into_owned();
        text.lines().map(str::trim).find(|line| !line.is_empty()).map(str::to_owned)
    }
}

/// Creates the container and returns the pid of its first process, which waits for the start.
///
/// # Errors
/// The kernel or libcontainer rejects part of the spec.
pub fn make(spec: Spec, bundle: Bundle<'_>) -> Result<i32, Error> {
    let capture = ErrorCapture::new().map_err(Error::Write)?;
    let dispatch = capture.dispatch().map_err(Error::Write)?;
    let made = tracing::dispatcher::with_default(&dispatch, || build(spec, bundle));
    made.map_err(|error| error.explained(&capture))
}

fn build(mut spec: Spec, bundle: Bundle<'_>) -> Result<i32, Error> {
    let confined = Confined::new(&mut spec, bundle.filters, bundle.inside, bundle.executing, bundle.watch);
    let confined = Confined { keep_fds: bundle.keep_fds, creator: bundle.creator, ..confined };
    write(bundle.dir, &spec).map_err(Error::Write)?;

    let mut builder = ContainerBuilder::new(bundle.id.to_owned(), SyscallType::default())
        .with_root_path(bundle.state)?
        .with_executor(confined)
        .with_console_socket(bundle.console_socket)
        .with_preserved_fds(bundle.keep_fds)
        .validate_id()?;
    if let Some([stdin, stdout, stderr]) = bundle.streams {
        builder = builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr);
    }

    let (container, _) = builder
        .as_init(bundle.dir)
        .as_sibling(true)
        .with_systemd(false)
        .with_detach(true)
        .with_no_pivot(bundle.no_pivot)
        .build()?;
    Ok(container.pid().map_or(0, |pid| pid.as_raw()))
}

/// The libcontainer socket that starts a created container.
pub(crate) fn start_socket(state: &Path, id: &str) -> PathBuf {
    state.join(id).join("notify.sock")
}

fn write(dir: &Path, spec: &Spec) -> io::Result<()> {
    let text = serde_json::to_vec(spec)?;
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(dir.join("config.json"))?.write_all(&text)
}

/// Executes the process under its confinement.
#[derive(Clone)]
struct Confined {
    confinement: Arc<Confinement>,
    inside: Arc<Inside>,
    errors: Arc<OwnedFd>,
    watch: Option<Arc<OwnedFd>>,
    creator: Option<Creator>,
    keep_fds: i32,
    /// The program to execute, resolved early if a filter is installed before the start.
    program: Arc<OnceLock<Option<PathBuf>>>,
}

impl Confined {
    /// Removes from the spec the settings that libcontainer would apply too early, to apply them later.
    fn new(
        spec: &mut Spec,
        filters: Filters,
        inside: Inside,
        errors: OwnedFd,
        watch: Option<OwnedFd>,
    ) -> Self {
        let mut confinement = Confinement { filters, ..Confinement::default() };
        if let Some(process) = spec.process_mut() {
            confinement.held = CapabilitySets::of(process.capabilities().as_ref());
            confinement.no_new_privileges = process.no_new_privileges().unwrap_or(false);
            process.set_capabilities(None);
        }

        if let Some(linux) = spec.linux_mut() {
            linux.set_seccomp(None);
        }

        Self {
            confinement: confinement.into(),
            inside: inside.into(),
            errors: errors.into(),
            watch: watch.map(Arc::new),
            creator: None,
            keep_fds: 0,
            program: Arc::default(),
        }
    }

    /// Runs in the container's process, with its ids and mounts, before capabilities are dropped.
    fn prepare(&self, spec: &Spec) -> io::Result<()> {
        // The name that `ps` shows until the start; libcontainer sets another runtime's name.
        let _ = rustix::thread::set_name(c"nodectl-init");

        // Do this first: the process next reports readiness and waits for the start. Otherwise it could wait
        // forever for a dead supervisor, holding a copy of the node's socket and preventing EOF.
        self.die_with_maker()?;
        self.inside.finish()?;

        // Repeat: changing the fsuid cleared the parent-death signal.
        self.die_with_maker()?;
        set_groups(spec)?;

        let program = if self.inside.idle_for.is_some() { None } else { find_executable(spec)? };
        self.confinement.drop_capabilities()?;
        let Some(creator) = &self.creator else { return Ok(()) };
        creator.show_oneself()?;

        match self.confinement.filters.notifies {
            true => {
                let _ = self.program.set(program);
                creator.listen(&self.confinement.filters)
            }
            false => Ok(()),
        }
    }

    /// The last steps, after the start.
    fn confine(&self) -> io::Result<()> {
        // Close descriptors before the hooks run, since their programs also come from the image.
        let spared: Vec<&OwnedFd> = self.watch.as_deref().into_iter().chain([&*self.errors]).collect();
        // SAFETY: `exec` uses no others, and never returns to libcontainer.
        unsafe { sys::close_all_but(3 + self.keep_fds, &spared) }.map_err(|error| {
            io::Error::other(format!("close_range: {error}; a profile with SCMP_ACT_NOTIFY has to allow it"))
        })?;
        self.inside.run_start_hooks()?;

        // Repeat: the uid change cleared the parent-death signal. Without the supervisor nothing would
        // enforce the app's deadline or report its exit, and the node may be stalled.
        self.die_with_watched()?;

        // This process's signal settings would survive execve.
        sys::reset_signals();
        if self.confinement.filters.notifies {
            // The filter was already installed when the agent was notified.
            return Ok(());
        }

        self.confinement.filter().map_err(|error| io::Error::other(chain(&error)))
    }

    fn die_with_maker(&self) -> io::Result<()> {
        self.die_with_watched()?;
        self.creator.as_ref().map_or(Ok(()), |_| sys::die_with_parent())
    }

    fn die_with_watched(&self) -> io::Result<()> {
        self.watch.as_ref().map_or(Ok(()), |watched| sys::die_with(watched))
    }
}

/// Sets exactly the spec's supplementary groups. If the spec has none, libcontainer keeps its caller's, which
/// may grant access to host files.
fn set_groups(spec: &Spec) -> io::Result<()> {
    let user = spec.process().as_ref().map(oci_spec::runtime::Process::user);
    let groups = user.and_then(|user| user.additional_gids().clone()).unwrap_or_default();
    // SAFETY: the list lives through the call and its true length is passed.
    if unsafe { libc::setgroups(groups.len(), groups.as_ptr()) } == 0 {
        return Ok(());
    }

    let reason = io::Error::last_os_error();
    // A user namespace may forbid setgroups (user_namespaces(7), "/proc/pid/setgroups"). The groups must then
    // match already.
    match rustix::process::getgroups()?.iter().map(|group| group.as_raw()).eq(groups) {
        true => Ok(()),
        false => {
            Err(io::Error::new(reason.kind(), format!("could not set the supplementary groups: {reason}")))
        }
    }
}

/// Executes the resolved path. execvp(3) would pass an unrecognized file, such as a binary for another
/// architecture, to the shell.
fn execute(spec: &Spec, program: Option<PathBuf>) -> io::Result<Infallible> {
    let args = spec.process().as_ref().and_then(|process| process.args().as_ref());
    let (Some(program), Some(args)) = (program, args) else {
        return Err(io::Error::other("process.args names no program"));
    };

    let name = args.first().cloned().unwrap_or_default();
    let args: Result<Vec<CString>, _> = args.iter().map(|arg| CString::new(arg.as_str())).collect();
    let Err(error) = nix::unistd::execv(&sys::c_path(&program)?, &args?);
    let reason = match error {
        nix::Error::ENOEXEC => {
            "exec format error: it is for another architecture, or a script without #!".to_owned()
        }
        nix::Error::ENOENT if program.exists() => {
            format!("no such file or directory: {}", crate::interpreter::explain(&program))
        }
        // Use the same wording as other runtimes: Docker matches on it.
        error => error.desc().to_lowercase(),
    };
    Err(io::Error::other(format!("could not execute {name}: {reason}")))
}

impl Executor for Confined {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        // Resolve the program first: the seccomp filter might block the lookup.
        let program = self.program.get().cloned().map_or_else(|| find_executable(spec), Ok);
        let fork = |()| match self.inside.idle_for {
            Some(duration) => init::idle(duration),
            None if self.inside.init => init::fork_app(self.inside.broadcast_signal),
            None => Ok(()),
        };
        let Err(error) = self.confine().and_then(fork).and_then(|()| execute(spec, program?));
        let _ = rustix::io::write(&*self.errors, error.to_string().as_bytes());
        // SAFETY: ends the process with the status that libcontainer would give it, whose descriptors are closed.
        unsafe { libc::_exit(255) }
    }

    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        self.prepare(spec).map_err(|error| ExecutorValidationError::ArgValidationError(error.to_string()))
    }
}
