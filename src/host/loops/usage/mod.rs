//! The loops behind autoscaling. Every node reports its usage to all servers and passes on its
//! proxy's wake-up calls; every server keeps a history; the leader runs the autoscaler.

mod sampler;

use crate::background::{Policy, Tasks};
use crate::cluster::member::{Cluster, until};
use crate::controller::autoscale::{Autoscaler, Measurements};
use crate::host::adapters::host::LocalHost;
use crate::model::ClusterState;
use crate::model::cluster::features::LEVEL_2;
use crate::model::command::Action;
use crate::model::ids::{NodeId, ProcessKey};
use crate::proto::v1;
use crate::proto::v1::agents_client::AgentsClient;
use crate::raft;
use crate::usage::{History, INTERVAL};
use sampler::Sampler;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::transport::Channel;

/// The author of the autoscaler's commands.
const AUTHOR: &str = "autoscaler";
/// Allows for a slow link, and bounds the calls that an unreachable server leaves open.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// A longer pause between two steps is a gap in the metrics.
const STEP_GAP_MAX: Duration = Duration::from_secs(4);

pub(crate) fn spawn(tasks: &mut Tasks, host: &LocalHost, cluster: Option<&Cluster>) {
    let servers = Servers { node: host.node, raft: host.ground.store().cloned(), cluster: cluster.cloned() };
    let stop = tasks.shutdown.clone();
    let sampler = Sampler::new(host.containers.clone(), host.supervisor.clone());
    let reports = report(sampler, servers.clone(), host.usage.clone());
    tasks.spawn("usage-reports", Policy::Essential, until(stop.clone(), reports));
    if let Some(raft) = host.ground.store() {
        let history = keep_history(raft.clone(), host.usage.clone());
        tasks.spawn("usage-history", Policy::Essential, until(stop.clone(), history));
    }
}

/// This node's ways to the servers.
#[derive(Clone)]
struct Servers {
    node: NodeId,
    /// On a server.
    raft: Option<raft::Handle>,
    cluster: Option<Cluster>,
}

impl Servers {
    /// A client for each server but this node.
    fn others(&self) -> Vec<AgentsClient<Channel>> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let settings = cluster.settings();
        let others = settings.hints().filter(|(server, _)| *server != self.node);
        others.map(|(server, _)| AgentsClient::new(cluster.dialer.channel(server))).collect()
    }
}

fn ticks() -> Interval {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

async fn report(mut sampler: Sampler, servers: Servers, history: History) -> anyhow::Result<()> {
    // Half an interval apart from the history's ticks, so that each tick gets exactly one local report.
    tokio::time::sleep(INTERVAL / 2).await;
    let mut ticks = ticks();
    loop {
        ticks.tick().await;
        let report = sampler.sample().await?;
        if let Some(raft) = &servers.raft {
            history.record(&raft.view().state, servers.node, report);
        }
    }
}

async fn keep_history(raft: raft::Handle, history: History) -> anyhow::Result<()> {
    let (started, mut ticks) = (Instant::now(), ticks());
    loop {
        ticks.tick().await;
        history.tick(&raft.view().state, started.elapsed(), raft.now());
    }
}
