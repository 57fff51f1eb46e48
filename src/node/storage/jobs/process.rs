//! The node's end of the conversation with a job's child process.

use super::database::psql::Psql;
use super::progress::Publisher;
use super::{Outcome, VERB, narrow, other, split};
use nodectl_agent::containers::{Host, VolumePause};
use nodectl_backup::postgres::BackupEnd;
use nodectl_model::app::volume::VolumeKey;
use nodectl_proto::v1;
use prost::Message;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio_util::sync::CancellationToken;

/// The time that a child has to remove its locks after its input has closed.
pub(super) const EXIT_GRACE: Duration = Duration::from_secs(5);
const PRINT_INTERVAL: Duration = Duration::from_secs(5);
/// The child gets no other variables, since the node's may hold secrets.
const INHERITED: [&str; 8] = [
    "SSL_CERT_FILE",
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "NO_PROXY",
    "no_proxy",
    super::child::METADATA_VARIABLE,
];

/// The child's first line of input. Its input closes to cancel the job.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    /// An encoded `BackupJob`.
    pub job: Vec<u8>,
    pub files: Files,
}

/// The local paths and facts that a job needs.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Files {
    /// Each volume's content, and the output of its dump command.
    pub volumes: Vec<(PathBuf, Option<PathBuf>)>,
    pub scratch: Option<PathBuf>,
    pub reserve_bytes: u64,
    /// The directory of a restore may hold an interrupted restore of the same snapshot.
    pub resumes: bool,
    /// A user is watching this process's standard error.
    pub prints_progress: bool,
    /// The volume of a Postgres member, to read or to fill.
    pub database: Option<PathBuf>,
    /// The member's timeline, the end of the WAL that may be archived, and the time when that was read.
    pub confirmed: Option<(u32, u64, u64)>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    AreRunning,
    Pause(Duration),
    Resume,
    /// All files of a base backup were read.
    StopBackup,
    /// In words. It gets no response.
    Progress(String),
    /// An encoded `BackupJobReply`.
    Finish(Vec<u8>),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    Yes,
    No,
    Frozen { pids: Vec<i32>, elapsed: Duration },
    Stopped(BackupEnd),
    Refused(String),
}

/// The volumes whose instance the child may have paused.
pub(super) struct Writers<'a> {
    pub host: &'a Host,
    pub keys: &'a [VolumeKey],
}

/// Returns only when the child has exited.
pub(super) async fn run(
    job: v1::BackupJob,
    files: Files,
    writers: Option<Writers<'_>>,
    cancelled: &CancellationToken,
) -> Outcome {
    run_with(job, files, writers, None, cancelled).await
}

/// Like [`run`]. `backup` is a session in which a base backup has started.
pub(super) async fn run_with(
    job: v1::BackupJob,
    files: Files,
    writers: Option<Writers<'_>>,
    backup: Option<&mut Psql>,
    cancelled: &CancellationToken,
) -> Outcome {
    let job = narrow(job);
    let progress = Publisher::new(job.keys.keys().cloned().collect());
    let order = Order { job: job.encode_to_vec(), files };
    let inherited: Vec<_> =
        INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))).collect();
    let mut child = Command::new("/proc/self/exe")
        .arg0("nodectl")
        .arg(VERB)
        .env_clear()
        .envs(inherited)
        // Ctrl-C must reach only the node, which then closes the child's input.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| other(format!("could not start the backup process: {error}")))?;

    let (input, output) =
        (child.stdin.take().expect("it is piped"), child.stdout.take().expect("it is piped"));
    let reply = tokio::select! {
        reply = converse(input, output, order, &progress, writers, backup) => reply,
        () = cancelled.cancelled() => Err(io::Error::other("it was cancelled")),
    };
    if tokio::time::timeout(EXIT_GRACE, child.wait()).await.is_err() {
        tracing::warn!("killing a backup process that does not exit");
        let _ = child.kill().await;
    }

    let status = child.wait().await.map_err(other)?;
    split(reply.map_err(|error| other(format!("the backup process failed: {error} ({status})")))?)
}

async fn converse(
    mut input: ChildStdin,
    output: ChildStdout,
    order: Order,
    progress: &Publisher,
    writers: Option<Writers<'_>>,
    mut backup: Option<&mut Psql>,
) -> io::Result<v1::BackupJobReply> {
    input.write_all(&to_line(&order)?).await?;
    let mut lines = BufReader::new(output).lines();
    let mut pause: Option<VolumePause> = None;
    let mut printed_at = Instant::now();

    while let Some(line) = lines.next_line().await? {
        let request: Request = serde_json::from_str(&line)?;
        let response = match (request, &writers) {
            (Request::Finish(reply), _) => {
                return v1::BackupJobReply::decode(&reply[..]).map_err(io::Error::other);
            }
            (Request::Progress(text), _) => {
                progress.publish(&text);
                if order.files.prints_progress && printed_at.elapsed() >= PRINT_INTERVAL {
                    eprintln!("  {text}");
                    printed_at = Instant::now();
                }
                continue;
            }
            (Request::StopBackup, _) => match backup.take() {
                Some(psql) => match psql.stop_confirmed_backup().await {
                    Ok(end) => Response::Stopped(end),
                    Err(error) => Response::Refused(error.to_string()),
                },
                None => Response::Refused("the job has no database".into()),
            },
            (_, None) => Response::Refused("the job has no volumes".into()),
            (Request::AreRunning, Some(writers)) => {
                answer(!writers.host.volume_writers(writers.keys).is_empty())
            }
            (Request::Pause(limit), Some(writers)) => {
                tracing::debug!(?limit, "pausing the writers of volumes for a backup");
                match writers.host.pause_volumes(writers.keys, limit).await {
                    Ok(begun) => match pause.insert(begun).frozen() {
                        Some((pids, elapsed)) => Response::Frozen { pids, elapsed },
                        None => Response::No,
                    },
                    Err(reason) => Response::Refused(reason),
                }
            }
            (Request::Resume, Some(_)) => match pause.take() {
                Some(ended) => answer(ended.resume().await),
                None => Response::No,
            },
        };
        input.write_all(&to_line(&response)?).await?;
    }
    Err(io::Error::other("it ended without a result"))
}

fn answer(is_yes: bool) -> Response {
    if is_yes { Response::Yes } else { Response::No }
}

pub(super) fn to_line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}
