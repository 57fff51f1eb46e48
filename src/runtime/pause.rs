//! Pauses a container for a limited time.
//!
//! A helper process freezes the cgroup. It thaws it when its standard input closes or the time is up, so a node
//! that is killed or stuck leaves nothing frozen. If the helper is killed, the node thaws; if both are, the next
//! node does when it adopts the container.

use crate::cgroup::CgroupPath;
use crate::host::exe::SealedExe;
use std::ffi::OsString;
use std::io::{self, Write};
use std::process::{ExitCode, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

pub const VERB: &str = "pause-helper";
/// The helper thaws this much before the limit, because it needs time to wake up.
const MARGIN: Duration = Duration::from_millis(20);
/// The node thaws by itself if the helper is this late.
const HELPER_GRACE: Duration = Duration::from_secs(5);

/// A frozen container. Dropping this thaws it.
pub struct Paused {
    helper: Child,
    cgroup: CgroupPath,
    /// The time that freezing took, which is part of the pause.
    pub elapsed: Duration,
}

impl Paused {
    pub(crate) async fn begin(exe: &SealedExe, cgroup: &CgroupPath, limit: Duration) -> io::Result<Self> {
        let mut helper = Command::new(exe.path())
            .arg0("nodectl")
            .arg(VERB)
            .arg(serde_json::to_string(cgroup)?)
            .arg(limit.as_millis().to_string())
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut output = BufReader::new(helper.stdout.take().expect("it is piped"));
        let mut paused = Self { helper, cgroup: cgroup.clone(), elapsed: Duration::ZERO };

        let mut line = String::new();
        tokio::time::timeout(limit + HELPER_GRACE, output.read_line(&mut line)).await??;
        match line.trim().parse::<u64>() {
            Ok(microseconds) => paused.elapsed = Duration::from_micros(microseconds),
            Err(_) if line.is_empty() => return Err(io::Error::other("its helper process ended")),
            Err(_) => return Err(io::Error::other(line.trim().to_owned())),
        }
        Ok(paused)
    }

    pub fn pids(&self) -> Vec<i32> {
        self.cgroup.pids()
    }

    /// Thaws the container. Returns whether it was frozen until now.
    pub async fn resume(mut self) -> bool {
        drop(self.helper.stdin.take());
        let ended = tokio::time::timeout(HELPER_GRACE, self.helper.wait()).await;
        matches!(ended, Ok(Ok(status)) if status.success())
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        self.cgroup.thaw();
    }
}

/// Runs the helper. It prints the microseconds that freezing took, or an error, and succeeds if it was told to
/// thaw in time.
pub fn main(arguments: &[OsString]) -> ExitCode {
    let text = |index: usize| arguments.get(index).and_then(|argument| argument.to_str()).unwrap_or_default();
    let (Ok(cgroup), Ok(limit_ms)) = (serde_json::from_str::<CgroupPath>(text(0)), text(1).parse::<u64>())
    else {
        eprintln!("this command is for internal use");
        return ExitCode::from(2);
    };

    // Signals that are meant for the node must not end this process before it has thawed.
    let _ = rustix::process::setsid();
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
        // SAFETY: SIG_IGN is valid for these signals.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }

    let outcome = hold(&cgroup, Duration::from_millis(limit_ms));
    cgroup.thaw();
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            let _ = writeln!(io::stdout(), "{error}");
            ExitCode::FAILURE
        }
    }
}

/// Freezes the cgroup, and returns whether standard input closed within the limit.
fn hold(cgroup: &CgroupPath, limit: Duration) -> io::Result<bool> {
    let (open, closed) = mpsc::channel::<()>();
    std::thread::Builder::new().spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(open);
    })?;
    cgroup.join_freezer()?;

    let began = Instant::now();
    let deadline = began + limit.saturating_sub(MARGIN).max(limit / 2);
    cgroup.freeze(deadline)?;
    writeln!(io::stdout(), "{}", began.elapsed().as_micros())?;

    let waited = closed.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    Ok(waited == Err(RecvTimeoutError::Disconnected) && cgroup.is_frozen())
}
