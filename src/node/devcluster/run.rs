//! Startup and shutdown of the development cluster.

use super::machine::{PREFIX_LEN, SWITCH};
use super::machines::Machines;
use super::{api_socket, control, forward};
use crate::serve::shared_socket::bind_for_invoking_user;
use anyhow::{Context, bail};
use futures_util::future::OptionFuture;
use nodectl_model::edge::HttpsListen;
use nodectl_runtime::network::wires;
use std::fs::{DirBuilder, File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

/// Options of a development cluster.
#[derive(Clone, Debug)]
pub struct Options {
    pub data_dir: PathBuf,
    /// 1 to 20.
    pub nodes: u8,
    /// 1 to `nodes`.
    pub zones: u8,
    /// The HTTP listen address, forwarded to any node's proxy.
    pub http: SocketAddr,
    pub https: HttpsListen,
    /// The /24 of the machines' private network.
    pub subnet: Ipv4Addr,
    pub wide: bool,
    pub certificate_life: Option<Duration>,
}

/// A running development cluster.
#[derive(Clone, Debug)]
pub struct Up {
    pub http: SocketAddr,
    pub https_port: Option<u16>,
    /// Reaches the API of any live server.
    pub socket: PathBuf,
    pub data_dir: PathBuf,
    pub nodes: Vec<NodeUp>,
}

#[derive(Clone, Debug)]
pub struct NodeUp {
    pub name: String,
    pub zone: String,
    pub address: Ipv4Addr,
    pub socket: PathBuf,
    pub log: PathBuf,
}

/// The exit status that shells report after Ctrl-C.
const INTERRUPTED: u8 = 130;

/// Runs the nodes until Ctrl-C or SIGTERM, then stops them; a second signal kills them. It must be
/// called on the main thread: the kernel kills the machines when the calling thread exits.
pub fn main<F>(options: Options, on_up: impl FnOnce(Up) -> F) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    run_in_foreground(options, Box::new(|up| Box::pin(on_up(up))))
}

type OnUp<'a> = Box<dyn FnOnce(Up) -> futures_util::future::LocalBoxFuture<'a, anyhow::Result<()>> + 'a>;

/// Not generic: otherwise its gRPC server and clients are compiled again in the binary crate.
fn run_in_foreground(options: Options, on_up: OnUp<'_>) -> ExitCode {
    nodectl_base::telemetry::start();
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    match prepare(&options).and_then(|(lock, listeners, runtime)| {
        let ended = runtime.block_on(run(options, listeners, on_up));
        drop(lock);
        ended
    }) {
        Ok(code) => code,
        Err(error) => crate::report_failure(&error),
    }
}

/// Setup that must precede any second thread: binds the listeners on the host's network, then enters a new
/// network namespace.
fn prepare(options: &Options) -> anyhow::Result<(File, Listeners, tokio::runtime::Runtime)> {
    let is_trial = nodectl_base::trial::is_enabled();
    if is_trial {
        crate::trial::check_user()?;
    } else if rustix::process::geteuid().is_root() {
        nodectl_runtime::host::preflight::check_privileges()?;
    } else {
        bail!("nodes need root for their containers and namespaces: try again with sudo");
    }

    let lock = lock(&options.data_dir)?;
    let listener = std::net::TcpListener::bind(options.http).with_context(|| {
        format!("could not listen on {}: choose another address with --http", options.http)
    })?;
    listener.set_nonblocking(true)?;

    let listeners = Listeners { http: listener, https: bind_https(options)? };
    if !is_trial {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
            .context("could not make a network namespace")?;
        let [a, b, c, _] = options.subnet.octets();
        wires::make_switch(SWITCH, Ipv4Addr::new(a, b, c, 1), PREFIX_LEN)
            .context("could not make a network")?;
    }

    // Single-threaded, because the machines die with the thread that started them.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok((lock, listeners, runtime))
}

/// On the host's network.
struct Listeners {
    http: std::net::TcpListener,
    https: Option<std::net::TcpListener>,
}

fn bind_https(options: &Options) -> anyhow::Result<Option<std::net::TcpListener>> {
    let Some(address) = options.https.address(options.http, HttpsListen::DEV_PORT) else { return Ok(None) };
    match std::net::TcpListener::bind(address) {
        Ok(listener) => Ok(listener.set_nonblocking(true).map(|()| Some(listener))?),
        Err(error) => {
            let problem =
                format!("could not listen on {address} ({error}): choose another address with --https");
            anyhow::ensure!(options.https.is_default(), problem);
            eprintln!("warning: HTTPS is off: {problem}");
            Ok(None)
        }
    }
}

/// Locks the data directory against a second cluster. Refuses a standalone node's directory.
fn lock(data_dir: &Path) -> anyhow::Result<File> {
    if data_dir.join("identity").exists() {
        bail!("{} belongs to a standalone node: choose another with --data-dir", data_dir.display());
    }

    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(data_dir)
        .with_context(|| format!("could not create {}", data_dir.display()))?;

    let path = data_dir.join("stage.lock");
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path)?;
    if file.try_lock().is_err() {
        bail!(
            "nodes are already running in {}: stop them first, or choose another --data-dir",
            data_dir.display()
        );
    }

    Ok(file)
}

async fn run<F>(
    options: Options,
    listeners: Listeners,
    on_up: impl FnOnce(Up) -> F,
) -> anyhow::Result<ExitCode>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let data_dir = options.data_dir.clone();
    let listener = TcpListener::from_std(listeners.http)?;
    let tls_listener = listeners.https.map(TcpListener::from_std).transpose()?;
    let https = tls_listener.as_ref().map(TcpListener::local_addr).transpose()?;
    let http = listener.local_addr()?;

    // Use the bound addresses, in case the kernel chose a port.
    let machines =
        Machines::new(Options { http, https: https.map_or(HttpsListen::Off, HttpsListen::At), ..options })?;

    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut stop = async || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };

    let api = control::bind(&data_dir, api_socket::NAME).context("could not make the API socket")?;
    let socket = control::bind(&data_dir, super::SOCKET).context("could not create the chaos socket")?;
    let real_dir = data_dir.canonicalize()?;
    let (shared_api, _api_file) = bind_for_invoking_user(&real_dir.join(api_socket::NAME)).unzip();
    let (shared_socket, _socket_file) = bind_for_invoking_user(&real_dir.join(super::SOCKET)).unzip();
    let forward_shared = shared_api.map(|listener| api_socket::run(listener, machines.all.to_vec()));
    let chaos_sockets: Vec<_> = std::iter::once(socket).chain(shared_socket).collect();

    let up = Up {
        http,
        https_port: https.map(|address| address.port()),
        socket: data_dir.join(api_socket::NAME),
        data_dir: data_dir.clone(),
        nodes: nodes(&machines),
    };

    let forward_tls =
        tls_listener.map(|listener| forward::run(listener, machines.all.to_vec(), HttpsListen::PORT));
    let ended = tokio::select! {
        // Clients may connect before all nodes are up.
        () = forward::run(listener, machines.all.to_vec(), forward::HTTP_PORT) => Ok(()),
        Some(()) = OptionFuture::from(forward_tls) => Ok(()),
        () = api_socket::run(api, machines.all.to_vec()) => Ok(()),
        Some(()) = OptionFuture::from(forward_shared) => Ok(()),
        served = control::serve(chaos_sockets, machines.clone()) => served,
        failed = async {
            machines.start().await?;
            on_up(up).await?;
            std::future::pending().await
        } => failed,
        () = stop() => Ok(()),
    };

    for name in [super::SOCKET, api_socket::NAME] {
        let _ = std::fs::remove_file(data_dir.join(name));
    }

    tokio::select! {
        stopped = machines.stop() => {
            stopped?;
            ended.map(|()| ExitCode::SUCCESS)
        }
        () = stop() => {
            eprintln!("exited immediately: the nodes were killed; their data is kept for the next start");
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}

fn nodes(machines: &Machines) -> Vec<NodeUp> {
    let node = |machine: &super::machine::Machine| NodeUp {
        name: machine.name.clone(),
        zone: machine.zone.clone(),
        address: machine.address,
        socket: machine.socket(),
        log: machine.log.clone(),
    };
    machines.all.iter().map(node).collect()
}
