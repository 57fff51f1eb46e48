//! `nodectl cluster show`.

use super::node;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, units};
use crate::views;
use clap::{Args, Subcommand};
use nodectl_proto::v1::{
    AddNodes, ClusterCondition, ClusterStatusRequest, MetricsRequest, OutsideService, Resources,
    SimulateRequest, SimulatedVolumeLoss, Survival,
};

#[derive(Args, Debug)]
pub struct MetricsArguments {
    /// Node name [default: the node you are connected to]
    pub node: Option<String>,
}

#[derive(Subcommand, Debug)]
pub enum ClusterVerb {
    /// Show the leader, nodes and fault tolerance
    #[command(after_help = "Example:\n  nodectl cluster show")]
    Show(OutputOnly),
    /// Write the apps and settings into a directory for `nodectl apply`
    Export(crate::commands::deployments::apply::cluster::export::ExportArguments),
    /// Replace the CA key and the cluster key, while apps keep serving
    #[command(
        after_help = "Examples:\n  nodectl cluster rotate-keys\n  nodectl cluster rotate-keys --status\n\n\
        Run it after removing a server, whose disk has both keys. It waits for every node, and revokes join tokens."
    )]
    RotateKeys(super::rotate_keys::RotateKeysArguments),
    /// Show and remove stored records that cannot be read
    #[command(subcommand)]
    Record(super::records::RecordVerb),
    /// Show the nodes' container subnets, and choose their ranges
    #[command(subcommand)]
    Subnet(super::subnets::SubnetVerb),
    /// Upgrade the nodes to a new nodectl binary, one at a time and without stopping apps
    #[command(
        after_help = "Examples:\n  nodectl cluster upgrade ./nodectl\n  nodectl cluster upgrade ./nodectl --node node-4"
    )]
    Upgrade(super::upgrade::UpgradeArguments),
    /// Simulate losing or adding nodes
    #[command(
        after_help = "Examples:\n  nodectl cluster simulate --lose node-3\n  nodectl cluster simulate --lose zone-b\n  \
        nodectl cluster simulate --lose node-3 --add 2x8GB"
    )]
    Simulate(SimulateArguments),
    /// Even out stateless instances over zones and nodes
    #[command(
        after_help = "Examples:\n  nodectl cluster rebalance --dry-run\n  nodectl cluster rebalance\n  nodectl cluster rebalance --auto off"
    )]
    Rebalance(super::rebalance::RebalanceArguments),
    /// Print a node's Prometheus metrics
    #[command(after_help = "Examples:\n  nodectl cluster metrics\n  nodectl cluster metrics node-2")]
    Metrics(MetricsArguments),
    /// Ship logs to syslog, OTLP or Loki
    #[command(subcommand, after_help = "Example:\n  nodectl cluster log-sink ls")]
    LogSink(crate::commands::monitoring::log_sink::SinkVerb),
    /// Show or set how long logs are kept
    #[command(subcommand, after_help = "Example:\n  nodectl cluster log-retention set --age 14d")]
    LogRetention(crate::commands::monitoring::log_retention::RetentionVerb),
    /// Restore a cluster from a backup and run this machine as its only node
    #[command(
        after_help = "Examples:\n  nodectl cluster restore today.nodectl-backup --zone a --recovery-key-file key.txt\n  \
        nodectl cluster restore --from s3://acme-backups/prod --credentials keys.env --recovery-key-file key.txt"
    )]
    Restore(Box<super::restore::RestoreArguments>),
    /// Recover from quorum loss using one stopped server (dry run without --yes)
    #[command(
        after_help = "Examples:\n  nodectl cluster recover          preview recovery from this server\n  \
     nodectl cluster recover --yes    make it the only server"
    )]
    Recover(super::backup::RecoverArguments),
    /// Inject faults into a `nodectl dev --nodes` cluster
    #[command(
        subcommand,
        after_help = "Examples:\n  nodectl cluster chaos kill leader\n  nodectl cluster chaos partition zone-a\n  \
        nodectl cluster chaos partition node-1 from node-2 --one-way\n  nodectl cluster chaos heal\n\n\
        Targets: a node (node-1), a zone (zone-a), or leader."
    )]
    Chaos(super::chaos::ChaosVerb),
}

#[derive(Args, Debug)]
pub struct SimulateArguments {
    /// Node or zone (zone-b, zone:b) to lose (repeatable)
    #[arg(long, value_name = "NODE|ZONE")]
    pub lose: Vec<String>,
    /// Nodes to add: 3x8GB, 3x8GB,4cpu, or 3x8GB@b for zone b
    #[arg(long, value_name = "NxMEMORY")]
    pub add: Vec<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub async fn status(args: OutputOnly, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = ClusterStatusRequest {};
    let reply = client.cluster().await?.status(request(message)).await.map_err(from_status)?.into_inner();

    // A member of a tenant is sent only the cluster's id and version.
    if reply.nodes.is_empty() && reply.index == 0 && reply.unconfirmed.is_empty() {
        let failure = Failure::new("the cluster's status is only for cluster administrators");
        return Err(failure.hint("see your apps with `nodectl status`").into());
    }

    let leads = !reply.leader.is_empty() && reply.unconfirmed.is_empty();
    let leader = leads.then(|| reply.leader.clone());
    if out.is_json() {
        return out.json(&views::Cluster {
            leader,
            nodes: reply.nodes.iter().map(views::Node::new).collect(),
            conditions: reply.conditions.into_iter().map(Into::into).collect(),
            services: reply.services.into_iter().map(Into::into).collect(),
            backups: reply.backups.map(Into::into),
            cluster_id: reply.cluster_id,
            term: reply.term,
            index: reply.index,
            version: reply.version,
            apps: reply.apps,
            instances: reply.instances,
            instances_ready: reply.instances_ready,
            answered_by: reply.answered_by,
            any_node: reply.any_node.as_ref().map(views::Survival::new),
            any_zone: reply.any_zone.as_ref().map(views::Survival::new),
            unconfirmed: (!reply.unconfirmed.is_empty()).then_some(reply.unconfirmed),
        });
    }

    let is_quorum_lost = reply.conditions.iter().any(|condition| condition.kind == "quorum-lost");
    if !reply.unconfirmed.is_empty() {
        let cause = if is_quorum_lost { "quorum is lost" } else { &reply.unconfirmed };
        let text = format!("showing the last state known to {}: {cause}", reply.answered_by);
        out.line(out.paint.paint(Tone::Bad, &text))?;
    }

    let line = |label: &str, text: String| out.line(format!("{label:<11}{text}"));
    line("cluster", reply.cluster_id)?;
    line(
        "leader",
        leader.unwrap_or_else(|| out.paint.paint(Tone::Bad, "none: writes are blocked until one is elected")),
    )?;
    line("index", format!("{} (term {})", reply.index, reply.term))?;
    line("apps", reply.apps.to_string())?;
    line("instances", format!("{} of {} ready", reply.instances_ready, reply.instances))?;
    line("version", reply.version)?;
    if let Some(overview) = &reply.backups {
        line("backups", crate::commands::backups::describe_overview(&out, overview))?;
    }

    if reply.nodes.len() > 1 {
        let said: Vec<String> = [("any 1 node", &reply.any_node), ("any 1 zone", &reply.any_zone)]
            .into_iter()
            .filter_map(|(what, survival)| Some(survives(&out, what, survival.as_ref()?)))
            .collect();
        for (label, text) in ["survives", ""].into_iter().zip(said) {
            line(label, text)?;
        }
    }

    out.line("")?;
    out.table(&node::table(&reply.nodes))?;
    if !reply.services.is_empty() {
        out.line("")?;
        out.table(&service_table(&reply.services))?;
    }
    warn_of_two_voters(&reply.nodes);
    reply.conditions.iter().try_for_each(|condition| print_condition(&out, condition))
}

/// Counts servers, because the votes follow a join or a removal only after a moment.
pub(super) fn warn_of_two_voters(nodes: &[nodectl_proto::v1::NodeView]) {
    let servers = nodes.iter().filter_map(|view| view.node.as_ref()).filter(|node| node.raft_id.is_some());
    if servers.count() == 2 {
        crate::confirm::warn(&[nodectl_model::cluster::servers::TWO_VOTERS_WARNING.to_owned()]);
    }
}

/// The errors follow, as conditions.
fn service_table(services: &[OutsideService]) -> Table {
    let mut table = Table::new(&["SERVICE", "NAME", "STATUS", "LAST SUCCESS"]);
    for service in services {
        let tone = match service.status.as_str() {
            "ok" => Tone::Good,
            "failing" => Tone::Bad,
            _ => Tone::Plain,
        };
        let last_success = service.last_success_at_ms.map(|ms| format!("{} ago", units::age(ms)));
        table.row(vec![
            service.kind.as_str().into(),
            service.name.as_str().into(),
            Cell::toned(service.status.as_str(), tone),
            last_success.unwrap_or_default().into(),
        ]);
    }
    table
}

fn print_condition(out: &Out, condition: &ClusterCondition) -> anyhow::Result<()> {
    let tone = if condition.severity == "critical" { Tone::Bad } else { Tone::Warn };
    out.line(format!(
        "\n{}: {}\n  fix: {}",
        out.paint.paint(tone, &condition.kind),
        condition.message,
        condition.fix
    ))
}

/// `any 1 zone ✘ (short 1.2 GB without b)`.
fn survives(out: &Out, description: &str, survival: &Survival) -> String {
    if survival.is_given {
        let Some((worst, others)) = survival.interruptions.split_first() else {
            return format!("{description} {} no downtime", out.paint.paint(Tone::Good, "✔"));
        };

        let more =
            if others.is_empty() { String::new() } else { format!(" ({} more in -o json)", others.len()) };
        let text = format!(
            "{} goes down without {} and recovers after about {}{more}",
            worst.process,
            worst.without,
            units::duration(worst.recovers_after_ms)
        );
        return format!("{description}: {}", out.paint.paint(Tone::Warn, &text));
    }

    let mut reason = Vec::new();
    if let Some(short) = survival.short.first() {
        let missing = short.missing.unwrap_or_default();
        let without = &short.without;
        reason.push(match (missing.memory_bytes, missing.cpu_milli) {
            (0, 0) if !short.pinned.is_empty() => {
                let more = short.pinned.len() - 1;
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                format!("volumes pin {}{more} to {without}", short.pinned[0])
            }
            (0, 0) => format!(
                "some instances on {without} could not be rescheduled: see `nodectl cluster simulate --lose {without}`"
            ),
            (0, cpus) => format!("short {} cpu without {without}", units::cpus(cpus)),
            (bytes, _) => format!("short {} without {without}", units::bytes(bytes)),
        });
    }

    if let Some(needed) = survival.quorum_needs.first() {
        reason.push(format!("no quorum without {needed}"));
    }
    format!("{description} {} ({})", out.paint.paint(Tone::Bad, "✘"), reason.join(", "))
}

/// Prints the metrics unchanged, since they are already machine-readable.
pub async fn metrics(args: MetricsArguments, client: Client) -> anyhow::Result<()> {
    let message = MetricsRequest { node: args.node.unwrap_or_default() };
    let reply = client.cluster().await?.metrics(request(message)).await.map_err(from_status)?.into_inner();
    Out::new(OutputArguments::default()).write(reply.text.as_bytes())
}

/// Prints the instances that would move and those that could not be placed.
pub async fn simulate(args: SimulateArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut message = SimulateRequest::default();
    for lost in &args.lose {
        // The server resolves a name without a prefix as a node, or else as a zone.
        match lost.strip_prefix("zone:") {
            Some(zone) => message.lose_zones.push(zone.to_owned()),
            None if lost.starts_with("zone-") => message.lose_zones.push(lost.clone()),
            None => message.lose_nodes.push(lost.clone()),
        }
    }

    for text in &args.add {
        message.add.push(added(text)?);
    }

    let reply = client.cluster().await?.simulate(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&views::Simulation::new(&reply));
    }

    if reply.without_quorum {
        let text = "the cluster would lose quorum: surviving instances keep running, but nothing is \
         rescheduled until enough servers return or you run `nodectl cluster recover`. After that:";
        out.line(out.paint.paint(Tone::Bad, text))?;
    }

    let mut table = Table::new(&["INSTANCE", "FROM", "TO"]);
    for moved in &reply.moves {
        let from = if moved.from.is_empty() { "nowhere" } else { &moved.from };
        table.row(vec![Cell::toned(moved.name.clone(), Tone::Bold), from.into(), moved.to.clone().into()]);
    }

    if reply.moves.is_empty() {
        out.line("nothing would move")?;
    } else {
        out.table(&table)?;
        out.note(format!(
            "{} would move, the last within {}",
            reply.moves.len(),
            units::duration(reply.within_ms)
        ));
    }

    for one in &reply.interruptions {
        let text = format!(
            "downtime: {} recovers after about {}",
            one.process,
            units::duration(one.recovers_after_ms)
        );
        out.line(out.paint.paint(Tone::Warn, &text))?;
    }

    for loss in &reply.databases {
        let survives = matches!(loss.outcome.as_str(), "loses-standby" | "fails-over");
        out.line(out.paint.paint(if survives { Tone::Warn } else { Tone::Bad }, &loss.message))?;
    }
    for loss in &reply.volumes {
        let is_recoverable = loss.backup_age_ms.is_some() && !loss.has_failed_drill;
        out.line(out.paint.paint(if is_recoverable { Tone::Warn } else { Tone::Bad }, &describe_loss(loss)))?;
    }

    for line in &reply.preempted {
        out.line(out.paint.paint(Tone::Warn, &format!("preempted: {line}")))?;
    }
    for line in &reply.unplaced {
        out.line(out.paint.paint(Tone::Bad, &format!("unschedulable: {line}")))?;
    }
    if reply.unplaced.is_empty() {
        out.line(out.paint.paint(Tone::Good, "all instances would be placed"))?;
    }
    for line in &reply.unplaced_before {
        out.line(format!("already unschedulable: {line}"))?;
    }
    if !reply.settles {
        out.note("the simulation did not converge; these results are partial");
    }

    Ok(())
}

fn describe_loss(loss: &SimulatedVolumeLoss) -> String {
    let volume = &loss.volume;
    if let Some(age_ms) =
        loss.standby_age_ms.filter(|age| loss.backup_age_ms.is_none_or(|backup| *age <= backup))
    {
        let age = units::short_duration(std::time::Duration::from_millis(age_ms));
        return format!("data loss: {volume} would lose its last {age} of changes (standby)");
    }
    let Some(age_ms) = loss.backup_age_ms else {
        return format!("data loss: {volume} has no backup and would lose everything");
    };

    let age = units::short_duration(std::time::Duration::from_millis(age_ms));
    let caveat = if loss.is_consistent { "" } else { ", copied while it changed" };
    let recovery = match loss.recovery_ms.zip(loss.drilled_at_ms) {
        _ if loss.has_failed_drill => "its last drill failed".to_owned(),
        Some((ms, at_ms)) => {
            format!("recovery took {} in a drill {} ago", units::duration(ms), units::age(at_ms))
        }
        None => "time its recovery with `nodectl backups drill`".to_owned(),
    };
    let size = units::bytes(loss.backup_size_bytes);
    format!("data loss: {volume} would lose its last {age} of changes (backup of {size}{caveat}); {recovery}")
}

/// `3x8GB`, `3x8GB,4cpu`, `2x16GB@b`.
fn added(text: &str) -> Result<AddNodes, Failure> {
    let wrong = || {
        Failure::usage(format!(
            "invalid node specification {text:?}: use 3x8GB, 3x8GB,4cpu, or 3x8GB@b for a zone"
        ))
    };
    let (what, zone) = text.split_once('@').unwrap_or((text, ""));
    let (count, each) = what.split_once('x').ok_or_else(wrong)?;
    let (memory, cpu) = each.split_once(',').unwrap_or((each, ""));
    let digits = memory.find(|c: char| !c.is_ascii_digit()).ok_or_else(wrong)?;
    let amount: u64 = memory[..digits].parse().map_err(|_| wrong())?;

    let unit: u64 = match &memory[digits..] {
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return Err(wrong()),
    };

    let cpus: u64 =
        if cpu.is_empty() { 0 } else { cpu.trim_end_matches("cpu").parse().map_err(|_| wrong())? };
    let each = Resources {
        cpu_milli: cpus.saturating_mul(1000),
        memory_bytes: amount.checked_mul(unit).ok_or_else(wrong)?,
        disk_bytes: 0,
    };
    Ok(AddNodes { count: count.parse().map_err(|_| wrong())?, each: Some(each), zone: zone.to_owned() })
}
