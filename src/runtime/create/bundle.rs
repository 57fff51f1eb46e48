//! Creates a container from an OCI spec without starting it. This is the only entry to
//! libcontainer, used by the shim (`shim::maker`) and the OCI command line (`oci::create`).
//!
//! Called in a process of its own ([`forked`](crate::runtime::forked)): libcontainer changes its
//! caller's control groups, oom_score_adj, dumpable flag and working folder. Other habits of
//! libcontainer 0.7 that are worked around here: it has no system call filter without libseccomp;
//! it drops capabilities before a filter could be installed; it reads mount propagation and forgets
//! it; it joins the session keyring of whoever calls it; it keeps the supplementary groups of its
//! caller where a specification names none; a failing execve after the start is told to nobody.

use crate::runtime::create::confine::{CapabilitySets, Confinement};
use crate::runtime::create::init;
use crate::runtime::create::inside::{Inside, find_executable};
use crate::runtime::host::sys;
use crate::runtime::seccomp::{self, Filters};
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::syscall::syscall::SyscallType;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use oci_spec::runtime::Spec;
use std::convert::Infallible;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// What a specification does not say.
pub(crate) struct Bundle<'a> {
    pub id: &'a str,
    /// An existing folder of ours for the specification as libcontainer is to see it.
    pub folder: &'a Path,
    /// libcontainer's root: its state, and the socket that starts the container.
    pub state: &'a Path,
    /// Standard input, output and error; `None` leaves the caller's own.
    pub streams: Option<[OwnedFd; 3]>,
    /// Where the master of its terminal is sent.
    pub console_socket: Option<&'a Path>,
    pub no_pivot: bool,
    /// Descriptors from 3 on that the process keeps.
    pub keep_fds: i32,
    /// System call filters, compiled: libcontainer has none.
    pub filters: Filters,
    /// What is left to do inside before the process is executed.
    pub inside: Inside,
    /// Closed by a successful execve; before that, carries why there was none.
    pub executing: OwnedFd,
    /// A process, by descriptor, with which the container has to die.
    pub watch: Option<OwnedFd>,
    /// A process that makes it and then leaves it alone.
    pub creator: Option<Creator>,
}

/// The other end of a socket of whoever makes a container. Its process shows itself there, with its
/// pid as the kernel says it, waits until that is written down, and until then dies with its
/// parent: nothing is left that nobody knows of.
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

    /// Puts this process under a filter that asks an agent, of which only our maker knows where it is. It
    /// takes the descriptor by its number: any call but write(2) may wait for that agent already.
    fn listen(&self, filters: &Filters) -> io::Result<()> {
        let listener = seccomp::install_listening(filters)
            .map_err(|error| io::Error::other(crate::runtime::shim::chain(&error)))?;
        rustix::io::write(&*self.0, &listener.as_raw_fd().to_ne_bytes())?;
        match rustix::io::read(&*self.0, &mut [0; 1])? {
            0 => Err(io::Error::other("the agent of linux.seccomp was not reached")),
            _ => Ok(()),
        }
    }
}

/// Why there is no container.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("could not write the specification")]
    Write(#[source] io::Error),
    #[error("could not create the container")]
    Libcontainer(#[from] LibcontainerError),
    #[error("could not create the container: {0}")]
    Explained(String),
}

impl Error {
    /// libcontainer hands on the outermost of its reasons ("failed to prepare rootfs"), and logs the innermost.
    fn explained(self, told: &ErrorCapture) -> Self {
        let Error::Libcontainer(error) = &self else { return self };
        let why = crate::runtime::shim::chain(error);
        match told.first().filter(|first| !says(&why, first)) {
            Some(first) => Error::Explained(format!("{why}: {first}")),
            None => self,
        }
    }
}

/// Whether the one has all that the other would add.
fn says(why: &str, more: &str) -> bool {
    let innermost = why.rsplit(": ").next().unwrap_or_default();
    more.contains(innermost) || why.contains(more)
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

    /// The first was told where it happened.
    fn first(&self) -> Option<String> {
        let mut text = vec![0; 4096];
        let length = self.0.read_at(&mut text, 0).ok()?;
        let text = String::from_utf8_lossy(&text[..length]).into_owned();
        text.lines().map(str::trim).find(|line| !line.is_empty()).map(str::to_owned)
    }
}

/// Makes the container; the pid of its first process, which waits for the start.
///
/// # Errors
/// The kernel or libcontainer refuses something that the specification wants.
pub(crate) fn make(spec: Spec, bundle: Bundle<'_>) -> Result<i32, Error> {
    let told = ErrorCapture::new().map_err(Error::Write)?;
    let dispatch = told.dispatch().map_err(Error::Write)?;
    let made = tracing::dispatcher::with_default(&dispatch, || build(spec, bundle));
    made.map_err(|error| error.explained(&told))
}

fn build(mut spec: Spec, bundle: Bundle<'_>) -> Result<i32, Error> {
    let confined = Confined::new(&mut spec, bundle.filters, bundle.inside, bundle.executing, bundle.watch);
    let confined = Confined { keep_fds: bundle.keep_fds, creator: bundle.creator, ..confined };
    write(bundle.folder, &spec).map_err(Error::Write)?;
    let mut builder = ContainerBuilder::new(bundle.id.to_owned(), SyscallType::default())
        .with_root_path(bundle.state)?
        .with_executor(confined)
        .with_console_socket(bundle.console_socket)
        .with_preserved_fds(bundle.keep_fds)
        .validate_id()?;
    if let Some([stdin, stdout, stderr]) = bundle.streams {
        builder = builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr);
    }
    let container = builder
        .as_init(bundle.folder)
        .as_sibling(true)
        .with_systemd(false)
        .with_detach(true)
        .with_no_pivot(bundle.no_pivot)
        .build()?;
    Ok(container.pid().map_or(0, |pid| pid.as_raw()))
}

/// The socket of libcontainer by which a container that was made is started.
pub(crate) fn start_socket(state: &Path, id: &str) -> PathBuf {
    state.join(id).join("notify.sock")
}

fn write(folder: &Path, spec: &Spec) -> io::Result<()> {
    let text = serde_json::to_vec(spec)?;
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(folder.join("config.json"))?.write_all(&text)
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
    /// What is to be executed, where a filter is in place from before the start.
    program: Arc<OnceLock<Option<PathBuf>>>,
}

impl Confined {
    /// Takes over from the specification what libcontainer would do too early.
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

    /// In the container's process, with its ids and its mounts, and still all capabilities.
    fn prepare(&self, spec: &Spec) -> io::Result<()> {
        // What `ps` shows until the start: libcontainer gives it the name of another runtime.
        let _ = rustix::thread::set_name(c"nodectl-init");
        // The first of our steps in the container's process, which next tells that it is ready
        // and then waits for the start: without this it would wait for a dead supervisor for
        // ever, and hold a copy of the node's socket, which would never see its end.
        self.die_with_maker()?;
        self.inside.finish()?;
        // Again: a change of the user that owns files has undone it.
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
        // Before the hooks, whose programs are the image's, too.
        let spared: Vec<&OwnedFd> = self.watch.as_deref().into_iter().chain([&*self.errors]).collect();
        // SAFETY: `exec` uses no others, and never returns to libcontainer.
        unsafe { sys::close_all_but(3 + self.keep_fds, &spared) }.map_err(|error| {
            io::Error::other(format!("close_range: {error}; a profile with SCMP_ACT_NOTIFY has to allow it"))
        })?;
        self.inside.run_start_hooks()?;
        // Again: the change of the user ids since has undone it. Without its supervisor nobody
        // would hold the app to a deadline, nor hear of its end, and its node may stand still.
        self.die_with_watched()?;
        // What this process set for itself would survive execve.
        sys::reset_signals();
        if self.confinement.filters.notifies {
            // It is under it since its agent was told.
            return Ok(());
        }
        self.confinement.filter().map_err(|error| io::Error::other(crate::runtime::shim::chain(&error)))
    }

    fn die_with_maker(&self) -> io::Result<()> {
        self.die_with_watched()?;
        self.creator.as_ref().map_or(Ok(()), |_| sys::die_with_parent())
    }

    fn die_with_watched(&self) -> io::Result<()> {
        self.watch.as_ref().map_or(Ok(()), |watched| sys::die_with(watched))
    }
}

/// The specification's supplementary groups and no others. libcontainer leaves its caller's where
/// there are none, and the caller's may open what is the host's.
fn set_groups(spec: &Spec) -> io::Result<()> {
    let user = spec.process().as_ref().map(oci_spec::runtime::Process::user);
    let groups = user.and_then(|user| user.additional_gids().clone()).unwrap_or_default();
    // SAFETY: the list lives through the call and its true length is passed.
    if unsafe { libc::setgroups(groups.len(), groups.as_ptr()) } == 0 {
        return Ok(());
    }
    let why = io::Error::last_os_error();
    // A user namespace may forbid it (user_namespaces(7), "/proc/pid/setgroups"): then there must be
    // nothing to change.
    match rustix::process::getgroups()?.iter().map(|group| group.as_raw()).eq(groups) {
        true => Ok(()),
        false => Err(io::Error::new(why.kind(), format!("could not set the supplementary groups: {why}"))),
    }
}

/// By the path that was found: execvp(3) would give what is no program, like one for another architecture, to the
/// shell.
fn execute(spec: &Spec, program: Option<PathBuf>) -> io::Result<Infallible> {
    let args = spec.process().as_ref().and_then(|process| process.args().as_ref());
    let (Some(program), Some(args)) = (program, args) else {
        return Err(io::Error::other("process.args names no program"));
    };
    let name = args.first().cloned().unwrap_or_default();
    let args: Result<Vec<CString>, _> = args.iter().map(|arg| CString::new(arg.as_str())).collect();
    let Err(error) = nix::unistd::execv(&sys::c_path(&program)?, &args?);
    let why = match error {
        nix::Error::ENOEXEC => {
            "exec format error: it is for another architecture, or a script without #!".to_owned()
        }
        // In the words of other runtimes: docker looks for them.
        error => error.desc().to_lowercase(),
    };
    Err(io::Error::other(format!("could not execute {name}: {why}")))
}

impl Executor for Confined {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        // A filter might not let it look.
        let program = self.program.get().cloned().map_or_else(|| find_executable(spec), Ok);
        let fork = |()| match self.inside.idle_for {
            Some(duration) => init::idle(duration),
            None if self.inside.init => init::fork_app(),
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
