//! Starts and signals the Postgres server process.

use crate::control::Control;
use crate::layout::{Layout, remove};
use crate::{Error, file_error, history, program};
use rustix::process::Signal;
use std::fs;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use tokio::process::{Child, Command};

/// The line of `postmaster.pid` that has the server's status.
const STATUS_LINE: usize = 7;

pub(crate) struct Postmaster {
    child: Child,
    has_handlers: bool,
    pub has_raised_limits: bool,
}

impl Postmaster {
    /// The configuration files must be in place.
    pub async fn start(layout: &Layout, is_standby: bool) -> Result<Self, Error> {
        // After a restart of the container, its process id may belong to something else.
        remove(&pid_file(layout))?;
        history::remove_trailing_placeholders(&layout.wal())?;

        let mut limits = Vec::new();
        let signal = layout.data.join("standby.signal");
        if is_standby {
            fs::write(&signal, "").map_err(file_error("create", &signal))?;
            limits = raised_limits(layout).await?;
        } else {
            remove(&signal)?;
        }

        let child = postgres(layout).args(&limits).stdin(Stdio::null()).spawn();
        let child = child
            .map_err(|error| Error::Program { program: "postgres".into(), reason: error.to_string() })?;
        Ok(Self { child, has_handlers: false, has_raised_limits: !limits.is_empty() })
    }

    /// Returns false if it is too early: the signal kills a server that has not installed its handlers yet.
    pub fn reload(&mut self, layout: &Layout) -> bool {
        self.has_handlers |= pid_file(layout).exists();
        if self.has_handlers {
            self.signal(Signal::HUP);
        }
        self.has_handlers
    }

    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.child.id().and_then(program::pid) {
            let _ = rustix::process::kill_process(pid, signal);
        }
    }

    pub fn is_suspended(&self) -> bool {
        self.child.id().and_then(nodectl_base::process::stat).is_some_and(|stat| stat.state == 'T')
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }
}

/// Whether the server accepts connections. Trying one earlier would fill the log with refusals.
pub(crate) fn is_ready(layout: &Layout) -> bool {
    let text = fs::read_to_string(pid_file(layout)).unwrap_or_default();
    text.lines().nth(STATUS_LINE).is_some_and(|status| status.trim() == "ready")
}

/// The arguments that raise this member's limits to those of the primary whose WAL it replays.
async fn raised_limits(layout: &Layout) -> Result<Vec<String>, Error> {
    let mut arguments = Vec::new();
    for (name, needed) in Control::read(layout).await?.limits {
        let mut show = postgres(layout);
        show.args(["-C", name]);
        if program::run(show).await?.trim().parse::<u32>().is_ok_and(|own| own < needed) {
            arguments.extend(["-c".to_owned(), format!("{name}={needed}")]);
        }
    }

    Ok(arguments)
}

fn postgres(layout: &Layout) -> Command {
    let mut command = Command::new("postgres");
    command
        .arg("-D")
        .arg(&layout.data)
        .arg("-c")
        .arg(format!("config_file={}", layout.config_file().display()));
    command
}

fn pid_file(layout: &Layout) -> PathBuf {
    layout.data.join("postmaster.pid")
}
