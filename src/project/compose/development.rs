//! Recognizes a Compose file that only supports a developer who runs the app outside of it.

use super::Source;

/// Parts of the names of their images.
pub(crate) const BACKING_SERVICES: [&str; 20] = [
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

impl Source {
    /// Whether every service is a database, a queue or a similar tool.
    pub fn has_only_backing_services(&self) -> bool {
        self.services().all(|(_, service)| {
            let image = service["image"].as_str().unwrap_or_default();
            service["build"].is_null() && BACKING_SERVICES.iter().any(|name| image.contains(name))
        })
    }
}
