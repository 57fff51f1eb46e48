//! Updates the addresses of a machine that is a node already, when `node add` is repeated.

use super::machine::Machine;
use super::{cluster, is_running};
use crate::client::{Client, request};
use crate::commands::nodes::enrol::address_with;
use crate::failure::from_status;
use anyhow::{Context, bail};
use nodectl_model::cluster::addresses::DETECTED_LABEL;
use nodectl_proto::v1;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Covers the node's start and an election.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Stores the public addresses. A run through a VPN finds none, and keeps the earlier ones.
pub async fn store_detected(client: &Client, machine: &Machine, node: &v1::Node) -> anyhow::Result<()> {
    if let Some(value) =
        machine.detected_label().filter(|value| node.labels.get(DETECTED_LABEL) != Some(value))
    {
        let set = [(DETECTED_LABEL.to_owned(), value)].into();
        let message = v1::LabelNodeRequest { node: node.name.clone(), set, remove: Vec::new() };
        client.nodes().await?.label(request(message)).await.map_err(from_status)?;
    }
    Ok(())
}

/// Gives the node the cluster address `given`, and waits until the cluster lists it. Returns the address if it is new.
pub async fn advertise(
    client: &Client,
    machine: &mut Machine,
    node: &v1::Node,
    given: &str,
) -> anyhow::Result<Option<SocketAddr>> {
    let current: SocketAddr = node.addresses.first().context("the node has no address")?.parse()?;
    let wanted = address_with(given, current.port())?;
    if wanted == current {
        return Ok(None);
    }

    // A mistake could cost the quorum, without which this command cannot undo it.
    let remedy = format!("stop the node, and run `nodectl node address --advertise {wanted}` there");
    if !machine.has_address(wanted.ip()) || wanted.port() != current.port() {
        bail!("--advertise {wanted} is not known to lead to this node; if it does, {remedy}");
    }
    if !machine.has_service() {
        bail!("the node is not a systemd service: {remedy}");
    }
    machine.advertise(wanted).await.with_context(|| format!("could not apply --advertise {wanted}"))?;

    let has_moved =
        |it: &v1::Node| it.id == node.id && is_running(it) && it.addresses.contains(&wanted.to_string());
    let deadline = Instant::now() + REGISTER_TIMEOUT;
    loop {
        let problem = match cluster::status(client).await {
            Ok(status) if status.nodes.iter().flat_map(|view| &view.node).any(has_moved) => {
                return Ok(Some(wanted));
            }
            Ok(_) => anyhow::anyhow!("see `journalctl -u nodectl` there"),
            Err(error) => error,
        };
        if Instant::now() > deadline {
            return Err(problem.context(format!("the node did not come up at {wanted}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
