//! The child process of a job: translates its messages into calls of `nodectl_backup`.

use super::process::{EXIT_GRACE, Files, Order, Request, Response, to_line};
use super::{database, progress};
use crate::storage::built_in::client::Client;
use crate::storage::built_in::handover;
use nodectl_backup::postgres::BackupEnd;
use nodectl_backup::{
    Consistency, Error, Key, NoWriters, Options, Pause, Repository, Retention, S3Settings, Snapshot, Source,
    Store, Writers,
};
use nodectl_proto::backup::layout::BLOBS_DIRECTORY;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::{self, BackupJobReply as Reply, SnapshotConsistency};
use prost::Message;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

/// Replaces the address of the instance metadata service, as it does for the AWS SDKs.
pub(super) const METADATA_VARIABLE: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
pub const VERB: &str = "backup-job";
const DEFAULT_MAX_PAUSE_MS: u32 = 1000;
const MAX_PAUSE_MS_MAX: u32 = 60_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request is repeated that the store throttles or leaves unanswered.
const PATIENCE: Duration = Duration::from_secs(180);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The store whose locks are removed when the job is cancelled.
static STORE: OnceLock<Store> = OnceLock::new();

pub fn main() -> ExitCode {
    let mut line = String::new();
    let order = io::stdin().read_line(&mut line).ok().and_then(|_| serde_json::from_str::<Order>(&line).ok());
    let decoded = order.and_then(|order| Some((v1::BackupJob::decode(&order.job[..]).ok()?, order.files)));
    let Some((job, files)) = decoded else {
        eprintln!("this command is for internal use");
        return ExitCode::from(2);
    };

    let mut node = Node::listen();
    // WAL that waits for the CPU is data at risk, and its upload is busiest when the database is.
    if files.confirmed.is_none() {
        let is_urgent = matches!(&job.operation, Some(Operation::BackUpVolumes(job)) if job.is_urgent);
        nodectl_backup::priority::enter_background(is_urgent);
    }
    let reply = execute(job, files, &mut node)
        .unwrap_or_else(|error| Reply { failure: Some(to_failure(&error)), ..Reply::default() });

    match send(&Request::Finish(reply.encode_to_vec())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn execute(job: v1::BackupJob, files: Files, node: &mut Node) -> Result<Reply, Error> {
    let v1::BackupJob { store: settings, keys, operation, .. } = job;
    let settings = settings.unwrap_or_default();
    let operation =
        operation.ok_or_else(|| Error::Invalid("this node does not know the backup job".into()))?;
    // A user waits for the first two, and an upload of WAL is repeated soon anyway.
    let is_brief =
        matches!(operation, Operation::ClaimStore(_) | Operation::CheckStore(_)) || files.confirmed.is_some();
    let store = if settings.holder.is_empty() {
        open_store(&settings, if is_brief { Duration::ZERO } else { PATIENCE })?
    } else {
        Store::new(settings.url.clone(), Box::new(Client::new(settings.clone(), uses_reserve(&operation))))
    };
    let _ = STORE.set(store.clone());
    spawn_progress_reports(store.clone());
    if settings.read_only {
        store.make_read_only();
    }
    if !settings.marker.is_empty() && !matches!(operation, Operation::ClaimStore(_)) {
        store.check_marker(&settings.marker)?;
    }

    let open = |path: &str| open_repository(&store, &keys, path);
    let mut reply = Reply::default();
    let mut snapshots: Vec<Snapshot> = Vec::new();
    match operation {
        Operation::ClaimStore(job) => reply.marker = store.claim(&settings.marker, job.take_over)?,
        Operation::CheckStore(_) => store.probe()?,
        Operation::ReadFile(job) => reply.content = store.read_file(&job.path)?,
        Operation::WriteFile(job) => store.write_file(&job.path, job.content)?,
        Operation::ListRepositories(job) => reply.repositories = store.repositories(&job.under)?,
        Operation::BackUpVolumes(job) => {
            let max_pause_ms = job.max_pause_ms.unwrap_or(DEFAULT_MAX_PAUSE_MS).min(MAX_PAUSE_MS_MAX);
            let max_pause = Duration::from_millis(u64::from(max_pause_ms));
            let options = Options { scratch: files.scratch, reserve_bytes: files.reserve_bytes, max_pause };
            if job.volumes.len() != files.volumes.len() {
                return Err(Error::Invalid("only a running node can back up volumes".into()));
            }

            let mut sources = Vec::new();
            for (volume, (directory, dump)) in job.volumes.into_iter().zip(files.volumes) {
                sources.push(Source {
                    repository: open(&volume.repository)?,
                    directory,
                    excluded: volume.excluded.into_iter().map(Into::into).collect(),
                    dump,
                    labels: volume.labels,
                });
            }
            (snapshots, reply.warnings) = nodectl_backup::back_up(&sources, &options, node)?;
        }
        Operation::BackUpDirectory(job) => {
            let repository = open(&job.repository)?;
            let source = Source {
                repository,
                directory: job.directory.into(),
                excluded: Vec::new(),
                dump: None,
                labels: job.labels,
            };
            (snapshots, reply.warnings) =
                nodectl_backup::back_up(&[source], &Options::default(), &mut NoWriters)?;
        }
        Operation::RestoreVolume(_) => {
            return Err(Error::Invalid("only a running node can restore volumes".into()));
        }
        Operation::ReadProgress(_) => return Err(Error::Invalid("only a running node has jobs".into())),
        Operation::RestoreDirectory(job) if !job.blobs.is_empty() => {
            open(&job.repository)?.restore_files(BLOBS_DIRECTORY, &job.blobs, Path::new(&job.directory))?;
        }
        Operation::RestoreDirectory(job) => {
            let restore = if files.resumes { Repository::resume_restore } else { Repository::restore };
            snapshots.push(restore(&open(&job.repository)?, &job.snapshot, Path::new(&job.directory))?);
        }
        Operation::ListSnapshots(job) => (snapshots, reply.warnings) = open(&job.repository)?.list()?,
        Operation::Verify(job) => {
            let verification = open(&job.repository)?.verify()?;
            (snapshots, reply.bytes) = (verification.snapshots, verification.read_bytes);
            reply.warnings.extend(verification.warning);
        }
        Operation::Prune(job) => {
            let pruned = open(&job.repository)?.prune(&job.forget, job.keep.as_ref().map(to_retention))?;
            (snapshots, reply.bytes) = (pruned.remaining, pruned.freed_bytes);
            reply.warnings.extend(pruned.warning);
            reply.protected = pruned.protected;
        }
        Operation::CopyHolder(job) => {
            let source =
                Client::new(v1::BackupJobStore { holder: job.holder.clone(), ..settings.clone() }, false);
            handover::copy(&source, &Client::new(settings.clone(), false), &job.holder, &job.former_holders)?;
        }
        Operation::SweepKeeper(job) => handover::sweep(&Client::new(settings.clone(), false), &job.kept)?,
        Operation::Database(job) => {
            let stop_backup = || node.stop_backup();
            snapshots =
                database::child::execute(&open(&job.repository)?, job.work, &files, &mut reply, stop_backup)?;
        }
    }

    reply.snapshots = snapshots.into_iter().map(to_stored).collect();
    Ok(reply)
}

/// Whether the job must work in a built-in store that is full: it frees space, or adds no backup.
fn uses_reserve(operation: &Operation) -> bool {
    !matches!(
        operation,
        Operation::BackUpVolumes(_)
            | Operation::Database(v1::DatabaseJob { work: Some(Work::ArchiveWal(_)), .. })
    )
}

fn spawn_progress_reports(store: Store) {
    std::thread::spawn(move || {
        std::thread::sleep(PROGRESS_INTERVAL);
        while send(&Request::Progress(progress::describe(&store.progress()))).is_ok() {
            std::thread::sleep(PROGRESS_INTERVAL);
        }
    });
}

fn open_store(settings: &v1::BackupJobStore, patience: Duration) -> Result<Store, Error> {
    if !settings.url.starts_with("s3://") {
        return Store::directory(Path::new(&settings.url));
    }

    let client = nodectl_base::outbound::http_client()
        .tls_backend_preconfigured(nodectl_base::outbound::tls::client_config(&settings.ca_pem))
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .build()
        .map_err(|error| Error::Failed(format!("could not create an HTTP client: {error}")))?;
    let settings = S3Settings {
        url: settings.url.clone(),
        endpoint: settings.endpoint.clone(),
        region: settings.region.clone(),
        path_style: settings.path_style,
        access_key_id: settings.access_key_id.clone(),
        secret_access_key: settings.secret_access_key.clone(),
        session_token: settings.session_token.clone(),
        metadata_endpoint: settings.uses_machine_role.then(metadata_endpoint),
        patience,
    };
    Store::s3(&settings, client)
}

/// From the node's environment and not from the cluster, because the address is a property of the machine.
fn metadata_endpoint() -> String {
    let default = match nodectl_base::outbound::routes::is_ipv6_only() {
        true => "http://[fd00:ec2::254]",
        false => "http://169.254.169.254",
    };
    let given = std::env::var(METADATA_VARIABLE).ok().filter(|url| !url.is_empty());
    given.unwrap_or_else(|| default.to_owned())
}

fn open_repository(
    store: &Store,
    keys: &BTreeMap<String, v1::BackupJobKey>,
    path: &str,
) -> Result<Repository, Error> {
    let key = keys.get(path).and_then(|key| Key::from_parts(&key.master_key, &key.key_file));
    Repository::new(store, path, key.ok_or_else(|| Error::Invalid(format!("the job has no key for {path}")))?)
}

/// The parent process, which pauses the instance.
struct Node {
    responses: mpsc::Receiver<Response>,
}

impl Node {
    /// Also ends this process when its input closes.
    fn listen() -> Self {
        let (sender, responses) = mpsc::channel::<Response>();
        std::thread::spawn(move || {
            for line in io::stdin().lines().map_while(Result::ok) {
                let Ok(response) = serde_json::from_str::<Response>(&line) else { break };
                let _ = sender.send(response);
            }

            // The store may not answer, and a dead node kills nothing.
            std::thread::spawn(|| {
                std::thread::sleep(EXIT_GRACE);
                std::process::exit(1);
            });
            if let Some(store) = STORE.get() {
                store.abandon();
            }
            std::process::exit(1);
        });
        Self { responses }
    }

    fn stop_backup(&self) -> Result<BackupEnd, Error> {
        match self.request(&Request::StopBackup) {
            Response::Stopped(end) => Ok(end),
            Response::Refused(reason) => Err(Error::Failed(reason)),
            _ => Err(Error::Failed("the node gave an unexpected answer".into())),
        }
    }

    fn request(&self, request: &Request) -> Response {
        let response = send(request).ok().and_then(|()| self.responses.recv().ok());
        response.unwrap_or_else(|| Response::Refused("the node has stopped".into()))
    }
}

impl Writers for Node {
    fn are_running(&mut self) -> bool {
        !matches!(self.request(&Request::AreRunning), Response::No)
    }

    fn pause(&mut self, limit: Duration) -> Result<Pause, String> {
        match self.request(&Request::Pause(limit)) {
            Response::Frozen { pids, elapsed } => Ok(Pause::Frozen { pids, elapsed }),
            Response::Refused(reason) => Err(reason),
            Response::Yes | Response::No | Response::Stopped(_) => Ok(Pause::Needless),
        }
    }

    fn resume(&mut self) -> bool {
        matches!(self.request(&Request::Resume), Response::Yes)
    }
}

fn send(request: &Request) -> io::Result<()> {
    let mut output = io::stdout().lock();
    output.write_all(&to_line(request)?)?;
    output.flush()
}

fn to_retention(keep: &v1::SnapshotRetention) -> Retention {
    Retention {
        last: keep.last,
        hourly: keep.hourly,
        daily: keep.daily,
        weekly: keep.weekly,
        monthly: keep.monthly,
        yearly: keep.yearly,
        within: Duration::from_millis(keep.within_ms),
    }
}

fn to_stored(snapshot: Snapshot) -> v1::StoredSnapshot {
    let consistency = match snapshot.consistency {
        None => SnapshotConsistency::Unspecified,
        Some(Consistency::Stopped) => SnapshotConsistency::Stopped,
        Some(Consistency::Idle) => SnapshotConsistency::Idle,
        Some(Consistency::Paused) => SnapshotConsistency::Paused,
        Some(Consistency::Dump) => SnapshotConsistency::Dump,
        Some(Consistency::Live) => SnapshotConsistency::Live,
    };

    v1::StoredSnapshot {
        id: snapshot.id,
        time_ms: snapshot.time_ms,
        consistency: consistency.into(),
        labels: snapshot.labels,
        files: snapshot.files,
        size_bytes: snapshot.size_bytes,
        uploaded_bytes: snapshot.uploaded_bytes,
        pause_ms: u64::try_from(snapshot.pause.as_millis()).unwrap_or(u64::MAX),
        has_dump: snapshot.has_dump,
        warning: snapshot.warning.unwrap_or_default(),
        damage: snapshot.damage.unwrap_or_default(),
    }
}

fn to_failure(error: &Error) -> v1::BackupJobFailure {
    let kind = match error {
        Error::Invalid(_) => Kind::Invalid,
        Error::Credentials { .. } => Kind::Credentials,
        Error::WrongKey { .. } => Kind::WrongKey,
        Error::NoStore { .. } => Kind::NoStore,
        Error::ForeignStore { .. } => Kind::ForeignStore,
        Error::Unreachable { .. } => Kind::Unreachable,
        Error::Full { .. } => Kind::StoreFull,
        Error::Corrupt { .. } => Kind::Corrupt,
        Error::Locked { .. } => Kind::Locked,
        Error::NotFound(_) => Kind::NotFound,
        Error::Unavailable { .. } | Error::Protected { .. } | Error::Failed(_) => Kind::Other,
    };
    let mut failure = v1::BackupJobFailure::new(kind, error.to_string());
    if let Error::Full { exceeded_share_bytes: Some(bytes), .. } = error {
        failure.exceeded_share_bytes = *bytes;
        failure.uploaded_bytes = STORE.get().map_or(0, |store| store.progress().uploaded_bytes);
    }
    failure
}
