//! The shim's loop: one poll over signals, connections and the container's output.

use super::ShimDirectory;
use super::create::Created;
use super::lease::Lease;
use super::maker::signals_every_process;
use super::oom::OomKills;
use super::wrappers::Delivery;
use crate::exit::Exit;
use crate::host::boottime::BootTime;
use crate::host::sys;
use crate::host_process;
use crate::launch::ContainerConfig;
use crate::logs::format::Stream;
use crate::logs::writer::Writer;
use crate::shim::protocol::{self, Answer, Done, Reply, Request, Snapshot, Verb};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{WaitOptions, WaitStatus};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant, SystemTime};

/// Write timeout: a client that does not read its replies is disconnected after this.
const PATIENCE: Duration = Duration::from_secs(1);

/// Milliseconds to wait between output reads. An app that floods its log with short lines then wakes the shim
/// 1,000 times a second instead of once per line, and with a 64 KiB pipe can still write 64 MB/s.
const OUTPUT_REST_MS: u16 = 1;

struct Connection {
    socket: UnixStream,
    buffer: Vec<u8>,
    gone: bool,
}

impl Connection {
    fn new(socket: UnixStream) -> Self {
        let _ = socket.set_nonblocking(false);
        let _ = socket.set_write_timeout(Some(PATIENCE));
        Self { socket, buffer: Vec::new(), gone: false }
    }

    fn reply(&mut self, id: u64, answer: Answer) {
        if protocol::send(&mut self.socket, &Reply { id, answer: Some(answer) }).is_err() {
            self.gone = true;
        }
    }
}

/// The container's startup phase.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Created,
    /// Start was requested, but execve has not completed. `starter` holds the pending request.
    Starting,
    Running,
}

pub(super) struct Shim {
    home: ShimDirectory,
    order: ContainerConfig,
    listener: UnixListener,
    signals: SignalFd,
    created: Created,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    /// Output was read in the last iteration: see [`OUTPUT_REST_MS`].
    output_rests: bool,
    logs: Writer,
    connections: Vec<Connection>,
    phase: Phase,
    /// The (connection, request id) to answer once the app is executed.
    starter: Option<(usize, u64)>,
    executing: bool,
    start_error: String,
    start_time: u64,
    address: String,
    kill_at: Option<Instant>,
    /// Set from a stop through wrappers until the kill.
    delivery: Option<Delivery>,
    /// The stop signal, if it has ended the processes below the wrappers. The exit reports it instead of SIGKILL.
    delivered_signal: Option<i32>,
    lease: Option<Lease>,
    is_overdue: bool,
    /// The shim sent SIGKILL itself, so the exit is not an OOM kill.
    killed: bool,
    oom_kills: OomKills,
    _log_dir: Option<OwnedFd>,
}

impl Shim {
    pub(super) fn new(
        home: ShimDirectory,
        order: ContainerConfig,
        listener: UnixListener,
        mut created: Created,
    ) -> io::Result<Self> {
        let mut set = SigSet::empty();
        set.add(Signal::SIGCHLD);
        set.add(Signal::SIGTERM);
        set.add(Signal::SIGINT);
        set.thread_block()?;
        let signals = SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        listener.set_nonblocking(true)?;

        let (stdout, stderr) = (created.stdout.try_clone()?, created.stderr.try_clone()?);
        for pipe in [stdout.as_fd(), stderr.as_fd(), created.executed.as_fd()] {
            rustix::io::ioctl_fionbio(pipe, true)?;
        }

        let key = format!("{}.{}", order.instance, order.attempt);
        let (log_path, log_dir) = match created.log_dir.take() {
            Some((path, dir)) => (path, Some(dir)),
            None => (order.log_dir.clone(), None),
        };
        let logs = Writer::new(log_path, &key, order.log_limits, SystemTime::now());
        let start_time = sys::start_time(created.pid).unwrap_or(0);
        let lease = order.lease.map(Lease::from).transpose()?;

        Ok(Self {
            home,
            order,
            listener,
            signals,
            stdout: Some(stdout),
            stderr: Some(stderr),
            output_rests: false,
            created,
            logs,
            connections: Vec::new(),
            phase: Phase::Created,
            starter: None,
            executing: true,
            start_error: String::new(),
            start_time,
            address: String::new(),
            kill_at: None,
            delivery: None,
            delivered_signal: None,
            lease,
            is_overdue: false,
            killed: false,
            oom_kills: OomKills::default(),
            _log_dir: log_dir,
        })
    }

    /// Tells the node, over the first connection, that the container is created.
    pub(super) fn announce(&mut self, node: UnixStream) {
        let mut connection = Connection::new(node);
        connection.reply(0, Answer::Snapshot(self.snapshot()));
        if !connection.gone {
            self.connections.push(connection);
        }
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot {
            version: protocol::VERSION,
            pid: self.created.pid,
            start_time: self.start_time,
            started: self.phase == Phase::Running,
            address: self.address.clone(),
        }
    }

    /// Runs until the container has exited and is cleaned up.
    pub(super) fn serve(mut self) -> io::Result<()> {
        let exit = loop {
            self.abandon_if_orphaned();
            self.wait()?;
            self.read_output();
            self.read_executed();
            self.accept();
            self.read_requests();
            self.finish_stop();

            self.keep_deadline();
            if let Some(status) = self.reap() {
                break self.exit(status);
            }
            self.oom_kills.sample(Instant::now(), || self.order.cgroup.oom_kills());
        };

        self.finish(&exit)
    }

    fn wait(&self) -> io::Result<()> {
        let signal_at = self.delivery.as_ref().and_then(|delivery| delivery.signal_readers_at);
        let until_kill = self.kill_at.into_iter().chain(signal_at).min().map(|at| {
            let left = at.saturating_duration_since(Instant::now()).as_millis() + 1;
            u16::try_from(left).unwrap_or(u16::MAX)
        });
        let rest = self.output_rests.then_some(OUTPUT_REST_MS);
        let timeout = until_kill.into_iter().chain(rest).min().map_or(PollTimeout::NONE, PollTimeout::from);
        let mut fds = vec![self.signals.as_fd(), self.listener.as_fd()];

        // An expired lease's timer stays readable, so stop polling it.
        fds.extend(self.lease.as_ref().filter(|_| !self.is_overdue).map(AsFd::as_fd));
        if !self.output_rests {
            fds.extend(self.stdout.as_ref().map(AsFd::as_fd));
            fds.extend(self.stderr.as_ref().map(AsFd::as_fd));
        }
        fds.extend(self.delivery.iter().flat_map(Delivery::descriptors));
        fds.extend(self.executing.then(|| self.created.executed.as_fd()));
        fds.extend(self.connections.iter().filter(|c| !c.gone).map(|c| c.socket.as_fd()));

        let mut fds: Vec<PollFd<'_>> = fds.into_iter().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn read_output(&mut self) {
        self.output_rests = false;
        for stream in [Stream::Stdout, Stream::Stderr] {
            let pipe = match stream {
                Stream::Stdout => &mut self.stdout,
                Stream::Stderr => &mut self.stderr,
            };

            // Bound the reads per iteration so that a noisy app cannot starve other work.
            let mut buffer = [0u8; 16 * 1024];
            for _ in 0..16 {
                let Some(fd) = pipe.as_ref() else { break };
                match rustix::io::read(fd, &mut buffer) {
                    Ok(0) => {
                        *pipe = None;
                        self.logs.finish(stream, SystemTime::now());
                    }
                    Ok(n) => {
                        self.output_rests = true;
                        self.logs.feed(stream, &buffer[..n], SystemTime::now());
                        // A short read drained the pipe; later output waits for the next iteration.
                        if n < buffer.len() {
                            break;
                        }
                    }
                    Err(rustix::io::Errno::INTR) => {}
                    Err(_) => break,
                }
            }
        }
    }

    /// Reads the pipe that execve closes, to learn whether the app started or why it failed.
    fn read_executed(&mut self) {
        if !self.executing {
            return;
        }

        let mut buffer = [0u8; 1024];
        loop {
            match rustix::io::read(&self.created.executed, &mut buffer) {
                Ok(0) => break,
                Ok(n) => self.start_error.push_str(&String::from_utf8_lossy(&buffer[..n])),
                Err(rustix::io::Errno::INTR) => {}
                Err(_) => return,
            }
        }

        self.executing = false;
        let ok = self.phase == Phase::Starting && self.start_error.is_empty();
        if ok {
            self.phase = Phase::Running;
        }

        if let Some((connection, id)) = self.starter.take() {
            let answer = match ok {
                true => Answer::Done(Done {}),
                false => Answer::Failed(self.why_not_started()),
            };
            if let Some(connection) = self.connections.get_mut(connection) {
                connection.reply(id, answer);
            }
        }
    }

    fn why_not_started(&self) -> String {
        if self.start_error.is_empty() {
            "it was killed before it ran".to_owned()
        } else {
            self.start_error.clone()
        }
    }

    fn accept(&mut self) {
        while let Ok((socket, _)) = self.listener.accept() {
            self.connections.push(Connection::new(socket));
        }
    }

    fn read_requests(&mut self) {
        for index in 0..self.connections.len() {
            let connection = &mut self.connections[index];
            if connection.gone {
                continue;
            }

            let mut chunk = [0u8; 4096];
            loop {
                use rustix::net::{RecvFlags, recv};

                match recv(&connection.socket, &mut chunk[..], RecvFlags::DONTWAIT) {
                    Ok((_, 0)) => {
                        connection.gone = true;
                        break;
                    }
                    Ok((_, n)) => connection.buffer.extend_from_slice(&chunk[..n]),
                    Err(rustix::io::Errno::INTR) => {}
                    Err(rustix::io::Errno::AGAIN) => break,
                    Err(_) => {
                        connection.gone = true;
                        break;
                    }
                }
            }

            loop {
                let connection = &mut self.connections[index];
                match protocol::take::<Request>(&mut connection.buffer) {
                    Ok(Some(request)) => self.handle_request(index, request),
                    Ok(None) => break,
                    Err(_) => {
                        connection.gone = true;
                        break;
                    }
                }
            }
        }

        // Keep connection indices stable while `starter` refers to one.
        if self.starter.is_none() {
            self.connections.retain(|connection| !connection.gone);
        }
    }

    fn handle_request(&mut self, index: usize, request: Request) {
        let done = Answer::Done(Done {});
        let answer = match request.verb {
            Some(Verb::Hello(_)) => Answer::Snapshot(self.snapshot()),
            Some(Verb::Start(start)) => match self.start(&start) {
                Ok(()) => {
                    self.starter = Some((index, request.id));
                    return;
                }
                Err(reason) => Answer::Failed(reason),
            },
            Some(Verb::Signal(signal)) => match self.signal(signal.number, signal.all) {
                Ok(()) => done,
                Err(error) => Answer::Failed(error.to_string()),
            },
            Some(Verb::Stop(stop)) => {
                self.stop(stop.signal, Duration::from_millis(stop.grace_ms));
                done
            }
            Some(Verb::Kill(_)) => {
                self.kill();
                done
            }
            Some(Verb::Renew(renew)) => match self.renew(BootTime(renew.asked_at_ms)) {
                Ok(()) => done,
                Err(reason) => Answer::Failed(reason),
            },
            None => Answer::Failed("this container's shim is older and does not know that".to_owned()),
        };
        self.connections[index].reply(request.id, answer);
    }

    fn renew(&mut self, asked_at: BootTime) -> Result<(), String> {
        match &mut self.lease {
            None => Err("it was started without a deadline".to_owned()),
            // The container is already being killed.
            Some(_) if self.is_overdue => Err("its deadline has passed".to_owned()),
            Some(lease) => lease.renew(asked_at).map_err(|error| error.to_string()),
        }
    }

    /// Kills the container if its lease has expired. Called on every loop iteration.
    fn keep_deadline(&mut self) {
        if !self.is_overdue && self.lease.as_ref().is_some_and(Lease::is_over) {
            self.is_overdue = true;
            self.kill();
        }
    }

    fn start(&mut self, start: &protocol::Start) -> Result<(), String> {
        if self.phase != Phase::Created {
            return Err("it was started before".to_owned());
        }
        if self.lease.as_ref().is_some_and(Lease::is_over) {
            return Err("its exclusive lease has expired".to_owned());
        }

        self.address.clone_from(&start.address);
        self.created.start(start)?;
        self.phase = Phase::Starting;

        Ok(())
    }

    fn pids(&self) -> Vec<i32> {
        if host_process::matches(&self.order) {
            host_process::descendants()
        } else {
            self.order.cgroup.pids()
        }
    }

    fn signal(&self, number: i32, all: bool) -> io::Result<()> {
        let pids = if all { self.pids() } else { vec![self.created.pid] };
        for pid in pids {
            // SAFETY: plain integers. The first process is not yet reaped (reaping ends the
            // loop), so its pid is still its; an unknown signal number is an error.
            if unsafe { libc::kill(pid, number) } < 0 && !all {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    }

    fn stop(&mut self, signal: i32, grace: Duration) {
        if self.phase == Phase::Created {
            return self.kill();
        }
        let is_first_stop = self.kill_at.is_none() && !self.killed;
        if is_first_stop && !grace.is_zero() && signal != libc::SIGKILL && !signals_every_process(&self.order)
        {
            self.delivery = Delivery::begin(|| self.pids(), self.created.pid, &self.order, signal, grace);
        }
        if self.delivery.is_none() {
            let _ = self.signal(signal, false);
        }

        let at = Instant::now() + grace;
        self.kill_at = Some(self.kill_at.map_or(at, |earlier| earlier.min(at)));
        self.finish_stop();
    }

    /// Kills the container once only suspended wrappers are left, or at the end of the grace period.
    fn finish_stop(&mut self) {
        if let Some(delivery) = self.delivery.take_if(Delivery::advance) {
            self.delivered_signal = Some(delivery.signal);
            self.kill();
        } else if self.kill_at.is_some_and(|at| at <= Instant::now()) {
            self.kill();
        }
    }

    fn kill(&mut self) {
        self.killed = true;
        self.kill_at = None;
        self.delivery = None;
        // Killing a pid namespace's first process kills all the others. The cgroup has the same processes,
        // and is the fallback if there is no pid namespace.
        let _ = self.signal(libc::SIGKILL, false);
        self.order.cgroup.kill();
    }

    /// Reaps exited children; returns the status if the container's first process is among them.
    fn reap(&mut self) -> Option<WaitStatus> {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            if signal.ssi_signo != Signal::SIGCHLD as u32 {
                self.stop(self.order.stop_signal, Duration::from_millis(self.order.stop_grace_ms));
            }
        }

        loop {
            // Also reaps orphans that were reparented to the shim as subreaper.
            let (pid, status) = rustix::process::wait(WaitOptions::NOHANG).ok().flatten()?;
            if pid.as_raw_nonzero().get() == self.created.pid {
                return Some(status);
            }
        }
    }

    /// Kills a container that was never started because the node died after creating it. Under `dev --no-isolation`,
    /// everything ends with the node.
    fn abandon_if_orphaned(&mut self) {
        if !self.connections.is_empty() || self.killed {
            return;
        }
        if self.phase == Phase::Created {
            self.kill();
        } else if nodectl_base::trial::ends_with_node() && self.kill_at.is_none() {
            self.stop(self.order.stop_signal, Duration::from_millis(self.order.stop_grace_ms));
        }
    }

    fn exit(&mut self, status: WaitStatus) -> Exit {
        self.read_executed();
        if self.phase != Phase::Running {
            return Exit::StartFailed(self.why_not_started());
        }

        let signal = status.terminating_signal().unwrap_or(0);
        if self.is_overdue && signal == libc::SIGKILL {
            return Exit::Unconfirmed;
        }

        // An init reports that the app was killed as an exit status.
        let (code, signal) = match status.exit_status() {
            Some(code) if self.order.options.init && code == 128 + libc::SIGKILL => (None, libc::SIGKILL),
            code => (code, signal),
        };
        let oom_kills = if self.killed { 0 } else { self.order.cgroup.oom_kills() };
        let is_oom_kill = oom_kills > 0
            && (signal == libc::SIGKILL
                || code != Some(0) && self.oom_kills.is_recent(Instant::now(), oom_kills));
        match code {
            _ if is_oom_kill => {
                let reached_limit = self.order.cgroup.reached_memory_limit() != Some(false);
                let limit = self.order.resources.memory_bytes.filter(|_| reached_limit);
                Exit::OutOfMemory { limit_bytes: limit.unwrap_or(0) }
            }
            Some(code) => Exit::Code(code),
            None => Exit::Signal { number: self.delivered_signal.unwrap_or(signal) },
        }
    }

    /// Drains the pipes, records the exit and cleans up. The pid namespace is empty by now.
    fn finish(mut self, exit: &Exit) -> io::Result<()> {
        if host_process::matches(&self.order) {
            host_process::kill_descendants();
        }

        // Bounded: an app could have passed the pipe's end to a process outside.
        for _ in 0..64 {
            self.read_output();
        }
        for stream in [Stream::Stdout, Stream::Stderr] {
            self.logs.finish(stream, SystemTime::now());
        }

        let recorded = self.home.record(exit);
        let ended = Answer::Ended(exit.into());
        for connection in &mut self.connections {
            connection.reply(0, ended.clone());
        }

        let removed = self.order.cgroup.destroy(Duration::from_secs(5));
        let _ = std::fs::remove_file(self.home.file(super::SOCKET));
        recorded.and(removed)
    }
}
