//! `nodectl node reboot`: reboots machines one at a time, each once the cluster can spare it.
//!
//! Every call opens a new connection, so the command outlasts the reboot of the server that it talks to. It cannot
//! outlast that of its own machine, which therefore comes last.

use super::running_work::{Cordon, POLL_INTERVAL, interruptible, qualified};
use super::upgrade::check_servers;
use crate::client::{Client, request, request_within};
use crate::commands::nodes::bundle::tenants;
use crate::commands::nodes::reboot::{RebootArguments, Report, cluster, status};
use crate::commands::nodes::upgrade::members;
use crate::failure::{Failure, from_status};
use crate::output::{Out, plain};
use anyhow::ensure;
use nodectl_proto::v1;
use nodectl_proto::v1::database_roles_client::DatabaseRolesClient;
use nodectl_proto::v1::databases_client::DatabasesClient;
use nodectl_proto::v1::reboots_client::RebootsClient;
use std::time::{Duration, Instant};
use tonic::Code;

/// Longer than the server waits for the change.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(150);

struct Rollout<'a> {
    args: &'a RebootArguments,
    client: &'a Client,
    out: &'a Out,
}

pub(in crate::commands::nodes) async fn run(
    args: &RebootArguments,
    client: &Client,
    out: &Out,
    nodes: &[String],
    local: Option<String>,
) -> anyhow::Result<Report> {
    let rollout = Rollout { args, client, out };
    let mut report = Report::default();
    for (done, node) in nodes.iter().enumerate() {
        let (mut cordon, is_local) = (Cordon::new(client, node), local.as_ref() == Some(node));
        let result = interruptible(Box::pin(rollout.reboot(node, is_local, &mut cordon))).await;
        cordon.lift(out).await;

        if result.is_err() && done + 1 < nodes.len() {
            out.note(format!("to continue later: nodectl node reboot {}", nodes[done + 1..].join(" ")));
        }
        result?;
        match is_local {
            true => report.rebooting = Some(node.clone()),
            false => report.rebooted.push(node.clone()),
        }
    }

    Ok(report)
}

impl Rollout<'_> {
    async fn reboot(&self, node: &str, is_local: bool, cordon: &mut Cordon<'_>) -> anyhow::Result<()> {
        cordon.set().await?;
        cordon.await_idle(&self.args.wait, self.out).await?;
        self.until(node, "cannot be spared", async || {
            check_servers(self.client, &[node.to_owned()]).await?;
            self.check_databases(node).await
        })
        .await?;
        self.switch_over(node).await?;

        let (before, boot_id) = (cluster(self.client).await?, status(self.client, node).await?.boot_id);
        let missing = before.instances.saturating_sub(before.instances_ready);
        // This process ends with its machine. A server can lift its own cordon later, but a worker cannot.
        let is_server = |view: &v1::NodeView| {
            view.node.as_ref().is_some_and(|it| it.name == node && it.raft_id.is_some())
        };
        if is_local && !before.nodes.iter().any(is_server) {
            cordon.lift(self.out).await;
        }

        self.out.note(format!("{node}: rebooting"));
        let message = v1::RebootRequest {
            node: node.into(),
            boot_id: boot_id.clone(),
            uncordon: is_local && cordon.is_ours,
        };
        self.request_reboot(message, is_local).await?;
        if is_local {
            cordon.is_ours = false;
            return Ok(());
        }

        self.until(node, "did not come back", async || self.check_returned(node, &boot_id).await).await?;
        cordon.lift(self.out).await;
        self.until(node, "is back, but has not recovered", async || {
            let now = cluster(self.client).await?;
            let (ready, wanted) = (now.instances_ready, now.instances);
            ensure!(wanted.saturating_sub(ready) <= missing, "{ready} of {wanted} instances are ready");
            self.check_databases(node).await
        })
        .await?;
        self.out.note(format!("{node}: back and healthy"));
        Ok(())
    }

    async fn request_reboot(&self, message: v1::RebootRequest, is_local: bool) -> anyhow::Result<()> {
        let node = message.node.clone();
        match RebootsClient::new(self.client.channel().await?).reboot(request(message)).await {
            Err(status)
                if matches!(
                    status.code(),
                    Code::FailedPrecondition | Code::NotFound | Code::PermissionDenied
                ) =>
            {
                Err(Failure::new(format!("cannot reboot {node}: {}", status.message())).into())
            }
            Err(status) if is_local => Err(from_status(status)),
            // The machine may have gone down before it replied, which its boot id will show.
            _ => Ok(()),
        }
    }

    async fn check_returned(&self, node: &str, former_boot_id: &str) -> anyhow::Result<()> {
        let status = status(self.client, node).await.map_err(|_| anyhow::anyhow!("it does not answer"))?;
        ensure!(status.boot_id != former_boot_id, "it has not shut down");

        let is_up = members(self.client).await?.iter().any(|member| member.name == node && member.is_up);
        ensure!(status.is_settled && is_up, "it is starting");
        Ok(())
    }

    /// Fails while a database needs the node's member, or that member lags behind.
    async fn check_databases(&self, node: &str) -> anyhow::Result<()> {
        for (tenant, database) in self.replicated_databases(node).await? {
            let (name, state) = (qualified(&tenant, &database.name), &database.state);
            ensure!(state == "ready", "database {name} is {state} ({})", database.reason);
        }
        Ok(())
    }

    async fn switch_over(&self, node: &str) -> anyhow::Result<()> {
        for (tenant, database) in self.replicated_databases(node).await? {
            let (own, others): (Vec<_>, Vec<_>) =
                database.members.iter().partition(|member| member.node == node);
            let successor = others.first().filter(|_| own.iter().any(|member| member.role == "primary"));
            let Some(successor) = successor else { continue };

            let name = qualified(&tenant, &database.name);
            self.out.note(format!("{node}: switching database {name} over to {}", successor.node));
            let message =
                v1::SwitchoverRequest { tenant, name: database.name.clone(), to: successor.slot.to_string() };
            let mut service = DatabaseRolesClient::new(self.client.channel().await?);
            service.switchover(request_within(message, SWITCHOVER_TIMEOUT)).await.map_err(|status| {
                Failure::new(format!(
                    "halted before {node}: could not switch {name} over: {}",
                    status.message()
                ))
            })?;
        }
        self.until(node, "cannot be spared", async || self.check_databases(node).await).await
    }

    /// The running databases that have several members, one of them on the node, with their tenants.
    async fn replicated_databases(&self, node: &str) -> anyhow::Result<Vec<(String, v1::DatabaseStatus)>> {
        let is_affected = |database: &v1::DatabaseStatus| {
            database.members.len() > 1
                && database.members.iter().any(|member| member.node == node)
                && !matches!(database.state.as_str(), "stopped" | "failed" | "removing")
        };

        let (mut service, mut found) = (DatabasesClient::new(self.client.channel().await?), Vec::new());
        for tenant in tenants(self.client).await? {
            let message = v1::ListDatabasesRequest { tenant: tenant.clone(), ..Default::default() };
            let listed = service.list(request(message)).await.map_err(from_status)?.into_inner().databases;
            found.extend(listed.into_iter().filter(is_affected).map(|database| (tenant.clone(), database)));
        }
        Ok(found)
    }

    /// Repeats `check` until it passes, and shows each new cause of the wait. Any call may fail during a reboot.
    async fn until(
        &self,
        node: &str,
        problem: &str,
        check: impl AsyncFn() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (since, mut shown) = (Instant::now(), String::new());
        loop {
            let Err(cause) = check().await else { return Ok(()) };
            let cause = plain(&cause.to_string());
            if since.elapsed() > self.args.timeout {
                let failure = Failure::new(format!("halted: {node} {problem}: {cause}"));
                return Err(failure.hint("see `nodectl cluster show`").into());
            }

            if cause != shown {
                self.out.note(format!("{node}: waiting: {cause}"));
                shown = cause;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
