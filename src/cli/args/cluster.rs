//! Nodes and who may become one: `init`, `join`, `login`, `token`, `node`, `cluster`, `service`.

use super::{OutputArguments, OutputOnly, ReadArguments};
use crate::model::edge::HttpsListen;
use clap::{Args, Subcommand, ValueHint};
use std::net::SocketAddr;
use std::path::PathBuf;

/// What is said of a node when it is enrolled.
#[derive(Args, Debug)]
pub struct MemberArguments {
    /// Its failure domain: what fails together
    #[arg(long, default_value = "default", value_name = "ZONE")]
    pub zone: String,
    /// Its name [default: the host's]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// The named set of nodes that it belongs to
    #[arg(long, default_value = "", value_name = "POOL", hide_default_value = true)]
    pub pool: String,
    /// A label that placements can ask for; may be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub label: Vec<(String, String)>,
    /// Where the node keeps everything [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// Where the other nodes and you reach it
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7400")]
    pub listen: SocketAddr,
    /// How the others reach it [default: this machine's address]
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Option<String>,
    /// Where its proxy serves people
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:80")]
    pub http: SocketAddr,
    /// HTTPS listen address, or off [default: port 443 of the --http address]
    #[arg(long, value_name = "ADDR")]
    pub https: Option<HttpsListen>,
    /// Where the other nodes' proxies reach its proxy
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:7401")]
    pub hop: SocketAddr,
    /// How long its certificates are valid; they are renewed after two thirds [default: 24h]
    #[arg(long, value_name = "DURATION")]
    pub certificate_life: Option<String>,
    /// Enrol and return: `nodectl service install` or `nodectl node run` runs the node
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
        _ => Err("give a key and a value: disk=ssd".into()),
    }
}

#[derive(Args, Debug)]
pub struct InitArguments {
    #[command(flatten)]
    pub member: MemberArguments,
    /// The network between the nodes: lan (round trips up to 100 ms) or wan
    #[arg(long, value_enum, default_value_t = Timing::Lan)]
    pub timing: Timing,
    /// Write the recovery key to a new file, and do not show it
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub recovery_key_file: Option<PathBuf>,
    /// Make no tokens, and show none: `nodectl token create` does, when they are wanted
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
    /// What `init` or `token create` printed; `-` reads it from standard input
    #[arg(long, env = "NODECTL_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: String,
    /// Become a server, however many there are
    #[arg(long, conflicts_with = "worker")]
    pub server: bool,
    /// Become a worker, even if servers are wanted
    #[arg(long)]
    pub worker: bool,
    /// Become a server that votes and runs nothing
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
    /// The data folder of the node [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// SIGTERM ends the node and not what it runs: for the service
    #[arg(long, hide = true)]
    pub leave_running: bool,
}

#[derive(Args, Debug)]
pub struct AddressArguments {
    /// How the others reach it
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Option<String>,
    /// Where any other server is now: it knows the rest
    #[arg(long, value_name = "IP[:PORT]")]
    pub server: Option<String>,
    /// Where the other nodes and you reach it
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Where its proxy serves people
    #[arg(long, value_name = "ADDR")]
    pub http: Option<SocketAddr>,
    /// HTTPS listen address, or off
    #[arg(long, value_name = "ADDR")]
    pub https: Option<HttpsListen>,
    /// Where the other nodes' proxies reach its proxy
    #[arg(long, value_name = "ADDR")]
    pub hop: Option<SocketAddr>,
    /// The data folder of the node [default: /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct LoginArguments {
    /// A server of the cluster: a host name or IP address, with :PORT unless it is 7400
    pub address: String,
    /// What `init` or `token create --kind operator` printed; `-` reads it from standard input
    #[arg(long, env = "NODECTL_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: String,
    /// What you are called in events [default: $USER]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum TokenVerb {
    /// Make a token and show it, this once
    #[command(after_help = "Example:\n  nodectl token create --kind worker --expires 1h --uses 3")]
    Create(TokenCreateArguments),
    /// List tokens and whom they let in
    Ls(OutputOnly),
    /// End a token, and the logins that were made with it
    Revoke(TokenArguments),
    /// Make another like it and end it
    Rotate(TokenArguments),
}

#[derive(Args, Debug)]
pub struct MetricsArguments {
    /// The node that answers, unless another is named
    pub node: Option<String>,
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    Server,
    Worker,
    Operator,
    /// Reads GET /metrics, and nothing else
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
    /// What it lets in
    #[arg(long, value_enum, default_value_t = TokenKind::Server)]
    pub kind: TokenKind,
    /// 90s, 5m, 24h, 7d, or never [default: 24h; for metrics a year]
    #[arg(long, value_name = "DURATION")]
    pub expires: Option<String>,
    /// How often it may be used [default: any number]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: Option<u32>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct TokenArguments {
    /// Its id, as `token ls` shows it, or the whole token
    pub token: String,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum NodeVerb {
    /// List nodes with what they have and what is taken
    #[command(after_help = "Example:\n  nodectl node ls")]
    Ls(ReadArguments),
    /// Place nothing more on a node
    #[command(after_help = "Example:\n  nodectl node cordon node-1")]
    Cordon(NodeArguments),
    /// Place on a node again
    #[command(after_help = "Example:\n  nodectl node uncordon node-1")]
    Uncordon(NodeArguments),
    /// Place nothing more on a node, and move what runs there
    #[command(after_help = "Example:\n  nodectl node drain node-1")]
    Drain(NodeDrainArguments),
    /// Label a node: KEY=VALUE sets, KEY- removes
    #[command(after_help = "Example:\n  nodectl node label node-1 disk=ssd rack-")]
    Label(NodeLabelArguments),
    /// Forget a node that is down for good
    #[command(after_help = "Example:\n  nodectl node rm node-3")]
    Rm(NodeArguments),
    /// Where this machine's node is and looks for the others; changed while it is stopped
    #[command(after_help = "Example, after a move to another network, on each node:\n  \
        nodectl node address --advertise 10.2.0.1 --server 10.2.0.2")]
    Address(AddressArguments),
    /// Run the node that was enrolled on this machine, in the foreground
    #[command(after_help = "Example:\n  nodectl node run --data-dir /var/lib/nodectl")]
    Run(RunArguments),
}

#[derive(Args, Debug)]
pub struct NodeDrainArguments {
    /// The node's name or id
    pub node: String,
    /// After this long, stop what has nowhere to go [default: never]
    #[arg(long, value_name = "DURATION")]
    pub deadline: Option<String>,
    /// Instances that are moved at a time [default: a share of them]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub parallel: Option<u32>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct NodeLabelArguments {
    /// The node's name or id
    pub node: String,
    /// KEY=VALUE, or KEY- to remove it
    #[arg(required = true)]
    pub labels: Vec<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct LeaveArguments {
    /// The node that leaves [default: this machine's]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct NodeArguments {
    /// The node's name or id
    pub node: String,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum ClusterVerb {
    /// Leader, nodes, and how much runs
    #[command(after_help = "Example:\n  nodectl cluster status")]
    Status(OutputOnly),
}

#[derive(Args, Debug)]
pub struct SimulateArguments {
    /// A node, or a zone (zone-b, zone:b); may be given several times
    #[arg(long, value_name = "NODE|ZONE")]
    pub lose: Vec<String>,
    /// Nodes that join: 3x8GB, 3x8GB,4cpu, or 3x8GB@b in zone b
    #[arg(long, value_name = "NxMEMORY")]
    pub add: Vec<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

#[derive(Subcommand, Debug)]
pub enum ServiceVerb {
    /// Write a systemd unit that runs this program's node: the one that `init --no-run` or `join
    /// --no-run` has enrolled in the data folder, else one alone
    #[command(after_help = "Examples:\n  nodectl service install --print     only show the unit\n  \
        nodectl init --no-run && nodectl service install\n  \
        nodectl service install --http 0.0.0.0:80    a node alone")]
    Install(ServiceInstallArguments),
}

#[derive(Args, Debug)]
pub struct ServiceInstallArguments {
    /// Show the unit and write nothing
    #[arg(long)]
    pub print: bool,
    /// Where the node keeps everything
    #[arg(long, value_name = "DIR", default_value = "/var/lib/nodectl", value_hint = ValueHint::DirPath)]
    pub data_dir: PathBuf,
    /// Where the proxy of a node alone listens [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub http: Option<SocketAddr>,
    #[command(flatten)]
    pub output: OutputArguments,
}
