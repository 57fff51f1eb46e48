//! Runs OCI lifecycle hooks, passing the container's state on standard input.
//!
//! Source: runtime-spec 1.2, config.md, "POSIX-platform Hooks"; runtime.md, "Lifecycle".

use crate::host::sys;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use oci_spec::runtime::Hook;
use serde_json::Value;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Why a hook failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("hook {path} could not be run")]
    Run { path: String, source: io::Error },
    #[error("hook {path} failed: {status}")]
    Failed { path: String, status: ExitStatus },
    #[error("hook {path} took longer than {seconds} s and was killed")]
    Slow { path: String, seconds: i64 },
}

/// Runs the hooks one after another, stopping at the first failure.
///
/// # Errors
/// A hook cannot be executed, exits with a non-zero status, or times out.
pub fn run(hooks: &[Hook], state: &Value) -> Result<(), Error> {
    hooks.iter().try_for_each(|hook| run_one(hook, state))
}

/// Runs all hooks, passing each failure to `warn`.
pub(crate) fn run_all(hooks: &[Hook], state: &Value, warn: impl Fn(&Error)) {
    for hook in hooks {
        if let Err(error) = run_one(hook, state) {
            warn(&error);
        }
    }
}

fn run_one(hook: &Hook, state: &Value) -> Result<(), Error> {
    let path = || hook.path().display().to_string();
    let failed = |source: io::Error| Error::Run { path: path(), source };
    let mut child = command(hook, state).spawn().map_err(failed)?;
    let seconds = hook.timeout();
    let deadline = seconds.map(|s| Instant::now() + Duration::from_secs(u64::try_from(s).unwrap_or(0)));
    match write_state_and_wait(&mut child, state.to_string().as_bytes(), deadline) {
        Ok(Some(status)) if status.success() => Ok(()),
        Ok(Some(status)) => Err(Error::Failed { path: path(), status }),
        Ok(None) => {
            kill(&mut child);
            Err(Error::Slow { path: path(), seconds: seconds.unwrap_or(0) })
        }
        Err(error) => {
            kill(&mut child);
            Err(failed(error))
        }
    }
}

/// Kills the hook's whole process group.
fn kill(child: &mut Child) {
    // SAFETY: plain integers; the child is not yet waited for, so the group is its.
    unsafe { libc::kill(-(child.id() as i32), libc::SIGKILL) };
    let _ = child.wait();
}

/// Builds a hook's command. `args` includes `argv[0]`; `env` is the entire environment. The working directory
/// is the bundle, if it is visible in this namespace.
fn command(hook: &Hook, state: &Value) -> Command {
    let mut command = Command::new(hook.path());
    if let Some(bundle) = state["bundle"].as_str().map(Path::new).filter(|bundle| bundle.is_dir()) {
        command.current_dir(bundle);
    }
    if let Some((name, args)) = hook.args().as_ref().and_then(|args| args.split_first()) {
        command.arg0(name).args(args);
    }

    command.env_clear();
    command.envs(hook.env().iter().flatten().filter_map(|entry| entry.split_once('=')));
    command.stdin(Stdio::piped()).process_group(0);
    // SAFETY: runs in the child between fork and execve, and makes one system call that touches no memory. It
    // keeps the hook from running on after its waiting parent is killed.
    unsafe { command.pre_exec(sys::die_with_parent) };

    command
}

/// Writes the state to the hook and waits for its exit status; `None` on timeout. A hook need not read its
/// input, and the deadline applies either way.
fn write_state_and_wait(
    child: &mut Child,
    state: &[u8],
    deadline: Option<Instant>,
) -> io::Result<Option<ExitStatus>> {
    let ended = sys::pidfd_open(child.id() as i32)?;
    let (mut stdin, mut left) = (child.stdin.take(), state);
    if let Some(stdin) = &stdin {
        rustix::io::ioctl_fionbio(stdin, true)?;
    }

    loop {
        let mut both = vec![PollFd::new(ended.as_fd(), PollFlags::POLLIN)];
        both.extend(stdin.iter().map(|stdin| PollFd::new(stdin.as_fd(), PollFlags::POLLOUT)));
        match poll(&mut both, time_until(deadline)) {
            Err(nix::errno::Errno::EINTR) => continue,
            other => other?,
        };
        if both[0].any().unwrap_or(false) {
            return child.wait().map(Some);
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(None);
        }
        let Some(pipe) = &mut stdin else { continue };

        match pipe.write(left) {
            Ok(written) => left = &left[written..],
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => left = &[],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }

        if left.is_empty() {
            stdin = None;
        }
    }
}

/// At most a minute: poll counts in 16 bits here.
fn time_until(deadline: Option<Instant>) -> PollTimeout {
    let Some(deadline) = deadline else { return PollTimeout::NONE };
    let left = deadline.saturating_duration_since(Instant::now()).as_millis() + 1;
    PollTimeout::from(u16::try_from(left).unwrap_or(u16::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn hook(script: &str, timeout: Option<i64>) -> Hook {
        let args = serde_json::json!(["sh", "-c", script]);
        let mut hook = serde_json::json!({"path": "/bin/sh", "args": args, "env": ["OUT=x", "A=b=c"]});
        if let Some(seconds) = timeout {
            hook["timeout"] = seconds.into();
        }
        serde_json::from_value(hook).expect("a hook")
    }

    #[test]
    fn hooks_run_in_order_with_state_on_stdin_and_a_clean_environment() {
        let dir = tempfile::tempdir().expect("tempdir");
        let out = dir.path().join("out");
        let write =
            |n: u8| hook(&format!("echo {n} $A $HOME >>{0}; /bin/cat >>{0}", out.display()), Some(10));
        run(&[write(1), write(2)], &serde_json::json!({"id": "x"})).expect("ran");
        assert_eq!(fs::read_to_string(out).expect("out"), "1 b=c\n{\"id\":\"x\"}2 b=c\n{\"id\":\"x\"}");
    }

    #[test]
    fn failing_hook_aborts_the_sequence_and_slow_hook_is_killed() {
        let dir = tempfile::tempdir().expect("tempdir");
        let out = dir.path().join("out");
        let after = hook(&format!("echo after >>{}", out.display()), None);
        let state = serde_json::json!({});
        assert!(matches!(run(&[hook("exit 3", None), after.clone()], &state), Err(Error::Failed { .. })));
        assert!(!out.exists());

        let slow = hook("exec sleep 100", Some(0));
        assert!(matches!(run(&[slow], &state), Err(Error::Slow { .. })));
        let warned = std::cell::Cell::new(0);

        // The hook's input pipe is full and its child holds it open; neither may delay the timeout.
        let long = serde_json::json!({ "annotations": "x".repeat(1 << 20) });
        let began = Instant::now();
        let deaf = hook("sleep 100 & echo $! > $0; sleep 100", Some(1));
        let pid_file = dir.path().join("pid");
        let mut args = deaf.args().clone().expect("args");
        args.push(pid_file.display().to_string());

        let mut deaf = deaf;
        deaf.set_args(Some(args));
        deaf.set_env(Some(vec!["PATH=/bin:/usr/bin".to_owned()]));
        assert!(matches!(run(&[deaf], &long), Err(Error::Slow { .. })));
        assert!(began.elapsed() < Duration::from_secs(30));

        let pid: i32 = fs::read_to_string(pid_file).expect("pid").trim().parse().expect("a number");
        while sys::start_time(pid).is_some_and(|started| sys::is_alive(pid, started)) {
            assert!(began.elapsed() < Duration::from_secs(30), "its child goes on");
        }

        run_all(&[hook("exit 1", None), after], &state, |_| warned.set(warned.get() + 1));
        assert_eq!((warned.get(), out.exists()), (1, true));
    }
}
