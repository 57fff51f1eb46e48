//! The supervisor of a Valkey member. It runs the image's server, and makes it match the role that the leader sends.
//!
//! This file has the effects, and `status.rs` the decisions. docs/design/0019-valkey-members.md gives the reasons.

mod connection;
mod info;
mod status;
#[cfg(test)]
mod tests;

use crate::disk::Space;
use crate::layout::{own_name, read_secret};
use crate::link::{self, Request};
use crate::supervisor::new_disk;
use crate::{Error, log, program, stored};
use connection::Connection;
use info::{Info, NO_PRIMARY_PORT};
use nodectl_model::database::Engine;
use nodectl_model::database::layout::VALKEY_MOUNT;
use nodectl_model::database::manifest::APP_PASSWORD_FILE;
use nodectl_model::database::protocol::{Report, State};
use rustix::process::Signal;
use status::{Record, Status, Step, Term, Writes};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::timeout;

const INTERVAL: Duration = Duration::from_millis(100);
/// The leader gets its report even while a slow command keeps Valkey from answering.
const SAMPLE_PATIENCE: Duration = Duration::from_millis(100);
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// After all members have lost their power, the election knows their positions to within this time.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// More standbys than there are.
const UNREACHABLE_STANDBYS: u32 = 99;
/// In the volume. It lists the files of the log.
const LOG_MANIFEST: &str = "appendonlydir/appendonly.aof.manifest";

struct Supervisor {
    status: Status,
    server: Child,
    password: String,
    peer_domain: String,
    connection: Option<Connection>,
    /// The connection has yet to answer an `INFO`.
    is_sampling: bool,
    /// The term of its latest promotion.
    led: Term,
    started: Instant,
    saved: Record,
    saved_at: Instant,
    /// The size of Valkey's log at the latest sample, and when the record was saved.
    log_bytes: u64,
    saved_log_bytes: u64,
    space: Space,
    logged: Option<State>,
}

/// Runs the server's command line in `args` until it is told to stop. A task, such as a restore drill, is no member,
/// and runs it directly.
pub fn main(args: &[OsString]) -> ExitCode {
    let Some((program, args)) = args.split_first() else {
        log("the supervisor needs the command line of Valkey");
        return ExitCode::FAILURE;
    };
    if std::env::var_os("NODECTL_TASK").is_some() {
        return crate::exec(program, args);
    }

    crate::run_to_end(async {
        let requests = link::listen().await?;
        Supervisor::start(program, args)?.run(requests).await
    })
}

impl Supervisor {
    fn start(program: &OsStr, args: &[OsString]) -> Result<Self, Error> {
        let volume = Path::new(VALKEY_MOUNT);
        let (slot, peer_domain) = own_name()?;
        let record = match stored::read::<Record>(volume)? {
            Some(record) if volume.join(LOG_MANIFEST).exists() => record,
            lost => Record { disk: new_disk(), roles: lost.and_then(|it| it.roles), ..Record::default() },
        };
        // Before Valkey creates an empty log, which would pass for the recorded data.
        stored::write(&record, volume)?;

        let options = format!(
            "--replicaof 127.0.0.1 {NO_PRIMARY_PORT} --min-replicas-to-write {UNREACHABLE_STANDBYS} \
             --min-replicas-max-lag 5 --repl-backlog-ttl 0 --repl-diskless-sync-delay 0"
        );
        let server = Command::new(program).args(args).args(options.split(' ')).stdin(Stdio::null()).spawn();
        let server = server.map_err(|error| server_error(error.to_string()))?;

        Ok(Self {
            status: Status::new(slot, record.clone()),
            server,
            password: read_secret(APP_PASSWORD_FILE)?,
            peer_domain,
            connection: None,
            is_sampling: false,
            led: Term { generation: 0, timeline: 0 },
            started: Instant::now(),
            saved: record,
            saved_at: Instant::now(),
            log_bytes: 0,
            saved_log_bytes: 0,
            space: Space::default(),
            logged: None,
        })
    }

    /// Ends with the server, whose container the node then restarts.
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) -> Result<(), Error> {
        let mut terminate = signal(SignalKind::terminate())
            .map_err(|error| Error::Other(format!("could not handle signals: {error}")))?;

        loop {
            let mut waiting = Vec::new();
            tokio::select! {
                Some(request) = requests.recv() => waiting.push(request),
                _ = terminate.recv() => self.status.terminated_at = Some(self.started.elapsed()),
                exit = self.server.wait() => {
                    return Err(server_error(exit.map_or_else(|error| error.to_string(), |it| it.to_string())));
                }
                () = tokio::time::sleep(INTERVAL) => {}
            }
            waiting.extend(std::iter::from_fn(|| requests.try_recv().ok()));
            for roles in waiting.iter().filter_map(|request| request.directive.roles.as_ref()) {
                self.status.direct(roles);
            }

            match self.converge().await? {
                Some(Step::Kill) => return Err(server_error("it hangs, or has lost its log".into())),
                Some(_) => return self.stop().await,
                None => {}
            }

            self.space = self.space.measured(Path::new(VALKEY_MOUNT));
            self.log_change();
            for Request { directive, reply } in waiting {
                let report = self.status.report(directive.roles.is_none());
                let _ = reply.send(Report { is_disk_full: self.space != Space::Enough, ..report });
            }
        }
    }

    /// Takes steps until none is due, or one fails. Returns the step that ends the server, if that is due.
    async fn converge(&mut self) -> Result<Option<Step>, Error> {
        loop {
            self.sample().await;
            self.save()?;
            let step = match self.status.decide() {
                end @ (None | Some(Step::Stop | Step::Kill)) => return Ok(end),
                Some(step) => step,
            };

            self.status.begin(step);
            let performed = timeout(STEP_TIMEOUT, self.perform(step)).await;
            let performed = performed.unwrap_or(Err(Error::Timeout("Valkey")));
            self.status.end(step, performed.is_ok());
            if let Err(error) = performed {
                log(format!("could not change Valkey's role: {error}"));
                self.connection = None;
                return Ok(None);
            }
        }
    }

    async fn sample(&mut self) {
        let sampled = timeout(SAMPLE_PATIENCE, self.read_info()).await;
        self.status.now = self.started.elapsed();
        match sampled {
            Ok(Ok(info)) => {
                self.log_bytes = info.log_bytes;
                self.status.observe(info);
            }
            // It has not opened its port yet, or it is busy with a script.
            Ok(Err(_)) => self.connection = None,
            Err(_) => {}
        }
    }

    /// # Cancel safety
    /// The next call waits for the same reply. The writes are too short to block.
    async fn read_info(&mut self) -> Result<Info, Error> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            closed => {
                self.is_sampling = false;
                closed.insert(Connection::open(&self.password).await?)
            }
        };
        if !self.is_sampling {
            if self.status.is_following() {
                connection.acknowledge().await?;
            }
            connection.send(&[info::COMMAND.to_owned()]).await?;
            self.is_sampling = true;
        }

        let text = connection.last_reply().await?;
        self.is_sampling = false;
        Info::parse(&text).ok_or_else(|| Error::Query("INFO has no replication offset".into()))
    }

    /// Saves a change of the position alone only now and then, and not for the pings of an idle database.
    fn save(&mut self) -> Result<(), Error> {
        let record = &self.status.record;
        if *record == self.saved {
            return Ok(());
        }
        let is_only_position = Record { position: self.saved.position, ..record.clone() } == self.saved;
        let is_due = self.log_bytes != self.saved_log_bytes && self.saved_at.elapsed() >= SAVE_INTERVAL;
        if is_only_position && !is_due && self.status.state() != State::Fenced {
            return Ok(());
        }

        stored::write(record, Path::new(VALKEY_MOUNT))?;
        self.saved = record.clone();
        self.saved_at = Instant::now();
        self.saved_log_bytes = self.log_bytes;
        Ok(())
    }

    async fn perform(&mut self, step: Step) -> Result<(), Error> {
        let commands = self.commands(step);
        if let Step::Promote(term) = step {
            self.led = term;
        }
        let connection = self.connection.as_mut().ok_or(Error::Timeout("Valkey"))?;
        connection.send(&commands).await?;
        connection.last_reply().await.map(drop)
    }

    fn commands(&self, step: Step) -> Vec<String> {
        let password = &self.password;
        let require = |standbys: u32| format!("CONFIG SET min-replicas-to-write {standbys}");
        // It also disconnects that term's standbys. They can stay while it is fenced, since its data stands still.
        let end_last_term = format!("ACL DELUSER {}", replication_user(self.led));
        match step {
            Step::Promote(term) => vec![
                end_last_term,
                "REPLICAOF NO ONE".into(),
                "CONFIG SET repl-ping-replica-period 1".into(),
                format!("ACL SETUSER {} reset on >{password} +psync +replconf +ping", replication_user(term)),
            ],
            Step::Follow { slot, term } => {
                let user = replication_user(term);
                let name = self.status.member().standby_name(self.status.version());
                vec![
                    end_last_term,
                    format!("CONFIG SET masteruser {user} masterauth {password} replica-announce-ip {name}"),
                    format!("REPLICAOF {slot}.{} {}", self.peer_domain, Engine::Valkey.port()),
                ]
            }
            Step::Admit(Writes::Refused) => vec![require(UNREACHABLE_STANDBYS)],
            Step::Admit(Writes::WithStandby) => vec![require(1)],
            Step::Admit(Writes::Alone) => vec![require(0)],
            // A ping would move the position that the standbys have to reach.
            Step::Pause => {
                vec!["CONFIG SET repl-ping-replica-period 3600".into(), "CLIENT PAUSE 60000 WRITE".into()]
            }
            // Clients reconnect to the new primary, where they would otherwise keep getting READONLY here.
            Step::Fence => vec![
                require(UNREACHABLE_STANDBYS),
                "CLIENT KILL TYPE normal".into(),
                "CLIENT KILL TYPE pubsub".into(),
                format!("REPLICAOF 127.0.0.1 {NO_PRIMARY_PORT}"),
                "CLIENT UNPAUSE".into(),
            ],
            Step::Stop | Step::Kill => Vec::new(),
        }
    }

    async fn stop(mut self) -> Result<(), Error> {
        if let Some(pid) = self.server.id().and_then(program::pid) {
            let _ = rustix::process::kill_process(pid, Signal::TERM);
        }
        self.server.wait().await.map(drop).map_err(|error| server_error(error.to_string()))
    }

    fn log_change(&mut self) {
        let state = self.status.state();
        if self.logged.replace(state) == Some(state) {
            return;
        }
        let description = match state {
            State::Empty => "has no data",
            State::Copying => "copying the primary's data",
            State::Starting => "starting",
            State::Fenced => "fenced",
            State::Standby { is_streaming: true } => "standby, streaming",
            State::Standby { is_streaming: false } => "standby, not streaming",
            State::Primary { is_open: true } => "primary, taking writes",
            State::Primary { is_open: false } => "primary, refusing writes",
            State::Failed => "Valkey does not answer",
        };
        log(format!("epoch {}: {description}", self.status.version().epoch));
    }
}

/// Only the primary of a term has this user, and loses it with its next role, or in a restart. A standby, which reconnects by itself,
/// therefore cannot copy a server that has come back empty or stale.
fn replication_user(term: Term) -> String {
    format!("nodectl-{}-{}", term.generation, term.timeline)
}

fn server_error(reason: String) -> Error {
    Error::Program { program: "valkey-server".into(), reason }
}
