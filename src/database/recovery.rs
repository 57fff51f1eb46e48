//! Replays the WAL of a fork or a restore, in a server that nothing else can reach, and promotes it.
//!
//! The volume's `recovery.json` is deleted last, so an interrupted recovery continues at the next start.

use crate::control::Control;
use crate::layout::{Layout, remove, sync_dir};
use crate::{Error, confine, file_error, log, parameters, program, saved_settings};
use nodectl_model::database::manifest::CONFINED_VARIABLE;
use nodectl_model::database::origin::{RECOVERY_FILE, Recovery};
use nodectl_model::database::users::login;
use nodectl_model::database::users::revoked;
use rustix::process::Signal;
use std::fs;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::process::{Child, Command};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Does nothing unless the volume asks for a recovery. Leaves the data as `initdb` does: a stopped primary.
pub(crate) async fn run(layout: &Layout) -> Result<(), Error> {
    let path = layout.volume.join(RECOVERY_FILE);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(file_error("read", &path))?,
    };
    let recovery: Recovery = serde_json::from_slice(&text)
        .map_err(|error| Error::Other(format!("{RECOVERY_FILE} is invalid: {error}")))?;

    log("replaying the WAL of the copied data");
    let mut server = start(layout, &recovery).await?;
    await_promotion(layout, &mut server).await?;
    if std::env::var_os(CONFINED_VARIABLE).is_some() {
        confine::remove_credentials(layout).await?;
    } else if recovery.disables_subscriptions {
        confine::disable_subscriptions(layout).await?;
    }
    confine::reopen(layout).await?;
    confine::run(layout, "postgres", &[&login::forget_if_replaced()]).await?;
    if recovery.keeps_users {
        let revoke = revoked::sql(&recovery.removed_logins, &recovery.replaced_logins);
        confine::run(layout, "postgres", &[&login::adopt_restored_data(), &revoke]).await?;
    }
    let saved = saved_settings::read(layout).await?;
    stop(server).await?;

    if let Some(values) = saved {
        parameters::write(layout, &values)?;
    }
    remove(&path)?;
    sync_dir(&layout.volume)
}

async fn start(layout: &Layout, recovery: &Recovery) -> Result<Child, Error> {
    let write = |path: &std::path::Path, text: &str| fs::write(path, text).map_err(file_error("write", path));
    // Postgres renames the label when it begins, and deletes the signal when it has finished.
    if layout.data.join("backup_label").exists() {
        write(&layout.data.join("recovery.signal"), "")?;
        sync_dir(&layout.data)?;
    }
    remove(&layout.data.join("postmaster.pid"))?;

    let limits = Control::read(layout).await?.limits;
    let (config, hba) = (layout.run.join("recovery.conf"), layout.run.join("recovery_hba.conf"));
    write(&config, &limits.iter().map(|(name, value)| format!("{name} = {value}\n")).collect::<String>())?;
    write(&hba, "local all all trust\n")?;

    let mut command = Command::new("postgres");
    command.arg("-D").arg(&layout.data).kill_on_drop(true);
    let paths = [("config_file", &config), ("hba_file", &hba), ("unix_socket_directories", &layout.run)];
    command.args(paths.map(|(name, path)| format!("--{name}={}", path.display())));
    command.arg(format!("--ident_file={}", layout.data.join("pg_ident.conf").display()));
    command.args(settings(recovery).iter().map(|setting| format!("--{setting}")));
    // Syncing every file by itself takes seconds, although the node has just synced them all.
    let version = fs::read_to_string(layout.data.join("PG_VERSION")).unwrap_or_default();
    if version.trim().parse::<u32>().is_ok_and(|major| major >= 14) {
        command.arg("--recovery_init_sync_method=syncfs");
    }

    command.spawn().map_err(|error| failed(format!("the image cannot run it: {error}")))
}

/// They go on the command line, where the original's `ALTER SYSTEM` cannot override them.
fn settings(recovery: &Recovery) -> Vec<String> {
    let target = match recovery.last_lsn {
        Some(lsn) => format!("recovery_target_lsn={:X}/{:X}", lsn >> 32, lsn & 0xFFFF_FFFF),
        None => "recovery_target=immediate".to_owned(),
    };
    let fixed = [
        // All WAL is in pg_wal, where Postgres looks once this command has failed.
        "restore_command=false",
        "recovery_target_action=promote",
        "hot_standby=off",
        "listen_addresses=",
        "port=5432",
        "archive_mode=off",
        "synchronous_standby_names=",
        "max_logical_replication_workers=0",
        "autovacuum=off",
        "shared_buffers=32MB",
    ];

    let chosen = [target, format!("recovery_target_timeline={}", recovery.timeline)];
    fixed.map(str::to_owned).into_iter().chain(chosen).collect()
}

/// The last line of `postmaster.pid` has the server's state.
async fn await_promotion(layout: &Layout, server: &mut Child) -> Result<(), Error> {
    loop {
        let text = fs::read_to_string(layout.data.join("postmaster.pid")).unwrap_or_default();
        if text.lines().last().is_some_and(|state| state.trim() == "ready") {
            return Ok(());
        }
        if let Ok(ended) = tokio::time::timeout(POLL_INTERVAL, server.wait()).await {
            let status = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
            return Err(failed(format!("it could not recover the copied data ({status}); its log says why")));
        }
    }
}

async fn stop(mut server: Child) -> Result<(), Error> {
    if let Some(pid) = server.id().and_then(program::pid) {
        let _ = rustix::process::kill_process(pid, Signal::INT);
    }
    match server.wait().await {
        Ok(status) if status.success() => Ok(()),
        ended => Err(failed(format!("it did not stop cleanly after the recovery: {ended:?}"))),
    }
}

fn failed(reason: String) -> Error {
    Error::Program { program: "postgres".into(), reason }
}
