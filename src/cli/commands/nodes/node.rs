//! `nodectl node`: lists, cordons, drains, labels and removes nodes.

use super::addresses::AddressArguments;
use super::enrol::RunArguments;
use super::stranding::NodeVolumes;
use crate::client::operation::Follower;
use crate::client::{Client, request};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::commands::projects::manage;
use crate::commands::routing::dns::departure;
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, ReadArguments, Table, Tone, plain, states, units};
use crate::views;
use clap::{Args, Subcommand};
use nodectl_model::cluster::addresses::public_ips;
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::cluster::{disposable, own_leave};
use nodectl_model::finding::Finding;
use nodectl_model::operation::Step;
use nodectl_proto::rpc;
use nodectl_proto::v1::node_maintenance_client::NodeMaintenanceClient;
use nodectl_proto::v1::{
    ClusterStatusRequest, LabelNodeRequest, LeaveNodeRequest, ListNodesRequest, NodeStatus, NodeView,
    Operation, RemoveNodeRequest, SetNodeModeRequest,
};
use std::net::SocketAddr;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum NodeVerb {
    /// List nodes with their capacity and allocated resources
    #[command(after_help = "Example:\n  nodectl node ls")]
    Ls(ReadArguments),
    /// Show a node, and what uses its disk
    #[command(after_help = "Example:\n  nodectl node show node-1")]
    Show(super::show::ShowArguments),
    /// Make machines nodes over ssh; without a cluster, the first one creates it
    #[command(
        long_about = "Make machines nodes over ssh: copy nodectl to each, run `node doctor`, and start a systemd \
         service that joins the current cluster. Without a cluster, or with a new --context, the first machine \
         creates one and you are logged in to it. It is safe to run again.",
        after_help = "Examples:\n  nodectl node add root@10.0.0.1 root@10.0.0.2 root@10.0.0.3 --zone a,b,c\n  \
         nodectl node add ann@pi.example.com:2222 --worker --binary ./nodectl-arm64\n  \
         nodectl node add --cloud-init --worker > user-data.yaml"
    )]
    Add(Box<super::add::AddArguments>),
    /// Mark a node as unschedulable
    #[command(after_help = "Example:\n  nodectl node cordon node-1")]
    Cordon(NodeArguments),
    /// Mark a node as schedulable
    #[command(after_help = "Example:\n  nodectl node uncordon node-1")]
    Uncordon(NodeArguments),
    /// Cordon a node and move its instances to other nodes
    #[command(after_help = "Example:\n  nodectl node drain node-1")]
    Drain(NodeDrainArguments),
    /// Reboot machines one at a time, after their running jobs and database switchovers
    #[command(after_help = "Examples:\n  nodectl node reboot node-2\n  nodectl node reboot --all")]
    Reboot(super::reboot::RebootArguments),
    /// Label a node: KEY=VALUE sets, KEY- removes
    #[command(after_help = "Example:\n  nodectl node label node-1 disk=ssd rack-")]
    Label(NodeLabelArguments),
    /// Remove a node that is permanently down
    #[command(after_help = "Example:\n  nodectl node rm node-3")]
    Rm(NodeRmArguments),
    /// Show the local node's addresses, or change them while it is stopped
    #[command(after_help = "Example, after a move to another network, on each node:\n  \
        nodectl node address --advertise 10.2.0.1 --server 10.2.0.2")]
    Address(AddressArguments),
    /// Protect the local node's keys with an outside key service
    #[command(subcommand)]
    Keys(super::keys::KeysVerb),
    /// Run the enrolled node in the foreground
    #[command(after_help = "Example:\n  nodectl node run --data-dir /var/lib/nodectl")]
    Run(RunArguments),
    /// Drain a node and remove it from the cluster
    #[command(after_help = "Example:\n  nodectl node leave")]
    Leave(LeaveArguments),
    /// Install or remove the node's systemd service
    #[command(subcommand)]
    Service(super::service::ServiceVerb),
    /// Check whether this machine can run a node
    #[command(
        after_help = "Examples:\n  nodectl node doctor\n  nodectl node doctor 10.0.0.1    also check that this server is reachable"
    )]
    Doctor(super::doctor::DoctorArguments),
}

#[derive(Args, Debug)]
pub struct NodeDrainArguments {
    /// Node name or ID
    pub node: String,
    /// Stop instances that have not moved after this long [default: never]
    #[arg(long, value_name = "DURATION")]
    pub deadline: Option<String>,
    /// Number of instances to move at a time [default: 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub parallel: Option<u32>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct NodeLabelArguments {
    /// Node name or ID
    pub node: String,
    /// KEY=VALUE, or KEY- to remove it
    #[arg(required = true)]
    pub labels: Vec<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct LeaveArguments {
    /// Node to remove [default: the local node]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Leave even if a volume, backups or the trash cannot move; they stay on the machine, and instances are stopped
    #[arg(long)]
    pub force: bool,
    /// Consent to only this loss of data: CODE:SUBJECT, or CODE for all subjects (repeatable)
    #[arg(long, value_name = "FINDING")]
    pub accept: Vec<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct NodeRmArguments {
    /// Node name or ID
    pub node: String,
    /// Consent to strand the node's volumes, backups and trash
    #[arg(short, long)]
    pub yes: bool,
    /// Consent to only this loss of data: CODE:SUBJECT, or CODE for all subjects (repeatable)
    #[arg(long, value_name = "FINDING")]
    pub accept: Vec<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct NodeArguments {
    /// Node name or ID
    pub node: String,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn list(args: ReadArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    out.note_age(args.stale);
    let message = ListNodesRequest { stale: args.stale };
    let reply = client.nodes().await?.list(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&views::NodeList { nodes: reply.nodes.iter().map(views::Node::new).collect() });
    }
    out.table(&table(&reply.nodes))
}

/// A line for each node; `cluster show` shows the same.
pub fn table(nodes: &[NodeView]) -> Table {
    let mut table = Table::new(&[
        "NODE",
        "STATE",
        "ROLE",
        "ZONE",
        "POOL",
        "HEARD",
        "CPU",
        "MEMORY",
        "INSTANCES",
        "VERSION",
        "ADDRESS",
    ]);

    for view in nodes {
        let node = view.node.clone().unwrap_or_default();
        let (state, tone) = states::node_state(&node);
        let used = view.used.unwrap_or_default();
        let capacity = node.capacity.unwrap_or_default();
        let addresses = describe_addresses(&node);
        let is_disposable = node.raft_id.is_none() && disposable::has_label(&node.labels);
        table.row(vec![
            Cell::toned(node.name, Tone::Bold),
            Cell::toned(state, tone),
            if is_disposable { "disposable".to_owned() } else { view.role.clone() }.into(),
            node.zone.into(),
            node.pool.into(),
            view.heartbeat_age_ms
                .map(|age| format!("{} ago", units::duration(age)))
                .unwrap_or_default()
                .into(),
            format!("{}/{}", units::cpus(used.cpu_milli), units::cpus(capacity.cpu_milli)).into(),
            format!("{}/{}", units::bytes(used.memory_bytes), units::bytes(capacity.memory_bytes)).into(),
            view.instances.to_string().into(),
            node.version.into(),
            addresses.into(),
        ]);
    }

    table
}

/// Such as `10.0.0.1:7400 (public 203.0.113.1)`.
fn describe_addresses(node: &nodectl_proto::v1::Node) -> String {
    let cluster_ip = node.addresses.iter().find_map(|address| Some(address.parse::<SocketAddr>().ok()?.ip()));
    let others = public_ips(cluster_ip, &node.labels).into_iter().filter(|ip| Some(*ip) != cluster_ip);
    let public: Vec<String> = others.map(|ip| ip.to_string()).collect();

    let advertised = node.addresses.join(" ");
    if public.is_empty() { advertised } else { format!("{advertised} (public {})", public.join(" ")) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Cordon,
    Uncordon,
    Drain,
}

pub async fn drain(args: NodeDrainArguments, client: Client) -> anyhow::Result<()> {
    let deadline = args.deadline.as_deref().map(units::read_duration).transpose().map_err(Failure::usage)?;
    let options = (deadline.map(|deadline| deadline.as_secs()), args.parallel);
    set_with(NodeArguments { node: args.node, output: args.output }, Mode::Drain, options, client).await
}

pub async fn set(args: NodeArguments, mode: Mode, client: Client) -> anyhow::Result<()> {
    set_with(args, mode, (None, None), client).await
}

async fn set_with(
    args: NodeArguments,
    mode: Mode,
    (drain_deadline_s, drain_parallel): (Option<u64>, Option<u32>),
    client: Client,
) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let (cordoned, draining) = match mode {
        Mode::Cordon => (Some(true), None),
        // Uncordoning also ends a drain.
        Mode::Uncordon => (Some(false), Some(false)),
        Mode::Drain => (Some(true), Some(true)),
    };

    let message =
        SetNodeModeRequest { node: args.node.clone(), cordoned, draining, drain_deadline_s, drain_parallel };
    let reply = client.nodes().await?.set_mode(request(message)).await.map_err(from_status)?.into_inner();
    crate::output::print_warnings(&reply.warnings);
    let node = args.node;
    if mode == Mode::Drain {
        departure::wait_for_deregistration(&node, &client).await?;
    }
    if out.is_json() {
        let staying = (mode == Mode::Drain).then_some(reply.staying);
        return out.json(&views::NodeMode { node, changed: reply.changed, staying });
    }

    out.line(match (mode, reply.changed) {
        (Mode::Cordon, true) => {
            format!("{node} is cordoned: it accepts no new instances; existing ones keep running")
        }
        (Mode::Cordon, false) => format!("{node} is already cordoned"),
        (Mode::Uncordon, true) => format!("{node} is schedulable again"),
        (Mode::Uncordon, false) => format!("{node} was not cordoned"),
        (Mode::Drain, true) if !reply.staying.is_empty() => {
            format!("{node} is draining: instances that can run elsewhere will move")
        }
        (Mode::Drain, true) => format!("{node} is draining: its instances move to other nodes"),
        (Mode::Drain, false) => format!("{node} is already draining"),
    })?;

    for sentence in &reply.staying {
        out.prose(plain(sentence), 2)?;
    }

    match drain_deadline_s {
        _ if mode != Mode::Drain => {}
        Some(seconds) => out.line(format!(
            "instances still on {node} after {} will be stopped",
            units::duration(seconds.saturating_mul(1000))
        ))?,
        None if reply.staying.is_empty() => {}
        None => out.line(format!(
            "no deadline is set; to stop the remaining instances, run nodectl node drain {node} --deadline 10m"
        ))?,
    }

    match mode {
        Mode::Cordon => out.next(format!("nodectl node drain {node}, or nodectl node uncordon {node}")),
        Mode::Uncordon => out.next("nodectl node ls"),
        Mode::Drain => out.next(format!("nodectl status -A --watch, and later nodectl node uncordon {node}")),
    }

    Ok(())
}

pub async fn label(args: NodeLabelArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut message = LabelNodeRequest { node: args.node, ..Default::default() };
    for label in &args.labels {
        match (label.split_once('='), label.strip_suffix('-')) {
            (Some((key, value)), _) => drop(message.set.insert(key.to_owned(), value.to_owned())),
            (None, Some(key)) => message.remove.push(key.to_owned()),
            (None, None) => {
                return Err(Failure::usage(format!(
                    "invalid label {label:?}: use disk=ssd to set a label or disk- to remove it"
                ))
                .into());
            }
        }
    }

    let node = message.node.clone();
    let reply = client.nodes().await?.label(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&views::NodeLabels { node, labels: reply.labels });
    }

    let labels: Vec<String> = reply.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    out.line(format!("{node}: {}", if labels.is_empty() { "no labels".to_owned() } else { labels.join(" ") }))
}

pub async fn remove(args: NodeRmArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let volumes = NodeVolumes::fetch(&args.node, &client).await?.without_replicated();
    let losses = &volumes.removal_losses;
    let status = client.cluster().await?.status(request(ClusterStatusRequest {})).await;
    let nodes = status.map(|status| status.into_inner().nodes).unwrap_or_default();

    let message = RemoveNodeRequest {
        node: args.node.clone(),
        leaving: false,
        force: args.yes,
        accepted_findings: args.accept.clone(),
    };
    let mut consent = confirm::Consent::default();
    // The server refuses to remove a node that is up, whatever the consent.
    let mut listed = nodes.iter().filter_map(|view| view.node.as_ref());
    let is_up = listed.any(|it| [&it.name, &it.id].contains(&&args.node) && it.status() == NodeStatus::Up);
    // A server of 0.8 sends no findings.
    let is_unjudged = losses.lacking_consent(&[]).is_empty() && !volumes.is_empty();
    let needs_consent = !losses.lacking_consent(&args.accept).is_empty();
    if !is_up && !args.yes && (needs_consent || is_unjudged && confirm::is_interactive(&out)) {
        if !confirm::is_interactive(&out) {
            return Err(losses.refusal(&args.accept, "--yes"));
        }
        let question = format!("remove {} anyway?", args.node);
        consent =
            confirm::plan(&client, rpc::nodes::REMOVE, &message, &question, confirm::no_warnings).await?;
    }

    client.nodes().await?.remove(consent.attach(request(message))).await.map_err(from_status)?;
    losses.warn_of_stranded_volumes(&args.node);
    losses.warn_of_copies();
    warn_of_remaining_voters(&args.node, &nodes);
    if out.is_json() {
        return out.json(&views::NodeMode { node: args.node, changed: true, staying: None });
    }
    out.line(format!(
        "{} was removed from the cluster and its certificate is no longer accepted",
        args.node
    ))?;
    super::rotate_keys::suggest_after_removal(&args.node, &nodes, &out);
    Ok(())
}

/// Has the leader move the node's instances, images and vote, and remove it.
pub async fn leave(args: LeaveArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output);
    if args.node.is_none()
        && let Some(worker) = super::own_leave::connect(&client).await?
    {
        let request = own_leave::Request { force: args.force, accepted: args.accept };
        return super::own_leave::run(worker, request, &out).await;
    }

    let status =
        client.cluster().await?.status(request(ClusterStatusRequest {})).await.map_err(from_status)?;
    let status = status.into_inner();
    let node = match args.node {
        Some(node) => node,
        // With a login, any server may respond, so the responder need not be the local node.
        None if client.is_far()? => {
            return Err(Failure::usage("--node is required when logged in remotely")
                .hint("nodectl node leave --node NAME (see `nodectl node ls`)")
                .into());
        }
        None => status.answered_by,
    };
    if status.nodes.len() == 1 {
        return Err(Failure::new(format!("{node} cannot leave: it is the only node in the cluster"))
            .hint("stop it with Ctrl-C; delete its data directory to start over")
            .into());
    }

    let losses = NodeVolumes::fetch(&node, &client).await?.leave_losses;
    let open = losses.lacking_consent(&args.accept);
    let asks = !open.is_empty() && !args.yes && confirm::is_interactive(&out);
    if !open.is_empty() && !asks && !args.force {
        return Err(losses.refusal(&args.accept, "--force"));
    }

    let mut message =
        LeaveNodeRequest { node: node.clone(), force: args.force, accepted_findings: args.accept };
    let mut consent = confirm::Consent::default();
    if asks {
        // During an upgrade, the cluster knows no consent to single findings.
        message.force |= manage::list_apps(&client).await?.feature_level < LEVEL_9;
        if !message.force {
            message.accepted_findings.extend(open.iter().map(Finding::id));
        }
        let question = "leave anyway, and strand the data on that machine?";
        consent =
            confirm::plan(&client, rpc::node_maintenance::LEAVE, &message, question, confirm::no_warnings)
                .await?;
    }

    // A consent also covers data whose copy fails on the way.
    let may_keep_data = message.force || !message.accepted_findings.is_empty();
    let message = consent.attach(request(message));
    let reply = NodeMaintenanceClient::new(client.channel().await?).leave(message).await;
    if !follow_leave(&out, &client, reply.map_err(from_status)?.into_inner()).await? {
        return Ok(ExitCode::from(INTERRUPTED));
    }

    losses.warn_of_stranded_volumes(&node);
    warn_of_remaining_voters(&node, &status.nodes);
    super::rotate_keys::suggest_after_removal(&node, &status.nodes, &out);
    report_left(&out, node, may_keep_data)
}

pub(super) fn report_left(out: &Out, node: String, may_keep_data: bool) -> anyhow::Result<ExitCode> {
    if out.is_json() {
        out.json(&views::NodeMode { node, changed: true, staying: None })?;
    } else if !may_keep_data {
        out.line(format!("{node} has left the cluster; you can delete its data directory"))?;
    } else {
        out.line(format!(
            "{node} has left the cluster; keep its data directory for as long as you need its data"
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// `nodes` are from before the removal, after which this client's server may be gone.
fn warn_of_remaining_voters(removed: &str, nodes: &[NodeView]) {
    let mut remaining = nodes.to_vec();
    remaining
        .retain(|view| view.node.as_ref().is_some_and(|node| node.name != removed && node.id != removed));
    super::cluster::warn_of_two_voters(&remaining);
}

/// Returns false after Ctrl-C, which leaves the node draining.
async fn follow_leave(out: &Out, client: &Client, operation: Operation) -> anyhow::Result<bool> {
    let node = operation.subject.clone();
    let mut follower = Follower::new(out, client, operation).announced();
    follower.disconnects_at = Some((Step::RemoveNode, node.clone()));
    tokio::select! {
        result = follower.until_over() => result?,
        _ = tokio::signal::ctrl_c() => {
            follower.cancel(true).await?;
            if follower.operation.state == "abandoned" {
                out.note(format!("{node} stays in the cluster and keeps draining; `nodectl node uncordon {node}` ends that"));
                return Ok(false);
            }
        }
    }
    follower.check_done()?;
    Ok(true)
}
