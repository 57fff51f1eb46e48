//! The composition root: opens the stores, starts the loops, orders the shutdown. No logic
//! of its own. Start with `run/mod.rs`.

pub mod devcluster;
mod health;
mod instances;
mod keys;
mod logs;
mod member;
mod metrics;
mod network;
mod run;
mod serve;
mod setup;
#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
pub mod state;
mod storage;
pub mod trial;
pub mod upgrade;

pub use crate::health::doctor;
pub use crate::keys::manage::{KeysAction, KeysStatus, manage_keys};
pub use crate::member::chooser::Chooser;
pub use crate::network::ingress::DevHttps;
pub use crate::setup::addresses::{Addresses, NewAddresses, addresses};
pub use crate::setup::enrol::{Choice, Enrolment};
pub use crate::setup::joining::ignored_options;
pub use crate::setup::recovery::{Holdings, Voter, holdings, recover};
pub use crate::setup::relocate::relocate;
pub use crate::setup::restore::{RestoreRole, StoreRestore};
pub use run::teardown::{TEARDOWN_VERB, teardown_main};
pub use run::{Options, Part, Standing, Up};
pub use storage::jobs::{VERB as BACKUP_JOB_VERB, main as backup_job_main};

use crate::setup::enrol;
use crate::setup::settings::Settings;
use futures_util::future::LocalBoxFuture;
use nodectl_pki::KeyCommands;
use nodectl_proto::backup::RecoveryKey;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

/// Runs a node in the foreground until it is signalled to stop; see [`run::run`]. Errors are printed to
/// standard error with a hint.
pub fn main<F>(options: Options, on_up: impl FnOnce(Up) -> F) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    run_in_foreground(options, None, Box::new(|up| Box::pin(on_up(up))))
}

/// Whether the data directory holds an enrolled node.
pub fn is_enrolled(data_dir: &Path) -> bool {
    Settings::is_there(data_dir)
}

/// Whether the node in `data_dir` belongs to the cluster that issued the join token.
///
/// # Errors
/// The node's keys cannot be read.
pub fn is_of_cluster(data_dir: &Path, token: &nodectl_pki::Token) -> anyhow::Result<bool> {
    let roots = nodectl_pki::Keyring::open(&enrol::keyring_dir(data_dir))?.roots()?;
    Ok(roots.iter().any(|root| token.is_for(root)))
}

/// Enrols the node if requested, then runs it like [`main`].
pub fn main_of_member<F>(
    options: Options,
    choice: &Choice,
    enrolment: Option<Enrolment>,
    on_up: impl FnOnce(Up) -> F,
) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    run_in_foreground(options, Some((choice, enrolment)), Box::new(|up| Box::pin(on_up(up))))
}

type OnUp<'a> = Box<dyn FnOnce(Up) -> LocalBoxFuture<'a, anyhow::Result<()>> + 'a>;

/// Not generic: otherwise the whole node is compiled again for each caller.
fn run_in_foreground(
    options: Options,
    member: Option<(&Choice, Option<Enrolment>)>,
    on_up: OnUp<'_>,
) -> ExitCode {
    foreground(async {
        if let Some((choice, enrolment)) = member {
            if enrolment.is_some() {
                enrol::check_host(choice)?;
            }
            enrol::enrol(choice, enrolment, None).await?;
        }
        run::run(options, on_up).await
    })
}

/// Enrols a node that a service manager will run.
pub fn enrol_for_service(choice: &Choice, enrolment: Option<Enrolment>) -> ExitCode {
    foreground(async {
        enrol::check_host(choice)?;
        enrol::enrol(choice, enrolment, None).await
    })
}

/// Enrols a node whose keys are wrapped from the start, without running it.
pub fn enrol_wrapped(choice: &Choice, enrolment: Enrolment, commands: &KeyCommands) -> ExitCode {
    foreground(async {
        enrol::check_host(choice)?;
        let wrapping = enrol::prepare_wrapping(choice, Some(commands)).await?;
        enrol::enrol(choice, Some(enrolment), wrapping).await
    })
}

/// Enrols a node as the only one of the cluster in a backup store, without running it.
pub fn restore_from_store(choice: &Choice, from: StoreRestore, commands: Option<&KeyCommands>) -> ExitCode {
    foreground(async {
        enrol::check_host(choice)?;
        let wrapping = enrol::prepare_wrapping(choice, commands).await?;
        let choice = choice.clone();
        tokio::task::spawn_blocking(move || setup::restore::restore(&choice, from, wrapping.as_ref())).await?
    })
}

/// Enrols a node as the only one of the cluster in a backup file, without running it.
pub fn restore_from_file(
    choice: &Choice,
    (file, key): (PathBuf, Arc<RecoveryKey>),
    role: RestoreRole,
    commands: Option<&KeyCommands>,
) -> ExitCode {
    foreground(async {
        enrol::check_host(choice)?;
        let wrapping = enrol::prepare_wrapping(choice, commands).await?;
        let choice = choice.clone();
        let restore = move || setup::recovery::restore(&choice, &file, &key, role, wrapping.as_ref());
        tokio::task::spawn_blocking(restore).await?
    })
}

/// Enrols a node without running it, and prints the command that runs it.
pub fn enrol_only(choice: &Choice, enrolment: Option<Enrolment>, run_with: &str) -> ExitCode {
    foreground(async {
        if enrolment.is_some() {
            enrol::check_host(choice)?;
        }
        enrol::enrol(choice, enrolment, None).await?;
        println!("enrolled; run it with: {run_with} --data-dir {}", choice.data_dir.display());
        Ok(())
    })
}

fn foreground(work: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    nodectl_base::telemetry::start();
    // The node's files (state, images, logs) are private. Files visible to containers get explicit modes, and
    // shims and execs set their own umask.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));

    // Two threads: one can block on a lock or the disk while the other responds. Containers and the proxy run
    // in separate processes.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let ended = match runtime {
        Ok(runtime) => {
            let ended = runtime.block_on(work);
            runtime.shutdown_timeout(std::time::Duration::from_secs(2));
            ended
        }
        Err(error) => Err(error.into()),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_failure(&error),
    }
}

/// Prints the error that ends this process, with a hint if there is one.
fn report_failure(error: &anyhow::Error) -> ExitCode {
    let text = format!("{error:#}");
    let hint = hint(&text).map(|hint| format!("\n  {hint}")).unwrap_or_default();
    nodectl_base::telemetry::journal::print_error(&format!("{text}{hint}"));
    ExitCode::FAILURE
}

/// Returns a hint for an OS error. Matches on the message text, so it works for errors from any store.
fn hint(text: &str) -> Option<&'static str> {
    let of_disk = [
        (
            "No space left on device",
            "its disk is full: free some space, or choose another directory with --data-dir",
        ),
        (
            "Disk quota exceeded",
            "its quota is used up: free some space, or choose another directory with --data-dir",
        ),
        (
            "Read-only file system",
            "it cannot be written to: choose another directory with --data-dir, or mount it rw",
        ),
    ];

    of_disk.into_iter().find(|(sign, _)| text.contains(sign)).map(|(_, hint)| hint)
}
