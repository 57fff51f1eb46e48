//! Option parsing and startup messages for `init`, `join`, `node run` and `leave`.

use super::keys::KeyCommandArguments;
use super::restore::RestoreSource;
use crate::client::address::PORT;
use crate::client::{Client, request};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments};
use clap::{Args, ValueHint};
use nodectl_model::edge::HttpsListen;
use nodectl_pki::{KeyCommands, Token};
use nodectl_proto::backup::RecoveryKey;
use nodectl_proto::v1;
use nodectl_proto::v1::TokenKind;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The flags that describe a new node.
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
    /// Enroll the node and exit; run it with `nodectl node service install` or `nodectl node run`
    #[arg(long)]
    pub no_run: bool,
    /// Run the node as a systemd service, which survives logout and reboot
    #[arg(long, conflicts_with = "no_run")]
    pub service: bool,
    /// IPv4 network for this node's containers, /16 to /28 [default: a free private one]
    #[arg(long, value_name = "CIDR")]
    pub container_subnet: Option<String>,
    #[command(flatten)]
    pub keys: KeyCommandArguments,
}

impl MemberArguments {
    /// Replaces the default addresses with unprivileged ones on loopback. `--listen` alone then sets a node apart.
    fn use_trial_defaults(&mut self) {
        let wildcard = |port: u16| SocketAddr::from(([0, 0, 0, 0], port));
        if self.listen == wildcard(PORT) {
            self.listen.set_ip([127, 0, 0, 1].into());
        }
        if self.hop == wildcard(PORT + 1) {
            self.hop.set_ip(self.listen.ip());
        }
        if self.http == wildcard(80) {
            self.http = SocketAddr::new(self.listen.ip(), 8080);
        }
        self.https.get_or_insert(HttpsListen::Off);
    }
}

pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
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
    /// Do not create tokens; use `nodectl user token add` later
    #[arg(long)]
    pub no_tokens: bool,
    /// Run only static sites, on loopback, without root or containers
    #[arg(long, conflicts_with_all = ["service", "container_subnet"])]
    pub trial: bool,
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    Lan,
    Wan,
}

#[derive(Args, Debug)]
pub struct JoinArguments {
    /// A server of the cluster: a host name or IP address, with :PORT unless it is 7400. Separate alternatives with commas
    pub address: String,
    /// Join token from `init` or `user token add`; `-` reads standard input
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
    /// Join as a worker of a scaling group: it takes no volumes, and leaves the cluster when it shuts down
    #[arg(long, conflicts_with_all = ["server", "witness"])]
    pub disposable: bool,
    /// Remove a node of the same name that is down, and take its name; its volumes are stranded
    #[arg(long)]
    pub replace: bool,
    /// Do not ask before --replace strands volumes
    #[arg(short, long)]
    pub yes: bool,
    /// Run only static sites, on loopback, without root or containers
    #[arg(long, conflicts_with_all = ["service", "container_subnet"])]
    pub trial: bool,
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

/// The options for starting a cluster member.
pub struct MemberOptions {
    pub data_dir: PathBuf,
    pub name: Option<String>,
    pub zone: String,
    pub pool: String,
    pub labels: BTreeMap<String, String>,
    pub listen: SocketAddr,
    pub advertise: Option<SocketAddr>,
    pub http: SocketAddr,
    pub https: HttpsListen,
    pub hop: SocketAddr,
    pub wide: bool,
    pub witness: bool,
    pub role: Role,
    /// Evict a member of the same name that is down.
    pub replace: bool,
    pub certificate_life: Duration,
    pub leave_running: bool,
    /// Enrol and return: a service runs the node.
    pub no_run: bool,
    /// Enrol, and have systemd run the node.
    pub service: bool,
    pub container_subnet: Option<String>,
    /// Trial mode was requested.
    pub is_trial: bool,
    /// The key service of a new node.
    pub key_commands: Option<KeyCommands>,
    pub how: How,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    Any,
    Server,
    Worker,
}

pub enum How {
    Init {
        recovery_key_file: Option<PathBuf>,
        no_tokens: bool,
    },
    Restore {
        source: RestoreSource,
        key: Arc<RecoveryKey>,
        /// `--read-only`.
        is_rehearsal: bool,
        /// `--take-over`.
        takes_over: bool,
    },
    Join {
        address: SocketAddr,
        token: Box<Token>,
    },
    /// The node is already enrolled.
    Run,
}

/// Certificates are renewed after two thirds of their lifetime; the rest must leave time for a retry.
const SHORTEST_LIFE: Duration = Duration::from_secs(10);
const LIFE: Duration = Duration::from_secs(24 * 3600);

pub fn init(mut args: InitArguments) -> anyhow::Result<MemberOptions> {
    if args.trial {
        args.member.use_trial_defaults();
    }
    let wide = args.timing == Timing::Wan;
    let recovery_key_file = args.recovery_key_file.map(std::path::absolute).transpose()?;
    let options = member(args.member, How::Init { recovery_key_file, no_tokens: args.no_tokens })?;
    Ok(MemberOptions { wide, is_trial: args.trial, ..options })
}

pub fn join(mut args: JoinArguments) -> anyhow::Result<MemberOptions> {
    if args.trial {
        args.member.use_trial_defaults();
    }
    let token = read_token(args.token)?;
    let address = address(&args.address)?;
    if args.disposable {
        args.member.label.push((nodectl_model::cluster::disposable::LABEL.to_owned(), "true".to_owned()));
    }
    let role = match (args.server, args.worker || args.disposable) {
        (true, _) => Role::Server,
        (_, true) => Role::Worker,
        _ if args.witness => Role::Server,
        _ => Role::Any,
    };
    let options = member(args.member, How::Join { address, token: Box::new(token) })?;

    // A node that has joined already just starts, and replaces nothing.
    let replaces = args.replace && !options.data_dir.join("node.toml").exists();
    if let How::Join { token, .. } = &options.how
        && replaces
        && !args.yes
        && confirm::is_interactive(&Out::new(OutputArguments::default()))
    {
        super::stranding::confirm_replace(address, token, options.name.as_deref())?;
    }
    Ok(MemberOptions { role, witness: args.witness, replace: args.replace, is_trial: args.trial, ..options })
}

pub fn run(args: RunArguments) -> anyhow::Result<MemberOptions> {
    let member_args = MemberArguments {
        name: None,
        zone: "default".into(),
        pool: String::new(),
        label: Vec::new(),
        data_dir: args.data_dir,
        listen: SocketAddr::from(([0, 0, 0, 0], PORT)),
        advertise: None,
        http: SocketAddr::from(([0, 0, 0, 0], 80)),
        https: None,
        hop: SocketAddr::from(([0, 0, 0, 0], PORT + 1)),
        certificate_life: None,
        no_run: false,
        service: false,
        container_subnet: None,
        keys: KeyCommandArguments::default(),
    };

    let options = member(member_args, How::Run)?;
    Ok(MemberOptions { leave_running: args.leave_running, ..options })
}

pub(crate) fn member(args: MemberArguments, how: How) -> anyhow::Result<MemberOptions> {
    let data_dir = match args.data_dir {
        Some(data_dir) => data_dir,
        None => crate::client::address::default_data_dir()?,
    };
    let certificate_life = match &args.certificate_life {
        Some(text) => crate::output::units::read_duration(text).map_err(Failure::usage)?,
        None => LIFE,
    };
    if certificate_life < SHORTEST_LIFE {
        return Err(Failure::usage("--certificate-life must be at least 10s").into());
    }

    let data_dir = std::path::absolute(data_dir)?;
    if args.service {
        super::service::enable::check(&data_dir)?;
    }

    Ok(MemberOptions {
        data_dir,
        name: args.name,
        zone: args.zone,
        pool: args.pool,
        labels: args.label.into_iter().collect(),
        listen: args.listen,
        advertise: args.advertise.map(|text| address_with(&text, args.listen.port())).transpose()?,
        http: args.http,
        https: args.https.unwrap_or_default(),
        hop: args.hop,
        wide: false,
        witness: false,
        replace: false,
        role: Role::Any,
        certificate_life,
        leave_running: false,
        no_run: args.no_run,
        service: args.service,
        container_subnet: args.container_subnet,
        is_trial: false,
        key_commands: args.keys.commands(),
        how,
    })
}

/// Parses a token. `-` reads standard input, which keeps it out of the arguments that other users can see.
pub fn read_token(text: String) -> anyhow::Result<Token> {
    let text =
        match text.as_str() {
            "-" => crate::input::read_text("-".as_ref(), crate::input::CREDENTIAL_BYTES_MAX).map_err(
                |error| Failure::new(format!("could not read the token from standard input: {error}")),
            )?,
            _ => text,
        };
    if text.trim().is_empty() {
        let hint = "if it comes from NODECTL_TOKEN or from a secret of your CI, check that this has a value";
        return Err(Failure::usage("the token is empty").hint(hint).into());
    }
    Ok(text.parse::<Token>().map_err(|error| Failure::usage(error.to_string()))?)
}

/// `node1.example.com`, `10.0.0.1`, `10.0.0.1:7400`, `[fd00::1]:7400`, or several with commas between them.
pub fn address(text: &str) -> anyhow::Result<SocketAddr> {
    if text.contains(',') {
        let listed = text.split_terminator(',').map(|item| address(item.trim()));
        return crate::client::resolve::first_open(listed.collect::<anyhow::Result<_>>()?);
    }
    match crate::client::resolve::host_and_port(text, PORT) {
        Some((host, port)) => crate::client::resolve::server(host, port),
        None => address_with(text, PORT),
    }
}

pub(crate) fn address_with(text: &str, port: u16) -> anyhow::Result<SocketAddr> {
    let bare = text.trim_start_matches("https://").trim_end_matches('/');
    if let Ok(address) = bare.parse::<SocketAddr>() {
        return Ok(address);
    }

    match bare.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        Ok(ip) => Ok(SocketAddr::new(ip, port)),
        Err(_) => Err(Failure::usage(format!("invalid node address {text:?}"))
            .hint("use an IP address, with a port if it is not 7400: 10.0.0.1, 10.0.0.1:7400, [fd00::1]:7400")
            .into()),
    }
}

/// A cluster member that has started.
pub struct MemberUp {
    pub socket: PathBuf,
    pub http: SocketAddr,
    pub name: String,
    pub zone: String,
    pub advertise: SocketAddr,
    pub role: String,
    /// This is the first start of the cluster's first node.
    pub is_new_cluster: bool,
    /// The cluster was restored from a backup.
    pub is_restored: bool,
    pub warnings: Vec<String>,
}

/// Prints the node's role. The first node of a cluster also prints the join commands.
///
/// # Errors
/// The node does not respond.
pub async fn is_up(up: MemberUp) -> anyhow::Result<()> {
    for warning in up.warnings {
        nodectl_base::telemetry::journal::print_warning(&warning);
    }
    if up.is_new_cluster {
        let client = Client::new(Some(format!("unix://{}", up.socket.display())));
        print_join_commands(&client, &up.advertise.to_string(), up.is_restored).await?;
    }

    if up.is_restored {
        println!(
            "  (all previous nodes were removed from the cluster: stop any that are still \
             running, or exclusive processes may run twice)"
        );
    }

    let is_service = nodectl_base::telemetry::journal::is_connected();
    let how_to_stop = if is_service { "" } else { ", Ctrl-C stops the node" };
    println!(
        "ready: {} in zone {} is {}; apps answer on port {}{how_to_stop}{}",
        up.name,
        up.zone,
        up.role,
        up.http.port(),
        super::dev::trial_notice()
    );

    Ok(())
}

/// Creates tokens, and prints the commands that use them.
pub(crate) async fn print_join_commands(
    client: &Client,
    address: &str,
    is_restored: bool,
) -> anyhow::Result<()> {
    let mut tokens = client.tokens().await?;
    let mut lines = Vec::new();
    let kinds = [
        ("add a server (or a worker, once there are five servers):", TokenKind::Server, "join"),
        ("add a worker:", TokenKind::Worker, "join"),
        ("log in from any machine:", TokenKind::Operator, "login"),
    ];
    for (what, kind, verb) in kinds {
        let is_administrator = kind == TokenKind::Operator;
        let message = v1::CreateTokenRequest { kind: kind.into(), is_administrator, ..Default::default() };
        let made = tokens.create(request(message)).await.map_err(from_status)?.into_inner();
        let flags = if verb == "join" && nodectl_base::trial::is_enabled() {
            " --trial --listen 127.0.0.N:7400 --data-dir DIR"
        } else {
            ""
        };
        // The state of a restored cluster may not have this node's address yet.
        let is_current = made.addresses.iter().any(|known| known == address);
        let address = if is_current { super::token::server_argument(&made) } else { address.to_owned() };
        lines.push(format!("  {what}\n    nodectl {verb} {address} --token {}{flags}", made.token));
    }

    let what = if is_restored { "restored the cluster from the backup" } else { "created a new cluster" };
    println!("{what}. Next steps:\n{}", lines.join("\n"));
    println!("  (these tokens expire in 24 hours; create more with `nodectl user token add`)");
    Ok(())
}
