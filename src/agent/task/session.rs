//! The live side of a task: its limits, its cancellation, and the destinations of its output.

use futures_util::stream::BoxStream;
use nodectl_build::executor::{Failure, Result};
use nodectl_model::syntax::quantity::Span;
use nodectl_model::task::{Limits, Outcome, State, Task};
use nodectl_proto::v1::exec_input;
use nodectl_proto::v1::task_event::Event;
use std::fs::File;
use std::io::{Seek, Write};
use std::sync::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// An attached client still receives the output beyond this size.
const LOG_BYTES_MAX: u64 = 8 << 20;
const MESSAGE_BYTES_MAX: usize = 4096;

/// Standard input, signals and terminal sizes from the client.
pub type Input = BoxStream<'static, exec_input::Input>;

pub struct Session {
    pub limits: Limits,
    pub cancel: CancellationToken,
    deadline: Instant,
    client: mpsc::Sender<Event>,
    log: Mutex<Option<File>>,
}

impl Session {
    pub fn new(limits: Limits, cancel: CancellationToken, client: mpsc::Sender<Event>) -> Self {
        Self { limits, cancel, deadline: Instant::now() + limits.timeout, client, log: Mutex::default() }
    }

    /// The state and message of a task that was cancelled or has timed out.
    pub fn interruption(&self) -> Option<(State, String)> {
        if Instant::now() >= self.deadline {
            Some((
                State::TimedOut,
                format!("timed out after {}; raise the limit with --timeout", Span(self.limits.timeout)),
            ))
        } else {
            self.cancel.is_cancelled().then(|| (State::Cancelled, "cancelled".into()))
        }
    }

    /// Combines the result of a task's work with the exit status that it noted in `task`.
    pub fn outcome(&self, result: Result<()>, task: &Task) -> Outcome {
        let (state, mut message) = match result {
            Ok(()) if task.exit_status.unwrap_or(0) == 0 => (State::Succeeded, task.message.clone()),
            Ok(()) => (State::Failed, task.message.clone()),
            Err(Failure(message)) => self.interruption().unwrap_or((State::Failed, message)),
        };
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Outcome { state, exit_status: task.exit_status, message, attempts: task.attempts }
    }

    /// Ends the log with the cause of a failure.
    pub fn log_outcome(&self, outcome: &Outcome) {
        if !outcome.message.is_empty() {
            self.append_to_log(format!("error: {}\n", outcome.message).as_bytes());
        }
    }

    /// Runs `work` until the task is cancelled or times out.
    pub async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let result = tokio::time::timeout_at(self.deadline, self.cancel.run_until_cancelled(work)).await;
        result.ok().flatten().ok_or_else(|| Failure("interrupted".into()))
    }

    /// Writes a line of our own to the task's standard error.
    pub async fn log(&self, line: &str) {
        self.write(format!("{line}\n").into(), Event::Stderr).await;
    }

    /// Stores output and sends it to the client. A slow client slows the task down.
    pub(super) async fn write(&self, data: bytes::Bytes, stream: fn(bytes::Bytes) -> Event) {
        self.append_to_log(&data);
        if let Err(mpsc::error::TrySendError::Full(event)) = self.client.try_send(stream(data)) {
            let _ = self.interruptible(self.client.send(event)).await;
        }
    }

    pub(super) fn log_to(&self, file: Option<File>) {
        *self.log.lock().expect("no panic while it is held") = file;
    }

    /// Errors are ignored: a log that cannot be written does not fail the task.
    pub fn append_to_log(&self, data: &[u8]) {
        let mut log = self.log.lock().expect("no panic while it is held");
        let Some(file) = log.as_mut() else { return };
        let _ = file.write_all(data);
        if file.stream_position().is_ok_and(|size| size > LOG_BYTES_MAX) {
            let _ = file.write_all(b"\n[log truncated at 8 MiB]\n");
            *log = None;
        }
    }
}
