//! A database's activity at one moment: the sessions of Postgres, or the memory of Valkey. Start at [`Activity`].
//!
//! It comes from the image's own clients, so it needs no extension, restart or newer supervisor. No value in a statement
//! gets past [`Activity::of_sessions`].

mod statement;

use super::manifest::APP_PASSWORD_FILE;
use super::{REPLICATION_USER, SUPERUSER};
use crate::app::secret::SECRETS_DIR;
use crate::resources::Bytes;
use crate::syntax::quantity::Span;
use serde::Deserialize;
use statement::without_values;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// The `application_name` of a backup's sessions, which wait by design.
pub const BACKUP_APPLICATION: &str = "nodectl backup";

/// Shorter waits for a lock are the ordinary order of transactions.
const WAIT_MS_MIN: u64 = 1000;
const SLOW_MS_MIN: u64 = 250;
/// The longest lists of blockers and of statements.
const LISTED_MAX: usize = 5;
const NAME_CHARS_MAX: usize = 63;

/// A row of [`sessions_query`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Session {
    pid: u32,
    user: String,
    application: String,
    address: Option<IpAddr>,
    state: String,
    statement: String,
    statement_ms: u64,
    transaction_ms: u64,
    blocked_by: Vec<u32>,
    waits_for_advisory_lock: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The one with the most waiting sessions first.
    pub blockers: Vec<Blocker>,
    /// The running statements that wait for no lock, the slowest first.
    pub statements: Vec<Statement>,
    /// The client with the most connections, and their number.
    pub busiest_client: Option<(String, u32)>,
    pub memory: Option<Memory>,
}

/// A session that holds a lock which others wait for, and that waits for none itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Blocker {
    pub pid: u32,
    pub client: String,
    /// Such as `idle in transaction`.
    pub state: String,
    pub transaction_ms: u64,
    /// The running statement, or the last one.
    pub statement: String,
    /// Includes the sessions that wait behind those.
    pub waiting: u32,
    /// The statement that has waited for the longest.
    pub first_waiting: Statement,
    /// Apps wait for such locks by design, as when they elect a leader.
    pub is_advisory: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statement {
    pub text: String,
    pub client: String,
    pub duration_ms: u64,
}

/// The memory of a Valkey server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    pub used_bytes: u64,
    /// The highest use since the server started.
    pub peak_bytes: u64,
    /// Zero if there is none.
    pub limit_bytes: u64,
    /// At the limit, it drops keys instead of refusing writes.
    pub evicts: bool,
}

/// The condition on `pg_stat_activity` for the sessions of clients, without nodectl's own and the asking one.
fn is_client() -> String {
    format!(
        "backend_type = 'client backend' AND pid <> pg_backend_pid() AND usename <> '{REPLICATION_USER}' \
         AND NOT (usename = '{SUPERUSER}' AND application_name IN ('nodectl', '{BACKUP_APPLICATION}'))"
    )
}

/// Gives a JSON list of [`Session`]s.
pub fn sessions_query() -> String {
    let age = |column: &str| {
        format!("greatest(0, extract(epoch FROM clock_timestamp() - {column}) * 1000)::bigint")
    };
    format!(
        "SELECT coalesce(json_strip_nulls(json_agg(it)), '[]') FROM (SELECT pid, usename AS \"user\", \
         application_name AS application, host(client_addr) AS address, state, query AS statement, \
         {} AS statement_ms, {} AS transaction_ms, \
         CASE WHEN wait_event_type = 'Lock' THEN pg_blocking_pids(pid) END AS blocked_by, \
         wait_event = 'advisory' AS waits_for_advisory_lock FROM pg_stat_activity WHERE {}) AS it;",
        age("query_start"),
        age("xact_start"),
        is_client()
    )
}

/// Ends a client's session, and gives the number of the sessions that it has ended.
pub fn end_session_query(pid: u32) -> String {
    session_query("pg_terminate_backend(pid)", pid)
}

/// Gives the number of the sessions that [`end_session_query`] would end.
pub fn count_session_query(pid: u32) -> String {
    session_query("true", pid)
}

fn session_query(filter: &str, pid: u32) -> String {
    format!(
        "SELECT count(*) FILTER (WHERE {filter}) FROM pg_stat_activity WHERE pid = {pid} AND {};",
        is_client()
    )
}

/// Prints the input of [`Memory::parse`].
pub fn memory_command() -> Vec<String> {
    valkey_command("INFO memory")
}

/// Sets Valkey's limit until it restarts, and prints `OK`.
pub fn set_limit_command(limit_bytes: u64) -> Vec<String> {
    valkey_command(&format!("CONFIG SET maxmemory {limit_bytes}"))
}

/// The password stays in the container.
fn valkey_command(arguments: &str) -> Vec<String> {
    let script =
        format!("export REDISCLI_AUTH=$(cat {SECRETS_DIR}/{APP_PASSWORD_FILE}); exec valkey-cli {arguments}");
    vec!["sh".to_owned(), "-c".to_owned(), script]
}

impl Activity {
    /// `name_of` gives the instance that has an address.
    pub fn of_sessions(sessions: &[Session], name_of: impl Fn(IpAddr) -> Option<String>) -> Self {
        let addresses: BTreeSet<IpAddr> = sessions.iter().filter_map(|session| session.address).collect();
        let names: BTreeMap<IpAddr, String> =
            addresses.into_iter().filter_map(|address| Some((address, name_of(address)?))).collect();
        let unblocked = || sessions.iter().filter(|session| session.blocked_by.is_empty());

        let mut blockers: Vec<Blocker> =
            unblocked().filter_map(|it| it.as_blocker(sessions, &names)).collect();
        blockers.sort_by_key(|blocker| Reverse(blocker.waiting));
        blockers.truncate(LISTED_MAX);

        let slow =
            unblocked().filter(|session| session.state == "active" && session.statement_ms >= SLOW_MS_MIN);
        let statements = slowest(slow.map(|session| session.as_statement(&names)).collect());

        let mut connections = BTreeMap::<String, u32>::new();
        for session in sessions {
            *connections.entry(session.client(&names)).or_default() += 1;
        }
        let busiest_client = connections.into_iter().max_by_key(|(_, count)| *count);
        Self { blockers, statements, busiest_client, memory: None }
    }
}

/// The longest run of each of the slowest statements.
pub fn slowest(mut statements: Vec<Statement>) -> Vec<Statement> {
    statements.sort_by_key(|statement| Reverse(statement.duration_ms));
    let mut seen = BTreeSet::new();
    statements.retain(|statement| seen.insert(statement.text.clone()));
    statements.truncate(LISTED_MAX);
    statements
}

impl Session {
    /// `None` if no session has waited for it for long.
    fn as_blocker(&self, sessions: &[Session], names: &BTreeMap<IpAddr, String>) -> Option<Blocker> {
        let mut holders = vec![self.pid];
        let mut waiting = BTreeMap::<u32, &Session>::new();
        while let Some(holder) = holders.pop() {
            for session in sessions.iter().filter(|session| session.blocked_by.contains(&holder)) {
                if waiting.insert(session.pid, session).is_none() {
                    holders.push(session.pid);
                }
            }
        }

        let first = waiting.values().max_by_key(|session| session.statement_ms)?;
        (first.statement_ms >= WAIT_MS_MIN).then(|| Blocker {
            pid: self.pid,
            client: self.client(names),
            state: self.state.clone(),
            transaction_ms: self.transaction_ms,
            statement: without_values(&self.statement),
            waiting: waiting.len() as u32,
            first_waiting: first.as_statement(names),
            is_advisory: waiting.values().all(|session| session.waits_for_advisory_lock),
        })
    }

    fn as_statement(&self, names: &BTreeMap<IpAddr, String>) -> Statement {
        Statement {
            text: without_values(&self.statement),
            client: self.client(names),
            duration_ms: self.statement_ms,
        }
    }

    /// The instance, or else the program and the role.
    fn client(&self, names: &BTreeMap<IpAddr, String>) -> String {
        let plain =
            |name: &str| name.chars().filter(|it| !it.is_control()).take(NAME_CHARS_MAX).collect::<String>();
        match self.address.and_then(|address| names.get(&address)) {
            Some(name) => name.clone(),
            None if self.application.is_empty() => format!("user {}", plain(&self.user)),
            None => format!("{} as user {}", plain(&self.application), plain(&self.user)),
        }
    }
}

impl Blocker {
    /// A sentence with the lock's holder and its effect.
    pub fn describe(&self) -> String {
        let Self { pid, client, state, statement, waiting, first_waiting, .. } = self;
        let lock = if self.is_advisory { "an advisory lock" } else { "a lock" };
        let sessions = if *waiting == 1 { "session" } else { "sessions" };
        let relation = if state == "active" { "running" } else { "after" };
        format!(
            "session {pid} ({client}) holds {lock} that blocks {waiting} {sessions}; it is {state}, {relation} `{statement}`; \
             `{}` has waited for {}",
            first_waiting.text,
            length(first_waiting.duration_ms)
        )
    }
}

impl Statement {
    pub fn describe(&self) -> String {
        format!("`{}` ran for at least {} ({})", self.text, length(self.duration_ms), self.client)
    }
}

impl Memory {
    /// Reads the reply to `INFO memory`.
    pub fn parse(info: &str) -> Option<Self> {
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        Some(Self {
            used_bytes: field("used_memory")?.parse().ok()?,
            peak_bytes: field("used_memory_peak")?.parse().ok()?,
            limit_bytes: field("maxmemory")?.parse().ok()?,
            evicts: field("maxmemory_policy")?.starts_with("allkeys"),
        })
    }

    /// A shortage that `is_known` ends only with a margin, so that it does not come and go.
    pub fn is_short(self, is_known: bool) -> bool {
        self.uses(if is_known { 72 } else { 80 })
    }

    /// A refused write leaves the use a little below the limit.
    pub fn is_full(self) -> bool {
        self.uses(98)
    }

    pub fn describe(self) -> String {
        let used = Bytes(self.used_bytes);
        let limit = Bytes(self.limit_bytes);
        match self.limit_bytes {
            0 => format!("{used} used"),
            _ if self.evicts => format!("{used} of {limit} used; at that limit it drops keys"),
            _ if self.is_full() => format!("{used} of {limit} used; it is full, and refuses writes"),
            _ => format!("{used} of {limit} used; at that limit it refuses writes"),
        }
    }

    fn uses(self, percent: u64) -> bool {
        !self.evicts && self.limit_bytes > 0 && self.used_bytes >= self.limit_bytes / 100 * percent
    }
}

/// In whole seconds, from one second on.
fn length(ms: u64) -> Span {
    Span(Duration::from_millis(if ms < 1000 { ms } else { ms - ms % 1000 }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn activity(sessions: serde_json::Value) -> Activity {
        let sessions: Vec<Session> = serde_json::from_value(sessions).unwrap();
        Activity::of_sessions(&sessions, |_| Some("shop/web.1".into()))
    }

    #[test]
    fn blocker_is_the_head_of_the_queue_and_not_the_migration_behind_it() {
        let found = activity(json!([
            {"pid": 7, "user": "app", "application": "psql", "state": "idle in transaction",
             "statement": "SELECT * FROM orders WHERE email = 'ann@example.com'", "statement_ms": 90_000},
            {"pid": 8, "state": "active", "statement": "ALTER TABLE orders ADD x int", "statement_ms": 12_400,
             "blocked_by": [7]},
            {"pid": 9, "state": "active", "statement": "SELECT 1 FROM orders", "statement_ms": 9000, "blocked_by": [8]},
            {"pid": 10, "state": "active", "statement": "SELECT report(2026)", "statement_ms": 3000, "address": "10.1.0.2"},
        ]));

        let blockers: Vec<String> = found.blockers.iter().map(Blocker::describe).collect();
        assert_eq!(
            blockers,
            [
                "session 7 (psql as user app) holds a lock that blocks 2 sessions; it is idle in transaction, after \
              `SELECT * FROM orders WHERE email = ?`; `ALTER TABLE orders ADD x int` has waited for 12s"
            ]
        );
        let statements: Vec<String> = found.statements.iter().map(Statement::describe).collect();
        assert_eq!(statements, ["`SELECT report(?)` ran for at least 3s (shop/web.1)"]);
    }

    #[test]
    fn brief_wait_has_no_blocker() {
        let found = activity(json!([{"pid": 7}, {"pid": 8, "statement_ms": 40, "blocked_by": [7]}]));
        assert_eq!(found.blockers, []);
    }

    #[test]
    fn valkey_is_short_of_memory_before_it_is_full_unless_it_drops_keys() {
        for (used, policy, expected) in [
            (7000, "noeviction", (false, false)),
            (8000, "noeviction", (true, false)),
            (9900, "noeviction", (true, true)),
            (9900, "allkeys-lru", (false, false)),
        ] {
            let info = format!(
                "used_memory:{used}\r\nused_memory_peak:9950\r\nmaxmemory_human:9K\r\nmaxmemory:10000\r\n\
                 maxmemory_policy:{policy}\r\n"
            );
            let memory = Memory::parse(&info).unwrap();
            assert_eq!((memory.is_short(false), memory.is_full()), expected);
        }
    }
}
