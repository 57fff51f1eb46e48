//! `nodectl node reboot`: reboots machines one at a time, each once the cluster can spare it.
//!
//! Every call opens a new connection, so the command outlasts the reboot of the server that it talks to. It cannot
//! outlast that of its own machine, which therefore comes last.

use super::running_work::{Cordon, POLL_INTERVAL, WaitArguments, interruptible, qualified, tenants};
use super::upgrade::{check_servers, members, plan};
use crate::client::{Client, request, request_within};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, plain, units};
use anyhow::ensure;
use nodectl_proto::v1;
use nodectl_proto::v1::database_roles_client::DatabaseRolesClient;
use nodectl_proto::v1::databases_client::DatabasesClient;
use nodectl_proto::v1::reboots_client::RebootsClient;
use std::time::{Duration, Instant};
use tonic::Code;

/// Longer than the server waits for the change.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(150);
/// A machine that is off refuses nothing, so calls to it only time out.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(clap::Args, Debug)]
pub struct RebootArguments {
    /// Node names
    #[arg(value_name = "NODE", required_unless_present = "all")]
    nodes: Vec<String>,
    /// Reboot every node: workers, followers, then the leader
    #[arg(long, conflicts_with = "nodes")]
    all: bool,
    /// How long to wait for a machine to return, and for its apps and databases to recover
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = units::read_duration)]
    timeout: Duration,
    #[command(flatten)]
    wait: WaitArguments,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Default, serde::Serialize)]
struct Report {
    rebooted: Vec<String>,
    /// This machine, whose return the command cannot see.
    rebooting: Option<String>,
}

struct Rollout<'a> {
    args: &'a RebootArguments,
    client: &'a Client,
    out: &'a Out,
}

pub async fn run(args: RebootArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output).surviving_reader();
    let rollout = Rollout { args: &args, client: &client, out: &out };
    let (mut nodes, local) = rollout.select().await?;
    nodes.sort_by_key(|node| local.as_ref() == Some(node));
    if !args.yes && confirm::is_interactive(&out) {
        confirm::require(&format!("reboot {}?", nodes.join(", then ")))?;
    }

    let mut report = Report::default();
    for (done, node) in nodes.iter().enumerate() {
        let (mut cordon, is_local) = (Cordon::new(&client, node), local.as_ref() == Some(node));
        let result = interruptible(Box::pin(rollout.reboot(node, is_local, &mut cordon))).await;
        cordon.lift(&out).await;

        if result.is_err() && done + 1 < nodes.len() {
            out.note(format!("to continue later: nodectl node reboot {}", nodes[done + 1..].join(" ")));
        }
        result?;
        match is_local {
            true => report.rebooting = Some(node.clone()),
            false => report.rebooted.push(node.clone()),
        }
    }

    if out.is_json() {
        return out.json(&report);
    }
    let rest =
        report.rebooting.map(|node| format!("; {node} is rebooting now: check it with `nodectl node ls`"));
    out.line(format!("{} rebooted{}", report.rebooted.len(), rest.unwrap_or_default()))
}

impl Rollout<'_> {
    /// The nodes in order, and the one on this machine. Fails unless all can reboot.
    async fn select(&self) -> anyhow::Result<(Vec<String>, Option<String>)> {
        let nodes = plan("reboot", members(self.client).await?, &self.args.nodes)?;
        let own_boot = nodectl_base::boot::id();
        // A user from whom /proc hides PID 1 is still known by the socket.
        let mut local = match own_boot.is_none() && !self.client.is_far()? {
            true => Some(self.cluster().await?.answered_by),
            false => None,
        };

        for node in &nodes {
            let cannot = |cause: String| Failure::new(format!("cannot reboot {node}: {cause}"));
            let status = self.status(node).await.map_err(|error| cannot(error.to_string()))?;
            if !status.refusal.is_empty() {
                return Err(cannot(status.refusal).into());
            }
            if own_boot == Some(status.boot_id) {
                local = Some(node.clone());
            }
        }
        Ok((nodes, local))
    }

    async fn reboot(&self, node: &str, is_local: bool, cordon: &mut Cordon<'_>) -> anyhow::Result<()> {
        cordon.set().await?;
        cordon.await_idle(&self.args.wait, self.out).await?;
        self.until(node, "cannot be spared", async || {
            check_servers(self.client, &[node.to_owned()]).await?;
            self.check_databases(node).await
        })
        .await?;
        self.switch_over(node).await?;

        let (before, boot_id) = (self.cluster().await?, self.status(node).await?.boot_id);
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
            let now = self.cluster().await?;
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
        let status = self.status(node).await.map_err(|_| anyhow::anyhow!("it does not answer"))?;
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
                return Err(failure.hint("see `nodectl cluster status`").into());
            }

            if cause != shown {
                self.out.note(format!("{node}: waiting: {cause}"));
                shown = cause;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn status(&self, node: &str) -> anyhow::Result<v1::RebootStatus> {
        let message = v1::RebootRequest { node: node.into(), ..Default::default() };
        let mut service = RebootsClient::new(self.client.channel().await?);
        match service.status(request_within(message, STATUS_TIMEOUT)).await {
            Ok(status) => Ok(status.into_inner()),
            // Older versions deny the calls that they do not know.
            Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
                anyhow::bail!("this needs an administrator, and nodectl 0.4 or later on the nodes")
            }
            Err(status) => Err(from_status(status)),
        }
    }

    async fn cluster(&self) -> anyhow::Result<v1::ClusterStatusReply> {
        let message = request(v1::ClusterStatusRequest::default());
        Ok(self.client.cluster().await?.status(message).await.map_err(from_status)?.into_inner())
    }
}
