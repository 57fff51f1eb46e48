//! The client side of `nodectl dev --nodes` and `nodectl chaos`.

use crate::cli::args::{ChaosArguments, ChaosVerb, DeployArguments, DevArguments};
use crate::cli::client::address;
use crate::cli::client::{Client, request};
use crate::cli::commands::deployments::deploy;
use crate::cli::failure::{Failure, from_status};
use crate::cli::output::units;
use crate::cli::output::{Out, Table};
use crate::model::edge::HttpsListen;
use crate::proto::v1;
use crate::proto::v1::chaos_request::What;
use serde::Serialize;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// What `dev --nodes` was asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StageOptions {
    pub site: Option<PathBuf>,
    pub data_dir: PathBuf,
    pub nodes: u8,
    pub zones: u8,
    pub http: SocketAddr,
    pub https: HttpsListen,
    pub subnet: Ipv4Addr,
    pub wide: bool,
    pub certificate_life: Option<Duration>,
}

/// Nodes of a stage that are up.
pub struct StageUp {
    pub http: SocketAddr,
    pub socket: PathBuf,
    /// Name, zone, address, log.
    pub nodes: Vec<(String, String, Ipv4Addr, PathBuf)>,
}

/// The machines' own network: nobody else sees it.
const SUBNET: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 0);

pub fn options(args: DevArguments, nodes: u8) -> anyhow::Result<StageOptions> {
    let zones = args.zones.unwrap_or_else(|| nodes.min(3));
    if zones > nodes {
        return Err(Failure::usage(format!("{nodes} nodes cannot be in {zones} zones"))
            .hint("--zones must not exceed --nodes")
            .into());
    }
    let life = args.certificate_life.as_deref().map(units::read_duration).transpose();
    Ok(StageOptions {
        site: args.dir.map(std::path::absolute).transpose()?,
        data_dir: std::path::absolute(match args.data_dir {
            Some(data_dir) => data_dir,
            None => default_data_dir()?,
        })?,
        nodes,
        zones,
        http: args.http,
        https: args.https.unwrap_or_default(),
        subnet: args.subnet.unwrap_or(SUBNET),
        wide: args.timing == crate::cli::args::Timing::Wan,
        certificate_life: life.map_err(Failure::usage)?,
    })
}

/// Beside the folder of a node that runs alone, which they are not.
fn default_data_dir() -> anyhow::Result<PathBuf> {
    let mut name = address::default_data_dir()?.into_os_string();
    name.push("-nodes");
    Ok(name.into())
}

/// Deploys `site`, if one was named, and says where everything is.
///
/// # Errors
/// The folder could not be deployed.
pub async fn is_up(up: StageUp, site: Option<PathBuf>) -> anyhow::Result<()> {
    let address = format!("unix://{}", up.socket.display());
    if let Some(dir) = site {
        let args = DeployArguments::of_folder(dir);
        let code = deploy::run(args, Client::new(Some(address.clone())), false).await?;
        if code != ExitCode::SUCCESS {
            eprintln!("the nodes are still running; press Ctrl-C to stop them");
        }
    }
    let out = Out::new(Default::default());
    let mut table = Table::new(&["NODE", "ZONE", "ADDRESS", "LOG"]);
    for (name, zone, ip, log) in &up.nodes {
        table.row(vec![
            name.clone().into(),
            zone.clone().into(),
            ip.to_string().into(),
            log.display().to_string().into(),
        ]);
    }
    out.table(&table)?;
    out.line(format!(
        "in another terminal: export NODECTL_ADDR={address}\n  \
         nodectl cluster status\n  nodectl chaos kill leader      also pause, partition, restart, heal: \
         nodectl help chaos"
    ))?;
    out.line(format!(
        "ready: {} nodes; apps answer at http://APP.localhost:{}/, Ctrl-C stops the nodes",
        up.nodes.len(),
        up.http.port()
    ))
}

pub async fn chaos(verb: ChaosVerb, client: Client) -> anyhow::Result<()> {
    let (common, what, targets) = asked(verb);
    let out = Out::new(common.output);
    let socket = socket(common.data_dir.as_deref(), &client)?;
    let channel = Client::new(Some(format!("unix://{}", socket.display())))
        .any_channel()
        .await
        .map_err(|_| no_stage(&socket))?;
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

/// What was asked for: of whom, and what; `None` is the list.
fn asked(verb: ChaosVerb) -> (ChaosArguments, Option<What>, Vec<String>) {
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

/// `A B from C`: on the one side, on the other.
fn sides(words: Vec<String>) -> (Vec<String>, Vec<String>) {
    let mut sides = words.splitn(2, |word| word == "from").map(<[String]>::to_vec);
    (sides.next().unwrap_or_default(), sides.next().unwrap_or_default())
}

/// Of the stage that is named, that the node of `NODECTL_ADDR` is of, or that is the default.
fn socket(data_dir: Option<&Path>, client: &Client) -> anyhow::Result<PathBuf> {
    let folder = match (data_dir, client.address()) {
        (Some(named), _) => std::path::absolute(named)?,
        // DIR/api.sock or DIR/nodes/NAME/api.sock
        (None, Ok(address::Address::Socket { socket, named: true })) => socket
            .ancestors()
            .take(4)
            .find(|folder| folder.join("stage.lock").exists())
            .map_or_else(default_data_dir, |folder| Ok(folder.to_owned()))?,
        _ => default_data_dir()?,
    };
    Ok(folder.join("chaos.sock"))
}

fn no_stage(socket: &Path) -> Failure {
    let folder = socket.parent().unwrap_or(socket).display();
    Failure::new(format!("no `nodectl dev --nodes` cluster is running in {folder}"))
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
