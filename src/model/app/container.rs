//! Process settings that override the image's defaults, and the target of a health probe.

use super::files::FileMount;
use super::restart::Restart;
use crate::ids::ProcessName;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The counterparts of `docker run` flags. The default value overrides nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerOptions {
    /// Replaces ENTRYPOINT and, as in Docker, discards the image's CMD. May be empty.
    pub entrypoint: Option<Vec<String>>,
    /// A name or id, optionally followed by `:group`.
    pub user: Option<String>,
    pub working_dir: Option<String>,
    /// Size of /dev/shm; `None` is 64 MiB.
    pub shm_bytes: Option<u64>,
    /// Run a PID 1 that forwards signals and reaps orphans.
    pub init: bool,
    /// The health check is the image's HEALTHCHECK, and changes with the image.
    pub image_health: bool,
    pub files: Vec<FileMount>,
    /// `None` is `APP-PROCESS-SLOT`.
    pub hostname: Option<String>,
    /// Entries for /etc/hosts.
    pub extra_hosts: Vec<(String, IpAddr)>,
    pub restart: Restart,
    /// The paths whose files need not outlast the container; `/` stands for all.
    pub disposable: Vec<String>,
    /// From a UDP port of the instance's node to the port in the container.
    pub public_udp: BTreeMap<u16, u16>,
    pub metrics: Option<MetricsPage>,
    /// The part of the memory limit that placement counts; `None` is all of it.
    pub memory_reservation_bytes: Option<u64>,
    /// `None` unless the limit has its default value, and in releases from before feature level 5.
    pub memory_origin: Option<super::memory::Origin>,
    /// `None` unless a process without a port has the default `stop.grace`, or states ten seconds.
    pub grace_origin: Option<super::memory::Origin>,
    /// A job or release command has `mount_volumes = false`.
    pub skips_volumes: bool,
    /// Only in the copy of a release that a node gets, never in a stored one.
    pub guest: Option<Guest>,
}

/// The place at which a process serves metrics for Prometheus.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricsPage {
    /// `None` is the process's port.
    pub port: Option<u16>,
    /// May include a query.
    pub path: String,
}

impl MetricsPage {
    pub const DEFAULT_PATH: &str = "/metrics";
}

/// Marks a task whose named volumes are those of another process, and are mounted beside its instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guest {
    pub owner: ProcessName,
    /// The paths that get a stand-in for a volume. Only the tasks of releases from before feature level 9 have any.
    pub withheld_paths: Vec<String>,
    /// The error of a task that cannot have all the volumes; empty if it can.
    pub refusal: String,
}

impl Guest {
    /// Whether the task must fail with [`Self::refusal`] instead of starting.
    pub fn is_refused(&self) -> bool {
        !self.refusal.is_empty() && self.withheld_paths.is_empty()
    }
}

/// Overrides for TCP and HTTP probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeTarget {
    /// `None` is the process's port.
    pub port: Option<u16>,
    /// The Host header; `None` is the host of the process's first route.
    pub host: Option<String>,
    /// Extra request headers, by lower-case name.
    pub headers: BTreeMap<String, String>,
    /// The scheme with which visitors request the check's page. The agent derives it from the routes, so it is
    /// never stored.
    pub visitor_scheme: Option<Scheme>,
}

/// The scheme of a request's URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    pub fn name(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
        }
    }
}
