//! Runs the image's own Postgres clients in a member's container, as the superuser.

use crate::host::{ExecInput, ExecOutput, ExecSession, Host, HostError};
use crate::{Api, Fault, exec};
use bytes::Bytes;
use nodectl_model::ClusterState;
use nodectl_model::database::admin::{self, MAINTENANCE};
use nodectl_model::database::{Database, Engine};
use nodectl_model::instance::Instance;
use nodectl_proto::v1;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Longer than a failover.
const PRIMARY_WAIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 64 << 10;
/// A tenant controls the container, and so the size of the output. This fits the row counts of 200,000 tables.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
const ERROR_BYTES_MAX: usize = 1500;
/// The exit status of psql when its connection fails.
const CONNECTION_FAILED: i32 = 2;

/// Commands in one member. A lost member or connection is `Fault::Unavailable`.
pub(crate) struct Session {
    host: Arc<dyn Host>,
    member: Arc<Instance>,
    standbys: Vec<Arc<Instance>>,
}

/// The destination of a command's standard output.
enum Sink<'a> {
    Buffer(&'a mut Vec<u8>),
    Command(&'a mpsc::Sender<ExecInput>),
    Discard,
}

impl Session {
    pub fn on_primary(api: &Api, state: &ClusterState, database: &Database) -> Result<Self, Fault> {
        let key = &database.key;
        if database.engine != Engine::Postgres {
            return Err(Fault::Invalid(format!("{key} is a Valkey database, which has only one login")));
        }

        let primary = nodectl_operations::database::primary_of(state, database)?;
        let mut members = state.member_instances(database);
        members.retain(|_, instance| instance.is_ready() && instance.id != primary.id);
        Ok(Self {
            host: api.host.clone(),
            member: primary,
            standbys: members.into_values().cloned().collect(),
        })
    }

    /// For commands in a member of any engine.
    pub fn on_member(api: &Api, member: Arc<Instance>) -> Self {
        Self { host: api.host.clone(), member, standbys: Vec::new() }
    }

    /// Waits for a switch that is in progress. Works without a quorum, as the database does.
    pub async fn await_primary(api: &Api, database: &Database) -> Result<Self, Fault> {
        let deadline = Instant::now() + PRIMARY_WAIT;
        loop {
            let state = api.store.view().state;
            let current = state.database(&database.key).map_or(database, Arc::as_ref);
            let may_return =
                state.app(&database.key).is_some_and(|app| !app.stopped) && Instant::now() < deadline;
            match Self::on_primary(api, &state, current) {
                Err(Fault::Unavailable(_)) if may_return => tokio::time::sleep(POLL_INTERVAL).await,
                Err(Fault::Unavailable(reason)) => return Err(Fault::Conflict(reason)),
                result => return result,
            }
        }
    }

    /// Runs SQL in a database, and returns its rows.
    pub async fn script(&self, database: &str, sql: &str) -> Result<String, Fault> {
        let (command, input) = admin::script(database, sql);
        self.output(command, input).await
    }

    /// Runs a query about the whole server, which gives one JSON value.
    pub async fn query<T: DeserializeOwned>(&self, sql: &str) -> Result<T, Fault> {
        serde_json::from_str(&self.script(MAINTENANCE, sql).await?).map_err(|error| {
            Fault::Internal(format!("{} gave an unexpected result: {error}", self.member.name()))
        })
    }

    /// Ends the sessions on all members that meet a condition. Returns a warning for each standby that failed,
    /// which must not keep a password from being revoked.
    pub async fn end_sessions(&self, condition: &str) -> Result<Vec<String>, Fault> {
        let script = admin::end_sessions(condition);
        self.script(MAINTENANCE, &script).await?;

        let mut warnings = Vec::new();
        for member in &self.standbys {
            let standby = Self { host: self.host.clone(), member: member.clone(), standbys: Vec::new() };
            let ended = tokio::time::timeout(STANDBY_TIMEOUT, standby.script(MAINTENANCE, &script)).await;
            if !matches!(ended, Ok(Ok(_))) {
                warnings.push(format!("old sessions on the standby {} may still be open", member.name()));
            }
        }
        Ok(warnings)
    }

    pub async fn output(&self, command: Vec<String>, stdin: String) -> Result<String, Fault> {
        let ExecSession { input, output } = self.start(command).await?;
        // A command that stops reading has failed, which its exit status tells.
        let feed = async {
            for chunk in stdin.as_bytes().chunks(CHUNK_BYTES) {
                let _ = input.send(ExecInput::Stdin(Bytes::copy_from_slice(chunk))).await;
            }
            let _ = input.send(ExecInput::Eof).await;
            Ok(())
        };

        let mut stdout = Vec::new();
        tokio::try_join!(feed, self.finish(output, Sink::Buffer(&mut stdout)))?;
        Ok(String::from_utf8_lossy(&stdout).trim().to_owned())
    }

    /// Streams the output of `command` into `next_command` in another member. Both must succeed.
    pub async fn pipe(
        &self,
        command: Vec<String>,
        next: &Session,
        next_command: Vec<String>,
    ) -> Result<(), Fault> {
        let ExecSession { input: next_input, output: next_output } = next.start(next_command).await?;
        // Dropping the input would hang the command up.
        let ExecSession { input: _input, output } = self.start(command).await?;

        let send = async {
            self.finish(output, Sink::Command(&next_input)).await?;
            let _ = next_input.send(ExecInput::Eof).await;
            Ok(())
        };
        tokio::try_join!(send, next.finish(next_output, Sink::Discard)).map(drop)
    }

    async fn start(&self, command: Vec<String>) -> Result<ExecSession, Fault> {
        let request = exec::request(self.member.id, v1::ExecStart { command, ..Default::default() });
        self.host.exec(request).await.map_err(|error| match error {
            HostError::Command { .. } => error.into(),
            _ => Fault::Unavailable(format!("could not reach {}: {error}", self.member.name())),
        })
    }

    async fn finish(&self, mut output: mpsc::Receiver<ExecOutput>, mut sink: Sink<'_>) -> Result<(), Fault> {
        let name = self.member.name();
        let mut stderr = Vec::new();
        loop {
            match output.recv().await {
                Some(ExecOutput::Stdout(data)) => match &mut sink {
                    Sink::Buffer(buffer) if buffer.len() > OUTPUT_BYTES_MAX => {
                        return Err(Fault::TooLarge(format!("a query in {name} gave more than 16 MiB")));
                    }
                    Sink::Buffer(buffer) => buffer.extend_from_slice(&data),
                    Sink::Command(next) => drop(next.send(ExecInput::Stdin(data)).await),
                    Sink::Discard => {}
                },
                Some(ExecOutput::Stderr(data)) => {
                    stderr.extend_from_slice(&data);
                    stderr.drain(..stderr.len().saturating_sub(ERROR_BYTES_MAX));
                }
                Some(ExecOutput::Exit(0)) => return Ok(()),
                Some(ExecOutput::Exit(CONNECTION_FAILED)) => {
                    let cause = String::from_utf8_lossy(&stderr);
                    let cause =
                        cause.lines().find(|line| line.starts_with("psql: ")).unwrap_or("it was closed");
                    return Err(Fault::Unavailable(format!("the connection to {name} failed: {cause}")));
                }
                Some(ExecOutput::Exit(status)) => {
                    let cause = String::from_utf8_lossy(&stderr);
                    return Err(Fault::Conflict(format!(
                        "a command in {name} exited with status {status}: {}",
                        cause.trim()
                    )));
                }
                Some(ExecOutput::Failed(_)) | None => {
                    return Err(Fault::Unavailable(format!("the connection to {name} was lost")));
                }
            }
        }
    }
}
