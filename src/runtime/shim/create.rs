//! The shim's part of container creation: sets up the resources it keeps and forks the setup
//! process.
//!
//! ```text
//!  shim ── stage, pipes, control group ── fork ─▶ maker: mounts, spec, libcontainer
//!   │ limits                                        ├─ intermediate ─┐ (children of the
//!   ◀──────────── pid, or why not ──────────────────┘ and ends       └─ the container   shim)
//! ```

use super::{maker, protocol};
use crate::cgroup::Layout;
use crate::cgroup::v1;
use crate::create::{bundle, forked};
use crate::host::sys;
use crate::launch::{ContainerConfig, Resources};
use crate::logs;
use crate::rootfs::staging::{ETC_FILES, Stage};
use crate::rootfs::{rootdir, users};
use libcontainer::notify_socket::NotifySocket;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Command;

/// libcontainer's state directory in the stage.
pub(super) const STATE: &str = "state";

/// The id of the only container in that directory.
pub(super) const APP: &str = "app";

/// Why container creation failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Root(#[from] rootdir::Error),
    #[error(transparent)]
    User(#[from] users::Error),
    #[error("could not build the container's specification")]
    Spec(#[from] oci_spec::OciSpecError),
    #[error(transparent)]
    Bundle(#[from] bundle::Error),
    #[error("could not {what}")]
    Io { what: &'static str, source: io::Error },
    /// The error reported by the maker process.
    #[error("{0}")]
    Maker(String),
}

pub(super) fn io_error<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> Error {
    move |source| Error::Io { what, source: source.into() }
}

/// The container's ends of its pipes.
pub(super) struct Outputs {
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
    /// Closed by a successful execve.
    pub executing: OwnedFd,
}

/// A created container that waits for its start.
pub(super) struct Created {
    pub pid: i32,
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
    /// Reaches EOF when the app is executed; otherwise carries the error.
    pub executed: OwnedFd,
    pub log_dir: Option<(PathBuf, OwnedFd)>,
    waiting: Waiting,
}

/// The process that waits for the start.
enum Waiting {
    Container {
        /// Its /etc/hosts, still empty.
        hosts: File,
        stage: Stage,
    },
    /// A site or a host process, in trial mode.
    Plain {
        stdin: File,
        /// The other end of [`Created::executed`].
        executing: Option<OwnedFd>,
    },
}

impl Created {
    /// Lets the container execute its app.
    pub(super) fn start(&mut self, start: &protocol::Start) -> Result<(), String> {
        match &mut self.waiting {
            Waiting::Container { hosts, stage } => {
                hosts
                    .write_all(start.hosts.as_bytes())
                    .map_err(|e| format!("could not write /etc/hosts: {e}"))?;
                let socket = bundle::start_socket(&stage.path(STATE), APP);
                NotifySocket::new(socket)
                    .notify_container_start()
                    .map_err(|error| nodectl_base::errors::chain(&error))
            }
            Waiting::Plain { stdin, executing } => {
                drop(executing.take());
                writeln!(stdin, "{}", start.address).map_err(|e| format!("could not send its address: {e}"))
            }
        }
    }
}

pub(super) fn create(order: &ContainerConfig) -> Result<Created, Error> {
    if crate::host_process::matches(order) {
        create_plain(order, crate::host_process::command(order))
            .map_err(io_error("start a shell in the app's directory"))
    } else if nodectl_base::trial::is_enabled() {
        crate::trial::prepare(order)
            .and_then(|command| create_plain(order, command))
            .map_err(io_error("start the file server"))
    } else {
        create_container(order)
    }
}

fn create_plain(order: &ContainerConfig, mut command: Command) -> io::Result<Created> {
    let (stdin_read, stdin) = sys::pipe()?;
    let (stdout, stdout_write) = sys::pipe()?;
    let (stderr, stderr_write) = sys::pipe()?;
    let (executed, executing) = sys::pipe()?;

    // The shim's loop reaps it.
    let child = command.stdin(stdin_read).stdout(stdout_write).stderr(stderr_write).spawn()?;
    let waiting = Waiting::Plain { stdin: stdin.into(), executing: Some(executing) };
    Ok(Created { pid: child.id() as i32, stdout, stderr, executed, log_dir: open_log_dir(order), waiting })
}

/// A log directory failure must not stop the app.
fn open_log_dir(order: &ContainerConfig) -> Option<(PathBuf, OwnedFd)> {
    let dir = logs::make_dir(&order.log_dir).and_then(|()| File::open(&order.log_dir)).ok()?;
    Some((sys::fd_path(&dir), dir.into()))
}

fn create_container(order: &ContainerConfig) -> Result<Created, Error> {
    let stage = Stage::new(order.id_base.unwrap_or(0))?;
    let [hosts, _, _] = [
        (ETC_FILES[0], String::new()),
        (ETC_FILES[1], order.resolv_conf.clone()),
        (ETC_FILES[2], format!("{}\n", order.hostname)),
    ]
    .map(|(name, text)| stage.write(&format!("etc/{name}"), &text));

    let pipe = || sys::pipe().map_err(io_error("make a pipe"));
    let ((stdout, stdout_write), (stderr, stderr_write)) = (pipe()?, pipe()?);
    let (executed, executing) = pipe()?;
    let own_pid = std::process::id() as i32;
    let shim = sys::pidfd_open(own_pid).map_err(io_error("open a descriptor of this process"))?;

    let makes_group = order.cgroup.layout == Layout::V1;
    if makes_group {
        v1::make(&order.cgroup).map_err(io_error("make the container's control group"))?;
    }

    let outputs = Outputs { stdout: stdout_write, stderr: stderr_write, executing };
    let maker = forked::fork(|| {
        sys::die_with(&shim).map_err(io_error("watch the supervising process"))?;
        maker::make(order, &stage, outputs, shim)
    })
    .map_err(io_error("fork"))?;

    let log_dir = open_log_dir(order);
    protect_from_oom();

    // Disable core dumps: the configuration holds the environment, which may hold secrets. libcontainer does
    // the same for the maker and the container's process.
    let _ = nix::sys::prctl::set_dumpable(false);

    // Apply limits while the maker runs, except the pid limit: it may be 1, and creation needs three
    // processes.
    let limit = |resources| v1::limit(&order.cgroup, &resources).map_err(io_error("limit the container"));
    let limited = match makes_group {
        true => limit(Resources { pids_max: None, ..order.resources }),
        false => Ok(()),
    };
    let pid = maker.read_result();
    limited?;

    if pid.is_ok() {
        if order.resources.pids_max.is_some_and(|max| max < MAKERS_MATTER_BELOW) {
            // The maker is exiting, but counts against the pid limit until it is reaped.
            maker.wait();
        }
        // `pids.max` has the same name on v2.
        limit(Resources { pids_max: order.resources.pids_max, ..Resources::default() })?;
        if let (false, Some(milli)) = (makes_group, order.resources.cpu_milli) {
            order.cgroup.set_cpu(milli).map_err(io_error("set the container's CPU weight"))?;
        }
    }

    order.cgroup.kill_as_one();
    order.cgroup.parent().leave_processes_to_host();

    Ok(Created {
        pid: pid.map_err(Error::Maker)?,
        stdout,
        stderr,
        executed,
        log_dir,
        waiting: Waiting::Container { hosts: hosts?, stage },
    })
}

/// With a pid limit of at least this, the exiting setup processes do not affect the container.
const MAKERS_MATTER_BELOW: u32 = 16;

/// Makes the OOM killer choose the container before its shim, which holds the exit status. Best effort: it
/// needs `CAP_SYS_RESOURCE`.
fn protect_from_oom() {
    let _ = fs::write("/proc/self/oom_score_adj", "-900");
}
