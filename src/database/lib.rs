//! The supervisor of a managed Postgres member. It is the main process of a container of the unmodified
//! Postgres image, so it keeps the member in its role while the node process is stopped.
//!
//! ```text
//!  node ── Directive ──► link ──► supervisor ──► status ──► decide ──► Step
//!       ◄── Report ─────            │   ▲        (pure)     (pure)      │
//!                           config  ▼   │ Sample                        ▼
//!                                  Postgres ◄───────────── server, session, jobs
//! ```
//!
//! Start reading at `status/decide.rs`. docs/design/0012-postgres-members.md gives the reasons.
//! [`valkey`] is the supervisor of a Valkey member, which speaks the same protocol over the same link.

mod base_system;
mod config;
mod confine;
mod control;
mod disk;
mod history;
mod jobs;
mod layout;
mod link;
mod meter;
mod parameters;
mod program;
mod readers;
mod recovery;
mod sampler;
mod saved_settings;
mod server;
mod session;
mod status;
mod stored;
mod supervisor;
mod tls;
pub mod valkey;

use layout::Layout;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use supervisor::Supervisor;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("could not {action} {}: {cause}", .path.display())]
    File { action: &'static str, path: PathBuf, cause: std::io::Error },
    #[error("{program} failed: {reason}")]
    Program { program: String, reason: String },
    #[error("a query failed: {0}")]
    Query(String),
    #[error("{0} did not answer in time")]
    Timeout(&'static str),
    #[error(
        "the data needs an image built on {written_on} ({digest}), not {found}, which may sort text differently \
         and so corrupt the indexes: return to such an image with `nodectl db upgrade NAME --image IMAGE`; once the \
         database runs, `nodectl db upgrade NAME --image OTHER --keep-name` copies it to another base system"
    )]
    BaseSystem { written_on: String, found: String, digest: String },
    /// Postgres cannot run with a setting.
    #[error("{0}")]
    Setting(String),
    #[error("{0}")]
    Other(String),
}

/// Runs the supervisor until it is told to stop. With arguments, runs them instead, as the image's own
/// entrypoint does.
pub fn main(args: &[OsString]) -> ExitCode {
    if let Some((program, args)) = args.split_first() {
        return exec(program, args);
    }

    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    run_to_end(run())
}

/// Returns only if the program cannot be run.
fn exec(program: &OsStr, args: &[OsString]) -> ExitCode {
    let error = std::process::Command::new(program).args(args).exec();
    eprintln!("could not run {}: {error}", program.display());
    ExitCode::from(127)
}

fn run_to_end(supervisor: impl Future<Output = Result<(), Error>>) -> ExitCode {
    let ended = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(supervisor),
        Err(error) => Err(Error::Other(format!("could not start: {error}"))),
    };

    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log(error);
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<(), Error> {
    let layout = Layout::create()?;
    // Before the port opens, so that a rollout of the wrong image fails.
    base_system::check(&layout.data)?;
    let requests = link::listen().await?;

    recovery::run(&layout).await?;
    Supervisor::open(layout).await?.run(requests).await
}

/// Writes a line to the container's log, where it appears among those of Postgres.
fn log(message: impl std::fmt::Display) {
    // One write, so that Postgres cannot interrupt the line.
    let _ = std::io::stderr().write_all(format!("nodectl: {message}\n").as_bytes());
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |cause| Error::File { action, path, cause }
}
