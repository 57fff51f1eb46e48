//! Keeps a second instance from splitting a web process's files between two volumes, unless the manifest asks for it.
//! Start at [`ClusterState::check_split_in_deploy`].
//!
//! Only a change that begins such a split is refused. The API asks before a deploy and before `scale`, and never for a
//! restart, a change of the config, a rollback or a revert.

use super::layer_files::is_within;
use super::{Mount, Source};
use crate::ClusterState;
use crate::app::volume::copies::program;
use crate::app::{App, AppSpec, ProcessSpec, Release};
use crate::command::Rejection;
use crate::ids::{AppKey, ProcessName};
use crate::manifest::image_volumes::{anonymous_name, holds_data};
use crate::manifest::volumes_with;
use crate::project::public_process;

/// Words in the names of images and directories of database servers, which corrupt files that two of them open.
#[rustfmt::skip]
const DATABASE_WORDS: &[&str] = &[
    "arangodb", "cassandra", "clickhouse", "cockroach", "couchdb", "elasticsearch", "etcd", "influxdb", "influxdb2",
    "kafka", "mariadb", "meilisearch", "minio", "mongo", "mongodb", "mssql", "mysql", "neo4j", "opensearch", "pgdata",
    "pgvector", "postgis", "postgres", "postgresql", "prometheus", "qdrant", "rabbitmq", "redis", "timescaledb",
    "typesense", "valkey",
];
const DATABASE_PORTS: [u16; 10] = [1433, 2379, 3306, 5432, 5984, 6379, 8086, 9042, 9200, 27017];
const MONGODB_DIRECTORIES: [&str; 2] = ["/data/db", "/data/configdb"];

impl ClusterState {
    /// Refuses a spec that would begin to split a volume.
    ///
    /// # Errors
    /// The message names the values of `volumes` to choose from.
    pub fn check_split_in_deploy(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        image_name: &str,
        resets_scale: bool,
    ) -> Result<(), Rejection> {
        let app = self.app(key).map(|app| &**app);
        for (name, process) in &spec.processes {
            let scale = app.filter(|_| !resets_scale).and_then(|app| app.scale.get(name)).copied();
            let split = self.new_split(app, spec, name, scale);
            if split.is_empty() {
                continue;
            }

            let mut message = refusal(name, process, &split, image_name, |list| {
                format!("volumes = {list} in [process.{name}]")
            });
            if !has_several_instances(process, None) {
                message.push_str(". Its count is from `nodectl scale`, which --reset-scale ends");
            } else if spec.project_name().is_some() {
                message.push_str(
                    ". In a Compose file, replicas share a named volume, and each has its own anonymous one",
                );
            }
            return Err(Rejection::Conflict(message));
        }
        Ok(())
    }

    /// Refuses a count that would begin to split a volume.
    ///
    /// # Errors
    /// The message names the commands to choose from.
    pub fn check_split_in_scale(
        &self,
        app: &App,
        release: &Release,
        name: &ProcessName,
        count: u32,
    ) -> Result<(), Rejection> {
        let split = self.new_split(Some(app), &release.spec, name, Some(count));
        if split.is_empty() || count <= 1 {
            return Ok(());
        }

        let command = |list: String| setting_command(&app.key, name, "volumes", &list);
        let process = &release.spec.processes[name];
        Err(Rejection::Conflict(refusal(name, process, &split, &release.image_name, command)))
    }

    /// A note if the loss of one machine would stop all instances of the process. `scale` overrides its count.
    pub fn one_machine_note(
        &self,
        name: &ProcessName,
        process: &ProcessSpec,
        scale: Option<u32>,
    ) -> Option<String> {
        if process.once || process.placement.standby.is_some() {
            return None;
        }

        let is_several = has_several_instances(process, scale);
        let has_other_node = self.nodes.values().filter(|it| !it.witness && !it.is_disposable()).count() > 1;
        let shared = process.mounts.iter().find(|mount| mount.is_shared()).and_then(Mount::volume_name);
        match (shared, process.volumes().next()) {
            (Some(volume), _) if is_several || has_other_node => Some(format!(
                "{name}: all instances depend on the one machine that has volume {volume}; with one instance and \
                 without `shared`, standby = true in [process.{name}] keeps a copy on another"
            )),
            (None, Some(volume)) if !is_several && has_other_node => Some(format!(
                "{name}: its instance depends on the one machine that has volume {volume}; standby = true in \
                 [process.{name}] keeps a copy on another"
            )),
            _ => None,
        }
    }

    /// The mounts of a process whose files its instances would split, and do not split so far.
    fn new_split<'a>(
        &self,
        app: Option<&App>,
        spec: &'a AppSpec,
        name: &ProcessName,
        scale: Option<u32>,
    ) -> Vec<&'a Mount> {
        let Some(process) = spec.processes.get(name) else { return Vec::new() };
        if !has_several_instances(process, scale) || !spec.has_http_route(name) {
            return Vec::new();
        }

        let is_split_already = |volume: &str| {
            let Some((app, base)) = app.and_then(|app| Some((app, self.base_release(app)?))) else {
                return false;
            };
            base.spec.processes.iter().any(|(name, process)| {
                process.volumes().any(|it| it == volume)
                    && has_several_instances(process, app.scale.get(name).copied())
            })
        };
        let is_new_split = |mount: &&Mount| match &mount.source {
            Source::Volume { name, is_separate: false, .. } => {
                // Compose gives a volume even to `VOLUME /tmp`.
                let is_temporary = !holds_data(&mount.path) && *name == anonymous_name(&mount.path);
                !is_temporary && !is_split_already(name)
            }
            _ => false,
        };
        process.mounts.iter().filter(is_new_split).collect()
    }
}

/// Whether the process has several instances at any time. The manifest's count matters even under `scale`, because
/// `scale PROCESS=auto` returns to it.
pub(crate) fn has_several_instances(process: &ProcessSpec, scale: Option<u32>) -> bool {
    let windows = process.schedule.iter().map(Some).chain([None]);
    let mut counts = windows.map(|window| process.limits_in(window).max).chain(scale);
    process.placement.extent.follows_nodes()
        || (!process.once && !process.placement.exclusive && counts.any(|count| count > 1))
}

/// Whether to offer `shared = true` for the directory: the parser accepts it, and it is not a database server's.
pub(crate) fn may_share(process: &ProcessSpec, path: &str, image_name: &str) -> bool {
    let repository = image_name.split('@').next().unwrap_or_default().rsplit('/').next().unwrap_or_default();
    let repository = repository.split(':').next().unwrap_or_default();
    let program = process.command.iter().flatten().next().map_or("", String::as_str);
    let has_word = |text: &str| text.split(['/', '-', '_', '.']).any(|word| DATABASE_WORDS.contains(&word));

    let is_database = [repository, program, path].into_iter().any(has_word)
        || is_within(path, &MONGODB_DIRECTORIES)
        || process.port.is_some_and(|port| DATABASE_PORTS.contains(&port));
    !is_database && process.placement.standby.is_none() && !process.placement.extent.follows_nodes()
}

/// The `app set` that gives a key of a process a TOML value, quoted for a shell and for a message.
pub(crate) fn setting_command(app: &AppKey, process: &ProcessName, key: &str, value: &str) -> String {
    format!("`{} app set -a {app} '{process}.{key}={}'`", program(app), value.replace('\'', r"'\''"))
}

impl AppSpec {
    /// Whether the process gets HTTP requests. One named `web` has the default host even if it is a TCP service, but
    /// nobody sends requests there.
    pub fn has_http_route(&self, name: &ProcessName) -> bool {
        let is_tcp_service = self.tcp.iter().any(|it| it.process == *name && it.target_port.is_none());
        self.routes.iter().any(|route| route.process == *name)
            || (public_process(self) == Some(name) && !is_tcp_service)
    }
}

/// `instruction` tells how to give `volumes` a value.
fn refusal(
    name: &ProcessName,
    process: &ProcessSpec,
    split: &[&Mount],
    image_name: &str,
    instruction: impl Fn(String) -> String,
) -> String {
    let choice = |is_shared: bool| {
        let mut chosen = process.clone();
        for mount in chosen.mounts.iter_mut().filter(|mount| split.iter().any(|it| it.path == mount.path)) {
            match &mut mount.source {
                Source::Volume { name, .. } if is_shared => {
                    mount.source = Source::Shared { name: name.clone(), owner: None };
                }
                Source::Volume { is_separate, .. } => *is_separate = true,
                _ => {}
            }
        }
        instruction(volumes_with(&chosen, &[]))
    };

    let volumes: Vec<&str> = split.iter().filter_map(|mount| mount.volume()).collect();
    let mut message = format!(
        "each instance of {name} would have its own volume {}, so a request would miss the files that another \
         instance has written",
        volumes.join(" and ")
    );
    if split.iter().all(|mount| may_share(process, &mount.path, image_name)) {
        message.push_str(&format!(". To give all instances the same files, on one node: {}", choice(true)));
    }
    format!("{message}. If each instance is meant to have its own data: {}", choice(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(keys: &str) -> ProcessSpec {
        let spec = crate::manifest::parse("f", &format!("app = 'shop'\n[process.web]\n{keys}")).unwrap().spec;
        spec.processes.into_values().next().unwrap()
    }

    #[test]
    fn sharing_is_not_offered_for_the_files_of_a_database_server() {
        for (keys, path, image, expected) in [
            ("", "/app/uploads", "shop:1", true),
            ("", "/data", "redis.example/shop:postgres", true),
            ("", "/data", "docker.io/library/redis:7", false),
            ("", "/data", "clickhouse/clickhouse-server@sha256:00", false),
            ("", "/var/lib/postgresql/data", "shop:1", false),
            ("", "/data/db", "shop:1", false),
            ("port = 3306", "/data", "shop:1", false),
            ("command = ['/usr/bin/redis-server']", "/data", "shop:1", false),
            ("everywhere = true", "/data", "shop:1", false),
        ] {
            assert_eq!(may_share(&web(keys), path, image), expected, "{keys} {path} {image}");
        }
    }

    #[test]
    fn any_source_of_a_count_gives_several_instances() {
        for (keys, scale, expected) in [
            ("", None, false),
            ("", Some(2), true),
            ("count = 2", Some(1), true),
            ("everywhere = true", None, true),
            ("autoscale = { min = 0, max = 1 }", None, false),
            ("schedule = [{ start = '08:00', end = '18:00', count = 2 }]", None, true),
            ("exclusive = true", Some(2), false),
        ] {
            assert_eq!(has_several_instances(&web(keys), scale), expected, "{keys} {scale:?}");
        }
    }
}
