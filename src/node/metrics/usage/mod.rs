//! The loops behind autoscaling. Every node reports its usage to all servers and passes on its
//! proxy's wake-up calls; every server keeps a history, which the leader's autoscaler reads.

mod counters;
mod sampler;
mod store;
mod wake;

use crate::member::Cluster;
use crate::serve::local_host::LocalHost;
use nodectl_base::background;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_controller::usage::{History, INTERVAL};
use nodectl_model::ids::NodeId;
use nodectl_proto::v1;
use nodectl_proto::v1::agents_client::AgentsClient;
use sampler::Sampler;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// Allows for a slow link, and bounds the calls that an unreachable server leaves open.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn spawn(tasks: &mut Tasks, host: &LocalHost, cluster: Option<&Cluster>) {
    let servers =
        Servers { node: host.node, raft: host.state_source.store().cloned(), cluster: cluster.cloned() };
    let sampler = Sampler::new(host.containers.clone(), host.supervisor.clone(), host.data_dir.clone());
    let reports = report(sampler, servers.clone(), host.usage.clone());
    tasks.spawn_until_shutdown("usage-reports", Policy::Essential, reports);

    let wakes = wake::run(host.supervisor.events(), servers);
    tasks.spawn_until_shutdown("wake", Policy::Finite, wakes);
    if let Some(raft) = host.state_source.store() {
        let history = keep_history(raft.clone(), host.usage.clone());
        tasks.spawn_until_shutdown("usage-history", Policy::Essential, history);
        if let Some(store) = host.usage.store() {
            let stored = store::run(raft.clone(), store, tasks.shutdown.clone());
            tasks.spawn("stored-history", Policy::Finite, stored);
        }
    }
}

/// This node's connections to the servers.
#[derive(Clone)]
struct Servers {
    node: NodeId,
    /// On a server.
    raft: Option<nodectl_raft::Handle>,
    cluster: Option<Cluster>,
}

impl Servers {
    /// A client for each server but this node.
    fn others(&self) -> Vec<AgentsClient<Channel>> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let others = cluster.servers.order().into_iter();
        others.map(|server| AgentsClient::new(cluster.dialer.channel(server))).collect()
    }
}

async fn report(mut sampler: Sampler, servers: Servers, history: History) -> anyhow::Result<()> {
    // Requests are counted from the first sample on.
    sampler.sample().await?;

    loop {
        // The report takes a moment, so it follows the history's tick, and each tick gets one.
        clock::tick(INTERVAL).await;
        let report = sampler.sample().await?;
        for client in servers.others() {
            background::spawn(send_report(client, report.clone()));
        }
        if let Some(raft) = &servers.raft {
            history.record(&raft.view().state, servers.node, report);
        }
    }
}

/// A report that does not arrive is not repeated: the next follows in a second.
async fn send_report(mut client: AgentsClient<Channel>, report: v1::UsageReport) {
    if let Ok(Err(status)) = tokio::time::timeout(REPORT_TIMEOUT, client.report_usage(report)).await {
        tracing::trace!("could not report usage: {}", status.message());
    }
}

async fn keep_history(raft: nodectl_raft::Handle, history: History) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        history.tick(&raft.view().state, started.elapsed(), raft.now());
        clock::tick(INTERVAL).await;
    }
}
