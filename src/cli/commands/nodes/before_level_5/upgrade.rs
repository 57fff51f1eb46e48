//! Restarts nodes on their staged binary, one at a time.

use super::running_work::{Cordon, interruptible};
use crate::client::retry::{may_be_disconnected, retry};
use crate::client::{Client, request};
use crate::commands::nodes::restart::WaitArguments;
use crate::commands::nodes::upgrade::{Member, RESTART_TIMEOUT, Role, members, refused};
use crate::failure::Failure;
use crate::output::Out;
use nodectl_proto::v1::upgrades_client::UpgradesClient;
use nodectl_proto::v1::{UpgradeRequest, UpgradeStatus};
use std::time::{Duration, Instant};
use tonic::Code;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(
    out: &Out,
    client: &Client,
    nodes: &[String],
    sha256: &str,
    wait: &WaitArguments,
) -> anyhow::Result<()> {
    let target = |node: &str| UpgradeRequest { node: node.into(), sha256: sha256.into(), feature_level: 0 };
    for (done, node) in nodes.iter().enumerate() {
        let mut cordon = Cordon::new(client, node);
        let upgrade = async {
            // Also before the wait, whose calls need a quorum.
            let check =
                async || await_servers(client, &nodes[done..]).await.map_err(|cause| halted(node, &cause));
            check().await?;
            cordon.await_idle(wait, out).await?;
            check().await?;

            out.note(format!("{node}: restarting"));
            restart(client, target(node)).await
        };
        let status = interruptible(Box::pin(upgrade)).await;
        cordon.lift(out).await;

        let status = status?;
        out.note(format!("{node}: healthy on nodectl {}", status.version));
    }
    Ok(())
}

fn halted(node: &str, cause: &anyhow::Error) -> Failure {
    Failure::new(format!("upgrade halted before {node}: {cause}"))
        .hint("see `nodectl cluster show`; running the command again skips the nodes that are done")
}

/// A server that misses one request is usually back within seconds.
async fn await_servers(client: &Client, remaining: &[String]) -> anyhow::Result<()> {
    retry(|_| true, || check_servers(client, remaining)).await
}

/// Checks that the cluster can still spare a server, if one is among the `remaining` nodes.
pub(super) async fn check_servers(client: &Client, remaining: &[String]) -> anyhow::Result<()> {
    let mut servers = members(client).await?;
    servers.retain(|member| member.role != Role::Worker);
    if servers.iter().all(|server| !remaining.contains(&server.name)) {
        return Ok(());
    }

    // The cluster marks a dead server as down only after a while, so ask each one too.
    let upgrades = UpgradesClient::new(client.channel().await?);
    for server in servers {
        anyhow::ensure!(server.is_up, "server {} is down", server.name);
        let target = UpgradeRequest { node: server.name.clone(), ..Default::default() };
        let status = upgrades.clone().status(request(target)).await;
        let is_running = status.is_ok_and(|status| status.get_ref().is_settled);
        anyhow::ensure!(is_running, "server {} is down or restarting", server.name);
    }
    Ok(())
}

async fn restart(client: &Client, target: UpgradeRequest) -> anyhow::Result<UpgradeStatus> {
    let node = &target.node;
    let mut server = UpgradesClient::new(client.channel().await?);
    let mut activated = server.activate(request(target.clone())).await;
    // After any other error the node may still be restarting, which its status will show.
    if let Err(status) = &activated
        && matches!(status.code(), Code::FailedPrecondition | Code::NotFound)
    {
        return Err(refused(node, status).into());
    }

    let deadline = Instant::now() + RESTART_TIMEOUT;
    let cause = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match (settled_status(client, &target).await, &activated) {
            (Some(status), _) if status.sha256 == target.sha256 => return Ok(status),
            // The request may not have arrived. A node activates its staged binary at most once.
            (Some(_), Err(error)) if may_be_disconnected(error) && Instant::now() < deadline => {
                activated = server.activate(request(target.clone())).await;
            }
            (Some(status), _) if !status.failure.is_empty() => {
                break format!("returned to the previous binary: {}", status.failure);
            }
            (Some(_), Err(error)) => break format!("did not restart: {}", error.message()),
            (Some(_), Ok(_)) => break "was interrupted and runs the previous binary".into(),
            (None, _) if Instant::now() > deadline => break "did not come back".into(),
            (None, _) => {}
        }
    };

    let hint = "check that node's log; running the command again skips the nodes that are done";
    Err(Failure::new(format!("upgrade halted: {node} {cause}")).hint(hint).into())
}

/// The node's status, once it has finished restarting and the cluster sees it as up.
async fn settled_status(client: &Client, target: &UpgradeRequest) -> Option<UpgradeStatus> {
    let mut server = UpgradesClient::new(client.channel().await.ok()?);
    let status = server.status(request(target.clone())).await.ok()?.into_inner();
    let is_up =
        |members: Vec<Member>| members.iter().any(|member| member.name == target.node && member.is_up);
    (status.is_settled && is_up(members(client).await.ok()?)).then_some(status)
}
