//! Starts the proxy process, or adopts the one that a former node process left running.
//! Blocking: run it where blocking is allowed. Keeping it alive is `supervisor.rs`.
//!
//! A new proxy receives everything over its standard input: one frame with its configuration, and the sockets
//! beside it. Nothing is inherited by accident. The pid file is written before that frame is sent, so it
//! always names a proxy that is serving.

use super::sockets::{self, Counts, Sockets};
use super::{convert, descriptors, listen, wire};
use crate::edge::listeners::{Listener, ListenerSet};
use crate::{ANSWER_TIMEOUT, Config, Error, READY_WITHIN};
use nodectl_model::routes::RoutingTable;
use nodectl_pki::Credentials;
use rustix::io::Errno;
use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

const SOCKET: &str = "proxy.sock";
const PID_FILE: &str = "proxy.pid";
const LOG: &str = "proxy.log";

/// The state that a new proxy needs before its first request.
#[derive(Default)]
pub struct First<'a> {
    pub table: Option<&'a RoutingTable>,
    pub closed_gates: Vec<wire::CloseGate>,
    pub credentials: Option<Credentials>,
    pub edge: Option<wire::Edge>,
    pub callers: Option<wire::Callers>,
    /// See [`super::handover::program_digest`].
    pub program: String,
}

/// The state left by a previous node process.
#[expect(clippy::large_enum_variant, reason = "there is one, for a moment")]
pub enum Left {
    Nothing,
    /// A running proxy that matches the configuration.
    Proxy(ProxyProcess, Sockets),
    /// The sockets of a proxy that was stopped because its hop or container listeners did not match.
    Sockets(Sockets),
}

/// A proxy process that has sent its `Hello`.
pub struct ProxyProcess {
    pub pid: u32,
    pub pidfd: OwnedFd,
    pub link: UnixStream,
    pub hello: wire::Hello,
    /// The listeners that an earlier node process added to it.
    pub listeners: ListenerSet,
    /// To be reaped; an adopted proxy is not ours to reap.
    pub child: Option<Child>,
}

/// Creates `run_dir` if needed, accessible only to this user.
pub fn prepare_run_dir(run_dir: &Path) -> Result<(), Error> {
    let failed = |doing| move |source| Error::Folder { doing, path: run_dir.to_owned(), source };
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(run_dir)
        .map_err(failed("create the directory"))?;
    fs::set_permissions(run_dir, fs::Permissions::from_mode(0o700))
        .map_err(failed("restrict access to the directory"))
}

/// Binds the sockets for a first proxy.
pub fn bind(config: &Config) -> Result<Sockets, Error> {
    let http = listen::bind_all(&config.http, worker_count(config))?;
    let hop = listen::bind_all(&config.hop, worker_count(config))?;
    let control = bind_control(config)?;
    let mut sockets =
        Sockets { control, http, hop, inside: Vec::new(), names_udp: Vec::new(), names_tcp: Vec::new() };
    sockets.bind_inside(config.inside, worker_count(config));
    Ok(sockets)
}

/// Binds a new control socket in place of any other.
pub fn bind_control(config: &Config) -> Result<UnixListener, Error> {
    let dir = open_dir(&config.run_dir)?;
    let path = short_path(&dir, SOCKET);
    let failed =
        |source| Error::Folder { doing: "make the control socket in", path: config.run_dir.clone(), source };
    match fs::remove_file(&path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed(e)),
        _ => {}
    }
    UnixListener::bind(&path).map_err(failed)
}

fn worker_count(config: &Config) -> usize {
    match config.workers {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        workers => workers,
    }
}

/// Adopts the running proxy if it is ours and matches `config`. A proxy with other HTTP addresses is stopped.
/// One with other hop addresses, or none, is stopped too, but its sockets are kept
/// so that clients queue for its successor.
pub fn adopt(config: &Config) -> Result<Left, Error> {
    let Some((link, pid)) = connect(&config.run_dir)? else {
        // A proxy that is exiting may hold the ports after its control socket has closed.
        stop_left_running(&config.run_dir);
        return Ok(Left::Nothing);
    };
    let Some(pidfd) = open_listener(pid)? else {
        tracing::info!(pid, "replacing a control socket that no proxy serves");
        // A proxy that is still starting holds the ports, but has not yet taken over the socket.
        stop_left_running(&config.run_dir);
        return Ok(Left::Nothing);
    };
    let unexpected_process =
        |reason: &str| Error::Stranger { pid, run_dir: config.run_dir.clone(), why: reason.to_owned() };
    let recorded = fs::read_to_string(config.run_dir.join(PID_FILE)).unwrap_or_default();
    if recorded.trim() != identity(pid) {
        return Err(unexpected_process("it is not the one that the pid file names"));
    }

    let (hello, passed) = receive_hello(&link)?;
    if hello.protocol != wire::PROTOCOL {
        return Err(unexpected_process(&format!(
            "it speaks protocol {}, not {}",
            hello.protocol,
            wire::PROTOCOL
        )));
    }
    let Some(mut sockets) = Sockets::unpack(passed, Counts::of_hello(&hello)) else {
        return Err(unexpected_process("it did not hand over its sockets"));
    };

    let listeners = receive_listeners(&link, &hello)?;
    let process = ProxyProcess { pid, pidfd, link, hello, listeners, child: None };
    if !serves(&sockets.addresses(), &config.http) {
        tracing::info!(pid, "replacing the running proxy: its listen address changed");
        drop(sockets);
        end(process, config.limits.shutdown_drain);
        return Ok(Left::Nothing);
    }

    let takes_hops = serves(&sockets.hop_addresses(), &config.hop);
    let serves_inside = sockets.serves_inside(config.inside);
    if takes_hops && serves_inside {
        return Ok(Left::Proxy(process, sockets));
    }

    tracing::info!(
        pid,
        takes_hops,
        serves_inside,
        "replacing the running proxy: its service addresses changed"
    );

    let per_address = (sockets.http.len() / config.http.len().max(1)).max(1);
    if !takes_hops {
        sockets.hop.clear();
    }
    if !serves_inside {
        sockets.forget_inside();
    }

    end(process, config.limits.shutdown_drain);
    if !takes_hops {
        sockets.hop = listen::bind_all(&config.hop, per_address)?;
    }
    if !serves_inside {
        sockets.bind_inside(config.inside, per_address);
    }

    Ok(Left::Sockets(sockets))
}

/// Opens the process that listened on the control socket; `None` if that is this process, or has exited.
/// The socket can outlive its owner: a forked child keeps it open until it executes its own program.
fn open_listener(pid: u32) -> Result<Option<OwnedFd>, Error> {
    if pid == std::process::id() {
        return Ok(None);
    }
    match open_process(pid) {
        Ok(pidfd) if wait_for_end(&pidfd, Duration::ZERO) => Ok(None),
        Err(Error::Link(error)) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Whether `have` satisfies `want`. Port 0 matches any port on that address.
fn serves(have: &[SocketAddr], want: &[SocketAddr]) -> bool {
    let fits = |(have, want): (&SocketAddr, &SocketAddr)| {
        have == want || (want.port() == 0 && have.ip() == want.ip())
    };
    have.len() == want.len() && have.iter().zip(want).all(fits)
}

/// Reconnects to the proxy `pid` after its link was lost.
pub fn reconnect(config: &Config, pid: u32) -> Result<(UnixStream, wire::Hello), Error> {
    let Some((link, answering)) = connect(&config.run_dir)? else { return Err(Error::NoAnswer) };
    if answering != pid {
        let reason = format!("process {pid} was expected");
        return Err(Error::Stranger { pid: answering, run_dir: config.run_dir.clone(), why: reason });
    }
    let (hello, _) = receive_hello(&link)?;
    receive_listeners(&link, &hello)?;
    Ok((link, hello))
}

/// A descriptor of the node's process, in a proxy that must not outlive it.
pub fn open_parent_to_end_with() -> io::Result<Option<OwnedFd>> {
    if !nodectl_base::trial::ends_with_node() {
        return Ok(None);
    }
    open_process(std::os::unix::process::parent_id()).map(Some).map_err(io::Error::other)
}

/// Exits once that process has ended.
pub fn end_with(parent: OwnedFd) -> io::Result<()> {
    let wait = move || {
        while !wait_for_end(&parent, Duration::MAX) {}
        std::process::exit(0)
    };
    std::thread::Builder::new().spawn(wait).map(drop)
}

/// Starts a proxy on `sockets` with the initial state `first`.
pub fn spawn(config: &Config, sockets: &Sockets, first: First<'_>) -> Result<ProxyProcess, Error> {
    let start = |source| Error::Start { program: config.program.clone(), source };
    let (ours, theirs) = UnixStream::pair().map_err(start)?;
    ours.set_read_timeout(Some(READY_WITHIN)).map_err(start)?;
    ours.set_write_timeout(Some(ANSWER_TIMEOUT)).map_err(start)?;

    let log = open_log(&config.run_dir)?;
    let mut child = Command::new(&config.program)
        .arg0("nodectl")
        .arg("proxy")
        // Only for display in `ps`; the proxy gets its configuration over the socket.
        .arg(&config.run_dir)
        .env_clear()
        .envs(nodectl_base::trial::child_variable())
        .current_dir("/")
        .stdin(OwnedFd::from(theirs))
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .map_err(start)?;

    match boot(config, sockets, first, &ours, child.id()) {
        Ok((pidfd, link, hello)) => Ok(ProxyProcess {
            pid: child.id(),
            pidfd,
            link,
            hello,
            listeners: ListenerSet::new(),
            child: Some(child),
        }),
        Err(error) => {
            let ended_by_itself = ends_by_itself(&mut child);
            // Both fail only if there is nothing left to kill or reap.
            let _ = child.kill();
            let status = child.wait();
            match (ended_by_itself, status) {
                (true, Ok(status)) => {
                    Err(Error::EndedAtStart(format!("{status}: {}", log_tail(&config.run_dir))))
                }
                _ => Err(error),
            }
        }
    }
}

/// Whether a child that closed its link exits by itself. The link closes just before the exit; half a second
/// is ample for that, and a short wait for the caller.
fn ends_by_itself(child: &mut Child) -> bool {
    for _ in 0..50 {
        match child.try_wait() {
            Ok(None) => std::thread::sleep(std::time::Duration::from_millis(10)),
            Ok(Some(_)) => return true,
            Err(_) => return false,
        }
    }
    false
}

fn boot(
    config: &Config,
    sockets: &Sockets,
    first: First<'_>,
    ours: &UnixStream,
    pid: u32,
) -> Result<(OwnedFd, UnixStream, wire::Hello), Error> {
    let pidfd = open_process(pid)?;
    write_pid_file(&config.run_dir, pid)?;

    let boot = wire::Boot {
        protocol: wire::PROTOCOL,
        uid: config.uid,
        workers: (sockets.http.len() / config.http.len().max(1)) as u32,
        listeners: sockets::names(&sockets.http),
        hops: sockets::names(&sockets.hop),
        inside: sockets::names(&sockets.inside),
        names_udp: sockets::names_of_udp(&sockets.names_udp),
        names_tcp: sockets::names(&sockets.names_tcp),
        table: first.table.map(convert::table_to_wire),
        closed_gates: first.closed_gates,
        edge: first.edge,
        callers: first.callers,
        program: first.program,
        identity: first.credentials.as_ref().map(convert::identity_to_wire),
        limits: convert::limits_to_wire(&config.limits),
    };
    descriptors::send_frame(ours, wire::Body::Boot(boot), &sockets.descriptors()).map_err(Error::Link)?;

    // The proxy responds once it has dropped its privileges and every worker is listening.
    let response = descriptors::receive_frame(ours).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::Slow,
        _ => Error::Link(error),
    });
    match response? {
        (Some(wire::Body::Pong(_)), _) => {}
        _ => {
            return Err(Error::EndedAtStart(
                "it sent an unexpected message instead of reporting ready".into(),
            ));
        }
    }

    let (link, hello) = reconnect(config, pid)?;
    Ok((pidfd, link, hello))
}

/// Asks a proxy to exit, waits for its drain time, then kills it.
pub fn end(process: ProxyProcess, drain: Duration) {
    let shutdown = wire::Body::Shutdown(wire::Number { value: drain.as_millis() as u64 });
    let is_requested = descriptors::send_frame(&process.link, shutdown, &[]).is_ok();
    let timeout = if is_requested { drain + Duration::from_secs(2) } else { Duration::ZERO };
    if !wait_for_end(&process.pidfd, timeout) {
        // Fails only if it ended at this moment.
        let _ = rustix::process::pidfd_send_signal(&process.pidfd, rustix::process::Signal::KILL);
        wait_for_end(&process.pidfd, ANSWER_TIMEOUT);
    }

    if let Some(mut child) = process.child {
        let _ = child.wait();
    }
}

/// Stops the proxy that a node process left in `run_dir`, if any, after its requests in flight.
pub fn stop_left_running(run_dir: &Path) {
    let recorded = fs::read_to_string(run_dir.join(PID_FILE)).unwrap_or_default();
    let Some(pid) = recorded.split(' ').next().and_then(|pid| pid.parse().ok()) else { return };
    // Compared after the open, in case the pid has been reused.
    let Some(pidfd) = open_process(pid).ok().filter(|_| recorded.trim() == identity(pid)) else { return };

    // Both fail only if it has ended.
    let _ = rustix::process::pidfd_send_signal(&pidfd, rustix::process::Signal::TERM);
    if !wait_for_end(&pidfd, crate::Limits::default().shutdown_drain + ANSWER_TIMEOUT) {
        let _ = rustix::process::pidfd_send_signal(&pidfd, rustix::process::Signal::KILL);
        wait_for_end(&pidfd, ANSWER_TIMEOUT);
    }
}

/// Returns whether the process exited within `wait_timeout`. A pidfd becomes readable on exit.
fn wait_for_end(pidfd: &OwnedFd, wait_timeout: Duration) -> bool {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let mut fds = [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
    let timeout = PollTimeout::try_from(wait_timeout).unwrap_or(PollTimeout::MAX);
    matches!(poll(&mut fds, timeout), Ok(1..))
}

/// Returns a receiver that resolves when the process exits. Uses its own thread, because an adopted proxy is
/// not a child that can be waited for, and the wait must not block the runtime's shutdown.
///
/// # Errors
/// There are no descriptors or threads left.
pub fn watch_end(pidfd: &OwnedFd) -> io::Result<oneshot::Receiver<()>> {
    let pidfd = pidfd.try_clone()?;
    let (ended, wait) = oneshot::channel();
    std::thread::Builder::new().name("proxy-watch".into()).spawn(move || {
        // Wakes periodically to check whether the receiver was dropped.
        while !ended.is_closed() && !wait_for_end(&pidfd, Duration::from_secs(30)) {}
        let _ = ended.send(());
    })?;
    Ok(wait)
}

/// Removes the socket and pid file of a proxy that has exited.
pub fn forget(run_dir: &Path) {
    for name in [SOCKET, PID_FILE] {
        // Leftovers are harmless: the next start replaces them.
        let _ = fs::remove_file(run_dir.join(name));
    }
}

/// Connects to the control socket, and returns the listener's pid too. `None` if nothing is listening.
fn connect(run_dir: &Path) -> Result<Option<(UnixStream, u32)>, Error> {
    let dir = open_dir(run_dir)?;
    let link = match UnixStream::connect(short_path(&dir, SOCKET)) {
        Ok(link) => link,
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        Err(e) => return Err(Error::Link(e)),
    };
    link.set_read_timeout(Some(ANSWER_TIMEOUT)).map_err(Error::Link)?;
    link.set_write_timeout(Some(ANSWER_TIMEOUT)).map_err(Error::Link)?;

    // The proxy calls listen(2) again on the socket that the node created, so that the kernel records the
    // proxy, not the node, as the peer.
    let peer = rustix::net::sockopt::socket_peercred(&link).map_err(|e| Error::Link(e.into()))?;
    Ok(Some((link, peer.pid.as_raw_nonzero().get().unsigned_abs())))
}

fn receive_hello(link: &UnixStream) -> Result<(wire::Hello, Vec<OwnedFd>), Error> {
    match descriptors::receive_frame(link).map_err(Error::Link)? {
        (Some(wire::Body::Hello(hello)), passed) => Ok((hello, passed)),
        _ => Err(Error::Link(io::Error::new(io::ErrorKind::InvalidData, "no greeting from the proxy"))),
    }
}

fn receive_listeners(link: &UnixStream, hello: &wire::Hello) -> Result<ListenerSet, Error> {
    let mut listeners = ListenerSet::new();
    for _ in 0..hello.added_listeners {
        if let (Some(wire::Body::Listen(frame)), sockets) =
            descriptors::receive_frame(link).map_err(Error::Link)?
        {
            listeners.extend(Listener::from_frame(&frame, sockets).map(|one| (one.address, Arc::new(one))));
        }
    }
    Ok(listeners)
}

fn open_process(pid: u32) -> Result<OwnedFd, Error> {
    let id = rustix::process::Pid::from_raw(pid as i32).ok_or(Error::NoAnswer)?;
    rustix::process::pidfd_open(id, rustix::process::PidfdFlags::NONBLOCK).map_err(|e| Error::Link(e.into()))
}

/// Returns `PID START`, which is unique within a boot: a reused pid has another start time (field 22 of
/// proc_pid_stat(5), in ticks since boot).
fn identity(pid: u32) -> String {
    let start =
        nodectl_base::process::stat(pid).map_or_else(|| "?".to_owned(), |stat| stat.starttime.to_string());
    format!("{pid} {start}")
}

fn write_pid_file(run_dir: &Path, pid: u32) -> Result<(), Error> {
    let path = run_dir.join(PID_FILE);
    let fresh = run_dir.join("proxy.pid.new");
    fs::write(&fresh, identity(pid) + "\n")
        .and_then(|()| fs::rename(&fresh, &path))
        .map_err(|source| Error::Folder { doing: "write", path, source })
}

fn open_dir(run_dir: &Path) -> Result<fs::File, Error> {
    fs::File::open(run_dir).map_err(|source| Error::Folder {
        doing: "open the directory",
        path: run_dir.to_owned(),
        source,
    })
}

/// Returns a path to `name` in `dir` that fits the 108 bytes of a socket address, however long the
/// directory's own path is.
fn short_path(dir: &fs::File, name: &str) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()))
}

/// A fresh proxy continues the log of the last one, unless that grew beyond a megabyte.
fn open_log(run_dir: &Path) -> Result<fs::File, Error> {
    let path = run_dir.join(LOG);
    let large = fs::metadata(&path).is_ok_and(|m| m.len() > 1 << 20);
    let opened = fs::OpenOptions::new().create(true).append(true).mode(0o600).open(&path).and_then(|file| {
        if large {
            file.set_len(0)?;
        }
        Ok(file)
    });
    opened.map_err(|source| Error::Folder { doing: "open", path, source })
}

fn log_tail(run_dir: &Path) -> String {
    let read = || -> io::Result<String> {
        let mut file = fs::File::open(run_dir.join(LOG))?;
        let length = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(length.saturating_sub(500)))?;
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;
        Ok(String::from_utf8_lossy(&text).lines().last().unwrap_or_default().to_owned())
    };
    read().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_identity_is_pid_and_start_time() {
        let mine = identity(std::process::id());
        let (pid, start) = mine.split_once(' ').unwrap();
        assert_eq!(pid, std::process::id().to_string());
        assert!(start.parse::<u64>().unwrap() > 0);
        assert!(identity(u32::MAX).ends_with('?'));
    }

    #[test]
    fn port_zero_matches_any_port_on_the_same_address() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert!(serves(&[at("127.0.0.1:4000")], &[at("127.0.0.1:0")]));
        assert!(!serves(&[at("127.0.0.1:4000")], &[at("127.0.0.1:4001")]));
        assert!(!serves(&[at("127.0.0.1:4000")], &[at("127.0.0.2:0")]));
        assert!(!serves(&[at("127.0.0.1:4000")], &[]));
    }
}
