//! Drains a node, waits until it has no instances, and removes it.

use crate::client::{Client, request};
use crate::commands::nodes::stranding::NodeVolumes;
use crate::commands::routing::dns::departure;
use crate::failure::from_status;
use crate::output::{Out, plain};
use nodectl_proto::v1::{ListNodesRequest, NodeView, RemoveNodeRequest, SetNodeModeRequest};
use std::time::Duration;

/// Returns the volumes that are stranded.
pub async fn run(node: &str, may_strand: bool, client: &Client, out: &Out) -> anyhow::Result<NodeVolumes> {
    let volumes = empty_node(node, may_strand, client, out).await?;
    departure::wait_for_clients_to_leave(node, client, out).await?;
    let message = RemoveNodeRequest { node: node.to_owned(), leaving: true };
    client.nodes().await?.remove(request(message)).await.map_err(from_status)?;
    Ok(volumes)
}

/// Drains the node and waits until it has no instances. Returns the volumes that remain on it.
async fn empty_node(node: &str, may_strand: bool, client: &Client, out: &Out) -> anyhow::Result<NodeVolumes> {
    let mut nodes = client.nodes().await?;
    let drain = |drain_deadline_s| SetNodeModeRequest {
        node: node.to_owned(),
        cordoned: Some(true),
        draining: Some(true),
        drain_deadline_s,
        ..Default::default()
    };
    let reply = nodes.set_mode(request(drain(None))).await.map_err(from_status)?.into_inner();
    for sentence in &reply.staying {
        out.note(plain(sentence));
    }

    let mut reported = None;
    loop {
        let reply = nodes.list(request(ListNodesRequest::default())).await.map_err(from_status)?.into_inner();
        let find = |view: &&NodeView| view.node.as_ref().is_some_and(|it| it.name == node || it.id == node);
        let left = reply.nodes.iter().find(find).map_or(0, |view| view.instances);

        if reported.replace(left) != Some(left) {
            // A volume may have been created just before the cordon.
            let volumes = NodeVolumes::fetch(node, client).await?;
            if !volumes.is_empty() && !may_strand {
                return Err(volumes.refusal());
            }
            if left == 0 {
                return Ok(volumes);
            }

            // Instances with volumes cannot move. A deadline stops them, once all others have moved.
            if left as usize <= volumes.pinned_instances() {
                nodes.set_mode(request(drain(Some(1)))).await.map_err(from_status)?;
            }
            let are = if left == 1 { "instance is" } else { "instances are" };
            out.note(format!("{left} {are} still on {node}; Ctrl-C leaves it draining"));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}
