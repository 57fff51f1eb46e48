//! The proxy process's entry point: receives sockets from the node, drops privileges, starts the
//! worker threads and serves the control socket (`control/server.rs`) until shutdown.

use super::control::server::{self, Control};
use super::control::sockets::{Counts, Sockets};
use super::control::{convert, descriptors, spawn, wire};
use super::upstream::pending::PendingQueue;
use super::{Limits, confine, worker};
use crate::discovery;
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::policy::Callers;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};

/// Open files that are neither clients nor backends: listeners, control, epoll, log.
const OTHER_FILES: u64 = 200;

/// The reason that the proxy failed to start.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "`nodectl proxy` is started by the node process, which hands it its sockets: run `nodectl node` or `nodectl dev`"
    )]
    NotFromNode(#[source] io::Error),
    #[error("the node speaks protocol {0}, this program {ours}", ours = wire::PROTOCOL)]
    Protocol(u32),
    #[error(transparent)]
    Confine(#[from] confine::Error),
    #[error(transparent)]
    Table(#[from] convert::Malformed),
    #[error("could not {0}: {1}")]
    Io(&'static str, #[source] io::Error),
}

/// Runs the hidden `proxy` subcommand.
pub fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If writing to the log fails, there is nowhere else to report it.
            let _ = writeln!(io::stderr(), "nodectl proxy: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Error> {
    // Standard error is the log in the run directory; only messages for operators go there.
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_max_level(tracing::Level::WARN)
        .with_ansi(false)
        .log_internal_errors(false)
        .init();
    confine::close_strays();
    // Keeps the node's Ctrl-C and terminal hangup from reaching the proxy. Fails if this process is already a
    // session leader, which is just as good.
    let _ = rustix::process::setsid();
    let node_uid = nix::unistd::geteuid().as_raw();
    let (node, boot, passed) = receive_boot()?;
    if boot.protocol != wire::PROTOCOL {
        return Err(Error::Protocol(boot.protocol));
    }
    let files = confine::raise_open_files();
    let parent = spawn::open_parent_to_end_with().map_err(|e| Error::Io("watch the node", e))?;
    confine::confine(boot.uid)?;
    parent.map_or(Ok(()), spawn::end_with).map_err(|e| Error::Io("watch the node", e))?;
    let counts = Counts::of_boot(&boot);
    let table = boot.table.map(convert::table_from_wire).transpose()?;
    let mut limits = convert::limits_from_wire(&boot.limits);
    let workers = (boot.workers as usize).max(1);
    if limits.max_connections == 0 {
        // Each client may need one backend connection. A hop stream is like a client, but has no connection
        // of its own.
        limits.max_connections = (files.saturating_sub(OTHER_FILES) / 2).max(16) as usize;
    }
    let Some(sockets) = Sockets::unpack(passed, counts) else {
        return Err(Error::NotFromNode(io::ErrorKind::InvalidData.into()));
    };
    // Listen again in this process, so that the kernel reports the proxy, not the node, as the peer.
    rustix::net::listen(&sockets.control, 16)
        .map_err(|e| Error::Io("listen on the control socket", e.into()))?;

    let (to_node, hints) = tokio::sync::mpsc::channel(256);
    let callers = tokio::sync::watch::Sender::new(Callers::new());
    let handles = start_workers(&sockets, workers, &limits, &to_node, &callers)?;
    let names = tokio::sync::watch::Sender::new(None);
    start_names(&sockets, names.subscribe(), callers.subscribe())?;
    let state = Control {
        sockets,
        names,
        callers,
        workers: handles,
        table: None,
        monitored: Default::default(),
        node_uid,
        limits,
        tls: tokio::sync::watch::Sender::new(None),
        edge: Arc::default(),
        listeners: Default::default(),
        program: boot.program,
        last_readings: Default::default(),
    };
    let first = server::InitialState {
        table,
        closed_gates: boot.closed_gates,
        identity: boot.identity,
        edge: boot.edge,
        callers: boot.callers,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Error::Io("start the runtime", e))?;
    runtime
        .block_on(server::run(state, first, hints, move || {
            // The node waits for this frame, unless it has exited.
            let _ = descriptors::send_frame(&node, wire::Body::Pong(wire::Number { value: 0 }), &[]);
            drop(node);
        }))
        .map_err(|e| Error::Io("keep the control socket", e))
}

/// Reads the `Boot` frame from standard input, then redirects standard input to /dev/null.
fn receive_boot() -> Result<(UnixStream, wire::Boot, Vec<OwnedFd>), Error> {
    let input = io::stdin().as_fd().try_clone_to_owned().map_err(Error::NotFromNode)?;
    let node = UnixStream::from(input);
    let (body, passed) = descriptors::receive_frame(&node).map_err(Error::NotFromNode)?;
    let Some(wire::Body::Boot(boot)) = body else {
        return Err(Error::NotFromNode(io::ErrorKind::InvalidData.into()));
    };
    let null = std::fs::File::open("/dev/null").map_err(|e| Error::Io("open /dev/null", e))?;
    nix::unistd::dup2_stdin(&null).map_err(|e| Error::Io("close standard input", e.into()))?;
    Ok((node, boot, passed))
}

/// Starts a thread per worker, each with one socket per address. All are listening when this returns.
fn start_workers(
    sockets: &Sockets,
    workers: usize,
    limits: &Limits,
    hints: &tokio::sync::mpsc::Sender<wire::Body>,
    callers: &tokio::sync::watch::Sender<Callers>,
) -> Result<Vec<worker::Handle>, Error> {
    let mut handles = Vec::with_capacity(workers);
    let pending_queue = Arc::<PendingQueue>::default();
    for number in 0..workers {
        // The sockets come address by address, one for each worker.
        let own = |all: &[TcpListener]| {
            let own = all.iter().skip(number).step_by(workers).map(TcpListener::try_clone);
            own.collect::<io::Result<Vec<_>>>().map_err(|e| Error::Io("share a listener", e))
        };
        let own = worker::Listeners {
            http: own(&sockets.http)?,
            hop: own(&sockets.hop)?,
            inside: own(&sockets.inside)?,
        };
        let mut limits = limits.clone();
        limits.max_connections = (limits.max_connections / workers).max(1);

        let (handle, inbox) = worker::handle();
        let (pending_queue, hints, callers) =
            (Arc::clone(&pending_queue), hints.clone(), callers.subscribe());
        let (up, is_up) = mpsc::sync_channel(1);
        std::thread::Builder::new()
            .name(format!("worker-{number}"))
            .spawn(move || {
                worker::main(own, limits, pending_queue, hints, callers, inbox, move |result| {
                    drop(up.send(result))
                })
            })
            .map_err(|e| Error::Io("start a worker", e))?;

        match is_up.recv() {
            Ok(Ok(())) => handles.push(handle),
            Ok(Err(e)) => return Err(Error::Io("start a worker", e)),
            Err(_) => return Err(Error::Io("start a worker", io::ErrorKind::BrokenPipe.into())),
        }
    }

    Ok(handles)
}

/// Starts DNS on its own thread, so that a flood of queries cannot delay a worker.
fn start_names(
    sockets: &Sockets,
    table: tokio::sync::watch::Receiver<Option<Arc<RoutingTable>>>,
    callers: tokio::sync::watch::Receiver<Callers>,
) -> Result<(), Error> {
    let failed = |e| Error::Io("share a socket", e);
    let udp = sockets.names_udp.iter().map(std::net::UdpSocket::try_clone).collect::<io::Result<Vec<_>>>();
    let tcp = sockets.names_tcp.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>();
    let own = discovery::Sockets { udp: udp.map_err(failed)?, tcp: tcp.map_err(failed)? };
    if own.udp.is_empty() && own.tcp.is_empty() {
        return Ok(());
    }

    let serve = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serving = discovery::run_for_callers(own, table, callers, discovery::Limits::default());
        tokio::task::LocalSet::new().block_on(&runtime, serving)
    };
    let work = move || {
        if let Err(error) = serve() {
            tracing::error!(%error, "internal DNS is unavailable");
        }
    };

    std::thread::Builder::new()
        .name("names".into())
        .spawn(work)
        .map(drop)
        .map_err(|e| Error::Io("start the DNS thread", e))
}
