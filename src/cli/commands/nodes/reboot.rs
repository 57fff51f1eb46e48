//! `nodectl node reboot`: has the leader reboot machines one at a time. The command cannot watch the return of its own
//! machine, which therefore comes last.

use super::restart::{self, WaitArguments};
use super::stranding::NodeVolumes;
use super::upgrade::{members, plan};
use crate::client::operation::Follower;
use crate::client::{Client, request, request_within};
use crate::confirm::{self, Consent};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, units};
use nodectl_model::operation::Step;
use nodectl_proto::rpc;
use nodectl_proto::v1;
use nodectl_proto::v1::node_maintenance_client::NodeMaintenanceClient;
use nodectl_proto::v1::reboots_client::RebootsClient;
use std::time::Duration;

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

pub async fn run(args: RebootArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output).surviving_reader();
    let all = members(&client).await?;
    let wanted: Vec<&String> =
        if args.all { all.iter().map(|member| &member.name).collect() } else { args.nodes.iter().collect() };
    let report = match restart::running(&client, "node-reboot", &wanted).await? {
        Some(operation) => follow(&args, &client, &out, operation, None).await?,
        None => Box::pin(start(&args, &client, &out)).await?,
    };

    if out.is_json() {
        return out.json(&report);
    }
    let rest =
        report.rebooting.map(|node| format!("; {node} is rebooting now: check it with `nodectl node ls`"));
    out.line(format!("{} rebooted{}", report.rebooted.len(), rest.unwrap_or_default()))
}

async fn start(args: &RebootArguments, client: &Client, out: &Out) -> anyhow::Result<Report> {
    let (mut nodes, local) = select(args, client).await?;
    nodes.sort_by_key(|node| local.as_ref() == Some(node));
    for node in &nodes {
        warn_of_downtime(node, client).await?;
    }

    let message = args.wait.request(&nodes, args.timeout);
    let mut consent = Consent::default();
    if !args.yes && confirm::is_interactive(out) {
        let question = format!("reboot {}?", nodes.join(", then "));
        consent =
            confirm::plan(client, rpc::node_maintenance::REBOOT, &message, &question, confirm::no_warnings)
                .await?;
    }

    let reply =
        NodeMaintenanceClient::new(client.channel().await?).reboot(consent.attach(request(message))).await;
    follow(args, client, out, reply.map_err(from_status)?.into_inner(), local).await
}

async fn warn_of_downtime(node: &str, client: &Client) -> anyhow::Result<()> {
    for name in NodeVolumes::fetch(node, client).await?.without_replicated().running_databases() {
        confirm::warn(&[format!(
            "database {name} has no standby to take over, so it is down until {node} has rebooted"
        )]);
    }
    Ok(())
}

async fn follow(
    args: &RebootArguments,
    client: &Client,
    out: &Out,
    operation: v1::Operation,
    local: Option<String>,
) -> anyhow::Result<Report> {
    let mut follower = Follower::new(out, client, operation).announced();
    follower.disconnects_at = local.clone().map(|node| (Step::Restart, node));
    // The margin is for an election, after which the leader reports the timeout.
    follower.outage_max = args.timeout.saturating_add(4 * STATUS_TIMEOUT);
    restart::follow(&mut follower).await?;

    let pending = restart::nodes_in(&follower.operation, "pending");
    if follower.operation.state == "undone" && !pending.is_empty() {
        out.note(format!("to continue later: nodectl node reboot {}", pending.join(" ")));
    }
    follower.check_done()?;
    Ok(Report {
        rebooted: restart::nodes_in(&follower.operation, "done"),
        rebooting: local.filter(|_| follower.may_disconnect()),
    })
}

/// The nodes in order, and the one on this machine. Fails unless all can reboot.
async fn select(args: &RebootArguments, client: &Client) -> anyhow::Result<(Vec<String>, Option<String>)> {
    let nodes = plan("reboot", members(client).await?, &args.nodes)?;
    let own_boot = nodectl_base::boot::id();
    // A user from whom /proc hides PID 1 is still known by the socket.
    let mut local = match own_boot.is_none() && !client.is_far()? {
        true => Some(cluster(client).await?.answered_by),
        false => None,
    };

    for node in &nodes {
        let cannot = |cause: String| Failure::new(format!("cannot reboot {node}: {cause}"));
        let status = status(client, node).await.map_err(|error| cannot(error.to_string()))?;
        if !status.refusal.is_empty() {
            return Err(cannot(status.refusal).into());
        }
        if own_boot == Some(status.boot_id) {
            local = Some(node.clone());
        }
    }
    Ok((nodes, local))
}

async fn status(client: &Client, node: &str) -> anyhow::Result<v1::RebootStatus> {
    let message = v1::RebootRequest { node: node.into(), ..Default::default() };
    let mut service = RebootsClient::new(client.channel().await?);
    Ok(service.status(request_within(message, STATUS_TIMEOUT)).await.map_err(from_status)?.into_inner())
}

async fn cluster(client: &Client) -> anyhow::Result<v1::ClusterStatusReply> {
    let message = request(v1::ClusterStatusRequest::default());
    Ok(client.cluster().await?.status(message).await.map_err(from_status)?.into_inner())
}
