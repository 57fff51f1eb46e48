//! The client side of `nodectl dev --nodes`.

use super::dev::session;
use super::enrol::Timing;
use crate::client::address;
use crate::commands::deployments::deploy_source::infer_kind;
use crate::commands::deployments::host_command;
use crate::failure::Failure;
use crate::output::{Out, Table, units};
use clap::{Args, ValueHint};
use nodectl_model::edge::HttpsListen;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Args, Debug)]
pub struct DevArguments {
    /// Directory to deploy once the node is up
    #[arg(value_hint = ValueHint::DirPath)]
    pub dir: Option<PathBuf>,
    /// Data directory [default: /var/lib/nodectl]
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
    /// Run only static sites, without containers [default without root]
    #[arg(long)]
    pub trial: bool,
    /// Run DIR's Procfile or commands with this machine's own runtimes, as you; needs no root
    #[arg(long, requires = "dir", conflicts_with = "leave_running")]
    pub no_isolation: bool,
    /// Deploy after each save, read .env, print logs and outlive failures [default at a terminal]
    #[arg(long, requires = "dir", overrides_with = "no_watch")]
    pub watch: bool,
    /// Deploy once, and exit if that fails [default in scripts]
    #[arg(long, overrides_with = "watch")]
    pub no_watch: bool,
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

impl DevArguments {
    pub fn check_directory(&self) -> anyhow::Result<()> {
        let Some(dir) = self.dir.as_deref().filter(|dir| !session::is_project(dir)) else { return Ok(()) };
        let instead = match host_command::has_default(dir) {
            true if self.no_isolation => return Ok(()),
            true => "add --no-isolation to run it with the packages of this machine",
            false => "specify another directory, or run `nodectl dev` without one to start an empty node",
        };
        infer_kind(dir, instead).map(drop)
    }

    pub fn is_trial(&self) -> bool {
        self.trial || self.no_isolation
    }

    pub fn mode(&self) -> anyhow::Result<DevMode> {
        Ok(DevMode {
            is_trial: self.is_trial(),
            host_directory: self.host_directory()?,
            watches: self.watches(),
        })
    }

    fn watches(&self) -> bool {
        self.watch || (!self.no_watch && crate::confirm::is_interactive(&Out::new(Default::default())))
    }

    /// The canonical directory of `--no-isolation`.
    fn host_directory(&self) -> anyhow::Result<Option<String>> {
        let Some(dir) = self.dir.as_ref().filter(|_| self.no_isolation) else { return Ok(None) };
        if rustix::process::geteuid().is_root() && nodectl_base::shared_socket::invoking_user().is_some() {
            return Err(Failure::usage("with sudo, --no-isolation would run the app as root")
                .hint("run it without sudo, or leave out --no-isolation to get containers")
                .into());
        }

        let path = dir.canonicalize()?.into_os_string().into_string();
        Ok(Some(path.map_err(|_| Failure::usage(format!("the path of {} is not UTF-8", dir.display())))?))
    }
}

/// How `dev` runs apps, on one node or on several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevMode {
    /// Trial mode was requested.
    pub is_trial: bool,
    /// The directory of `--no-isolation`.
    pub host_directory: Option<String>,
    /// The directory is deployed after each save.
    pub watches: bool,
}

/// The options of `dev --nodes`.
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
    pub mode: DevMode,
}

/// The running nodes of a local cluster.
pub struct StageUp {
    pub http: SocketAddr,
    pub socket: PathBuf,
    /// Name, zone, address, log.
    pub nodes: Vec<(String, String, Ipv4Addr, PathBuf)>,
}

/// The default subnet of the local cluster's isolated network.
const SUBNET: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 0);

pub fn options(args: DevArguments, nodes: u8) -> anyhow::Result<StageOptions> {
    let mode = args.mode()?;
    let zones = args.zones.unwrap_or_else(|| nodes.min(3));
    if zones > nodes {
        return Err(Failure::usage(format!("{nodes} nodes cannot be in {zones} zones"))
            .hint("--zones must not exceed --nodes")
            .into());
    }

    let lifetime = args.certificate_life.as_deref().map(units::read_duration).transpose();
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
        wide: args.timing == Timing::Wan,
        certificate_life: lifetime.map_err(Failure::usage)?,
        mode,
    })
}

pub(super) fn default_data_dir() -> anyhow::Result<PathBuf> {
    address::default_data_dir().map(crate::client::shared_socket::cluster_dir)
}

/// Deploys `site`, if given, and prints the nodes' addresses and logs.
/// With `watches`, it goes on to deploy `site` after each save, and does not return.
///
/// # Errors
/// The directory could not be deployed.
pub async fn serve(up: StageUp, site: Option<PathBuf>, watches: bool) -> anyhow::Result<()> {
    session::run(&up.socket, site, watches, &|| announce(&up)).await
}

fn announce(up: &StageUp) -> anyhow::Result<()> {
    let address = format!("unix://{}", up.socket.display());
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
    let faults = if nodectl_base::trial::is_enabled() {
        "pause, resume, restart"
    } else {
        "pause, partition, restart, heal"
    };
    out.line(format!(
        "in another terminal: export NODECTL_ADDR={address}\n  \
         nodectl dashboard\n  nodectl cluster show\n  nodectl cluster chaos kill leader      also {faults}: \
         nodectl help cluster chaos"
    ))?;
    out.line(format!(
        "ready: {} nodes; apps answer at http://APP.localhost:{}/, Ctrl-C stops the nodes{}",
        up.nodes.len(),
        up.http.port(),
        super::dev::trial_notice()
    ))
}
