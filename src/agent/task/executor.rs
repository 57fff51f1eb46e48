//! Executes tasks whose records a server keeps, each id at most once.
//!
//! Creating the log file claims an id, and the outcome is stored beside it. A repeated request, as
//! from a new leader, therefore joins the running task or reads its outcome. A log without an
//! outcome means that the node stopped in between, and the task is lost.

use super::{Input, Run, Runner, Session, blocking};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use nodectl_base::background;
use nodectl_build::executor::{Failure, Result};
use nodectl_model::app::Release;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::ids::SecretName;
use nodectl_model::task::{Limits, Outcome, State, Task};
use nodectl_proto::v1::{self, task_event::Event};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// Keeps a pipe busy, and lets a slow client hold the command back.
const BUFFERED_EVENTS: usize = 16;
/// Protects tasks that a sweep's view of the state lacks, and keeps late requests from rerunning an id.
const RETENTION_MIN: Duration = Duration::from_mins(5);
const NODE_STOPPED: &str = "the node stopped before the task ended";

#[derive(Clone)]
pub struct Executor {
    runner: Arc<Runner>,
    stopping: CancellationToken,
    running: Arc<Mutex<BTreeMap<String, Running>>>,
}

#[derive(Clone)]
struct Running {
    cancel: CancellationToken,
    outcome: watch::Receiver<Option<Outcome>>,
}

impl Executor {
    pub fn new(runner: Arc<Runner>, stopping: CancellationToken) -> Self {
        Self { runner, stopping, running: Arc::default() }
    }

    /// Starts, joins or cancels a task. The last event is its result. Unless the task is detached,
    /// the caller that started it gets its output, and cancels it by dropping the stream.
    pub fn execute(&self, task: v1::DelegatedTask, input: Input) -> BoxStream<'static, Event> {
        let id = task.id.clone();
        let (is_cancelled, is_detached) =
            (task.release.is_none(), task.run.as_ref().is_none_or(|run| run.detach));

        let (client, output) = mpsc::channel(BUFFERED_EVENTS);
        let mut running = match self.claim(task, input, client) {
            Ok(running) => running,
            Err(outcome) => return stream::iter([Event::Finished(to_wire(id, outcome))]).boxed(),
        };
        if is_cancelled {
            running.cancel.cancel();
        }

        let cancel_on_drop = (!is_detached).then(|| running.cancel.clone().drop_guard());
        let finished = stream::once(async move {
            let _owned_by_the_stream = cancel_on_drop;
            let outcome =
                running.outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
            Event::Finished(to_wire(id, outcome.unwrap_or_else(|| Outcome::new(State::Lost, NODE_STOPPED))))
        });
        if is_detached { finished.boxed() } else { ReceiverStream::new(output).chain(finished).boxed() }
    }

    /// Runs the process of a task as an instance that gets no visitors, and requests pages from it.
    pub async fn try_release(&self, request: v1::TryReleaseRequest) -> Result<v1::TryReleaseReply> {
        let task = request.task.unwrap_or_default();
        let record = Task { id: task.id.clone(), ..Task::default() };
        let run = to_run(task)?;
        let assignment = run.assignment(&record);
        let secrets = Arc::new(super::run::SentSecrets(run.secrets.unwrap_or_default()));

        let pages = request.pages.into_iter().map(Into::into).collect();
        let containers = self.runner.containers.clone().with_secrets(secrets);
        let failure = containers.try_release(assignment, pages).await.err();
        Ok(v1::TryReleaseReply { failure: failure.map(|error| error.to_string()) })
    }

    pub fn is_running(&self, id: &str) -> bool {
        self.running().contains_key(id)
    }

    /// `None` if `id` is not a task id.
    pub fn log_path(&self, id: &str) -> Option<PathBuf> {
        let is_valid = (1..=32).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid.then(|| self.directory().join(id))
    }

    /// Blocks on the file system.
    pub fn sweep(&self, request: v1::SweepTasksRequest) -> v1::SweepTasksReply {
        for id in &request.cancel {
            if let Some(running) = self.running().get(id) {
                running.cancel.cancel();
            }
        }
        let ended = request.inspect.into_iter().filter(|id| !self.is_running(id));
        let ended = ended.map(|id| to_wire(id.clone(), self.stored_outcome(&id))).collect();
        let has_garbage = request.prune && self.prune(&request.keep.into_iter().collect());
        v1::SweepTasksReply { ended, has_garbage }
    }

    /// Returns the running task, which this call may have started, or the outcome of an ended one.
    fn claim(
        &self,
        task: v1::DelegatedTask,
        input: Input,
        client: mpsc::Sender<Event>,
    ) -> std::result::Result<Running, Outcome> {
        let path = self.log_path(&task.id).ok_or_else(|| Outcome::new(State::Failed, "invalid task id"))?;
        let mut tasks = self.running();
        if let Some(running) = tasks.get(&task.id) {
            return Ok(running.clone());
        }

        self.runner.make_room_for_command(task.volumes.len());
        let log = match fs::create_dir_all(self.directory()).and_then(|()| File::create_new(&path)) {
            Ok(log) => log,
            Err(_) if path.exists() => return Err(self.stored_outcome(&task.id)),
            Err(error) => {
                return Err(Outcome::new(State::Failed, format!("could not create the task's log: {error}")));
            }
        };

        let limits = Limits {
            cpu_max_milli: task.cpu_max_milli,
            memory_bytes: task.memory_bytes,
            disk_bytes: task.disk_bytes,
            timeout: Duration::from_millis(task.timeout_ms),
        };

        let (publish, outcome) = watch::channel(None);
        let running = Running { cancel: self.stopping.child_token(), outcome };
        let session = Session::new(limits, running.cancel.clone(), client);
        session.log_to(Some(log));
        tasks.insert(task.id.clone(), running.clone());

        let executor = self.clone();
        background::spawn(async move {
            let id = task.id.clone();
            let outcome = executor.supervise(task, session, input).await;
            let json = serde_json::to_vec(&outcome).expect("an outcome serializes to JSON");
            if let Err(error) = tokio::fs::write(path.with_extension("json"), json).await {
                tracing::warn!(%error, task = id, "could not store a task's result");
            }
            executor.running().remove(&id);
            publish.send_replace(Some(outcome));
        });

        Ok(running)
    }

    async fn supervise(&self, task: v1::DelegatedTask, session: Session, input: Input) -> Outcome {
        if task.release.is_none() {
            return Outcome::new(State::Cancelled, "cancelled");
        }

        let (is_job, retries) = (task.is_job, task.run.as_ref().map_or(0, |run| run.retries));
        let mut record = Task { id: task.id.clone(), retries, attempts: 1, ..Task::default() };
        let directory = self.directory();
        let work = async {
            // The claim must survive a power cut that follows the command's first effect.
            blocking(move || Ok(File::open(directory)?.sync_all()?)).await?;
            self.runner.run(&to_run(task)?, &session, input, &mut record).await
        };
        let result: Result<()> = work.await;
        let mut outcome = session.outcome(result, &record);
        if self.stopping.is_cancelled() && outcome.exit_status.is_none() {
            (outcome.state, outcome.message) = (State::Lost, NODE_STOPPED.into());
        }
        if let Some(advice) = outcome.message.find("; raise ").filter(|_| is_job) {
            outcome.message.truncate(advice);
        }
        session.log_outcome(&outcome);

        outcome
    }

    fn stored_outcome(&self, id: &str) -> Outcome {
        let json = self.log_path(id).and_then(|path| fs::read(path.with_extension("json")).ok());
        let outcome = json.and_then(|json| serde_json::from_slice(&json).ok());
        outcome.unwrap_or_else(|| Outcome::new(State::Lost, NODE_STOPPED))
    }

    /// Returns whether unwanted files remain, because they are too recent to delete.
    fn prune(&self, keep: &BTreeSet<String>) -> bool {
        let mut has_garbage = false;
        for entry in fs::read_dir(self.directory()).into_iter().flatten().flatten() {
            let path = entry.path();
            let id = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
            if keep.contains(id) || self.is_running(id) {
                continue;
            }

            // The log of a silent task is as old as its start, so the outcome's age counts too.
            let is_recent = [path.clone(), path.with_extension("json")].iter().any(|file| {
                let age =
                    fs::metadata(file).and_then(|metadata| metadata.modified()).map(|time| time.elapsed());
                matches!(age, Ok(Ok(age)) if age < RETENTION_MIN)
            });
            has_garbage |= is_recent || fs::remove_file(&path).is_err();
        }

        has_garbage
    }

    fn directory(&self) -> PathBuf {
        self.runner.directory.join("delegated")
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, Running>> {
        self.running.lock().expect("no panic while it is held")
    }
}

/// Reads the result that an executor reported.
pub fn outcome_of(task: v1::Task) -> Outcome {
    let state = State::parse_final(&task.state).unwrap_or(State::Failed);
    Outcome { state, exit_status: task.exit_status, message: task.message, attempts: task.attempts }
}

fn to_wire(id: String, outcome: Outcome) -> v1::Task {
    let Outcome { state, exit_status, message, attempts } = outcome;
    v1::Task { id, state: state.name().into(), exit_status, message, attempts, ..Default::default() }
}

pub(super) fn to_run(task: v1::DelegatedTask) -> Result<Run> {
    let release = Release::try_from(task.release.unwrap_or_default()).map_err(|error| Failure::of(&error))?;
    let process = release.spec.processes.keys().next().cloned();
    let process = process.ok_or_else(|| Failure("the task's release has no process".into()))?;
    let secrets = task.secrets.into_iter().filter_map(|secret| {
        Some(((SecretName::new(&secret.name).ok()?, secret.version), SecretValue::new(secret.value)))
    });
    let v1::RunSpec { exec, entrypoint, .. } = task.run.unwrap_or_default();
    let exec = exec.unwrap_or_default();
    let volumes = task.volumes.into_iter().map(|record| VolumeRecord::try_from(record).map(Arc::new));
    Ok(Run {
        release: Arc::new(release),
        process,
        exec,
        entrypoint,
        secrets: Some(secrets.collect()),
        volumes: volumes.collect::<std::result::Result<_, _>>().map_err(|error| Failure::of(&error))?,
        incarnation: task.incarnation,
    })
}
