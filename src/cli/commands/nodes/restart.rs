//! The parts that `node reboot` and `cluster upgrade` share: their wait for jobs, and the watch of their operation.

use crate::client::Client;
use crate::client::operation::{self, Follower};
use crate::output::units;
use nodectl_proto::v1;
use std::time::Duration;

#[derive(clap::Args, Debug)]
pub struct WaitArguments {
    /// How long to wait for a node's running jobs, builds and commands
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = units::read_duration)]
    pub job_timeout: Duration,
    /// Do not wait for them; the restart ends them
    #[arg(long, conflicts_with = "job_timeout")]
    pub interrupt_jobs: bool,
}

impl WaitArguments {
    pub(super) fn request(&self, nodes: &[String], timeout: Duration) -> v1::RestartNodesRequest {
        v1::RestartNodesRequest {
            nodes: nodes.to_vec(),
            sha256: String::new(),
            timeout_ms: u64::try_from(timeout.as_millis()).ok(),
            job_timeout_ms: u64::try_from(self.job_timeout.as_millis()).ok(),
            interrupt_jobs: self.interrupt_jobs,
        }
    }
}

/// The running operation that restarts all of `nodes`. A command attaches to it before making its usual checks,
/// which a restarting node would fail.
pub(super) async fn running(
    client: &Client,
    kind: &str,
    nodes: &[&String],
) -> anyhow::Result<Option<v1::Operation>> {
    let covers =
        |it: &v1::Operation| nodes.iter().all(|node| it.targets.iter().any(|target| target.name == **node));
    Ok(operation::of_kind(client, kind).await?.into_iter().find(|it| it.state == "running" && covers(it)))
}

/// Follows until the end, or until this machine is going down. Ctrl-C lifts the cordon and spares the other nodes.
pub(super) async fn follow(follower: &mut Follower<'_>) -> anyhow::Result<()> {
    let watch = async {
        while follower.update().await? {
            let operation = &follower.operation;
            let is_requested =
                operation.targets.iter().any(|it| it.name == operation.subject && it.state == "restarting");
            if follower.may_disconnect() && is_requested {
                break;
            }
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = Box::pin(watch) => result,
        _ = tokio::signal::ctrl_c() => follower.cancel(false).await,
    }
}

pub(super) fn nodes_in(operation: &v1::Operation, state: &str) -> Vec<String> {
    operation
        .targets
        .iter()
        .filter(|target| target.state == state)
        .map(|target| target.name.clone())
        .collect()
}
