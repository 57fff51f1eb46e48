//! The memory and CPU of a service. Under Docker, one that states none reserves nothing and has no limit.

use super::Outcome::Changed;
use super::Target;
use super::service::Service;
use super::values::{bytes, image_name, size};
use super::yaml::entries;

/// The reservation of a service that states no resources: about what a small one uses when idle.
const RESERVED_MEMORY_BYTES: u64 = 64 << 20;
const RESERVED_CPU: &str = "25m";
/// Enough for nearly every image, and it still stops a leak.
const BURST_MEMORY_BYTES: u64 = 2 << 30;
/// The limit where all of it counts, against a quota or a node. nodectl's 256 MB is too little for MySQL.
const COUNTED_MEMORY_BYTES: u64 = 512 << 20;
/// The manifest's minimum.
const RESERVATION_BYTES_MIN: u64 = 4_000_000;
/// Parts of the names of images that do not start with [`COUNTED_MEMORY_BYTES`].
const LARGE_IMAGES: [&str; 12] = [
    "cassandra",
    "clickhouse",
    "elasticsearch",
    "gitlab",
    "kafka",
    "keycloak",
    "kibana",
    "logstash",
    "metabase",
    "mssql",
    "opensearch",
    "sonarqube",
];

impl Service<'_> {
    /// Sets what the file leaves open. Call after its own limits are translated.
    pub fn set_resources(&mut self) {
        let source = self.source;
        // A one-shot holds its reservation only briefly, and new defaults would run a deployed one again.
        let can_reserve_less = !self.app.is_one_shot;
        if can_reserve_less && ["cpu", "cpu_max"].iter().all(|key| self.process.get(*key).is_none()) {
            self.process["cpu"] = RESERVED_CPU.into();
        }
        if !source["x-nodectl"]["process"]["memory"].is_null() {
            return;
        }

        let reserved = [&source["mem_reservation"], &source["deploy"]["resources"]["reservations"]["memory"]];
        let mut reserved =
            reserved.into_iter().filter_map(|size| bytes(size.as_str()?).ok()).max().filter(|it| *it > 0);
        let stated = self.process["memory"]
            .as_str()
            .and_then(|size| nodectl_model::syntax::quantity::parse_bytes(size).ok());
        let limit = stated.unwrap_or_else(|| self.default_limit().max(reserved.unwrap_or(0)));
        if stated.is_none() {
            reserved = reserved.or(Some(RESERVED_MEMORY_BYTES));
            self.report(
                "mem_limit",
                Changed(format!("every process has a limit; memory is set to {}", size(limit))),
            );
            self.process["memory"] = size(limit).into();
        }

        if let Some(reserved) = reserved.filter(|reserved| can_reserve_less && *reserved < limit) {
            self.process["memory_reservation"] = size(reserved.max(RESERVATION_BYTES_MIN)).into();
        }
    }

    fn default_limit(&self) -> u64 {
        let source = self.source;
        let image = source["image"].as_str().unwrap_or_default();
        let is_large = LARGE_IMAGES
            .iter()
            .any(|name| image_name(source).contains(name) || image.contains(&format!("{name}/server")));

        // Jobs and release commands inherit the limit, and reserve all of it.
        let extension = &source["x-nodectl"];
        let may_burst = !self.app.is_one_shot
            && extension["job"].is_null()
            && extension["deploy"]["release_command"].is_null()
            && !matches!(self.context.target, Target::Cluster(it) if it.has_memory_quota);

        let values = entries(&source["environment"]).filter_map(|(_, value)| value.as_str());
        let heaps = values.flat_map(str::split_whitespace).filter_map(|word| word.strip_prefix("-Xmx"));
        let heaps = heaps.filter_map(|heap| bytes(heap).ok()).map(|heap| heap.saturating_mul(2));
        heaps.fold(if may_burst || is_large { BURST_MEMORY_BYTES } else { COUNTED_MEMORY_BYTES }, u64::max)
    }
}
