//! Arguments of the cluster commands: `init`, `join`, `login`, `token`, `node`, `cluster`,
//! `service`.

use super::{OutputArguments, OutputOnly, ReadArguments};
use crate::model::edge::HttpsListen;
use clap::{Args, Subcommand, ValueHint};
use std::net::SocketAddr;
use std::path::PathBuf;

/// What is said of a node when it is enrolled.
#[derive(Args, Debug)]
pub struct MemberArguments {
    /// Zone (failure domain) of the node
    #[arg(long, default_value = "default", value_name = "ZONE")]
    pub zone: String,
    /// Node name [default: the hostname]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Node pool to join
    #[arg(long, default_value = "", value_name = "POOL", hide_default_value = true)]
    pub pool: String,
    /// Node label for placement constraints (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub label: Vec<(String, String)>,
    /// Data directory [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// Listen address for the API and cluster traffic
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7400")]
    pub listen: SocketAddr,
    /// Address advertised to other nodes [default: this machine's address]
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Option<String>,
    /// HTTP listen address
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:80")]
    pub http: SocketAddr,
    /// HTTPS listen address, or off [default: port 443 of the --http address]
    #[arg(long, value_name = "ADDR")]
    pub https: Option<HttpsListen>,
    /// Listen address for traffic from other nodes' proxies
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7401")]
    pub hop: SocketAddr,
    /// Lifetime of node certificates; renewed after two thirds of it [default: 24h]
    #[arg(long, value_name = "DURATION")]
    pub certificate_life: Option<String>,
    /// Enroll the node and exit; run it with `nodectl service install` or `nodectl node run`
    #[arg(long)]
    pub no_run: bool,
    /// Run the node as a systemd service, which survives logout and reboot
    #[arg(long, conflicts_with = "no_run")]
    pub service: bool,
    /// IPv4 network for this node's containers, /16 to /28 [default: a free private one]
    #[arg(long, value_name = "CIDR")]
    pub container_subnet: Option<String>,
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !key.contains(char::is_whitespace) => {
            Ok((key.to_owned(), value.to_owned()))
        }
        _ => Err("expected KEY=VALUE, such as disk=ssd".into()),
    }
}

#[derive(Args, Debug)]
pub struct InitArguments {
    #[command(flatten)]
    pub member: MemberArguments,
    /// Network timing profile: lan (round trips up to 100 ms) or wan
    #[arg(long, value_enum, default_value_t = Timing::Lan)]
    pub timing: Timing,
    /// Write the recovery key to a new file instead of printing it
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub recovery_key_file: Option<PathBuf>,
    /// Do not create tokens; use `nodectl token create` later
    #[arg(long)]
    pub no_tokens: bool,
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    Lan,
    Wan,
}

#[derive(Args, Debug)]
pub struct JoinArguments {
    /// A server of the cluster: a host name or IP address, with :PORT unless it is 7400
    pub address: String,
    /// Join token from `init` or `token create`; `-` reads standard input
    #[arg(long, env = "NODECTL_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: String,
    /// Join as a server, even if the cluster has enough
    #[arg(long, conflicts_with = "worker")]
    pub server: bool,
    /// Join as a worker, even if the cluster needs more servers
    #[arg(long)]
    pub worker: bool,
    /// Join as a witness: a server that votes but runs no instances
    #[arg(long, conflicts_with = "worker")]
    pub witness: bool,
    /// Remove a node of the same name that is down, and take its name; its volumes are detached
    #[arg(long)]
    pub replace: bool,
    #[command(flatten)]
    pub member: MemberArguments,
}

#[derive(Args, Debug)]
pub struct RunArguments {
    /// Data directory [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// Leave containers and the proxy running on SIGTERM (used by the systemd service)
    #[arg(long, hide = true)]
    pub leave_running: bool,
}

#[derive(Args, Debug)]
pub struct AddressArguments {
    /// Address advertised to other nodes
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Option<String>,
    /// Current address of any other server; the rest are discovered from it
    #[arg(long, value_name = "IP[:PORT]")]
    pub server: Option<String>,
    /// Listen address for the API and cluster traffic
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// HTTP listen address
    #[arg(long, value_name = "ADDR")]
    pub http: Option<SocketAddr>,
    /// HTTPS listen address, or off
    #[arg(long, value_name = "ADDR")]
    pub https: Option<HttpsListen>,
    /// Listen address for traffic from other nodes' proxies
    #[arg(long, value_name = "ADDR")]
    pub hop: Option<SocketAddr>,
    /// Data directory [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct LoginArguments {
    /// A server of the cluster: a host name or IP address, with :PORT unless it is 7400
    pub address: String,
    /// Operator token from `init` or `token create --kind operator`; `-` reads standard input
    #[arg(long, env = "NODECTL_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: String,
    /// Your name as recorded in events [default: $USER]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum TokenVerb {
    /// Create a token; it is shown only once
    #[command(after_help = "Example:\n  nodectl token create --kind worker --expires 1h --uses 3")]
    Create(TokenCreateArguments),
    /// List tokens and their use
    Ls(OutputOnly),
    /// Revoke a token and the logins created with it
    Revoke(TokenArguments),
    /// Replace a token with an equivalent one and revoke it
    Rotate(TokenArguments),
}

#[derive(Args, Debug)]
pub struct MetricsArguments {
    /// Node name [default: the node you are connected to]
    pub node: Option<String>,
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    Server,
    Worker,
    Operator,
    /// Allows only GET /metrics
    Metrics,
    /// Pushes to the cluster and pulls from it over HTTPS
    Push,
}

impl From<TokenKind> for crate::proto::v1::TokenKind {
    fn from(kind: TokenKind) -> Self {
        match kind {
            TokenKind::Server => Self::Server,
            TokenKind::Worker => Self::Worker,
            TokenKind::Operator => Self::Operator,
            TokenKind::Metrics => Self::Metrics,
            TokenKind::Push => Self::Push,
        }
    }
}

#[derive(Args, Debug)]
pub struct TokenCreateArguments {
    /// Token kind
    #[arg(long, value_enum, default_value_t = TokenKind::Server)]
    pub kind: TokenKind,
    /// Lifetime: 90s, 5m, 24h, 7d or never [default: 24h; one year for metrics]
    #[arg(long, value_name = "DURATION")]
    pub expires: Option<String>,
    /// Maximum number of uses [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: Option<u32>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TokenArguments {
    /// Token ID from `token ls`, or the full token
    pub token: String,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum NodeVerb {
    /// List nodes with their capacity and allocated resources
    #[command(after_help = "Example:\n  nodectl node ls")]
    Ls(ReadArguments),
    /// Mark a node as unschedulable
    #[command(after_help = "Example:\n  nodectl node cordon node-1")]
    Cordon(NodeArguments),
    /// Mark a node as schedulable
    #[command(after_help = "Example:\n  nodectl node uncordon node-1")]
    Uncordon(NodeArguments),
    /// Cordon a node and move its instances to other nodes
    #[command(after_help = "Example:\n  nodectl node drain node-1")]
    Drain(NodeDrainArguments),
    /// Label a node: KEY=VALUE sets, KEY- removes
    #[command(after_help = "Example:\n  nodectl node label node-1 disk=ssd rack-")]
    Label(NodeLabelArguments),
    /// Remove a node that is permanently down
    #[command(after_help = "Example:\n  nodectl node rm node-3")]
    Rm(NodeArguments),
    /// Show the local node's addresses, or change them while it is stopped
    #[command(after_help = "Example, after a move to another network, on each node:\n  \
        nodectl node address --advertise 10.2.0.1 --server 10.2.0.2")]
    Address(AddressArguments),
    /// Run the enrolled node in the foreground
    #[command(after_help = "Example:\n  nodectl node run --data-dir /var/lib/nodectl")]
    Run(RunArguments),
}

#[derive(Args, Debug)]
pub struct NodeDrainArguments {
    /// Node name or ID
    pub node: String,
    /// Stop instances that have not moved after this long [default: never]
    #[arg(long, value_name = "DURATION")]
    pub deadline: Option<String>,
    /// Number of instances to move at a time [default: a fraction of them]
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

#[derive(Subcommand, Debug)]
pub enum ClusterVerb {
    /// Show the leader, nodes and fault tolerance
    #[command(after_help = "Example:\n  nodectl cluster status")]
    Status(OutputOnly),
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

#[derive(Subcommand, Debug)]
pub enum ServiceVerb {
    /// Install a systemd unit for the node enrolled by `init --no-run` or `join --no-run`, or for a
    /// standalone node if there is none
    #[command(after_help = "Examples:\n  nodectl service install --print     only show the unit\n  \
     nodectl init --no-run && nodectl service install\n  \
     nodectl service install --http 0.0.0.0:80    a standalone node")]
    Install(ServiceInstallArguments),
}

#[derive(Args, Debug)]
pub struct ServiceInstallArguments {
    /// Print the unit without installing it
    #[arg(long)]
    pub print: bool,
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = "/var/lib/nodectl", value_hint = ValueHint::DirPath)]
    pub data_dir: PathBuf,
    /// HTTP listen address of a standalone node [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub http: Option<SocketAddr>,
    #[command(flatten)]
    pub output: OutputArguments,
}
