//! A node's measurements: the metrics page, usage reports for autoscaling, and request counts for canaries.

mod counts;
mod jobs;
mod machine;
pub(crate) mod page;
mod usage;

use crate::run::Context;
use crate::serve::local_host::LocalHost;
use nodectl_base::background::Tasks;
use nodectl_controller::counts::Ledger;

/// Starts the reports of usage and request counts. On the leader, the counts go to `ledger`.
pub(crate) fn spawn(tasks: &mut Tasks, context: &Context, host: &LocalHost, ledger: Ledger) {
    usage::spawn(tasks, host, context.cluster.as_ref());

    let (own, heartbeats) = match &context.cluster {
        Some(cluster) => (cluster.counts.clone(), cluster.heartbeats.clone()),
        None => Default::default(),
    };
    let server = context.state_source.store().map(|raft| (raft.clone(), heartbeats, ledger));
    counts::spawn(tasks, context.node, context.supervisor.clone(), own, server);
}
