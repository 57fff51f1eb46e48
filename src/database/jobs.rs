//! The slow operations, which run beside the supervisor's loop: initdb, cloning, rewinding and checkpoints.
//!
//! New data is built in a staging directory, which the supervisor then installs. Any job may be cancelled.

use crate::config::{self, SLOT_PREFIX};
use crate::layout::{Environment, Layout, remove};
use crate::session::{self, Session, within};
use crate::status::{Job, JobKind, Survey};
use crate::{Error, program};
use nodectl_model::database::protocol::Lsn;
use nodectl_model::database::{APP_DATABASE, SUPERUSER};
use std::time::Duration;
use tokio::process::Command;

const SURVEY_TIMEOUT: Duration = Duration::from_secs(15);

const INIT_SCRIPTS_DIR: &str = "/docker-entrypoint-initdb.d";
/// Runs a derived image's scripts with the functions of the image's own entrypoint, as that would. Under Docker,
/// an app connects as the role that ran them, so here the app's role then gets their objects.
const RUN_INIT_SCRIPTS: &str = "source docker-entrypoint.sh; docker_setup_env; docker_temp_server_start postgres; \
    trap docker_temp_server_stop EXIT; docker_setup_db; docker_process_init_files /docker-entrypoint-initdb.d/*; \
    docker_process_sql -c \"$HAND_OVER\"";

/// Fails on a standby.
const DESCRIBE: &str = "SELECT system_identifier, pg_walfile_name(pg_current_wal_lsn()), \
    (SELECT min(substr(name, 9) COLLATE \"C\") FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'), \
    (SELECT bytes_per_wal_segment FROM pg_control_init()) FROM pg_control_system()";

/// Only a survey has a result.
pub(crate) async fn run(job: Job, layout: Layout, environment: Environment) -> Result<Option<Survey>, Error> {
    let upstream = job.upstream.map(|upstream| config::conninfo(&layout, &environment, upstream.slot));
    let upstream = upstream.unwrap_or_default();
    let slot = format!("{SLOT_PREFIX}{}", environment.slot);

    match job.kind {
        JobKind::Survey => {
            return within(SURVEY_TIMEOUT, "the primary", survey(&upstream, &slot)).await.map(Some);
        }
        JobKind::Initialize => initialize(&layout).await?,
        JobKind::Clone => clone(&layout, &upstream, &slot).await?,
        JobKind::TryRewind => try_rewind(&layout, &upstream).await?,
        JobKind::Rewind => drop(program::run(rewind(&layout, &upstream)).await?),
        JobKind::Checkpoint => Session::connect().await?.execute("CHECKPOINT").await?,
    }
    Ok(None)
}

async fn initialize(layout: &Layout) -> Result<(), Error> {
    let staging = layout.staging();
    remove(&staging)?;

    let mut initdb = Command::new("initdb");
    initdb.arg("--pgdata").arg(&staging).args([
        "--username",
        SUPERUSER,
        "--encoding=UTF8",
        "--data-checksums",
    ]);
    initdb.args(["--auth-local=trust", "--auth-host=reject"]);
    program::run(initdb).await?;

    if std::fs::read_dir(INIT_SCRIPTS_DIR).is_ok_and(|mut scripts| scripts.next().is_some()) {
        let mut scripts = Command::new("bash");
        scripts.args(["-c", RUN_INIT_SCRIPTS]).env("PGDATA", &staging);
        scripts.env("POSTGRES_USER", SUPERUSER).env("POSTGRES_DB", APP_DATABASE);
        scripts.env("HAND_OVER", include_str!("hand_over.sql"));
        program::run(scripts).await?;
    }
    Ok(())
}

/// Makes the primary retain WAL for this member from now on, and asks which WAL it has.
async fn survey(upstream: &str, slot: &str) -> Result<Survey, Error> {
    let own = format!("pg_replication_slots WHERE slot_name = '{slot}'");
    let drop_lost = format!("SELECT pg_drop_replication_slot(slot_name) FROM {own} AND wal_status = 'lost'");
    let create = format!(
        "SELECT pg_create_physical_replication_slot('{slot}', true) WHERE NOT EXISTS (SELECT FROM {own})"
    );

    let rows = program::psql(upstream, &[drop_lost.as_str(), create.as_str(), DESCRIBE]).await?;
    let survey = rows.lines().next_back().and_then(parse_survey);
    survey.ok_or_else(|| Error::Query("the primary did not describe its WAL".into()))
}

fn parse_survey(row: &str) -> Option<Survey> {
    let mut columns = row.split('|');
    // SQL has no unsigned integers.
    let system_id = columns.next()?.parse::<i64>().ok()?.cast_unsigned();
    let timeline = session::timeline_of(columns.next()?)?;

    let oldest = u64::from_str_radix(columns.next()?, 16).ok()?;
    let segment_bytes: u64 = columns.next()?.parse().ok()?;
    let (high, segment) = (oldest & !0xffff_ffff, oldest & 0xffff_ffff);
    Some(Survey { system_id, timeline, oldest: Lsn(high.checked_add(segment.checked_mul(segment_bytes)?)?) })
}

async fn clone(layout: &Layout, upstream: &str, slot: &str) -> Result<(), Error> {
    remove(&layout.staging())?;

    let mut command = Command::new("pg_basebackup");
    command.arg("--pgdata").arg(layout.staging()).args(["--dbname", upstream, "--slot", slot]);
    command.args(["--wal-method=stream", "--checkpoint=fast", "--no-manifest", "--no-password"]);
    program::run(command).await.map(drop)
}

/// Finds the usual reasons for a rewind to fail while the data is still unchanged.
async fn try_rewind(layout: &Layout, upstream: &str) -> Result<(), Error> {
    // pg_rewind reads the primary's timeline from its control file, which a promotion does not update.
    program::psql(upstream, &["CHECKPOINT"]).await?;

    let mut command = rewind(layout, upstream);
    command.arg("--dry-run");
    program::run(command).await.map(drop)
}

fn rewind(layout: &Layout, upstream: &str) -> Command {
    let mut command = Command::new("pg_rewind");
    command.arg("--target-pgdata").arg(&layout.data).args([
        "--source-server",
        upstream,
        "--no-ensure-shutdown",
    ]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survey_gives_the_start_of_the_oldest_segment() {
        let survey = parse_survey("-2|0000000A00000002000000FF|00000002000000FE|16777216");
        assert_eq!(
            survey,
            Some(Survey { system_id: u64::MAX - 1, timeline: 10, oldest: Lsn(0x2_FE00_0000) })
        );
        assert_eq!(parse_survey("(member_2,0/3000028)"), None);
    }
}
