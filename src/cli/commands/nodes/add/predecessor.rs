//! Finds the node that a machine was before it was wiped, so that the new node takes its name and its vote.

use super::cluster;
use super::machine::Machine;
use crate::client::Client;
use crate::commands::nodes::stranding::NodeVolumes;
use nodectl_proto::v1;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// The cluster takes less time than this to notice that a node is gone.
const DOWN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether the machine should replace the node `name`. Waits until that node is down.
///
/// Unless `is_requested`, the node must have had one of the machine's addresses. It must also have had no data that
/// would be lost, since a disk that is not mounted looks like a wiped one.
pub async fn should_replace(
    client: &Client,
    machine: &Machine,
    name: &str,
    is_requested: bool,
) -> anyhow::Result<bool> {
    let Some(node) = find(client, name).await? else { return Ok(false) };
    let mut addresses = node.addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
    if !is_requested && !addresses.any(|address| machine.has_address(address.ip())) {
        return Ok(false);
    }

    let deadline = Instant::now() + DOWN_TIMEOUT;
    while find(client, name).await?.is_some_and(|node| node.status() == v1::NodeStatus::Up) {
        if Instant::now() > deadline {
            anyhow::bail!("node {name} is still up: stop it, or choose another name with --name");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let volumes = NodeVolumes::fetch(name, client).await?.without_replicated();
    if !is_requested && !volumes.is_empty() {
        anyhow::bail!(
            "it was node {name}, but its data directory is empty, and {}: mount its disk, or add --replace if the \
             data is gone",
            volumes.summary()
        );
    }
    Ok(true)
}

async fn find(client: &Client, name: &str) -> anyhow::Result<Option<v1::Node>> {
    let views = cluster::status(client).await?.nodes;
    Ok(views.into_iter().filter_map(|view| view.node).find(|node| node.name == name))
}
