//! Recognizes a Compose file for a developer's machine: it only supports an app outside of it, or runs a working copy.

use super::Source;
use super::yaml::{items, strings};
use crate::ways::is_for_development;
use serde_json::Value;
use std::path::Path;

/// Parts of the names of their images.
const BACKING_SERVICES: [&str; 20] = [
    "adminer",
    "clickhouse",
    "elasticsearch",
    "kafka",
    "localstack",
    "mailhog",
    "mailpit",
    "mariadb",
    "memcached",
    "minio",
    "mongo",
    "mssql",
    "mysql",
    "pgadmin",
    "pgvector",
    "postg",
    "rabbitmq",
    "redis",
    "timescale",
    "valkey",
];

/// Parts of the names of other images that run beside an app.
const TOOLS: &str = "azurite caddy certbot cloudflared dynamodb grafana haproxy jaeger keycloak kibana mailcatcher \
    maildev meilisearch nats nginx opensearch prometheus selenium traefik watchtower zipkin zookeeper";
/// Words of the commands that reload a changed source.
const RELOADERS: [&str; 6] = ["--reload", "dev", "nodemon", "runserver", "start:dev", "--watch"];

/// Whether an image is that of a database, a queue or a similar tool.
pub(crate) fn is_backing(image: &str) -> bool {
    BACKING_SERVICES.iter().any(|name| image.contains(name))
}

/// As [`is_backing`], and also for proxies and monitoring.
pub(super) fn is_supporting(image: &str) -> bool {
    is_backing(image) || TOOLS.split_whitespace().any(|name| image.contains(name))
}

impl Source {
    /// Whether every service is a database, a queue or a similar tool.
    pub fn has_only_backing_services(&self) -> bool {
        self.services().all(|(_, service)| {
            service["build"].is_null() && is_backing(service["image"].as_str().unwrap_or_default())
        })
    }

    /// Whether a service runs the code of the working directory, or a build or a command for developers.
    pub(super) fn runs_working_copy(&self) -> bool {
        self.services().any(|(_, service)| self.mounts_code(service) || is_set_up_for_development(service))
    }

    fn mounts_code(&self, service: &Value) -> bool {
        let context = service["build"]["context"].as_str().map(Path::new);
        let is_code = |source: &Path| match context {
            Some(context) => context.starts_with(source) || source == context.join("src"),
            None => self.dir.starts_with(source),
        };
        // A monitor mounts the machine's root, which also holds the project.
        let binds =
            items(&service["volumes"]).iter().filter(|it| it["type"] == "bind" && it["is_on_node"] != true);
        binds.filter_map(|mount| mount["source"].as_str()).any(|source| is_code(Path::new(source)))
    }
}

fn is_set_up_for_development(service: &Value) -> bool {
    let build = &service["build"];
    let mut names = strings(&build["target"]).chain(strings(&build["dockerfile"]));
    let mut words = strings(&service["command"]).flat_map(str::split_whitespace);
    let mut modes = ["NODE_ENV", "RAILS_ENV", "FLASK_ENV"].iter().map(|name| &service["environment"][*name]);

    build.is_object()
        && (names.any(is_for_development)
            || words.any(|word| RELOADERS.contains(&word))
            || modes.any(|mode| mode == "development"))
}
