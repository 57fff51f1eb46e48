//! `nodectl cluster chaos`: injects faults into a local development cluster.

use super::devcluster::default_data_dir;
use crate::client::{Client, address, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, Table};
use clap::{Args, Subcommand, ValueHint};
use nodectl_proto::v1;
use nodectl_proto::v1::chaos_request::What;
use serde::Serialize;
use std::path::{Path, PathBuf};

#[derive(Subcommand, Debug)]
pub enum ChaosVerb {
    /// Kill machines, including their containers
    Kill(ChaosKillArguments),
    /// Kill and restart only the node process; containers keep running
    StopProcess(ChaosTargets),
    /// Suspend the node process (SIGSTOP)
    Pause(ChaosPauseArguments),
    /// Resume paused nodes
    Resume(ChaosTargets),
    /// Power-cycle machines
    Restart(ChaosRestartArguments),
    /// Partition nodes from all others, or from those listed after `from`
    Partition(ChaosPartitionArguments),
    /// Add latency or packet loss to outgoing traffic
    #[command(after_help = "Example:\n  nodectl cluster chaos slow node-2 zone-c --delay 50ms --loss 5%")]
    Slow(ChaosSlowArguments),
    /// Remove partitions, latency and packet loss
    Heal(ChaosHealArguments),
    /// List machines and their faults
    Ls(ChaosArguments),
}

#[derive(Args, Debug)]
pub struct ChaosArguments {
    /// Data directory of `nodectl dev --nodes` [default: from NODECTL_ADDR, or the default directory]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ChaosTargets {
    /// Nodes, zones, or `leader`
    #[arg(required = true, value_name = "TARGET")]
    pub targets: Vec<String>,
    #[command(flatten)]
    pub common: ChaosArguments,
}

#[derive(Args, Debug)]
pub struct ChaosKillArguments {
    /// Nodes, zones, or `leader`
    #[arg(required = true, value_name = "TARGET")]
    pub targets: Vec<String>,
    /// Kill only the node process, which then restarts
    #[arg(long)]
    pub process: bool,
    #[command(flatten)]
    pub common: ChaosArguments,
}

#[derive(Args, Debug)]
pub struct ChaosPauseArguments {
    /// Nodes, zones, or `leader`
    #[arg(required = true, value_name = "TARGET")]
    pub targets: Vec<String>,
    /// Include the proxy and containers
    #[arg(long)]
    pub machine: bool,
    #[command(flatten)]
    pub common: ChaosArguments,
}

#[derive(Args, Debug)]
pub struct ChaosRestartArguments {
    /// Nodes, zones, or `leader`
    #[arg(required = true, value_name = "TARGET")]
    pub targets: Vec<String>,
    /// Wipe the disk and rejoin the cluster
    #[arg(long)]
    pub empty: bool,
    #[command(flatten)]
    pub common: ChaosArguments,
}

#[derive(Args, Debug)]
pub struct ChaosPartitionArguments {
    /// Nodes, zones, or `leader`; after the word `from`, the other side
    #[arg(required = true, value_name = "TARGET")]
    pub targets: Vec<String>,
    /// Block only the targets' outgoing traffic
    #[arg(long)]
    pub one_way: bool,
    /// Reject packets instead of dropping them
    #[arg(long)]
    pub reject: bool,
    #[command(flatten)]
    pub common: ChaosArguments,
}

#[derive(Args, Debug)]
pub struct ChaosSlowArguments {
    /// Nodes, zones, or `leader`
    #[arg(required = true, value_name = "TARGET")]
    pub targets: Vec<String>,
    /// Delay added to each outgoing packet
    #[arg(long, value_name = "DURATION", value_parser = parse_delay_ms, required_unless_present = "loss")]
    pub delay: Option<u32>,
    /// Percentage of packets to drop
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub loss: Option<u8>,
    #[command(flatten)]
    pub common: ChaosArguments,
}

fn parse_delay_ms(text: &str) -> Result<u32, String> {
    let millis = crate::output::units::parse_duration(text).and_then(|it| it.as_millis().try_into().ok());
    millis.ok_or_else(|| "expected a duration such as 50ms or 2s".into())
}

fn parse_percent(text: &str) -> Result<u8, String> {
    let number = text.trim_end_matches('%').trim_end().parse().ok();
    number.filter(|percent| *percent <= 100).ok_or_else(|| "expected a percentage such as 30%".into())
}

#[derive(Args, Debug)]
pub struct ChaosHealArguments {
    /// Nodes, zones, or `leader` [default: all]
    #[arg(value_name = "TARGET")]
    pub targets: Vec<String>,
    #[command(flatten)]
    pub common: ChaosArguments,
}

pub async fn run(verb: ChaosVerb, client: Client) -> anyhow::Result<()> {
    let (common, what, targets) = request_of(verb);
    let out = Out::new(common.output);
    let socket = socket(common.data_dir.as_deref(), &client)?;
    let channel = Client::new(Some(format!("unix://{}", socket.display())))
        .channel()
        .await
        .map_err(|_| not_running(&socket))?;
    let mut chaos = v1::chaos_client::ChaosClient::new(channel);
    let reply = match what {
        Some(what) => chaos.r#do(v1::ChaosRequest { targets, what: Some(what) }).await,
        None => chaos.list(request(v1::ListMachinesRequest {})).await,
    };
    let reply = reply.map_err(from_status)?.into_inner();
    if out.is_json() {
        let machines = reply.machines.iter().map(Machine::new).collect();
        return out.json(&Reply { done: &reply.done, machines });
    }
    for line in &reply.done {
        out.line(line)?;
    }
    if reply.done.is_empty() {
        out.table(&table(&reply.machines))?;
    }

    Ok(())
}

/// The fault and its targets; no fault means `chaos ls`.
fn request_of(verb: ChaosVerb) -> (ChaosArguments, Option<What>, Vec<String>) {
    match verb {
        ChaosVerb::Kill(args) => {
            let what = What::Kill(v1::KillMachine { process_only: args.process });
            (args.common, Some(what), args.targets)
        }
        ChaosVerb::StopProcess(args) => {
            let what = What::Kill(v1::KillMachine { process_only: true });
            (args.common, Some(what), args.targets)
        }
        ChaosVerb::Pause(args) => {
            let what = What::Pause(v1::PauseMachine { machine: args.machine });
            (args.common, Some(what), args.targets)
        }
        ChaosVerb::Resume(args) => (args.common, Some(What::Resume(v1::ResumeMachine {})), args.targets),
        ChaosVerb::Restart(args) => {
            let what = What::Restart(v1::RestartMachine { empty: args.empty });
            (args.common, Some(what), args.targets)
        }
        ChaosVerb::Partition(args) => {
            let (targets, from) = sides(args.targets);
            let what = What::Partition(v1::Partition { from, one_way: args.one_way, reject: args.reject });
            (args.common, Some(what), targets)
        }
        ChaosVerb::Heal(args) => (args.common, Some(What::Heal(v1::Heal {})), args.targets),
        ChaosVerb::Slow(args) => {
            let loss_percent = args.loss.unwrap_or(0).into();
            let what = What::Slow(v1::Slow { delay_ms: args.delay.unwrap_or(0), loss_percent });
            (args.common, Some(what), args.targets)
        }
        ChaosVerb::Ls(common) => (common, None, Vec::new()),
    }
}

/// Splits `A B from C` into the two sides of a partition.
fn sides(words: Vec<String>) -> (Vec<String>, Vec<String>) {
    let mut sides = words.splitn(2, |word| word == "from").map(<[String]>::to_vec);
    (sides.next().unwrap_or_default(), sides.next().unwrap_or_default())
}

/// The control socket of the cluster in `data_dir`, else of the one at `NODECTL_ADDR`, else of the default one.
fn socket(data_dir: Option<&Path>, client: &Client) -> anyhow::Result<PathBuf> {
    let dir = match (data_dir, client.address()) {
        (Some(named), _) => std::path::absolute(named)?,
        // DIR/api.sock or DIR/nodes/NAME/api.sock
        (None, Ok(address::Address::Socket { socket, named: true })) => socket
            .ancestors()
            .take(4)
            .find(|dir| dir.join("stage.lock").exists() || dir.join("chaos.sock").exists())
            .map_or_else(default_data_dir, |dir| Ok(dir.to_owned()))?,
        _ => default_data_dir()?,
    };

    // With sudo, `dev --nodes` used root's default directory.
    let of_root = Path::new(super::service::DEFAULT_DATA_DIR).with_file_name("nodectl-nodes");
    let is_default = data_dir.is_none() && dir == default_data_dir().unwrap_or_default();
    let shared =
        crate::client::shared_socket::counterpart(&of_root.join("chaos.sock")).filter(|_| is_default);
    Ok(shared.unwrap_or_else(|| dir.join("chaos.sock")))
}

fn not_running(socket: &Path) -> Failure {
    let dir = socket.parent().unwrap_or(socket).display();
    Failure::new(format!("no `nodectl dev --nodes` cluster is running in {dir}"))
        .hint("start one with nodectl dev --nodes 3, or specify its directory with --data-dir DIR")
}

#[derive(Serialize)]
struct Reply<'a> {
    done: &'a [String],
    machines: Vec<Machine<'a>>,
}

#[derive(Serialize)]
struct Machine<'a> {
    name: &'a str,
    zone: &'a str,
    address: &'a str,
    state: &'a str,
    is_leader: bool,
    cut_towards: &'a [String],
    process: u32,
    starts: u32,
    data_dir: &'a str,
    log: &'a str,
    delay_ms: u32,
    loss_percent: u32,
}

impl<'a> Machine<'a> {
    fn new(view: &'a v1::MachineView) -> Self {
        Self {
            name: &view.name,
            zone: &view.zone,
            address: &view.address,
            state: &view.state,
            is_leader: view.is_leader,
            cut_towards: &view.cut_towards,
            process: view.process,
            starts: view.starts,
            data_dir: &view.data_dir,
            log: &view.log,
            delay_ms: view.delay_ms,
            loss_percent: view.loss_percent,
        }
    }
}

fn table(machines: &[v1::MachineView]) -> Table {
    let mut table = Table::new(&["NODE", "ZONE", "ADDRESS", "STATE", "DOES NOT REACH"]);
    for machine in machines {
        let leads = if machine.is_leader { ", leads" } else { "" };
        let slow = match (machine.delay_ms, machine.loss_percent) {
            (0, 0) => String::new(),
            (delay_ms, loss_percent) => format!(", slow: {delay_ms} ms, {loss_percent} % lost"),
        };
        table.row(vec![
            machine.name.clone().into(),
            machine.zone.clone().into(),
            machine.address.clone().into(),
            format!("{}{leads}{slow}", machine.state).into(),
            machine.cut_towards.join(", ").into(),
        ]);
    }

    table
}
