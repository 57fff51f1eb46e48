//! Sums the last seconds by app, process, release and node.

use super::instances::{InstanceUsage, ResourceUsage, Selection};
use super::series::Traffic;
use super::{CURRENT_TICKS, Counts, History, INTERVAL, Samples};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::autoscale::CommandReading;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{NodeId, ProcessKey, ProcessName, ReleaseNumber};
use nodectl_model::instance::{Instance, Phase};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The sum over a group of instances.
#[derive(Debug, Default)]
pub(super) struct Totals {
    running: u32,
    measured: Option<ResourceUsage>,
    requests_per_second: f64,
    in_flight: f64,
    disk_bytes: Option<u64>,
}

/// The selection for [`History::current`].
pub struct Query<'a> {
    pub apps: Vec<&'a App>,
    pub with_releases: bool,
    /// The number of instances that a process should have.
    pub wanted: &'a dyn Fn(&App, &ProcessName) -> u32,
}

/// One app's samples.
struct AppSamples<'a> {
    instances: Vec<(&'a Instance, InstanceUsage)>,
    traffic: Vec<&'a Traffic>,
    /// The time that `traffic` covers; zero if no proxy reports.
    length: Duration,
}

impl History {
    pub fn current(&self, state: &ClusterState, query: &Query<'_>) -> v1::CurrentUsageReply {
        let samples = self.lock();
        let length = if samples.has_any_proxy() { samples.recent_ticks.iter().sum() } else { Duration::ZERO };
        let mut by_node: BTreeMap<NodeId, Totals> = BTreeMap::new();
        let mut apps = Vec::new();
        for app in &query.apps {
            let of_app = AppSamples::new(&samples, state, app, length);
            for (instance, usage) in &of_app.instances {
                by_node.entry(instance.node).or_default().add(instance, usage);
            }
            apps.push(v1::AppUsage {
                app: app.key.app.to_string(),
                other_tenant: String::new(),
                figures: Some(of_app.metrics(None, None)),
                processes: of_app.processes(&samples, state, app, query),
                releases: if query.with_releases { of_app.releases() } else { Vec::new() },
            });
        }

        let of_node = |node: &Node| {
            let is_reporting = samples.nodes.get(&node.id).is_some_and(|node| node.has_proxy(samples.clock));
            node_usage(node, by_node.get(&node.id).unwrap_or(&Totals::default()), is_reporting)
        };
        let mut nodes: Vec<_> = state.nodes.values().map(|node| of_node(node)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));

        v1::CurrentUsageReply { apps, nodes }
    }
}

fn node_usage(node: &Node, totals: &Totals, is_reporting: bool) -> v1::NodeUsage {
    let requests =
        v1::UsageFigures { requests_per_second: Some(totals.requests_per_second), ..Default::default() };
    v1::NodeUsage {
        node_id: node.id.to_string(),
        name: node.name.to_string(),
        zone: node.zone.to_string(),
        figures: Some(if is_reporting { totals.with(requests) } else { v1::UsageFigures::default() }),
        instances: totals.running,
        cpu_capacity_milli: node.capacity.cpu_milli,
        memory_capacity_bytes: node.capacity.memory_bytes,
    }
}

impl<'a> AppSamples<'a> {
    fn new(samples: &'a Samples, state: &'a ClusterState, app: &App, length: Duration) -> Self {
        let usage = |instance| samples.usage(instance, INTERVAL * CURRENT_TICKS, Selection::Always);
        let instances =
            state.instances_of(&app.key).map(|instance| (&**instance, usage(&**instance))).collect();
        let recent = samples.apps.get(&app.key).into_iter().flat_map(|series| series.recent());
        // The reports of the current tick are still arriving.
        Self { instances, traffic: recent.filter(|traffic| traffic.tick < samples.tick).collect(), length }
    }

    fn metrics(&self, process: Option<&ProcessName>, release: Option<ReleaseNumber>) -> v1::UsageFigures {
        let is_selected = |name: &ProcessName| process.is_none_or(|process| process == name);
        let (mut totals, mut counts) = (Totals::default(), Counts::default());
        for (instance, usage) in &self.instances {
            if is_selected(&instance.process) && release.is_none_or(|number| number == instance.release) {
                totals.add(instance, usage);
            }
        }

        for traffic in &self.traffic {
            if is_selected(&traffic.process) && traffic.release == release {
                counts.add(&traffic.counts);
            }
        }

        totals.with(counts.metrics(self.length))
    }

    fn processes(
        &self,
        samples: &Samples,
        state: &ClusterState,
        app: &App,
        query: &Query<'_>,
    ) -> Vec<v1::ProcessUsage> {
        let specs = state.current_releases(app).flat_map(|release| &release.spec.processes);
        let names: BTreeSet<&ProcessName> =
            specs.filter(|(_, spec)| !spec.once).map(|(name, _)| name).collect();

        let usage = |name: &ProcessName| {
            let autoscaled =
                state.autoscaled_process(&ProcessKey { app: app.key.clone(), process: name.clone() });
            let ready =
                self.instances.iter().filter(|(i, _)| i.process == *name && state.counts_as_ready(i)).count();
            let (command_number, command_failure) =
                match autoscaled.and_then(|process| samples.command_reading(state, &process)) {
                    Some(CommandReading::Number(milli)) => (Some(*milli as f64 / 1000.0), String::new()),
                    Some(CommandReading::Failed(cause)) => (None, cause.clone()),
                    None => (None, String::new()),
                };
            v1::ProcessUsage {
                command_number,
                command_failure,
                process: name.to_string(),
                figures: Some(self.metrics(Some(name), None)),
                ready: ready as u32,
                wanted: (query.wanted)(app, name),
                autoscale: autoscaled.map(|process| process.policy.into()),
                asleep: autoscaled.is_some_and(|process| process.is_asleep()),
            }
        };

        names.into_iter().map(usage).collect()
    }

    fn releases(&self) -> Vec<v1::ReleaseUsage> {
        let mut numbers: BTreeSet<_> = self.instances.iter().map(|(instance, _)| instance.release).collect();
        numbers.extend(self.traffic.iter().filter_map(|traffic| traffic.release));
        let usage = |number: ReleaseNumber| v1::ReleaseUsage {
            release: number.0,
            figures: Some(self.metrics(None, Some(number))),
        };
        numbers.into_iter().map(usage).collect()
    }
}

impl Totals {
    pub fn add(&mut self, instance: &Instance, usage: &InstanceUsage) {
        self.running += u32::from(matches!(instance.observed.phase, Phase::Starting | Phase::Running));
        if let Some(resources) = usage.resources {
            let sum = self.measured.get_or_insert_default();
            sum.cpu_milli += resources.cpu_milli;
            sum.memory_bytes = sum.memory_bytes.saturating_add(resources.memory_bytes);
        }

        if let Some(bytes) = usage.disk_bytes {
            self.disk_bytes = Some(self.disk_bytes.unwrap_or(0).saturating_add(bytes));
        }

        if let Some(requests) = usage.requests {
            self.requests_per_second += requests.per_second;
            self.in_flight += requests.in_flight;
        }
    }

    /// Zero if nothing runs, and `None` if nothing that runs was measured.
    pub fn resources(&self) -> Option<ResourceUsage> {
        self.measured.or((self.running == 0).then(ResourceUsage::default))
    }

    fn with(&self, requests: v1::UsageFigures) -> v1::UsageFigures {
        let resources = self.resources();
        v1::UsageFigures {
            cpu_milli: resources.map(|resources| resources.cpu_milli),
            memory_bytes: resources.map(|resources| resources.memory_bytes),
            in_flight: resources.map(|_| self.in_flight),
            written_bytes: self.disk_bytes,
            ..requests
        }
    }
}
