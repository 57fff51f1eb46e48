//! Arguments of `dev` and `chaos`.

use super::{OutputArguments, Timing};
use crate::model::edge::HttpsListen;
use clap::{Args, Subcommand, ValueHint};
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct DevArguments {
    /// Directory with an index.html or a nodectl.toml to deploy once the node is up
    #[arg(value_hint = ValueHint::DirPath)]
    pub dir: Option<PathBuf>,
    /// Data directory [default: /var/lib/nodectl for root, otherwise ~/.local/share/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// HTTP listen address
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8080")]
    pub http: SocketAddr,
    /// HTTPS listen address, or off [default: port 8443 of the --http address]
    #[arg(long, value_name = "ADDR")]
    pub https: Option<HttpsListen>,
    /// Leave containers and the proxy running on SIGTERM (used by the systemd service)
    #[arg(long, hide = true)]
    pub leave_running: bool,
    /// Run a local cluster with this many nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=20))]
    pub nodes: Option<u8>,
    /// Number of zones [default: up to 3]
    #[arg(long, value_name = "Z", value_parser = clap::value_parser!(u8).range(1..=20), requires = "nodes")]
    pub zones: Option<u8>,
    /// Network timing profile
    #[arg(long, value_enum, default_value_t = Timing::Lan, requires = "nodes", hide = true)]
    pub timing: Timing,
    /// Lifetime of node certificates
    #[arg(long, value_name = "DURATION", requires = "nodes", hide = true)]
    pub certificate_life: Option<String>,
    /// Subnet (/24) of the cluster's isolated network
    #[arg(long, value_name = "IP", requires = "nodes", hide = true)]
    pub subnet: Option<std::net::Ipv4Addr>,
}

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
    #[command(after_help = "Example:\n  nodectl chaos slow node-2 zone-c --delay 50ms --loss 5%")]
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
    let millis = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(number), _) => number.trim_end().parse().ok(),
        (None, Some(number)) => {
            number.trim_end().parse().ok().and_then(|seconds: u32| seconds.checked_mul(1000))
        }
        (None, None) => None,
    };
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
