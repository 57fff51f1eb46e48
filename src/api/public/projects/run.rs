//! Deploys a project for a client, as the hook of a push does a commit: in a [`child`] process, with
//! the client's rights through a private socket.

use crate::Fault;
use crate::git::Push;
use futures_util::{StreamExt, TryStreamExt};
use nodectl_driver::child::{self, EventFile, Mode, Report};
use nodectl_model::ids::AppKey;
use nodectl_project::compose::template;
use nodectl_proto::v1;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;
use tonic::Status;

/// As for a push.
const TIMEOUT: Duration = Duration::from_hours(2);
/// Each is a process that outlives its request.
const PER_TENANT_MAX: usize = 8;

static RUNNING: Mutex<Vec<(AppKey, Purpose)>> = Mutex::new(Vec::new());

pub type Output = mpsc::Sender<Result<v1::DeployProjectOutput, Status>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Deploy,
    /// It keeps nobody from deploying the project.
    DryRun,
}

/// The right to run a child process for a project on this server.
pub struct Slot((AppKey, Purpose));

impl Slot {
    pub fn take(project: &AppKey, purpose: Purpose) -> Result<Self, Fault> {
        let mut running = running();
        let is_alike = |(other, its_purpose): &&(AppKey, Purpose)| {
            other.tenant == project.tenant && *its_purpose == purpose
        };
        if running.iter().filter(is_alike).count() >= PER_TENANT_MAX {
            let activity = if purpose == Purpose::Deploy { "deployed" } else { "planned" };
            return Err(Fault::Conflict(format!(
                "{PER_TENANT_MAX} projects are being {activity}: try again later"
            )));
        }

        let entry = (project.clone(), purpose);
        if purpose == Purpose::Deploy && running.contains(&entry) {
            let name = &project.app;
            return Err(Fault::Conflict(format!(
                "project {name} is being deployed: see `nodectl project show {name}`"
            )));
        }
        running.push(entry.clone());
        Ok(Self(entry))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut running = running();
        if let Some(position) = running.iter().position(|entry| *entry == self.0) {
            running.swap_remove(position);
        }
    }
}

fn running() -> MutexGuard<'static, Vec<(AppKey, Purpose)>> {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs the deploy or the plan that `message` asks for. Sends its output to `output`, and then its warnings.
pub async fn deploy(
    push: Push,
    project: template::Request,
    message: &v1::DeployProjectRequest,
    output: &Output,
) -> Result<(), Fault> {
    let failed = failure_without_cause(&push);
    let mode = if message.dry_run { Mode::Plan } else { Mode::Deploy };
    let ended = run_child(push, project, options(message, mode), output).await?;

    let warnings = ended.report.warnings;
    if !warnings.is_empty() {
        let _ = output.send(Ok(v1::DeployProjectOutput { warnings, ..Default::default() })).await;
    }
    if ended.has_succeeded { Ok(()) } else { Err(failed) }
}

/// Runs the deploy as far as its request to the leader, and returns the dry run of that.
pub async fn dry_run(
    push: Push,
    project: template::Request,
    message: &v1::DeployProjectRequest,
) -> Result<v1::DryRun, Fault> {
    let failed = failure_without_cause(&push);
    let options = options(message, Mode::DryRun { after_rollouts: false });
    let (unread_output, _) = mpsc::channel(1);
    let ended = run_child(push, project, options, &unread_output).await?;

    if !ended.has_succeeded {
        return Err(ended.report.failure.map_or(failed, Fault::Conflict));
    }
    ended.report.into_dry_run().ok_or_else(|| Fault::Internal("the deploy reported no dry run".into()))
}

fn failure_without_cause(push: &Push) -> Fault {
    Fault::Conflict(format!("the deploy of {} failed; its output has the cause", push.app.app))
}

fn options(message: &v1::DeployProjectRequest, mode: Mode) -> child::Options {
    child::Options {
        mode,
        yes: message.yes,
        accepted: message.accepted(),
        force: message.force,
        detach: message.detach,
        pull: message.pull,
        reset_scale: message.reset_scale,
        discard_edits: message.discard_edits,
        remove_orphans: message.remove_orphans,
        prints_json: message.json,
        ..Default::default()
    }
}

struct Ended {
    has_succeeded: bool,
    report: Report,
}

async fn run_child(
    push: Push,
    project: template::Request,
    options: child::Options,
    output: &Output,
) -> Result<Ended, Fault> {
    let internal = |error: io::Error| Fault::Internal(format!("could not run the deploy: {error}"));
    let private = std::fs::Permissions::from_mode(0o700);
    let scratch = tempfile::Builder::new().permissions(private).tempdir().map_err(internal)?;
    let socket = scratch.path().join("api.sock");
    let revoked = (push.serve)(UnixListener::bind(&socket).map_err(internal)?);

    let request = child::Request {
        address: format!("unix://{}", socket.display()),
        tenant: push.app.tenant.to_string(),
        scratch: scratch.path().to_owned(),
        source: child::Source::Project(Box::new(project)),
        options,
    };
    let input = request.encode().map_err(internal)?;
    let mut command = Command::from(child::command(scratch.path()));
    command.env("TMPDIR", scratch.path());

    let has_succeeded = tokio::select! {
        ended = tokio::time::timeout(TIMEOUT, relay(command, &input, output)) => match ended {
            Ok(result) => result.map_err(internal)?,
            Err(_) => return Err(Fault::Conflict("the deploy took more than 2 hours".into())),
        },
        () = revoked => return Err(Fault::Denied("your access was revoked during the deploy".into())),
    };
    let report = EventFile::in_directory(scratch.path()).read().map_err(internal)?;
    Ok(Ended { has_succeeded, report })
}

/// Returns whether the command succeeded. It goes on when nobody reads `output`.
async fn relay(mut command: Command, input: &[u8], output: &Output) -> io::Result<bool> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
    child.stdin.take().expect("it is piped").write_all(input).await?;

    let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
    let message = |data, is_diagnostic| v1::DeployProjectOutput { data, is_diagnostic, warnings: Vec::new() };
    let mut chunks = futures_util::stream::select(
        ReaderStream::new(stderr).map_ok(|data| message(data, true)),
        ReaderStream::new(stdout).map_ok(|data| message(data, false)),
    );
    while let Some(chunk) = chunks.next().await {
        let _ = output.send(Ok(chunk?)).await;
    }
    Ok(child.wait().await?.success())
}
