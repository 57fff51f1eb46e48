//! Runs an app's command as a process of this machine, for `dev --no-isolation`. Start at [`admit`].
//!
//! The command runs in the directory that the user named, and no file of its image is read. Its shim is a subreaper,
//! so the shim's descendants take the place of a cgroup. A second subreaper above the shim inherits them if it is
//! killed.

use crate::launch::{ContainerConfig, Launch, UserNamespace};
use nix::unistd::ForkResult;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

/// Marks an instance's processes, so that they can be found after both their shim and its reaper were killed.
const MARKER_VARIABLE: &str = "NODECTL_HOST_PROCESS";
/// The directories in which projects keep their own programs, such as gunicorn.
const PROGRAM_DIRECTORIES: [&str; 3] = [".venv/bin", "venv/bin", "node_modules/.bin"];
/// Python would hold back the lines that it prints to a pipe, and could take a cached module for one that was saved
/// in the same second.
const DEFAULTS: [(&str, &str); 2] = [("PYTHONUNBUFFERED", "1"), ("PYTHONDONTWRITEBYTECODE", "1")];
/// Waits for the shim's start line, as a created container does.
const AWAIT_START: &str = r#"read -r nodectl_start && exec "$@" </dev/null"#;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("it runs without isolation, which needs `nodectl dev --no-isolation {0}`")]
    NotPermitted(String),
    #[error("could not find a free port: {0}")]
    NoPort(io::Error),
}

/// Checks that the launch is for the permitted directory, drops the image, and assigns a free port.
pub(crate) fn admit(mut launch: Launch) -> Result<Launch, Error> {
    let directory = launch.image.working_dir().clone().unwrap_or_default();
    if nodectl_base::trial::host_directory() != Some(directory.as_str()) {
        return Err(Error::NotPermitted(directory));
    }

    launch.layers.clear();
    launch.image = Default::default();
    launch.image.set_working_dir(Some(directory));
    launch.user_namespace = UserNamespace::Host;
    launch.options = Default::default();

    // If another program takes the port first, the app fails, and its next attempt gets another.
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
    let port = ("PORT".to_owned(), free.map_err(Error::NoPort)?.port().to_string());
    let others = launch.env.iter().filter(|(name, _)| name != "PORT").cloned();
    launch.env = others.chain([port]).collect::<Vec<_>>().into();
    Ok(launch)
}

/// Whether a configuration is that of a host process. Every site has a layer.
pub(crate) fn matches(order: &ContainerConfig) -> bool {
    nodectl_base::trial::is_enabled() && order.layers.is_empty()
}

/// Returns the process's environment, which it inherits from its shim. Only `PORT` stays in `order`, because the run
/// directory is on disk.
pub(crate) fn take_environment(order: &mut ContainerConfig, launch: &Launch) -> BTreeMap<OsString, OsString> {
    let mut environment = BTreeMap::from(DEFAULTS.map(|(name, value)| (name.into(), value.into())));
    environment.extend(std::env::vars_os().filter(|(name, _)| !name.as_bytes().starts_with(b"NODECTL_")));
    environment.extend(launch.env.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))));
    environment.insert(MARKER_VARIABLE.into(), order.scratch.clone().into());

    let inherited = environment.remove(&OsString::from("PATH"));
    let mut path = OsString::new();
    for directory in PROGRAM_DIRECTORIES.map(|name| Path::new(&order.cwd).join(name)) {
        if directory.is_dir() {
            path.extend([directory.as_os_str(), ":".as_ref()]);
        }
    }
    path.push(inherited.unwrap_or_else(|| crate::launch::DEFAULT_PATH.into()));
    environment.insert("PATH".into(), path);

    order.env = order.env.iter().filter(|(name, _)| name == "PORT").cloned().collect::<Vec<_>>().into();
    environment
}

/// The address at which a host process is reached, whether it listens on loopback or on all interfaces.
pub(crate) fn address(order: &ContainerConfig) -> Option<SocketAddr> {
    let (_, port) = order.env.iter().find(|(name, _)| name == "PORT").filter(|_| matches(order))?;
    Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port.parse::<u16>().ok()?)))
}

/// Splits a starting shim in two. The child returns, and continues as the shim. The parent, which is a subreaper
/// already, waits for the shim's end, kills the processes that it left, and exits. It holds the node's connection
/// until then, so the node replaces an instance only after its processes have ended.
///
/// # Safety
/// This process must have one thread.
pub(crate) unsafe fn fork_reaper() -> io::Result<()> {
    // SAFETY: the caller guarantees one thread, so the child may do all that this process could.
    let ForkResult::Parent { child } = (unsafe { nix::unistd::fork() })? else {
        // The app may signal its whole process group, which must not include the reaper.
        rustix::process::setsid()?;
        // A child does not inherit this attribute.
        return Ok(rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?);
    };

    // `pkill nodectl` must not end it before the shim. Blocking fails only for invalid arguments.
    let _ = nix::sys::signal::SigSet::all().thread_block();
    let _ = rustix::thread::set_name(c"nodectl-reaper");
    while nix::sys::wait::waitpid(child, None) == Err(nix::errno::Errno::EINTR) {}
    kill_descendants();
    std::process::exit(0)
}

/// The command that the shim starts.
pub(crate) fn command(order: &ContainerConfig) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", AWAIT_START, "nodectl"]).args(&order.args).current_dir(&order.cwd);
    // SAFETY: `signal` is async-signal-safe. The shim ignores SIGHUP, which the app must not inherit.
    unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGHUP, libc::SIG_DFL);
            Ok(())
        });
    }
    command
}

/// The processes below this one.
pub(crate) fn descendants() -> Vec<i32> {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for (pid, parent) in all_processes().filter_map(|pid| Some((pid, parent_of(pid)?))) {
        children.entry(parent).or_default().push(pid);
    }

    let mut found = Vec::new();
    let mut pending = vec![std::process::id().cast_signed()];
    while let Some(pid) = pending.pop() {
        let below = children.remove(&pid).unwrap_or_default();
        found.extend(&below);
        pending.extend(below);
    }
    found
}

/// Kills and reaps the processes below this one. Repeats, because a process may fork before it is killed.
pub(crate) fn kill_descendants() {
    loop {
        // A process that has become root through sudo cannot be killed, and must not be awaited.
        let killed = descendants().into_iter().filter(|pid| kill(*pid)).count();
        if killed == 0 {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
        while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
    }
}

/// Kills the processes that outlived both their shim and its reaper, as after `pkill -9 nodectl`. `scratch` identifies
/// their instance. Misses a process that has changed its environment, or is executing a program at that moment.
pub(crate) fn kill_orphans(scratch: &Path) {
    let marker = [MARKER_VARIABLE.as_bytes(), b"=", scratch.as_os_str().as_bytes()].concat();
    let is_marked = |pid: &i32| {
        let environment = fs::read(format!("/proc/{pid}/environ"));
        environment.is_ok_and(|bytes| bytes.split(|byte| *byte == 0).any(|entry| entry == marker))
    };
    for pid in all_processes().filter(is_marked) {
        kill(pid);
    }
}

/// Returns whether the signal was sent.
fn kill(pid: i32) -> bool {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).is_ok()
}

fn all_processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// `None` if the process is gone.
fn parent_of(pid: i32) -> Option<i32> {
    Some(nodectl_base::process::stat(pid)?.ppid)
}
