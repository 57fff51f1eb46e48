//! Renders `postgresql.conf`, `pg_hba.conf` and connection strings.
//!
//! The defaults for TLS come first, then the data directory's own `postgresql.conf`, so that a derived image keeps
//! its settings. The release's follow, and then the managed ones. Postgres reads the users' settings last, so
//! `parameters.rs` keeps the managed ones out of their file.

use crate::layout::{Environment, Layout};
use crate::status::{Upstream, Wanted};
use nodectl_model::database::layout::SOCKET_DIR;
use nodectl_model::database::{Engine, REPLICATION_USER, SUPERUSER, own};

/// The managed settings whose values never change.
const FIXED: [(&str, &str); 20] = [
    ("listen_addresses", "*"),
    ("unix_socket_directories", SOCKET_DIR),
    ("password_encryption", "scram-sha-256"),
    ("fsync", "on"),
    ("full_page_writes", "on"),
    ("synchronous_commit", "on"),
    // Postgres's own restart would leave the gate open.
    ("restart_after_crash", "off"),
    ("hot_standby", "on"),
    // pg_rewind needs it.
    ("wal_log_hints", "on"),
    // The node reads the WAL from the volume.
    ("archive_mode", "off"),
    ("restore_command", ""),
    ("recovery_target_timeline", "latest"),
    ("recovery_min_apply_delay", "0"),
    ("max_wal_senders", "20"),
    ("max_replication_slots", "20"),
    // The primary's gate depends on these replies.
    ("wal_receiver_status_interval", "1s"),
    ("wal_receiver_timeout", "3s"),
    ("wal_receiver_create_temp_slot", "off"),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
];

/// Slots that retain WAL for a standby have this prefix and its slot number.
pub(crate) const SLOT_PREFIX: &str = "member_";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Files {
    pub settings: String,
    pub hba: String,
}

pub(crate) fn render(layout: &Layout, environment: &Environment, wanted: &Wanted) -> Files {
    let path = |path: std::path::PathBuf| quote(&path.to_string_lossy());
    let mut lines = vec![
        "ssl = on".to_owned(),
        format!("ssl_cert_file = {}", path(layout.certificate_file())),
        format!("ssl_key_file = {}", path(layout.key_file())),
        format!("include_if_exists {}", path(layout.data.join("postgresql.conf"))),
    ];
    lines.extend(wal_size_mib(environment.disk_bytes).map(|mib| format!("max_wal_size = {mib}MB")));
    lines.push(environment.settings.clone());
    lines.extend(wanted.is_read_only.then(|| "default_transaction_read_only = on".to_owned()));
    let managed = managed(layout, environment, wanted);
    lines.extend(managed.iter().map(|(name, value)| format!("{name} = {}", quote(value))));

    Files { settings: lines.join("\n") + "\n", hba: hba(wanted.is_open) }
}

/// The `max_wal_size` for a disk that Postgres's default of 1 GB would crowd: an eighth of it, but at least four
/// segments. Postgres recycles that much WAL instead of deleting it.
fn wal_size_mib(disk_bytes: u64) -> Option<u64> {
    let mib = ((disk_bytes >> 20) / 8).max(64);
    (mib < 1024).then_some(mib)
}

/// Connects to the member in `slot`. The password is in a file, so it appears in no argument or variable.
pub(crate) fn conninfo(layout: &Layout, environment: &Environment, slot: u32) -> String {
    format!(
        "host={slot}.{} port={} user={REPLICATION_USER} dbname=postgres passfile={} sslmode=disable \
         gssencmode=disable connect_timeout=2 keepalives_idle=5 keepalives_interval=2 keepalives_count=3",
        environment.peer_domain,
        Engine::Postgres.port(),
        layout.password_file().display()
    )
}

pub(crate) fn password_file(password: &str) -> String {
    format!("*:*:*:{REPLICATION_USER}:{}\n", password.replace('\\', "\\\\").replace(':', "\\:"))
}

fn managed(layout: &Layout, environment: &Environment, wanted: &Wanted) -> Vec<(&'static str, String)> {
    // The short timeout is for standbys only: pg_basebackup is silent while it syncs a file.
    let streaming = |upstream: &Upstream| {
        let base = conninfo(layout, environment, upstream.slot);
        format!("{base} application_name={} options=-cwal_sender_timeout=5s", upstream.standby_name)
    };
    let retained_mib = (environment.disk_bytes >> 20).div_ceil(4).clamp(64, 16 * 1024);
    // A new primary has no slots yet, so every member keeps some WAL for the others.
    let kept_mib = if wanted.is_replicated { (retained_mib / 4).min(256) } else { 0 };

    let mut settings = Vec::from(FIXED.map(|(name, value)| (name, value.to_owned())));
    settings.extend([
        ("port", Engine::Postgres.port().to_string()),
        ("hba_file", layout.hba_file().to_string_lossy().into_owned()),
        ("synchronous_standby_names", wanted.synchronous_names.clone()),
        ("primary_conninfo", wanted.upstream.as_ref().map(streaming).unwrap_or_default()),
        ("primary_slot_name", format!("{SLOT_PREFIX}{}", environment.slot)),
        ("max_slot_wal_keep_size", format!("{retained_mib}MB")),
        ("wal_keep_size", format!("{kept_mib}MB")),
        // Postgres logs every retry. A reload or a promotion ends the wait at once.
        ("wal_retrieve_retry_interval", String::from(if wanted.is_idle { "60s" } else { "100ms" })),
    ]);
    settings
}

/// The gate. While it is closed, only the other members and the local superuser can connect. An app with a database of
/// its own can connect to no other.
fn hba(is_open: bool) -> String {
    let members = format!(
        "local all {SUPERUSER} trust\nlocal replication {SUPERUSER} trust\n\
         host postgres {REPLICATION_USER} all scram-sha-256\nhost replication {REPLICATION_USER} all scram-sha-256\n"
    );
    let confinement = format!("host all +{} all reject\n", own::GROUP);
    if !is_open {
        return members + &confinement;
    }
    format!(
        "{members}local all all trust\nhost samerole +{} all scram-sha-256\n{confinement}host all all all scram-sha-256\n",
        own::GROUP
    )
}

pub(crate) fn quote(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member() -> (Layout, Environment) {
        let layout = Layout { volume: "/v".into(), data: "/v/pgdata".into(), run: "/run".into() };
        let settings = "work_mem = 4MB\nfsync = off\n".to_owned();
        (
            layout,
            Environment {
                slot: 2,
                peer_domain: "postgres.db.internal".into(),
                settings,
                disk_bytes: 8 << 30,
            },
        )
    }

    #[test]
    fn managed_settings_come_last_and_cap_the_retained_wal() {
        let (layout, environment) = member();
        let upstream = Upstream { slot: 1, timeline: 1, standby_name: "m2".into() };
        let wanted = Wanted { upstream: Some(upstream), is_replicated: true, ..Wanted::default() };

        let Files { settings, hba } = render(&layout, &environment, &wanted);
        assert!(settings.find("fsync = off") < settings.find("fsync = 'on'"));
        for expected in
            ["= 'host=1.postgres.db.internal ", "max_slot_wal_keep_size = '2048MB'", "= 'member_2'"]
        {
            assert!(settings.contains(expected), "{expected} is not in {settings}");
        }
        assert!(!hba.contains("host all all") && !hba.contains("samerole"));
    }

    #[test]
    fn small_disk_gets_less_wal_unless_the_release_says_otherwise() {
        let (layout, large) = member();
        assert!(!render(&layout, &large, &Wanted::default()).settings.contains("max_wal_size"));

        let small = Environment { disk_bytes: 2 << 30, settings: "max_wal_size = 1GB".into(), ..large };
        let settings = render(&layout, &small, &Wanted::default()).settings;
        assert!(
            settings.contains("postgresql.conf'\nmax_wal_size = 256MB\nmax_wal_size = 1GB\n"),
            "{settings}"
        );
    }

    #[test]
    fn users_cannot_change_a_managed_setting() {
        let (layout, environment) = member();
        for (name, value) in managed(&layout, &environment, &Wanted::default()) {
            assert!(nodectl_model::database::parameters::is_reserved(name, &value), "{name}");
        }
    }
}
