//! The supervisor's connection to its own Postgres, and the statements that it runs there.

use crate::config::SLOT_PREFIX;
use crate::layout::{Layout, read_secret};
use crate::status::{Primary, Receiver, Recovery, Sample, Sender, Wal};
use crate::{Error, history, program};
use nodectl_model::database::layout::SOCKET_DIR;
use nodectl_model::database::manifest::{
    APP_PASSWORD_FILE, REPLICATION_PASSWORD_FILE, SUPERUSER_PASSWORD_FILE,
};
use nodectl_model::database::parameters::{Values, differing};
use nodectl_model::database::protocol::{Fork, Lsn};
use nodectl_model::database::usage::Usage;
use nodectl_model::database::users::{self, login, readers};
use nodectl_model::database::{APP_DATABASE, APP_USER, Engine, REPLICATION_USER, SUPERUSER};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage, SimpleQueryRow};

/// These override the settings of roles and databases. The supervisor must not wait for a standby, and its
/// statements must not be logged, because some contain passwords.
const OPTIONS: &str = "-c synchronous_commit=local -c search_path=pg_catalog -c standard_conforming_strings=on \
    -c default_transaction_read_only=off -c statement_timeout=0 -c lock_timeout=500ms -c jit=off \
    -c log_statement=none -c log_min_error_statement=panic -c log_min_duration_statement=-1 \
    -c log_min_duration_sample=-1 -c log_transaction_sample_rate=0 -c pg_stat_statements.track=none";

/// Gives the statements that exempt nodectl's roles from the timeouts that users set for the server, a database or
/// all roles. A role's own setting overrides those, also in pg_rewind, dumps and imports.
const EXEMPTIONS: &str = "SELECT string_agg(format('ALTER ROLE %I SET %I = 0', own, name), ';') \
    FROM pg_settings, unnest(ARRAY['postgres', 'replicator']) AS own WHERE name IN ('statement_timeout', \
    'lock_timeout', 'idle_in_transaction_session_timeout', 'idle_session_timeout', 'transaction_timeout')";

/// The sessions that a closed gate ends.
const CLIENTS: &str = "pg_stat_activity WHERE backend_type = 'client backend' \
    AND usename <> 'replicator' AND NOT (usename = 'postgres' AND client_port = -1)";

/// The roles and databases whose commits would not wait for a standby.
const WEAK_SETTINGS: &str = "pg_db_role_setting WHERE EXISTS (SELECT FROM unnest(setconfig) AS setting \
    WHERE setting ILIKE 'synchronous_commit=%' AND setting !~* '=(on|true|yes|1|remote_apply)$')";

/// The positions come after the startup process's state, so that they are at least as new.
const RECOVERY: &str = "SELECT \
    EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'walreceiver'), \
    EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'startup' \
        AND wait_event = 'RecoveryRetrieveRetryInterval'), \
    pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn(), \
    CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END, \
    current_setting('primary_conninfo') <> '', pid, received_tli, flushed_lsn \
    FROM (SELECT) AS one LEFT JOIN pg_stat_wal_receiver ON status = 'streaming'";

const SENDERS: &str = "SELECT application_name, state = 'streaming', sync_priority > 0, flush_lsn, reply_time FROM pg_stat_replication";

/// The columns of a `Usage` that Postgres knows. This session takes one more of the connections.
const USAGE: &str = "count(*) AS connections, current_setting('max_connections')::int AS connection_limit, \
    1 + current_setting('superuser_reserved_connections')::int \
        + coalesce(current_setting('reserved_connections', true)::int, 0) AS reserved_connections, \
    greatest(0, extract(epoch FROM now() - least(min(xact_start), (SELECT min(prepared) FROM pg_prepared_xacts))))::bigint \
        AS longest_transaction_seconds, \
    (SELECT max(greatest(0, age(datfrozenxid), mxid_age(datminmxid))) FROM pg_database) AS transaction_id_age \
    FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";

pub(crate) struct Session {
    client: Client,
    connection: JoinHandle<()>,
    /// The settings that Postgres reads only at its start.
    start_only: Vec<String>,
}

impl Session {
    pub async fn connect() -> Result<Self, Error> {
        Self::connect_to("postgres").await
    }

    async fn connect_to(database: &str) -> Result<Self, Error> {
        let socket = format!("{SOCKET_DIR}/.s.PGSQL.{}", Engine::Postgres.port());
        let stream = UnixStream::connect(socket).await.map_err(|error| Error::Query(error.to_string()))?;

        let mut config = tokio_postgres::Config::new();
        config.user(SUPERUSER).dbname(database).application_name("nodectl").options(OPTIONS);
        let (client, connection) = config.connect_raw(stream, NoTls).await.map_err(query_error)?;
        let connection = tokio::spawn(async move { drop(connection.await) });

        let mut session = Self { client, connection, start_only: Vec::new() };
        session.execute(login::DISABLE_SESSION_TIMEOUTS).await?;
        let names = session.rows("SELECT lower(name) FROM pg_settings WHERE context = 'postmaster'").await?;
        session.start_only = names.iter().map(|row| row.text(0).to_owned()).collect();
        Ok(session)
    }

    pub fn needs_restart(&self, old: &Values, new: &Values) -> bool {
        differing(old, new).any(|name| self.start_only.iter().any(|known| known == name))
    }

    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    pub async fn sample(&self, layout: &Layout) -> Result<Sample, Error> {
        let row = self.row(&format!("SELECT pg_is_in_recovery(), EXISTS (SELECT FROM {CLIENTS})")).await?;
        let wal = match row.flag(0) {
            true => Wal::Recovery(self.recovery(layout).await?),
            false => Wal::Primary(self.primary(layout).await?),
        };

        Ok(Sample { has_clients: row.flag(1), wal })
    }

    /// Leaves out the size and the disk.
    pub async fn usage(&self) -> Result<Usage, Error> {
        let query = format!("SELECT to_jsonb(it) FROM (SELECT {} AS users, {USAGE}) AS it", users::list());
        serde_json::from_str(self.row(&query).await?.text(0)).map_err(|error| Error::Query(error.to_string()))
    }

    pub async fn execute(&self, sql: &str) -> Result<(), Error> {
        self.rows(sql).await.map(drop)
    }

    /// Gives the read-only users their grants on new objects. It uses sessions of its own, so that this one stays free.
    pub async fn grant_to_readers(&self) -> Result<(), Error> {
        let databases = self.rows(&readers::databases()).await?;
        let mut result = Ok(());
        for database in databases.iter().filter(|row| row.flag(1)) {
            let grant = async { Self::connect_to(database.text(0)).await?.execute(&readers::grant()).await };
            result = result.and(grant.await);
        }
        result?;

        if databases.is_empty() || !databases.iter().all(|row| row.flag(1)) {
            return Ok(());
        }
        self.execute(&readers::revoke_catalogs()).await
    }

    pub async fn terminate_clients(&self) -> Result<(), Error> {
        self.execute(&format!("SELECT pg_terminate_backend(pid) FROM {CLIENTS}")).await
    }

    /// Drops the unused slots of other members, which nothing would advance.
    pub async fn drop_member_slots(&self) -> Result<(), Error> {
        let slots = format!("pg_replication_slots WHERE slot_name ~ '^{SLOT_PREFIX}[0-9]+$' AND NOT active");
        self.execute(&format!("SELECT pg_drop_replication_slot(slot_name) FROM {slots}")).await
    }

    pub async fn reset_weak_settings(&self) -> Result<(), Error> {
        let statements = format!(
            "SELECT format('ALTER ROLE %s %s RESET synchronous_commit', \
                 coalesce(nullif(setrole, 0)::regrole::text, 'ALL'), \
                 (SELECT format('IN DATABASE %I', datname) FROM pg_database WHERE oid = setdatabase)) \
             FROM {WEAK_SETTINGS}"
        );

        for row in self.rows(&statements).await? {
            self.execute(row.text(0)).await?;
        }
        Ok(())
    }

    /// Creates the roles and the app's database if they are missing, and sets the passwords that are new to the data,
    /// as they are to a fork. One that a user has revoked stays so, except that replication needs its own.
    pub async fn provision(&self, layout: &Layout) -> Result<(), Error> {
        self.record_earlier_passwords(layout).await?;
        for (role, attributes, file) in [
            // pg_rewind reads any file, and requests a checkpoint.
            (REPLICATION_USER, "SUPERUSER REPLICATION", REPLICATION_PASSWORD_FILE),
            (SUPERUSER, "", SUPERUSER_PASSWORD_FILE),
            (APP_USER, "CREATEDB", APP_PASSWORD_FILE),
        ] {
            if self.rows(&format!("SELECT 1 FROM pg_roles WHERE rolname = '{role}'")).await?.is_empty() {
                self.execute(&format!("CREATE ROLE {role} {attributes}")).await?;
            }

            let password = read_secret(file)?;
            if role == REPLICATION_USER {
                let password = password.replace('\'', "''");
                self.execute(&format!("ALTER ROLE {role} LOGIN PASSWORD '{password}'")).await?;
            } else if !self.row(&login::was_applied(&password)).await?.flag(0) {
                // The superuser's password is new only to the data of another database, whose users stay with it.
                let revoke = if role == SUPERUSER { users::revoke_passwords() } else { String::new() };
                self.execute(&(revoke + &login::apply(role, &password))).await?;
            }
        }
        let exemptions = self.row(EXEMPTIONS).await?.text(0).to_owned();
        self.execute(&exemptions).await?;

        // An image's initialization scripts create it, with the superuser as its owner.
        let owner = format!("SELECT datdba::regrole FROM pg_database WHERE datname = '{APP_DATABASE}'");
        let statement = match self.rows(&owner).await?.first().map(|row| row.text(0)) {
            None => format!("CREATE DATABASE {APP_DATABASE} OWNER {APP_USER}"),
            Some(SUPERUSER) => format!("ALTER DATABASE {APP_DATABASE} OWNER TO {APP_USER}"),
            Some(_) => return Ok(()),
        };
        self.execute(&statement).await
    }

    /// Version 0.3 kept no record, but set all passwords together. If that of replication works, the data has had
    /// the others too.
    async fn record_earlier_passwords(&self, layout: &Layout) -> Result<(), Error> {
        let has_no_record = format!(
            "SELECT 1 FROM pg_authid WHERE rolname = '{REPLICATION_USER}' AND rolpassword IS NOT NULL \
             AND shobj_description(oid, 'pg_authid') IS NULL"
        );
        let conninfo = format!(
            "host=127.0.0.1 user={REPLICATION_USER} dbname=postgres sslmode=disable passfile={}",
            layout.password_file().display()
        );
        if self.rows(&has_no_record).await?.is_empty() || program::psql(&conninfo, &["SELECT"]).await.is_err()
        {
            return Ok(());
        }

        let (superuser, app) = (read_secret(SUPERUSER_PASSWORD_FILE)?, read_secret(APP_PASSWORD_FILE)?);
        self.execute(&(login::record(&superuser) + &login::record(&app))).await
    }

    async fn recovery(&self, layout: &Layout) -> Result<Recovery, Error> {
        let row = self.row(RECOVERY).await?;
        let receiver = match (row.text(6).parse::<u32>(), row.text(7).parse::<u32>(), row.lsn(8)) {
            (Ok(pid), Ok(timeline), Some(flushed)) if timeline > 0 => {
                Some(Receiver { pid, history: history::read(&layout.wal(), timeline)?, flushed })
            }
            _ => None,
        };

        Ok(Recovery {
            has_receiver: row.flag(0),
            is_waiting: row.flag(1),
            received: row.lsn(2).unwrap_or_default(),
            replayed: row.lsn(3).unwrap_or_default(),
            is_paused: row.flag(4),
            has_upstream: row.flag(5),
            receiver,
        })
    }

    async fn primary(&self, layout: &Layout) -> Result<Primary, Error> {
        let sender = |row: &Row| Sender {
            name: row.text(0).to_owned(),
            is_streaming: row.flag(1),
            is_synchronous: row.flag(2),
            flushed: row.lsn(3).unwrap_or_default(),
            reply_time: row.text(4).to_owned(),
        };
        let senders = self.rows(SENDERS).await?.iter().map(sender).collect();

        // Read second, so that the position covers every commit that a since unlisted standby confirmed.
        let own = format!(
            "SELECT pg_walfile_name(pg_current_wal_lsn()), pg_current_wal_flush_lsn(), \
             current_setting('synchronous_standby_names'), EXISTS (SELECT FROM {WEAK_SETTINGS})"
        );
        let row = self.row(&own).await?;
        let timeline = timeline_of(row.text(0)).ok_or_else(|| Error::Query("it gave no timeline".into()))?;

        Ok(Primary {
            history: history::read(&layout.wal(), timeline)?,
            flushed: row.lsn(1).unwrap_or_default(),
            synchronous_names: row.text(2).to_owned(),
            has_weak_settings: row.flag(3),
            senders,
        })
    }

    async fn row(&self, sql: &str) -> Result<Row, Error> {
        self.rows(sql).await?.pop().ok_or_else(|| Error::Query("it gave no row".into()))
    }

    async fn rows(&self, sql: &str) -> Result<Vec<Row>, Error> {
        let messages = self.client.simple_query(sql).await.map_err(query_error)?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(Row(row)),
            _ => None,
        });
        Ok(rows.collect())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// The history of the timeline that a standby is replaying. No SQL function gives that timeline.
pub(crate) async fn replayed_history(layout: &Layout) -> Result<Vec<Fork>, Error> {
    let conninfo =
        format!("host={SOCKET_DIR} port={} user={SUPERUSER} replication=true", Engine::Postgres.port());
    let row =
        within(Duration::from_secs(10), "Postgres", program::psql(&conninfo, &["IDENTIFY_SYSTEM"])).await?;

    let timeline = row.split('|').nth(1).and_then(|timeline| timeline.parse().ok());
    history::read(&layout.wal(), timeline.ok_or_else(|| Error::Query("it gave no timeline".into()))?)
}

/// The timeline in the name of a WAL segment.
pub(crate) fn timeline_of(segment: &str) -> Option<u32> {
    u32::from_str_radix(segment.get(..8)?, 16).ok()
}

/// Fails if `work`, which waits for `peer`, takes longer than `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    peer: &'static str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(Error::Timeout(peer)))
}

/// NULL reads as empty text.
struct Row(SimpleQueryRow);

impl Row {
    fn text(&self, column: usize) -> &str {
        self.0.try_get(column).ok().flatten().unwrap_or_default()
    }

    fn flag(&self, column: usize) -> bool {
        self.text(column) == "t"
    }

    fn lsn(&self, column: usize) -> Option<Lsn> {
        Lsn::parse(self.text(column))
    }
}

fn query_error(error: tokio_postgres::Error) -> Error {
    Error::Query(error.as_db_error().map_or_else(|| error.to_string(), |error| error.message().to_owned()))
}
