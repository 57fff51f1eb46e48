//! Samples a database's sessions or memory, and ends a session. `model::database::activity` has the rules.

use super::find;
use super::sql::Session;
use crate::public::dry_runs::forecast;
use crate::{Api, Fault, tenant};
use nodectl_controller::history::activity::slowest_statements;
use nodectl_controller::history::{HOUR_MS, Query, Subject};
use nodectl_model::ClusterState;
use nodectl_model::database::activity::{self, Activity, Blocker, Memory, Statement};
use nodectl_model::database::valkey_limit::ExcessiveLimit;
use nodectl_model::database::{Database, Engine};
use nodectl_proto::v1;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;

const SAMPLE_TIMEOUT: Duration = Duration::from_secs(4);
const END_TIMEOUT: Duration = Duration::from_secs(10);
/// Valkey's peak starts again at each restart. This long, it has seen a queue's nightly and weekly load.
const PEAK_KNOWN_AFTER: Duration = Duration::from_hours(8 * 24);

impl Api {
    /// Does not authorize.
    pub(crate) async fn database_activity(
        &self,
        state: &ClusterState,
        database: &Database,
    ) -> Result<Activity, Fault> {
        let sampled = timeout(SAMPLE_TIMEOUT, Box::pin(self.sample_database(state, database))).await;
        sampled.unwrap_or_else(|_| Err(no_answer(database)))
    }

    /// Lowers the limit of a running Valkey, if [`ExcessiveLimit`] says so.
    pub(crate) async fn lower_valkey_limit(
        &self,
        state: &ClusterState,
        database: &Database,
        memory: Memory,
    ) -> Result<(), Fault> {
        let member = state.primary_instance(database);
        let member = member.ok_or_else(|| no_answer(database))?;
        if member.observed.started_at.is_none_or(|at| self.store.now().since(at) < PEAK_KNOWN_AFTER) {
            return Ok(());
        }
        let release = state.release(&database.key, member.release);
        let limit = release.and_then(|release| release.spec.processes.values().find_map(ExcessiveLimit::of));
        let Some(limit_bytes) = limit.and_then(|limit| limit.lowered(memory)) else { return Ok(()) };

        let session = Session::on_member(self, member.clone());
        let command = session.output(activity::set_limit_command(limit_bytes), String::new());
        let reply = timeout(SAMPLE_TIMEOUT, command).await.unwrap_or_else(|_| Err(no_answer(database)))?;
        if reply != "OK" {
            return Err(Fault::Conflict(format!("database {} refused a lower limit", database.key)));
        }

        tracing::info!(database = %database.key, limit_bytes, "lowered Valkey's maxmemory");
        Ok(())
    }

    pub(super) async fn show_database_activity(
        &self,
        request: v1::GetDatabaseActivityRequest,
    ) -> Result<v1::DatabaseActivity, Fault> {
        let state = self.view(true).await?.state;
        let database = find(&state, &tenant(&request.tenant)?, &request.name)?;
        let Activity { blockers, mut statements, memory, .. } =
            self.database_activity(&state, database).await?;

        if let Some(app) = state.app(&database.key).filter(|_| database.engine == Engine::Postgres) {
            let from_ms = self.store.now().unix_ms.saturating_sub(HOUR_MS);
            let query = Query {
                subject: Subject::of(app),
                from_ms,
                until_ms: u64::MAX,
                resolution: None,
                has_entries: true,
            };
            statements =
                slowest_statements(&Box::pin(self.read_history(&state, query)).await?.entries, statements);
        }
        Ok(v1::DatabaseActivity {
            blockers: blockers.into_iter().map(blocker_to_wire).collect(),
            statements: statements.into_iter().map(statement_to_wire).collect(),
            memory: memory.map(|memory| v1::DatabaseMemory {
                used_bytes: memory.used_bytes,
                limit_bytes: memory.limit_bytes,
                summary: memory.describe(),
            }),
        })
    }

    /// No operation's hold prevents it, because the operation may itself be waiting for the lock.
    pub(super) async fn end_database_session(
        &self,
        request: v1::EndDatabaseSessionRequest,
    ) -> Result<(), Fault> {
        let state = self.view(true).await?.state;
        let database = find(&state, &tenant(&request.tenant)?, &request.name)?;
        let key = &database.key;
        if database.engine != Engine::Postgres {
            return Err(Fault::Invalid(format!("{key} is a Valkey database, whose sessions hold no locks")));
        }

        let session = Session::await_primary(self, database).await?;
        let pid = request.pid;
        let sql = if self.is_dry_run {
            activity::count_session_query(pid)
        } else {
            activity::end_session_query(pid)
        };
        let count = timeout(END_TIMEOUT, session.query::<u32>(&sql)).await;
        if count.unwrap_or_else(|_| Err(no_answer(database)))? == 0 {
            let advice = format!("see `nodectl db show {key}`");
            return Err(Fault::NotFound(format!("no client of {key} has the session {pid}: {advice}")));
        }

        forecast::add_effects([format!(
            "Ends session {pid} of {key}, which rolls back its transaction and releases its locks."
        )]);
        Ok(())
    }

    async fn sample_database(&self, state: &ClusterState, database: &Database) -> Result<Activity, Fault> {
        if database.engine == Engine::Postgres {
            let session = Session::on_primary(self, state, database)?;
            let sessions: Vec<activity::Session> = session.query(&activity::sessions_query()).await?;
            return Ok(Activity::of_sessions(&sessions, |address| instance_at(state, database, address)));
        }

        let member = state.primary_instance(database);
        let session = Session::on_member(self, member.ok_or_else(|| no_answer(database))?.clone());
        let info = session.output(activity::memory_command(), String::new()).await?;
        let memory = Memory::parse(&info).ok_or_else(|| no_answer(database))?;
        Ok(Activity { memory: Some(memory), ..Activity::default() })
    }
}

/// The name of the instance that has this address, if it is in the database's tenant.
fn instance_at(state: &ClusterState, database: &Database, address: IpAddr) -> Option<String> {
    let mut instances = state.apps_of(&database.key.tenant).flat_map(|app| state.instances_of(&app.key));
    let found = instances.find(|instance| {
        let observed = &instance.observed;
        observed.address.map(|it| it.ip()).or(observed.portless_ip) == Some(address)
    });
    found.map(|instance| instance.name())
}

fn no_answer(database: &Database) -> Fault {
    Fault::Unavailable(format!("database {} does not answer", database.key))
}

fn blocker_to_wire(blocker: Blocker) -> v1::BlockingSession {
    let summary = blocker.describe();
    let Blocker { pid, client, state, transaction_ms, statement, waiting, .. } = blocker;
    v1::BlockingSession { pid, client, state, transaction_ms, statement, waiting, summary }
}

fn statement_to_wire(Statement { text, client, duration_ms }: Statement) -> v1::SlowStatement {
    v1::SlowStatement { statement: text, client, duration_ms }
}
