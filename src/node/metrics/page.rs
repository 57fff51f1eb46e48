//! Collects the node's metrics on request and renders them as OpenMetrics text. Naming follows
//! <https://prometheus.io/docs/practices/naming/>.

use crate::state::source::StateSource;
use nodectl_agent::containers;
use nodectl_base::telemetry::figures::{self, Taken};
use nodectl_controller::backups::series::Series;
use nodectl_model::cluster::condition::Condition;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, InstanceId, NodeId, ProcessKey, RaftId};
use nodectl_model::instance::{Instance, Phase};
use nodectl_proxy::Supervisor;
use nodectl_scheduler::explain;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

pub(super) type Labels = Vec<(&'static str, String)>;

/// Renders this node's metrics.
pub async fn page(
    node: NodeId,
    state_source: &StateSource,
    containers: &containers::Host,
    supervisor: &Supervisor,
    started: SystemTime,
    data_dir: &Path,
) -> String {
    let mut families = Vec::new();
    families.extend(of_process(started));
    families.extend(super::machine::families(data_dir));
    if let Some(raft) = state_source.store() {
        families.extend(of_raft(&raft.metrics()));
        families.extend(of_cluster(raft));
        families.extend(of_backups(raft));
        families.extend(super::jobs::families(&raft.view().state, raft.now()));
        families.extend(of_conditions(raft).await);
    }

    let known = state_source.instances(node);
    families.extend(of_runtime(&containers.usage(), &known));
    // If the proxy does not respond, omit only its metrics.
    if let Ok(stats) = supervisor.stats().await {
        families.extend(of_proxy(&stats));
    }

    render(families)
}

/// One name, with a value for each set of labels.
#[derive(Debug)]
pub(super) struct Family {
    name: &'static str,
    help: &'static str,
    unit: Option<Unit>,
    pub values: Vec<(Labels, Value)>,
}

#[derive(Clone, Debug)]
pub(super) enum Value {
    Gauge(f64),
    /// Named without `_total`, which the format adds.
    Counter(f64),
    Histogram {
        bounds_us: &'static [u64],
        taken: Vec<u64>,
        sum_us: u64,
    },
}

impl Family {
    pub fn new(name: &'static str, help: &'static str, unit: Option<Unit>) -> Self {
        Self { name, help, unit, values: Vec::new() }
    }

    pub fn with(mut self, labels: Labels, value: Value) -> Self {
        self.values.push((labels, value));
        self
    }
}

fn gauge(name: &'static str, help: &'static str, value: f64) -> Family {
    Family::new(name, help, None).with(Vec::new(), Value::Gauge(value))
}

fn counter(name: &'static str, help: &'static str, value: u64) -> Family {
    Family::new(name, help, None).with(Vec::new(), Value::Counter(value as f64))
}

fn histogram(name: &'static str, help: &'static str, taken: Taken) -> Family {
    let value = Value::Histogram {
        bounds_us: &figures::BOUNDS_US,
        taken: taken.buckets.to_vec(),
        sum_us: taken.sum_us,
    };
    Family::new(name, help, Some(Unit::Seconds)).with(Vec::new(), value)
}

fn of_process(started: SystemTime) -> Vec<Family> {
    let seconds = started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let info = Family::new("nodectl_build_info", "Version of nodectl; always 1", None)
        .with(vec![("version", env!("CARGO_PKG_VERSION").to_owned())], Value::Gauge(1.0));
    let mut families = vec![
        info,
        Family::new(
            "process_start_time",
            "Start time of the node process since the Unix epoch",
            Some(Unit::Seconds),
        )
        .with(Vec::new(), Value::Gauge(seconds)),
    ];

    if let Some((cpu_seconds, resident_bytes)) = crate::setup::machine::own_usage() {
        families.push(
            Family::new("process_cpu", "CPU time used by the node process", Some(Unit::Seconds))
                .with(Vec::new(), Value::Counter(cpu_seconds)),
        );
        families.push(
            Family::new("process_resident_memory", "Memory of the node process", Some(Unit::Bytes))
                .with(Vec::new(), Value::Gauge(resident_bytes as f64)),
        );
    }

    families
}

fn of_raft(now: &nodectl_raft::Metrics) -> Vec<Family> {
    let number = |n: u64| n as f64;
    vec![
        gauge(
            "nodectl_raft_is_leader",
            "Whether this server is the leader",
            f64::from(u8::from(now.is_leader)),
        ),
        gauge(
            "nodectl_raft_has_leader",
            "Whether this server knows of a leader",
            f64::from(u8::from(now.leader.is_some())),
        ),
        gauge(
            "nodectl_raft_is_failed",
            "Whether Raft has stopped on this server",
            f64::from(u8::from(now.failure.is_some())),
        ),
        gauge("nodectl_raft_term", "Current Raft term", number(now.term)),
        gauge("nodectl_raft_log_last_index", "Index of the last log entry", number(now.last_log_index)),
        gauge("nodectl_raft_applied_index", "Index of the last applied entry", number(now.applied_index)),
        gauge(
            "nodectl_raft_snapshot_index",
            "Last index in the latest snapshot",
            number(now.snapshot_index.unwrap_or(0)),
        ),
        gauge("nodectl_raft_voters", "Servers that vote", number(now.voters.len() as u64)),
        gauge("nodectl_raft_learners", "Servers that do not vote", number(now.learners.len() as u64)),
        Family::new("nodectl_raft_log_size", "Size of the log on disk", Some(Unit::Bytes))
            .with(Vec::new(), Value::Gauge(number(now.log_bytes))),
        histogram(
            "nodectl_raft_proposal_duration",
            "Time to commit and apply proposals on the leader",
            figures::PROPOSALS.taken(),
        ),
        counter(
            "nodectl_raft_proposals_failed",
            "Proposals on the leader that failed or have an unknown outcome",
            figures::PROPOSALS_FAILED.get(),
        ),
        histogram("nodectl_raft_sync_duration", "Batched log writes to disk", figures::SYNCS.taken()),
    ]
}

/// Cluster state metrics, which every server has, and the leader's scheduler metrics.
fn of_cluster(raft: &nodectl_raft::Handle) -> Vec<Family> {
    let state = raft.view().state;
    let mut nodes = Family::new("nodectl_nodes", "Nodes of the cluster", None);
    for (name, status) in [("up", NodeStatus::Up), ("down", NodeStatus::Down)] {
        let count = state.nodes.values().filter(|node| node.status == status).count();
        nodes = nodes.with(vec![("status", name.to_owned())], Value::Gauge(count as f64));
    }

    let mut instances = Family::new("nodectl_instances", "Instances of the cluster, by phase", None);
    for (phase, name) in Phase::NAMES {
        let seen = state.instances().map(|instance| &instance.observed);
        let phases = seen.map(|seen| if seen.has_exited() { Phase::Stopped } else { seen.phase });
        let count = phases.filter(|its| *its == phase).count();
        instances = instances.with(vec![("phase", name.to_owned())], Value::Gauge(count as f64));
    }

    let (wanted, ready) = explain::totals(&state);
    vec![
        nodes,
        instances,
        gauge("nodectl_instances_wanted", "Desired instances", wanted.into()),
        gauge("nodectl_instances_ready", "Ready instances", ready.into()),
        gauge("nodectl_apps", "Apps of the cluster", state.apps.len() as f64),
        histogram(
            "nodectl_scheduler_plan_duration",
            "Scheduling plans made by this server as leader",
            figures::PLANS.taken(),
        ),
        counter("nodectl_scheduler_changes", "Planned changes that were applied", figures::CHANGES.get()),
        counter(
            "nodectl_scheduler_changes_refused",
            "Planned changes rejected because the state had changed",
            figures::CHANGES_REFUSED.get(),
        ),
    ]
}

/// Empty unless a backup store is set.
fn of_backups(raft: &nodectl_raft::Handle) -> Vec<Family> {
    let state = raft.view().state;
    let Some(store) = state.backup_store() else { return Vec::new() };
    let mut made =
        Family::new("nodectl_backup_timestamp", "Time of the last good backup, or 0", Some(Unit::Seconds));
    let mut size = Family::new("nodectl_backup_size", "Data in the last good backup", Some(Unit::Bytes));
    let mut failing = Family::new("nodectl_backup_failing", "Whether backups fail or are late", None);

    for series in Series::all(&state, &store, raft.now().unix_ms) {
        if series.is_deleted() || series.policy.spec.is_opted_out {
            continue;
        }
        let mut labels = vec![("subject", series.subject().to_string())];
        labels.extend(series.subject().app().and_then(tenant_label));

        let is_failing = series.status().is_failing();
        let latest = series.repository.latest.unwrap_or_default();
        made = made.with(labels.clone(), Value::Gauge((latest.at_ms / 1000) as f64));
        size = size.with(labels.clone(), Value::Gauge(latest.size_bytes as f64));
        failing = failing.with(labels, Value::Gauge(f64::from(u8::from(is_failing))));
    }

    vec![made, size, failing]
}

async fn of_conditions(raft: &nodectl_raft::Handle) -> [Family; 2] {
    let state = raft.view().state;
    let mut conditions = state.conditions(raft.now());
    if let Some(missing) = raft.lost_quorum().await {
        let missing: Vec<RaftId> = missing.into_iter().map(RaftId).collect();
        conditions.push(Condition::quorum_lost(&state, &missing, raft.metrics().voters.len()));
    }
    let count = gauge("nodectl_conditions", "Number of current cluster conditions", conditions.len() as f64);

    // Several volumes of one app would have the same labels.
    conditions.dedup_by_key(|condition| (condition.kind, condition.node.clone(), condition.app.clone()));

    let mut each = Family::new("nodectl_condition", "A current cluster condition; always 1", None);
    for Condition { kind, node, app, .. } in conditions {
        let subject = node
            .map(|name| name.to_string())
            .or(app.as_ref().map(ToString::to_string))
            .unwrap_or_else(|| "cluster".into());
        let mut labels =
            vec![("kind", kind.as_str().into()), ("severity", kind.severity().into()), ("subject", subject)];
        labels.extend(app.as_ref().and_then(tenant_label));
        each = each.with(labels, Value::Gauge(1.0));
    }

    [count, each]
}

fn of_runtime(
    usage: &[(InstanceId, u32, nodectl_runtime::Stats)],
    known: &BTreeMap<InstanceId, Arc<Instance>>,
) -> Vec<Family> {
    let mut cpu = Family::new("nodectl_instance_cpu", "CPU time used by an instance", Some(Unit::Seconds));
    let mut memory = Family::new("nodectl_instance_memory", "Memory of an instance", Some(Unit::Bytes));

    let mut pids = Family::new("nodectl_instance_processes", "Processes and threads of an instance", None);
    let mut kills = Family::new(
        "nodectl_instance_oom_kills",
        "Processes killed for exceeding the instance's memory limit",
        None,
    );

    let mut attempts =
        Family::new("nodectl_instance_starts", "Times that an instance was started, on its node", None);
    for (id, attempt, used) in usage {
        let Some(instance) = known.get(id) else { continue };
        let labels = || {
            let mut labels = process_labels(&instance.process_key());
            labels.extend([
                ("instance", format!("{}.{}", instance.process, instance.slot)),
                // Prometheus renames `instance`, and during a rollout two containers share its value.
                ("slot", instance.slot.to_string()),
                ("release", format!("v{}", instance.release)),
                ("instance_id", instance.id.to_string()),
            ]);
            labels
        };

        cpu = cpu.with(labels(), Value::Counter(used.cpu_us as f64 / 1e6));
        memory = memory.with(labels(), Value::Gauge(used.memory_bytes as f64));
        pids = pids.with(labels(), Value::Gauge(used.pids as f64));
        kills = kills.with(labels(), Value::Counter(used.oom_kills as f64));
        attempts = attempts.with(labels(), Value::Counter(f64::from(*attempt)));
    }

    vec![
        gauge("nodectl_containers_running", "Containers that run on this node", usage.len() as f64),
        histogram(
            "nodectl_container_start_duration",
            "Container start time, excluding the image fetch",
            figures::STARTS.taken(),
        ),
        counter(
            "nodectl_container_starts_failed",
            "Containers that could not be started",
            figures::STARTS_FAILED.get(),
        ),
        cpu,
        memory,
        pids,
        kills,
        attempts,
    ]
}

fn of_proxy(stats: &nodectl_proxy::Stats) -> Vec<Family> {
    let of = process_labels;
    let mut requests =
        Family::new("nodectl_proxy_requests", "Requests answered for a process, by class of status", None);
    let mut in_flight = Family::new("nodectl_proxy_requests_in_flight", "Requests in flight", None);
    let mut latency = Family::new(
        "nodectl_proxy_request_duration",
        "Time to response headers, by process",
        Some(Unit::Seconds),
    );
    let mut retries = Family::new("nodectl_proxy_retries", "Request retries", None);
    let mut received = Family::new("nodectl_proxy_received", "Request body bytes", Some(Unit::Bytes));
    let mut sent = Family::new("nodectl_proxy_sent", "Response body bytes", Some(Unit::Bytes));

    let mut waiting =
        Family::new("nodectl_proxy_requests_waiting", "Requests that wait for an instance to be ready", None);
    let mut waited =
        Family::new("nodectl_proxy_requests_waited", "Requests that have waited for an instance", None);

    let mut left_out = Family::new(
        "nodectl_proxy_instances_left_out",
        "Times an instance was temporarily ejected as an outlier",
        None,
    );
    let mut cache_hits = Family::new("nodectl_proxy_cache_hits", "Requests answered from the cache", None);
    for (key, service) in &stats.services {
        for (class, count) in ["1xx", "2xx", "3xx", "4xx", "5xx"].iter().zip(service.by_class) {
            let mut labels = of(key);
            labels.push(("code", (*class).to_owned()));
            requests = requests.with(labels, Value::Counter(count as f64));
        }

        in_flight = in_flight.with(of(key), Value::Gauge(service.in_flight as f64));
        let value = Value::Histogram {
            bounds_us: &nodectl_proxy::LATENCY_BOUNDS_US,
            taken: service.latency.to_vec(),
            sum_us: service.latency_sum_us,
        };
        latency = latency.with(of(key), value);
        retries = retries.with(of(key), Value::Counter(service.retries as f64));
        received = received.with(of(key), Value::Counter(service.bytes_in as f64));
        sent = sent.with(of(key), Value::Counter(service.bytes_out as f64));
        waiting = waiting.with(of(key), Value::Gauge(service.waiting as f64));
        waited = waited.with(of(key), Value::Counter(service.waited as f64));
        left_out = left_out.with(of(key), Value::Counter(service.left_out as f64));
        cache_hits = cache_hits.with(of(key), Value::Counter(service.cache_hits as f64));
    }

    vec![
        gauge("nodectl_proxy_connections", "Clients connected to the proxy", stats.connections as f64),
        counter("nodectl_proxy_unrouted_requests", "Requests that did not reach an app", stats.unrouted),
        counter(
            "nodectl_proxy_denied",
            "Requests and connections denied by the network policy",
            stats.denied,
        ),
        gauge(
            "nodectl_proxy_suspected_nodes",
            "Nodes that the proxy considers unreachable",
            stats.suspected.len() as f64,
        ),
        requests,
        in_flight,
        latency,
        retries,
        received,
        sent,
        waiting,
        waited,
        left_out,
        cache_hits,
    ]
    .into_iter()
    .chain(of_releases(stats))
    .collect()
}

/// Per-release metrics, as used by canary analysis.
fn of_releases(stats: &nodectl_proxy::Stats) -> [Family; 3] {
    let mut requests = Family::new("nodectl_release_requests", "Requests that a release was sent", None);
    let mut errors = Family::new(
        "nodectl_release_errors",
        "Requests that a release answered with 5xx, or did not answer",
        None,
    );
    let mut latency = Family::new(
        "nodectl_release_request_duration",
        "Time to response headers, by release",
        Some(Unit::Seconds),
    );

    let releases = stats.services.iter().flat_map(|(key, service)| {
        service.releases.iter().map(move |(release, stats)| (key, release, stats))
    });
    for (key, release, stats) in releases {
        let labels = || {
            let mut labels = process_labels(key);
            labels.push(("release", format!("v{}", release.0)));
            labels
        };
        requests = requests.with(labels(), Value::Counter(stats.counted.requests as f64));
        errors = errors.with(labels(), Value::Counter(stats.counted.errors as f64));

        let value = Value::Histogram {
            bounds_us: &nodectl_proxy::LATENCY_BOUNDS_US,
            taken: stats.counted.latency.to_vec(),
            sum_us: stats.latency_sum_us,
        };
        latency = latency.with(labels(), value);
    }

    [requests, errors, latency]
}

fn process_labels(key: &ProcessKey) -> Labels {
    let names = [("app", key.app.app.to_string()), ("process", key.process.to_string())];
    tenant_label(&key.app).into_iter().chain(names).collect()
}

/// The default tenant has no label, so that its series are the same with and without other tenants.
pub(super) fn tenant_label(key: &AppKey) -> Option<(&'static str, String)> {
    (!key.tenant.is_default()).then(|| ("tenant", key.tenant.to_string()))
}

fn render(families: Vec<Family>) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(MetricSnapshot(families)));
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
    text
}

#[derive(Debug)]
struct MetricSnapshot(Vec<Family>);

impl Collector for MetricSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in self.0.iter().filter(|family| !family.values.is_empty()) {
            let Family { name, help, unit, values } = family;
            let kind = values[0].1.metric_type();
            let mut metric = encoder.encode_descriptor(name, help, unit.as_ref(), kind)?;
            for (labels, value) in values {
                if labels.is_empty() {
                    value.write(&mut metric)?;
                } else {
                    value.write(&mut metric.encode_family(labels)?)?;
                }
            }
        }

        Ok(())
    }
}

impl Value {
    fn metric_type(&self) -> MetricType {
        match self {
            Value::Gauge(_) => MetricType::Gauge,
            Value::Counter(_) => MetricType::Counter,
            Value::Histogram { .. } => MetricType::Histogram,
        }
    }

    fn write(&self, metric: &mut MetricEncoder<'_>) -> fmt::Result {
        match self {
            Value::Gauge(value) => metric.encode_gauge(value),
            Value::Counter(value) => metric.encode_counter::<NoLabelSet, f64, f64>(value, None),
            Value::Histogram { bounds_us, taken, sum_us } => {
                let bounds = bounds_us.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
                let buckets: Vec<(f64, u64)> = bounds.zip(taken.iter().copied()).collect();
                let count = taken.iter().sum();
                metric.encode_histogram::<NoLabelSet>(*sum_us as f64 / 1e6, count, &buckets, None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_bucket_of_a_histogram_is_infinite() {
        let value = Value::Histogram { bounds_us: &[500_000], taken: vec![2, 1], sum_us: 2_000_000 };
        let page =
            render(vec![Family { name: "wait", help: "A wait", unit: None, values: vec![(vec![], value)] }]);

        assert!(page.contains("wait_bucket{le=\"0.5\"} 2\nwait_bucket{le=\"+Inf\"} 3\n"), "{page}");
    }
}
