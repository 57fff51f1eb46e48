//! Runs `nodectl deploy` on a project for a client, as the hook of a push does on a commit: in a process of its own,
//! with no environment, and with the client's rights through a private socket.

use crate::Fault;
use crate::git::Push;
use futures_util::{StreamExt, TryStreamExt};
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use prost::Message;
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

/// The right to run the CLI for a project on this server.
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

pub fn arguments(request: &v1::DeployProjectRequest) -> Vec<&'static str> {
    let is_real = !request.dry_run;
    let flags = [
        (if is_real { "deploy" } else { "plan" }, true),
        ("--project-from-stdin", true),
        ("--output=json", request.json),
        ("--pull", request.pull),
        ("--reset-scale", request.reset_scale),
        ("--discard-edits", request.discard_edits),
        ("--yes", is_real && request.yes),
        ("--force", is_real && request.force),
        ("--detach", is_real && request.detach),
        ("--remove-orphans", is_real && request.remove_orphans),
    ];
    flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect()
}

/// `input` is a `template::Request` as JSON. It has the seed of the passwords, so it is no argument.
pub async fn deploy(push: Push, arguments: &[&str], input: &[u8], output: &Output) -> Result<(), Fault> {
    let internal = |error: io::Error| Fault::Internal(format!("could not run the deploy: {error}"));
    let private = std::fs::Permissions::from_mode(0o700);
    let scratch = tempfile::Builder::new().permissions(private).tempdir().map_err(internal)?;
    let socket = scratch.path().join("api.sock");
    let revoked = (push.serve)(UnixListener::bind(&socket).map_err(internal)?);

    let mut command = Command::new("/proc/self/exe");
    command.args(arguments).current_dir(scratch.path()).env_clear().env("TMPDIR", scratch.path());
    command
        .env("NODECTL_ADDR", format!("unix://{}", socket.display()))
        .env("NODECTL_TENANT", push.app.tenant.as_str());
    tokio::select! {
        ended = tokio::time::timeout(TIMEOUT, relay(command, input, output)) => match ended {
            Ok(Ok(true)) => Ok(()),
            Ok(Ok(false)) => Err(Fault::Conflict(format!("the deploy of {} failed; its output has the cause", push.app.app))),
            Ok(Err(error)) => Err(internal(error)),
            Err(_) => Err(Fault::Conflict("the deploy took more than 2 hours".into())),
        },
        () = revoked => Err(Fault::Denied("your access was revoked during the deploy".into())),
    }
}

/// As [`deploy`], for an `input` with `is_dry_run`. The command's last line is then the encoded dry run, in hex.
pub async fn dry_run(push: Push, arguments: &[&str], input: &[u8]) -> Result<v1::DryRun, Fault> {
    let (output, mut chunks): (Output, _) = mpsc::channel(16);
    let command = async move { deploy(push, arguments, input, &output).await };
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let read = async {
        while let Some(Ok(chunk)) = chunks.recv().await {
            let stream = if chunk.is_diagnostic { &mut stderr } else { &mut stdout };
            stream.extend_from_slice(&chunk.data);
        }
    };
    let (result, ()) = tokio::join!(command, read);

    let stderr = String::from_utf8_lossy(&stderr);
    if let Err(fault) = result {
        let cause = stderr.rsplit_once("error: ").map(|(_, cause)| Fault::Conflict(cause.trim().to_owned()));
        return Err(cause.unwrap_or(fault));
    }

    let encoded = String::from_utf8_lossy(&stdout).lines().last().and_then(|line| hex::decode(line).ok());
    let dry_run = encoded.and_then(|encoded| v1::DryRun::decode(encoded.as_slice()).ok());
    let mut dry_run = dry_run.ok_or_else(|| Fault::Internal("the deploy printed no dry run".into()))?;
    for warning in stderr.lines().filter(|line| line.starts_with("warning: ")) {
        if dry_run.effects.iter().all(|effect| effect != warning) {
            dry_run.effects.push(warning.to_owned());
        }
    }
    Ok(dry_run)
}

/// Returns whether the command succeeded. It goes on when nobody reads `output`.
async fn relay(mut command: Command, input: &[u8], output: &Output) -> io::Result<bool> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
    child.stdin.take().expect("it is piped").write_all(input).await?;

    let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
    let mut chunks = futures_util::stream::select(
        ReaderStream::new(stderr).map_ok(|data| v1::DeployProjectOutput { data, is_diagnostic: true }),
        ReaderStream::new(stdout).map_ok(|data| v1::DeployProjectOutput { data, is_diagnostic: false }),
    );
    while let Some(chunk) = chunks.next().await {
        let _ = output.send(Ok(chunk?)).await;
    }
    Ok(child.wait().await?.success())
}
