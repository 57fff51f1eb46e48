//! The shim: a small per-container process that creates the container, supervises it and exits with
//! it.
//!
//! The node executes `nodectl shim FOLDER` from the sealed binary, with a socket as standard input. The shim
//! has one thread and no async runtime, because it forks and joins namespaces. To outlive the node it has its
//! own session and cgroup, and ignores SIGHUP and SIGPIPE. The shim of a host process runs below a reaper: see
//! `host_process`.
//!
//! ```text
//!  main ─ daemonise ─ create (in a maker of its own: rootdir, spec, libcontainer)
//!       └ "created" on standard input
//!       └ serve: poll { signals, connections, the container's output } until it ends
//!       └ exit record, empty control group, gone; its mounts went with its last process
//! ```

mod background;
mod create;
mod lease;
mod maker;
mod oom;
mod probe;
pub mod protocol;
mod serve;
pub(super) mod spawn;
mod wrappers;

use crate::exit::Exit;
use crate::host::sys;
use crate::launch::ContainerConfig;
use crate::shim::protocol::{Answer, Reply};
use nodectl_base::errors::chain;
use nodectl_base::trial;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// File names in a container's run directory.
pub(crate) const ORDER: &str = "order";
/// The cgroup of all shims, a sibling of the containers' cgroups (v2).
pub(crate) const GROUP: &str = "shims";
pub const SOCKET: &str = "socket";
pub(crate) const EXIT_RECORD: &str = "exit";
pub(crate) const SHIM_LOG: &str = "shim.log";

/// Runs the hidden subcommand until the container is gone; `argv` holds its arguments.
pub fn main(argv: &[std::ffi::OsString]) -> ExitCode {
    let dir = match argv {
        [verb, dir] if verb == "--probe" => return probe::main(Path::new(dir)),
        [flag, dir] if flag == trial::FLAG => {
            trial::enable();
            dir
        }
        [dir] => dir,
        _ => {
            eprintln!("this command is for internal use");
            return ExitCode::from(2);
        }
    };
    match run(Path::new(dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn run(dir: &Path) -> io::Result<()> {
    assert_eq!(sys::thread_count(), 1, "a shim forks and joins namespaces: it must have one thread");
    let mut node = daemonise()?;
    let result = start_up(dir);
    let mut shim = match result {
        Ok(shim) => shim,
        Err(reason) => {
            // Report the failure to the node, which removes the run directory.
            return protocol::send(&mut node, &Reply { id: 0, answer: Some(Answer::Failed(reason)) });
        }
    };
    shim.announce(node);
    shim.serve()
}

/// A shim's directory, held open in case its path changes.
struct ShimDirectory {
    /// As `/proc/self/fd/N`, which no mount hides.
    path: PathBuf,
    _dir: OwnedFd,
}

impl ShimDirectory {
    fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Writes a file atomically. No sync is needed, since the directory is on a tmpfs.
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.file(&format!("{name}.new"));
        fs::write(&temporary, bytes)?;
        fs::rename(temporary, self.file(name))
    }

    fn record(&self, exit: &Exit) -> io::Result<()> {
        self.write(EXIT_RECORD, &protocol::frame(&protocol::Ended::from(exit)))
    }
}

/// Detaches from the node's session so that this process survives the node.
/// Returns the connection to the node.
fn daemonise() -> io::Result<UnixStream> {
    let node = take_stdin()?;
    // Close descriptors inherited from the node.
    close_others(node.as_raw_fd());

    let _ = rustix::process::setsid();
    std::env::set_current_dir("/")?;
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));

    for signal in [libc::SIGHUP, libc::SIGPIPE] {
        // SAFETY: SIG_IGN is valid for both.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }

    Ok(UnixStream::from(node))
}

/// The socket that the node passed as standard input, on a descriptor of its own.
pub(crate) fn take_stdin() -> io::Result<OwnedFd> {
    // SAFETY: at a process's start nothing else owns descriptor 0.
    let stdin = std::mem::ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(0) });
    let socket = rustix::io::fcntl_dupfd_cloexec(&*stdin, 3)?;
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    Ok(socket)
}

/// Closes everything above standard error but `keep`.
fn close_others(keep: i32) {
    // SAFETY: at a process's start nothing else owns descriptors; `keep` is left alone.
    unsafe {
        if keep > 3 {
            libc::syscall(libc::SYS_close_range, 3, keep - 1, 0);
        }
    }
    sys::close_from(keep + 1);
}

/// Creates the container from its configuration on disk. The error text is user-facing.
fn start_up(directory: &Path) -> Result<serve::Shim, String> {
    let at_home = |operation: &str| {
        let operation = format!("could not {operation} in {}", directory.display());
        move |error: io::Error| format!("{operation}: {error}")
    };

    let dir: OwnedFd = File::open(directory).map_err(at_home("open the run directory"))?.into();
    let home = ShimDirectory { path: sys::fd_path(&dir), _dir: dir };
    let order = fs::read(home.file(ORDER)).map_err(at_home("read the order"))?;
    let order: ContainerConfig =
        serde_json::from_slice(&order).map_err(|error| format!("could not read the order: {error}"))?;

    if crate::host_process::matches(&order) {
        // SAFETY: `run` has asserted that there is one thread.
        unsafe { crate::host_process::fork_reaper() }
            .map_err(|error| format!("could not start its reaper: {error}"))?;
    }

    // Bind first, so that a restarted node sees that this container has a shim.
    let listener = UnixListener::bind(home.file(SOCKET)).map_err(at_home("listen"))?;
    if order.cgroup.layout == crate::cgroup::Layout::V2 && !trial::is_enabled() {
        let shims = order.cgroup.parent().child(GROUP);
        shims
            .enter()
            .map_err(|error| format!("could not enter the control group {}: {error}", shims.path))?;
    }

    let created = create::create(&order).map_err(|error| {
        let text = chain(&error);
        let _ = order.cgroup.destroy(std::time::Duration::from_secs(2));
        text
    })?;
    serve::Shim::new(home, order, listener, created).map_err(|error| format!("could not watch: {error}"))
}
