//! Builds the spec of a database's app.

use super::{APP_DATABASE, APP_USER, Credential, Database, Engine, Origin, VOLUME, layout, settings};
use crate::app::backup::BackupSpec;
use crate::app::network::NetworkSpec;
use crate::app::placement::{Attribute, Placement};
use crate::app::secret::{SECRETS_DIR, SecretFile, SecretRef};
use crate::app::volume::{Mount, Source};
use crate::app::{
    AppSpec, ContainerOptions, DeployPolicy, Health, ProbeTarget, ProcessSpec, Share, StopPolicy, TcpSpec,
};
use crate::command::Rejection;
use crate::resources::Bytes;
use crate::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The variable of a Postgres member that holds lines of `postgresql.conf`.
pub const SETTINGS_VARIABLE: &str = "NODECTL_POSTGRES_SETTINGS";
/// Set for a temporary copy, whose member deletes the original's passwords and subscriptions from the data.
pub const CONFINED_VARIABLE: &str = "NODECTL_POSTGRES_CONFINED";

// Files in `SECRETS_DIR`.
pub const SUPERUSER_PASSWORD_FILE: &str = "superuser-password";
pub const REPLICATION_PASSWORD_FILE: &str = "replication-password";
pub const APP_PASSWORD_FILE: &str = "app-password";
const VALKEY_CONFIG_FILE: &str = "valkey.conf";

const HOUR: Duration = Duration::from_secs(3600);

/// The resources of each member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub memory_bytes: u64,
    pub cpu_milli: u64,
}

impl Size {
    pub fn default_of(engine: Engine) -> Self {
        match engine {
            Engine::Postgres => Self { memory_bytes: 512_000_000, cpu_milli: 100 },
            Engine::Valkey => Self { memory_bytes: 256_000_000, cpu_milli: 100 },
        }
    }

    /// The size in a release of a database's app.
    pub fn of(spec: &AppSpec) -> Option<Self> {
        let process = spec.processes.values().next()?;
        Some(Self { memory_bytes: process.memory_bytes, cpu_milli: process.cpu_milli })
    }

    /// # Errors
    /// The engine cannot work with so little.
    pub fn check(self, engine: Engine) -> Result<(), Rejection> {
        let least = match engine {
            Engine::Postgres => 128_000_000,
            Engine::Valkey => 32_000_000,
        };
        if self.memory_bytes < least {
            let (least, given) = (Bytes(least), Bytes(self.memory_bytes));
            return Err(Rejection::Invalid(format!(
                "{engine} needs at least {least} of memory; {given} is too little"
            )));
        }
        if self.cpu_milli == 0 {
            return Err(Rejection::Invalid("a database needs at least 1m of CPU".into()));
        }
        Ok(())
    }
}

impl ClusterState {
    /// The spec of [`app_spec`] with its secrets pinned. No config is merged into it. It keeps the limits of the
    /// `previous` spec that ran the same data.
    ///
    /// # Errors
    /// One of the database's secrets does not exist.
    pub fn database_spec(
        &self,
        database: &Database,
        size: Size,
        previous: Option<&AppSpec>,
    ) -> Result<AppSpec, Rejection> {
        let mut spec = app_spec(database, size, previous);
        self.pin_secrets(&database.key.tenant, &mut spec).map_err(|name| {
            Rejection::Conflict(format!("the secret {name} of database {} does not exist", database.key))
        })?;
        Ok(spec)
    }
}

impl ProcessSpec {
    /// Whether it has the shape of a managed database's server. A worker knows only the spec. A manifest can imitate
    /// the shape, but only by reserving all the memory that the process can use.
    pub fn is_database_server(&self) -> bool {
        let is_member = self.container.entrypoint.iter().flatten().any(|word| word == layout::PROGRAM);
        let is_valkey = self.secret_files.iter().any(|secret| secret.file == VALKEY_CONFIG_FILE);
        (is_member || is_valkey) && self.need().memory_bytes == self.memory_bytes
    }

    /// Whether it runs under the supervisor of a database's member.
    pub fn has_supervisor(&self) -> bool {
        self.container.entrypoint.iter().flatten().next().is_some_and(|program| program == layout::PROGRAM)
    }
}

/// The count is always 1. The members are set by scaling the app, so that adding some restarts none.
pub fn app_spec(database: &Database, size: Size, previous: Option<&AppSpec>) -> AppSpec {
    let previous = previous.and_then(|spec| spec.processes.get(&database.engine.process()));
    let engine = database.engine;
    let common = ProcessSpec {
        cpu_milli: size.cpu_milli,
        memory_bytes: size.memory_bytes,
        port: Some(engine.port()),
        // Replaying a log after a crash can take long, and a restart would only repeat it.
        health: Health { grace: HOUR, ..Health::default() },
        stop: StopPolicy { signal: None, grace: Duration::from_secs(60), pre_stop: None },
        placement: Placement { max_per: BTreeMap::from([(Attribute::Node, 1)]), ..Placement::default() },
        ..ProcessSpec::default()
    };
    let process = match engine {
        Engine::Postgres => postgres_process(database, common, previous),
        Engine::Valkey => valkey_process(database, common, previous),
    };

    AppSpec {
        processes: BTreeMap::from([(engine.process(), process)]),
        tcp: vec![TcpSpec {
            process: engine.process(),
            port: Some(engine.port()),
            public_port: None,
            target_port: None,
        }],
        deploy: DeployPolicy {
            max_unavailable: Share::Count(1),
            // A copy's first rollout includes fetching its data.
            deadline: if database.origin == Origin::Empty { HOUR } else { 24 * HOUR },
            watch: Some(Duration::ZERO),
            ..DeployPolicy::default()
        },
        network: network(database),
        ..AppSpec::default()
    }
}

fn postgres_process(database: &Database, common: ProcessSpec, previous: Option<&ProcessSpec>) -> ProcessSpec {
    let file =
        |name: &str, credential| SecretFile { mode: Some(0o400), ..secret_file(database, name, credential) };
    let previous = previous.and_then(|process| process.env.get(SETTINGS_VARIABLE)).map(String::as_str);
    let mut env = BTreeMap::from([
        (SETTINGS_VARIABLE.to_owned(), settings::postgres(common.memory_bytes, previous)),
        ("PGDATA".to_owned(), format!("{}/{}", layout::MOUNT, layout::DATA_DIR)),
    ]);
    env.extend(database.is_temporary().then(|| (CONFINED_VARIABLE.to_owned(), "1".to_owned())));
    if database.set_aside_from.is_some() {
        env.insert(super::users::set_aside::AWAITED_VARIABLE.to_owned(), "1".to_owned());
    }

    ProcessSpec {
        container: ContainerOptions {
            entrypoint: Some(vec![layout::PROGRAM.into(), layout::VERB.into()]),
            // The user's id differs between the variants of the image.
            user: Some("postgres".into()),
            init: true,
            shm_bytes: Some(settings::postgres_shm_bytes(common.memory_bytes)),
            ..ContainerOptions::default()
        },
        // The instance is ready while its supervisor runs. Routing follows the roles instead.
        health: Health {
            target: ProbeTarget { port: Some(layout::SUPERVISOR_PORT), ..ProbeTarget::default() },
            ..common.health.clone()
        },
        // Allows for the shutdown checkpoint.
        stop: StopPolicy { signal: None, grace: Duration::from_secs(120), pre_stop: None },
        env,
        mounts: vec![
            volume(layout::MOUNT),
            Mount {
                path: layout::SOCKET_DIR.to_owned(),
                read_only: false,
                source: Source::Tmpfs { size_bytes: 4 << 20 },
            },
        ],
        // Base backups and the WAL archive take the place of volume backups.
        backups: BTreeMap::from([(
            VOLUME.to_owned(),
            BackupSpec { is_opted_out: true, ..BackupSpec::default() },
        )]),
        secret_files: vec![
            file(SUPERUSER_PASSWORD_FILE, Credential::Superuser),
            file(REPLICATION_PASSWORD_FILE, Credential::Replication),
            file(APP_PASSWORD_FILE, Credential::Password),
        ],
        ..common
    }
}

/// Every write is synced before its reply, and a full database refuses writes instead of dropping keys.
fn valkey_process(database: &Database, common: ProcessSpec, previous: Option<&ProcessSpec>) -> ProcessSpec {
    let previous_limit = previous.and_then(super::valkey_limit::initial_limit);
    let data_bytes = settings::valkey_data_bytes(common.memory_bytes, previous_limit);
    let mut command = format!(
        "valkey-server {SECRETS_DIR}/{VALKEY_CONFIG_FILE} --dir {} --appendonly yes --appendfsync always \
         --maxmemory {data_bytes} --maxmemory-policy noeviction",
        layout::VALKEY_MOUNT
    );
    let mut container = ContainerOptions::default();
    if database.has_roles() {
        // The defaults of both buffers can exceed the member's memory.
        command += &format!(
            " --repl-backlog-size {} --client-output-buffer-limit replica {} 0 0",
            data_bytes / 20,
            data_bytes / 4
        );
        container.entrypoint = Some(vec![layout::PROGRAM.into(), layout::VALKEY_VERB.into()]);
        container.init = true;
    }
    let mut command: Vec<String> = command.split(' ').map(str::to_owned).collect();
    // The log has all the data, so periodic snapshots would only cost memory and disk.
    command.extend(["--save".to_owned(), String::new()]);

    ProcessSpec {
        command: Some(command),
        container,
        mounts: vec![volume(layout::VALKEY_MOUNT)],
        secret_files: vec![
            secret_file(database, VALKEY_CONFIG_FILE, Credential::ConfigFile),
            secret_file(database, APP_PASSWORD_FILE, Credential::Password),
        ],
        ..common
    }
}

/// An app that lists the database in `depends_on` gets the parts of the URL too.
fn network(database: &Database) -> NetworkSpec {
    let mut network = NetworkSpec { is_private: true, ..NetworkSpec::default() };
    // Its data may hold foreign tables and scheduled jobs that lead to production.
    if database.is_temporary() {
        (network.is_isolated, network.egress) = (true, Some(BTreeSet::new()));
    }

    let mut secrets = vec![("URL", Credential::Url), ("PASSWORD", Credential::Password)];
    if database.engine == Engine::Postgres {
        secrets.push(("REPLICA_URL", Credential::ReplicaUrl));
        network.published.insert("USER".into(), APP_USER.into());
        network.published.insert("NAME".into(), APP_DATABASE.into());
    }

    for (variable, credential) in secrets {
        network.published_secrets.insert(variable.to_owned(), database.secret(credential));
    }
    network
}

fn volume(path: &str) -> Mount {
    let source = Source::Volume { name: VOLUME.to_owned(), size_bytes: None, is_separate: false };
    Mount { path: path.to_owned(), read_only: false, source }
}

fn secret_file(database: &Database, name: &str, credential: Credential) -> SecretFile {
    SecretFile::new(name.to_owned(), SecretRef::newest(database.secret(credential)))
}
