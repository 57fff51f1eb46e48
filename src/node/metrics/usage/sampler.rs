//! Builds this node's usage report from its cgroups, its proxy's counters and its autoscaling commands.

use super::counters::Readings;
use crate::metrics::machine;
use nodectl_agent::{containers, scaling};
use nodectl_model::ids::{InstanceId, ProcessKey};
use nodectl_model::routes::account::Account;
use nodectl_model::routes::policy::BlockedCall;
use nodectl_proto::v1;
use nodectl_proxy::{Accounts, Supervisor, UnroutedHosts};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A proxy that takes longer is reported as missing, so that CPU and memory still arrive.
const PROXY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Sampler {
    containers: containers::Host,
    supervisor: Arc<Supervisor>,
    started: Instant,
    sampled: Instant,
    data_dir: PathBuf,
    /// `None` before the first sample: an adopted proxy's earlier requests are not recent.
    previous: Option<(Accounts, UnroutedHosts)>,
    readings: Readings,
    commands: scaling::Commands,
    /// The proxy's counts of blocked calls at the last sample.
    blocked: Option<BTreeMap<BlockedCall, u64>>,
}

impl Sampler {
    pub fn new(containers: containers::Host, supervisor: Arc<Supervisor>, data_dir: PathBuf) -> Self {
        let started = Instant::now();
        Self {
            containers,
            supervisor,
            started,
            sampled: started,
            data_dir,
            previous: None,
            readings: Readings::default(),
            commands: scaling::Commands::default(),
            blocked: None,
        }
    }

    pub async fn sample(&mut self) -> anyhow::Result<v1::UsageReport> {
        let reply = tokio::time::timeout(PROXY_TIMEOUT, self.supervisor.stats_and_accounts()).await;
        let reply = reply.ok().and_then(Result::ok);
        let (stats, counts) = reply.map(|(stats, accounts, hosts)| (stats, (accounts, hosts))).unzip();

        let containers = self.containers.clone();
        let data_dir = self.data_dir.clone();
        let since = std::mem::replace(&mut self.sampled, Instant::now());
        let started = self.started;
        let readings = std::mem::take(&mut self.readings);
        // The clock is read with the CPU counters, because a wait between them would distort the rates.
        let read = move || {
            let readings = readings.update(&containers.running_containers());
            let mut instances = readings.samples();
            for sample in &mut instances {
                let sidecars = containers.sidecar_usage(InstanceId(sample.instance));
                sample.cpu_us += sidecars.cpu_us;
                sample.memory_bytes += sidecars.memory_bytes;
                sample.sidecar_cpu_us = sidecars.cpu_us;
                sample.sidecar_memory_bytes = sidecars.memory_bytes;
            }
            (readings, instances, machine::sample(&data_dir), started.elapsed())
        };
        let (readings, mut instances, machine, elapsed) = tokio::task::spawn_blocking(read).await?;
        self.readings = readings;
        let clock_ms = elapsed.as_millis() as u64;

        for sample in &mut instances {
            let key = (InstanceId(sample.instance), sample.attempt);
            sample.disk_bytes = self.containers.disk_bytes(key.0);
            sample.was_paused = self.containers.was_paused_since(key.0, since);
            if let Some(served) = stats.as_ref().and_then(|stats| stats.instances.get(&key)) {
                sample.requests = Some(served.requests);
                sample.in_flight = u32::try_from(served.in_flight).unwrap_or(u32::MAX);
            }
        }

        let mut traffic = Vec::new();
        let mut unrouted = UnroutedHosts::new();
        if let Some((accounts, hosts)) = counts {
            if let Some((previous_accounts, previous_hosts)) = &self.previous {
                traffic = increase(previous_accounts, &accounts);
                unrouted = unrouted_increase(previous_hosts, &hosts);
            }
            self.previous = Some((accounts, hosts));
        }

        let has_proxy = stats.is_some();
        let blocked = stats.map(|stats| self.newly_blocked(stats.blocked)).unwrap_or_default();
        let command_readings = self.commands.poll(&self.containers).into_iter();
        let command_readings = command_readings.map(|(id, reading)| (id.0, reading.into())).collect();
        Ok(v1::UsageReport {
            clock_ms,
            has_proxy,
            instances,
            traffic,
            machine,
            unrouted,
            blocked,
            command_readings,
        })
    }

    fn newly_blocked(&mut self, current: BTreeMap<BlockedCall, u64>) -> Vec<v1::BlockedCall> {
        let previous = self.blocked.as_ref().unwrap_or(&current);
        let changed = current.iter().filter(|(call, count)| previous.get(call) != Some(count));
        let calls = changed.map(|(call, _)| call.into()).collect();
        self.blocked = Some(current);
        calls
    }
}

/// A count that has fallen was evicted or belongs to a new proxy, and adds nothing.
fn unrouted_increase(previous: &UnroutedHosts, current: &UnroutedHosts) -> UnroutedHosts {
    let increase = |(host, count): (&String, &u64)| {
        let added = count.saturating_sub(previous.get(host).copied().unwrap_or(0));
        (added > 0).then(|| (host.clone(), added))
    };
    current.iter().filter_map(increase).collect()
}

fn increase(previous: &Accounts, current: &Accounts) -> Vec<v1::TrafficSample> {
    let mut samples = Vec::new();
    let unused = Account::default();
    for (key, account) in current {
        let increase = account.since(previous.get(key).unwrap_or(&unused));
        if increase == unused {
            continue;
        }

        let Account { counted, arrivals, abandoned, rejected, bad_requests, fine_latency } = increase;
        let (ProcessKey { app, process }, release) = key;
        samples.push(v1::TrafficSample {
            app: Some(app.into()),
            process: process.to_string(),
            release: release.map(|number| number.0),
            counted: Some(counted.into()),
            details: Some(v1::TrafficDetails { arrivals, abandoned, rejected, bad_requests, fine_latency }),
        });
    }

    samples
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::ProcessName;
    use nodectl_model::routes::counted::Counted;
    use nodectl_scheduler::testing::key;

    #[test]
    fn only_new_requests_are_reported_even_after_a_proxy_restart() {
        let after = |ok: u64, failed: u64| {
            let web = ProcessKey { app: key("shop"), process: ProcessName::new("web").unwrap() };
            let counted = Counted { requests: ok + failed, errors: failed, ..Counted::default() };
            Accounts::from([((web, None), Account { counted, arrivals: ok + failed, ..Account::default() })])
        };

        let reported = |previous: Accounts, current: Accounts| {
            let counts = increase(&previous, &current).into_iter().filter_map(|sample| sample.counted);
            counts.map(|counted| (counted.requests, counted.errors)).collect::<Vec<_>>()
        };
        assert_eq!(reported(after(0, 0), after(5, 1)), [(6, 1)]);
        assert_eq!(reported(after(5, 1), after(9, 3)), [(6, 2)]);
        assert_eq!(reported(after(9, 3), after(9, 3)), []);
        assert_eq!(reported(after(9, 3), after(2, 0)), [(2, 0)]);
    }
}
