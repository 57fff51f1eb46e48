//! `dev`, and what `chaos` does to its nodes.

use super::{OutputArguments, Timing};
use crate::model::edge::HttpsListen;
use clap::{Args, Subcommand, ValueHint};
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct DevArguments {
    /// A folder with an index.html or a nodectl.toml, deployed once the node is up
    #[arg(value_hint = ValueHint::DirPath)]
    pub dir: Option<PathBuf>,
    /// Where the node keeps everything [default: /var/lib/nodectl for root, else
    /// ~/.local/share/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// Where the proxy listens
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8080")]
    pub http: SocketAddr,
    /// HTTPS listen address, or off [default: port 8443 of the --http address]
    #[arg(long, value_name = "ADDR")]
    pub https: Option<HttpsListen>,
    /// SIGTERM ends the node and not what it runs: for the service
    #[arg(long, hide = true)]
    pub leave_running: bool,
    /// Run that many nodes, as one cluster on this machine
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=20))]
    pub nodes: Option<u8>,
    /// In how many zones they are [default: up to 3]
    #[arg(long, value_name = "Z", value_parser = clap::value_parser!(u8).range(1..=20), requires = "nodes")]
    pub zones: Option<u8>,
    /// What the nodes expect of their network
    #[arg(long, value_enum, default_value_t = Timing::Lan, requires = "nodes", hide = true)]
    pub timing: Timing,
    /// How long their certificates are valid
    #[arg(long, value_name = "DURATION", requires = "nodes", hide = true)]
    pub certificate_life: Option<String>,
    /// The /24 of their network, which nobody else sees
    #[arg(long, value_name = "IP", requires = "nodes", hide = true)]
    pub subnet: Option<std::net::Ipv4Addr>,
}

#[derive(Subcommand, Debug)]
pub enum ChaosVerb {
    /// Machines die at once, with all that runs on them
    Kill(ChaosKillArguments),
    /// Only the node process dies, and is started again; what it runs goes on
    StopProcess(ChaosTargets),
    /// The node process stands still (SIGSTOP)
    Pause(ChaosPauseArguments),
    /// What was paused goes on
    Resume(ChaosTargets),
    /// Switch machines off and on again
    Restart(ChaosRestartArguments),
    /// Cut nodes off from the others, or from those after the word `from`
    Partition(ChaosPartitionArguments),
    /// What nodes send arrives late, or is lost
    #[command(after_help = "Example:\n  nodectl chaos slow node-2 zone-c --delay 50ms --loss 5%")]
    Slow(ChaosSlowArguments),
    /// Take cuts and slowness back: of all nodes, or of some
    Heal(ChaosHealArguments),
    /// What state the machines are in
    Ls(ChaosArguments),
}

#[derive(Args, Debug)]
pub struct ChaosArguments {
    /// The data folder of `nodectl dev --nodes` [default: that of NODECTL_ADDR, else the default one]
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
    /// Only the node process, which is started again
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
    /// Everything on it: proxy and containers, too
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
    /// With an empty disk: it joins anew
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
    /// They hear the others, and are not heard
    #[arg(long)]
    pub one_way: bool,
    /// What is sent is refused; without, it is lost in silence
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
    /// How much later each packet arrives; two slow nodes are twice that apart, there and back
    #[arg(long, value_name = "DURATION", value_parser = parse_delay_ms, required_unless_present = "loss")]
    pub delay: Option<u32>,
    /// How much of it never arrives
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub loss: Option<u8>,
    #[command(flatten)]
    pub common: ChaosArguments,
}

fn parse_delay_ms(text: &str) -> Result<u32, String> {
    let millis = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(number), _) => number.trim_end().parse().ok(),
        (None, Some(number)) => {
            number.trim_end().parse().ok().and_then(|seconds: u32| seconds.checked_mul(1000))
        }
        (None, None) => None,
    };
    millis.ok_or_else(|| "give it in milliseconds or seconds: 50ms, 2s".into())
}

fn parse_percent(text: &str) -> Result<u8, String> {
    let number = text.trim_end_matches('%').trim_end().parse().ok();
    number.filter(|percent| *percent <= 100).ok_or_else(|| "give a part of a hundred: 30%".into())
}

#[derive(Args, Debug)]
pub struct ChaosHealArguments {
    /// Nodes, zones, or `leader` [default: all]
    #[arg(value_name = "TARGET")]
    pub targets: Vec<String>,
    #[command(flatten)]
    pub common: ChaosArguments,
}
