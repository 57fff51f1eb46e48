//! A superuser's session with a Postgres member, through `psql` in its container.
//!
//! The node never opens the member's socket itself, since the container controls the path to it.

use nodectl_agent::containers::Host;
use nodectl_backup::postgres::{BackupEnd, Position, SEGMENT_BYTES};
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::database::SUPERUSER;
use nodectl_model::database::activity::BACKUP_APPLICATION;
use nodectl_model::database::layout::SOCKET_DIR;
use nodectl_model::database::users::login::DISABLE_SESSION_TIMEOUTS;
use nodectl_runtime::{ExecSession, ExecSpec};
use std::time::Duration;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Lines, Take,
};
use tokio::time::Instant;

const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// A backup begins with a checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1800);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(120);
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(200);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const ERROR_BYTES_MAX: u64 = 1000;
const END_OF_RESULT: &str = "end-of-result";

/// The database's own settings must not interfere.
const OPTIONS: &str =
    "-c search_path=pg_catalog -c statement_timeout=0 -c lock_timeout=0 -c client_min_messages=error";

/// The timeline, the WAL that no failover can lose (if a standby confirms any), and the time.
const CONFIRMED: &str = "
    SELECT left(pg_walfile_name(pg_current_wal_flush_lsn()), 8),
        CASE WHEN current_setting('synchronous_standby_names') = '' THEN pg_current_wal_flush_lsn()
        ELSE (SELECT max(least(flush_lsn, pg_current_wal_flush_lsn())) FROM pg_stat_replication
              WHERE sync_state IN ('sync', 'quorum') AND flush_lsn IS NOT NULL) END - '0/0',
        floor(extract(epoch FROM statement_timestamp()) * 1000)::bigint;";

/// The temporary slot keeps the WAL that is written during the copy. The functions were renamed in version 15.
const START_BACKUP: &str = r"
    SELECT pg_current_wal_flush_lsn(),
        pg_create_physical_replication_slot('nodectl_copy_' || pg_backend_pid(), true, true);
    SELECT current_setting('server_version_num')::int >= 150000 AS is_new \gset
    \if :is_new
        \set stop 'pg_backup_stop(false)'
        SELECT pg_backup_start('nodectl', true);
    \else
        \set stop 'pg_stop_backup(false, false)'
        SELECT pg_start_backup('nodectl', true, false);
    \endif";

const STOP_BACKUP: &str = "
    SELECT lsn - '0/0', ceil(extract(epoch FROM clock_timestamp()) * 1000)::bigint,
        encode(convert_to(labelfile, 'UTF8'), 'hex'), coalesce(spcmapfile, '') = '' FROM :stop;";

const POSITION: &str = "
    SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0';";

const SLOT: &str = "nodectl_archive";

#[derive(Debug, thiserror::Error)]
pub(in crate::storage::jobs) enum Error {
    #[error("the database is not running on its node")]
    NotRunning,
    #[error("could not query the database: {0}")]
    Query(String),
    #[error(
        "the database has a tablespace, which cannot be copied: move its tables to pg_default and drop it"
    )]
    Tablespace,
    #[error("no standby confirmed the WAL of the backup")]
    Unconfirmed,
}

type Output = Box<dyn AsyncRead + Send + Unpin>;

/// Dropping it ends the session, and with that any backup.
pub(in crate::storage::jobs) struct Psql {
    input: Box<dyn AsyncWrite + Send + Unpin>,
    output: Lines<BufReader<Take<Output>>>,
    errors: Output,
    _process: ExecSession,
}

impl Psql {
    /// Connects to the member that mounts the volume.
    pub async fn open(host: &Host, volume: &VolumeKey) -> Result<Self, Error> {
        let container = host.volume_users(std::slice::from_ref(volume)).pop().ok_or(Error::NotRunning)?;
        let command = format!("psql -XAtqw -v ON_ERROR_STOP=1 -h {SOCKET_DIR} -U {SUPERUSER} -d postgres");
        let spec = ExecSpec {
            command: command.split(' ').map(str::to_owned).collect(),
            env: vec![("PGOPTIONS".into(), OPTIONS.into()), ("PGAPPNAME".into(), BACKUP_APPLICATION.into())],
            ..ExecSpec::default()
        };

        let mut process = container.exec(spec).await.map_err(|error| Error::Query(error.to_string()))?;
        let (Some(input), Some(output), Some(errors)) =
            (process.take_stdin(), process.take_stdout(), process.take_stderr())
        else {
            return Err(Error::Query("psql has no pipes".into()));
        };
        let output = BufReader::new(output.take(OUTPUT_BYTES_MAX)).lines();

        let mut psql = Self { input, output, errors, _process: process };
        psql.query(DISABLE_SESSION_TIMEOUTS, QUERY_TIMEOUT).await?;
        Ok(psql)
    }

    /// The position up to which a primary's WAL is safe, and the time just before it was read. `None` if the
    /// primary needs a standby and has none.
    pub async fn confirmed(&mut self) -> Result<Option<(Position, u64)>, Error> {
        let row = self.query(CONFIRMED, QUERY_TIMEOUT).await?;
        let parse = || -> Option<Option<(Position, u64)>> {
            let [timeline, lsn, time_ms] = row.split('|').collect::<Vec<_>>()[..] else { return None };
            if lsn.is_empty() {
                return Some(None);
            }
            let position =
                Position { timeline: u32::from_str_radix(timeline, 16).ok()?, lsn: lsn.parse().ok()? };
            Some(Some((position, time_ms.parse().ok()?)))
        };
        parse().ok_or_else(unexpected)
    }

    /// Keeps the WAL from `from_lsn` in a replication slot, or drops that. A slot that Postgres has given up,
    /// because it held too much, is replaced.
    pub async fn hold_wal(&mut self, from_lsn: Option<u64>) -> Result<(), Error> {
        let slot = format!("FROM pg_replication_slots WHERE slot_name = '{SLOT}'");
        let sql = match from_lsn {
            None => format!("SELECT pg_drop_replication_slot(slot_name) {slot};"),
            Some(lsn) => {
                let lsn = format!("'{:X}/{:X}'", lsn >> 32, lsn & 0xFFFF_FFFF);
                format!(
                    "SELECT pg_drop_replication_slot(slot_name) {slot} AND (restart_lsn IS NULL OR wal_status = 'lost');
                     SELECT pg_create_physical_replication_slot('{SLOT}', true) WHERE NOT EXISTS (SELECT {slot});
                     SELECT pg_replication_slot_advance(slot_name, {lsn}) {slot} AND restart_lsn < {lsn};"
                )
            }
        };
        self.query(&sql, QUERY_TIMEOUT).await.map(drop)
    }

    /// The end of the WAL that a primary has flushed, or that a standby has replayed.
    pub async fn position(&mut self) -> Result<u64, Error> {
        self.query(POSITION, QUERY_TIMEOUT).await?.parse().map_err(|_| unexpected())
    }

    /// Fails on a standby.
    pub async fn start_backup(&mut self) -> Result<(), Error> {
        self.query(START_BACKUP, CHECKPOINT_TIMEOUT).await.map(drop)
    }

    pub async fn stop_backup(&mut self) -> Result<BackupEnd, Error> {
        let row = self.query(STOP_BACKUP, QUERY_TIMEOUT).await?;
        let parse = || -> Option<(BackupEnd, bool)> {
            let [lsn, time_ms, label, is_whole] = row.split('|').collect::<Vec<_>>()[..] else { return None };
            let label = String::from_utf8(hex::decode(label).ok()?).ok()?;
            Some((
                BackupEnd { label, stop_lsn: lsn.parse().ok()?, time_ms: time_ms.parse().ok()? },
                is_whole == "t",
            ))
        };

        let (end, is_whole) = parse().ok_or_else(unexpected)?;
        if is_whole { Ok(end) } else { Err(Error::Tablespace) }
    }

    /// Stops the backup, and waits until no failover can abandon its WAL.
    pub async fn stop_confirmed_backup(&mut self) -> Result<BackupEnd, Error> {
        let (end, began) = (self.stop_backup().await?, Instant::now());
        let needed = end.stop_lsn.checked_next_multiple_of(SEGMENT_BYTES).ok_or_else(unexpected)?;

        while self.confirmed().await?.is_none_or(|(position, _)| position.lsn < needed) {
            if began.elapsed() > CONFIRMATION_TIMEOUT {
                return Err(Error::Unconfirmed);
            }
            tokio::time::sleep(CONFIRMATION_INTERVAL).await;
        }
        Ok(end)
    }

    /// Runs statements, and returns the last row.
    async fn query(&mut self, sql: &str, limit: Duration) -> Result<String, Error> {
        let script = format!("{sql}\n\\echo {END_OF_RESULT}\n");
        let exchange = async {
            // If psql has exited, its error output says why.
            let _ = self.input.write_all(script.as_bytes()).await;
            let mut row = String::new();
            while let Ok(Some(line)) = self.output.next_line().await {
                if line == END_OF_RESULT {
                    return Ok(row);
                }
                row = line;
            }

            let mut text = Vec::new();
            let _ = (&mut self.errors).take(ERROR_BYTES_MAX).read_to_end(&mut text).await;
            Err(Error::Query(
                String::from_utf8_lossy(&text).lines().next().unwrap_or("psql ended").to_owned(),
            ))
        };

        let outcome = tokio::time::timeout(limit, exchange).await;
        outcome.unwrap_or_else(|_| Err(Error::Query(format!("no answer within {} s", limit.as_secs()))))
    }
}

fn unexpected() -> Error {
    Error::Query("it gave an unexpected answer".into())
}
