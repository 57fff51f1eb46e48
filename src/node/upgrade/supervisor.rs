//! The process between the old node and the new one: it tests the new binary, then executes
//! either that or the old one.

use super::{FAILURE, TEST_RUN, candidate, healthy_marker};
use nodectl_runtime::SealedExe;
use rustix::process::{Pid, Signal, WaitOptions};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};

/// The hidden command: `upgrade-supervisor DATA_DIR NODE_ARGUMENTS...`.
pub const SUPERVISOR_VERB: &str = "upgrade-supervisor";

const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Turns this process into the supervisor, which releases every lock and socket. Returns only on failure.
pub(crate) fn exec_supervisor(data_dir: &Path, node_arguments: &[OsString]) -> io::Error {
    nodectl(Path::new(candidate::RUNNING)).arg(SUPERVISOR_VERB).arg(data_dir).args(node_arguments).exec()
}

/// Turns this process into a new node on the same binary. Returns only on failure.
pub(crate) fn exec_node(node_arguments: &[OsString]) -> io::Error {
    nodectl(Path::new(candidate::RUNNING)).args(node_arguments).env(FAILURE, "").exec()
}

/// Entry point of [`SUPERVISOR_VERB`].
pub fn supervisor_main(arguments: &[OsString]) -> ExitCode {
    let Some((data_dir, node_arguments)) = arguments.split_first() else {
        eprintln!("error: {SUPERVISOR_VERB} is internal; use `nodectl cluster upgrade FILE`");
        return ExitCode::from(2);
    };

    let data_dir = Path::new(data_dir);
    reap_inherited_children();
    eprintln!("upgrade: testing the new binary");

    let tested = test_and_install(data_dir, node_arguments);
    let _ = fs::remove_dir_all(super::directory(data_dir));
    let failure = match tested {
        Ok(program) => nodectl(&program.path()).args(node_arguments).env(FAILURE, "").exec(),
        Err(error) => error,
    };
    eprintln!("upgrade: {failure}; returning to the previous binary");

    let mut previous = nodectl(Path::new(candidate::RUNNING));
    let error = previous.args(node_arguments).env(FAILURE, failure.to_string()).exec();
    eprintln!("error: could not restart the node: {error}");
    ExitCode::FAILURE
}

fn test_and_install(data_dir: &Path, node_arguments: &[OsString]) -> io::Result<SealedExe> {
    let binary = candidate::activated(data_dir);
    let program = SealedExe::copy_of(&mut File::open(&binary)?)?;
    let _ = fs::remove_file(healthy_marker(data_dir));

    let mut command = nodectl(&program.path());
    let child = command.args(node_arguments).env(TEST_RUN, env!("CARGO_PKG_VERSION")).spawn()?;
    let status = wait_or_kill(child)?;
    if !status.success() || !healthy_marker(data_dir).exists() {
        return Err(io::Error::other(format!("the new binary ended before it was healthy ({status})")));
    }

    candidate::install(&binary).map_err(|error| io::Error::other(candidate::Error::Install(error)))?;
    Ok(program)
}

fn wait_or_kill(mut child: Child) -> io::Result<ExitStatus> {
    let deadline = Instant::now() + HEALTH_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    child.kill()?;
    child.wait()?;
    Err(io::Error::other(format!("the new binary was not healthy within {} s", HEALTH_TIMEOUT.as_secs())))
}

fn nodectl(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg0("nodectl").env_remove(FAILURE);
    command
}

/// Prepares a node that the supervisor started. Call it before the node starts any process.
pub(crate) fn prepare_process() {
    if super::is_test_run() {
        // An orphaned test run would keep the data directory locked.
        let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    } else if std::env::var_os(FAILURE).is_some() {
        reap_inherited_children();
    }
}

/// Shims and the proxy stay children of this process across `exec`, and would become zombies.
fn reap_inherited_children() {
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let is_running_child =
        |pid: &Pid| matches!(rustix::process::waitpid(Some(*pid), WaitOptions::NOHANG), Ok(None));

    let mut children: Vec<Pid> = pids.filter(is_running_child).collect();
    std::thread::spawn(move || {
        while !children.is_empty() {
            std::thread::sleep(Duration::from_secs(1));
            children.retain(is_running_child);
        }
    });
}
