//! The node's handle to one container: its current state and operations.

pub(crate) mod freeze;

use crate::exec::{ExecSession, ExecSpec, OpenError};
use crate::exit::Exit;
use crate::host::boottime::BootTime;
use crate::host::sys;
use crate::launch::ContainerConfig;
use crate::manager::{Error, Inner};
use crate::reclaim::Leftovers;
use crate::rootfs::executables;
use crate::shim;
use crate::shim::protocol::{self, Answer, Reply, Request, Snapshot, Verb};
use nodectl_model::cluster::trial::Unsupported;
use nodectl_model::ids::InstanceId;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};

/// A container's lifecycle state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    Created,
    Running,
    Exited(Exit),
}

/// A container's current resource usage; zero where the host has no accounting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub memory_bytes: u64,
    pub cpu_us: u64,
    pub pids: u64,
    pub oom_kills: u64,
}

/// A container, running or ended. Cheap to clone; dropping it changes nothing.
#[derive(Clone)]
pub struct Container {
    shared: Arc<Shared>,
}

struct Shared {
    runtime: Arc<Inner>,
    order: ContainerConfig,
    remains: Leftovers,
    pid: i32,
    start_time: u64,
    address: Option<IpAddr>,
    state: watch::Receiver<State>,
    /// True once the shim has ended too.
    gone: watch::Receiver<bool>,
    requests: mpsc::Sender<ShimRequest>,
}

struct ShimRequest {
    verb: Verb,
    answer: oneshot::Sender<Answer>,
}

/// The connection to a shim, before there is a [`Container`].
pub struct Link {
    state: watch::Receiver<State>,
    gone: watch::Receiver<bool>,
    requests: mpsc::Sender<ShimRequest>,
}

impl Link {
    /// Reads a shim's first message: its container's state, or why creation failed.
    pub async fn read_first_message(
        socket: &mut UnixStream,
        buffer: &mut Vec<u8>,
    ) -> Result<Snapshot, String> {
        loop {
            match protocol::take::<Reply>(buffer).map_err(|e| e.to_string())?.and_then(|reply| reply.answer) {
                Some(Answer::Snapshot(snapshot)) => return Ok(snapshot),
                Some(Answer::Failed(reason)) => return Err(reason),
                Some(_) => continue,
                None => {}
            }
            match socket.read_buf(buffer).await {
                Ok(0) => return Err("its shim exited without reporting a status".to_owned()),
                Ok(_) => {}
                Err(error) => return Err(format!("its shim does not answer: {error}")),
            }
        }
    }

    /// Spawns a task that watches the shim until it exits.
    ///
    /// EOF means that the shim has exited, along with every child that has not yet executed the app: each
    /// holds a copy of the socket and dies with the shim.
    pub(crate) fn open(socket: UnixStream, buffer: Vec<u8>, started: bool, remains: Leftovers) -> Self {
        let (state, state_rx) = watch::channel(if started { State::Running } else { State::Created });
        let (gone, gone_rx) = watch::channel(false);

        // Each caller waits for its response, so few requests are ever queued.
        let (requests, requests_rx) = mpsc::channel(8);
        tokio::spawn(async move {
            let exit = converse(socket, buffer, requests_rx, &state).await;
            let exit = match exit.or_else(|| exit_record(&remains.dir)) {
                Some(exit) => exit,
                None => {
                    // The shim died, and its container may still be running: kill it first.
                    let cgroup = remains.cgroup.clone();
                    let _ =
                        tokio::task::spawn_blocking(move || cgroup.destroy(Duration::from_secs(10))).await;
                    Exit::ShimLost
                }
            };
            state.send_replace(State::Exited(exit));
            gone.send_replace(true);
        });

        Self { state: state_rx, gone: gone_rx, requests }
    }

    /// The link of a container whose shim is gone, with the record that it left.
    pub fn ended(exit: Exit) -> Self {
        let (_, state) = watch::channel(State::Exited(exit));
        let (_, gone) = watch::channel(true);
        let (requests, _) = mpsc::channel(1);
        Self { state, gone, requests }
    }

    /// Kills the container and waits for the end of its shim.
    pub async fn abandon(mut self) {
        let _ = self.send_request(Verb::Kill(protocol::Kill {})).await;
        let _ = self.gone.wait_for(|gone| *gone).await;
    }

    pub async fn send_request(&self, verb: Verb) -> Result<(), String> {
        request_shim(&self.requests, verb).await
    }
}

async fn request_shim(requests: &mpsc::Sender<ShimRequest>, verb: Verb) -> Result<(), String> {
    let (answer, mut reply) = oneshot::channel();
    let ended = || "it has ended".to_owned();
    requests.send(ShimRequest { verb, answer }).await.map_err(|_| ended())?;

    // A request sent while the receiver is being dropped stays in the channel, together with its response
    // sender, for as long as this sender exists.
    let answer = tokio::select! {
        answer = &mut reply => answer.ok(),
        () = requests.closed() => reply.try_recv().ok(),
    };
    match answer.ok_or_else(ended)? {
        Answer::Failed(reason) => Err(reason),
        _ => Ok(()),
    }
}

/// Relays requests and responses until the shim disconnects; returns the exit, if one was reported.
async fn converse(
    mut socket: UnixStream,
    mut buffer: Vec<u8>,
    mut requests: mpsc::Receiver<ShimRequest>,
    state: &watch::Sender<State>,
) -> Option<Exit> {
    let mut waiting: std::collections::BTreeMap<u64, oneshot::Sender<Answer>> = Default::default();
    let mut next_id = 1u64;
    let mut exit = None;
    let mut open = true;
    loop {
        while let Ok(Some(reply)) = protocol::take::<Reply>(&mut buffer) {
            match reply.answer {
                Some(Answer::Ended(ended)) => {
                    let ended = Exit::from(ended);
                    state.send_replace(State::Exited(ended.clone()));
                    exit = Some(ended);
                }
                Some(answer) => {
                    if let Some(to) = waiting.remove(&reply.id) {
                        let _ = to.send(answer);
                    }
                }
                None => drop(waiting.remove(&reply.id)),
            }
        }

        tokio::select! {
            read = socket.read_buf(&mut buffer) => match read {
                Ok(n) if n > 0 => {}
                _ => return exit,
            },
            asked = requests.recv(), if open => match asked {
                Some(ShimRequest { verb, answer }) => {
                    let id = next_id;
                    next_id += 1;
                    let request = Request { id, verb: Some(verb) };
                    if socket.write_all(&protocol::frame(&request)).await.is_err() {
                        return exit;
                    }
                    waiting.insert(id, answer);
                }
                // All handles are dropped; the container keeps running and is still watched.
                None => open = false,
            },
        }
    }
}

/// Reads the exit record that a shim left in a run directory.
pub(crate) fn exit_record(dir: &Path) -> Option<Exit> {
    let mut bytes = std::fs::read(dir.join(shim::EXIT_RECORD)).ok()?;
    protocol::take::<protocol::Ended>(&mut bytes).ok()?.map(Exit::from)
}

impl Container {
    pub(crate) fn new(
        runtime: Arc<Inner>,
        order: ContainerConfig,
        remains: Leftovers,
        snapshot: &Snapshot,
        address: Option<IpAddr>,
        link: Link,
    ) -> Self {
        let Link { state, gone, requests } = link;
        let (pid, start_time) = (snapshot.pid, snapshot.start_time);
        let shared = Shared { runtime, order, remains, pid, start_time, address, state, gone, requests };
        Self { shared: Arc::new(shared) }
    }

    pub fn instance(&self) -> InstanceId {
        InstanceId(self.shared.order.instance)
    }

    pub fn attempt(&self) -> u32 {
        self.shared.order.attempt
    }

    /// `instance.attempt`: the container's name in networks, directories and cgroups.
    pub fn key(&self) -> &str {
        &self.shared.remains.key
    }

    /// `app/process.slot`.
    pub fn name(&self) -> &str {
        &self.shared.order.name
    }

    /// The host pid of the container's first process.
    pub fn pid(&self) -> i32 {
        self.shared.pid
    }

    /// The first process's start time, which with the pid identifies it within one boot.
    pub fn start_time(&self) -> u64 {
        self.shared.start_time
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.shared.address
    }

    /// The address of one of its ports. A host process has only the port that it was assigned.
    pub fn socket_address(&self, port: u16) -> Option<std::net::SocketAddr> {
        crate::host_process::address(&self.shared.order).or_else(|| Some((self.address()?, port).into()))
    }

    pub fn identity(&self) -> nodectl_model::routes::policy::Caller {
        self.shared.order.identity()
    }

    /// The overlay's upper directory, which holds the files that the container changed.
    pub fn writable_layer(&self) -> std::path::PathBuf {
        self.shared.order.scratch.join("upper")
    }

    /// A path in its run directory, which outlives the node process and is removed with the container.
    pub fn run_file(&self, name: &str) -> std::path::PathBuf {
        self.shared.remains.dir.join(name)
    }

    /// Removes its network interface, leaving only loopback.
    pub async fn disconnect(&self) -> Result<(), String> {
        self.shared.runtime.wiring.detach(self.key()).await
    }

    /// Opens its network namespace; `None` if it has ended.
    pub fn network_namespace(&self) -> Option<crate::network::Namespace> {
        require_namespaces().ok()?;
        let namespace = crate::network::Namespace::of_process(self.pid()).ok();
        // Checked after the open, in case the pid has been reused.
        namespace.filter(|_| crate::host::sys::is_alive(self.pid(), self.start_time()))
    }

    /// Creates a socket in its network, through which to reach its loopback interface.
    pub async fn loopback_socket(&self) -> std::io::Result<tokio::net::TcpSocket> {
        require_namespaces().map_err(std::io::Error::other)?;
        let (pid, start_time) = (self.pid(), self.start_time());
        tokio::task::spawn_blocking(move || crate::network::loopback::socket(pid, start_time)).await?
    }

    pub(crate) fn config(&self) -> &ContainerConfig {
        &self.shared.order
    }

    pub fn mounts(&self) -> &[crate::Mount] {
        &self.shared.order.mounts
    }

    /// See [`crate::Options::is_guest`].
    pub fn is_guest(&self) -> bool {
        self.shared.order.options.is_guest
    }

    /// Whether it uses the network of a [group](crate::group)'s holder.
    pub fn is_member(&self) -> bool {
        self.shared.order.holder.is_some()
    }

    /// The first host id of its user namespace; `None` when it has the host's.
    pub fn id_base(&self) -> Option<u32> {
        self.shared.order.id_base
    }

    pub fn state(&self) -> State {
        self.shared.state.borrow().clone()
    }

    /// Its state now and whenever it changes. Exited is the last.
    pub fn watch(&self) -> watch::Receiver<State> {
        self.shared.state.clone()
    }

    /// Waits for its end.
    ///
    /// # Cancel safety
    /// Can be dropped and called again.
    pub async fn wait(&self) -> Exit {
        let mut state = self.watch();
        loop {
            if let State::Exited(exit) = &*state.borrow_and_update() {
                return exit.clone();
            }
            if state.changed().await.is_err() {
                return match self.state() {
                    State::Exited(exit) => exit,
                    _ => Exit::ShimLost,
                };
            }
        }
    }

    /// Sends a signal to its first process.
    ///
    /// # Errors
    /// It has ended, or there is no such signal.
    pub async fn signal(&self, number: i32) -> Result<(), Error> {
        let signal = protocol::Signal { number, all: false };
        request_shim(&self.shared.requests, Verb::Signal(signal))
            .await
            .map_err(|reason| self.error("signal", reason))
    }

    /// Sends the stop signal, waits for the grace period, then kills all processes; returns the exit. `None`
    /// uses the launch's setting.
    ///
    /// A container's first process ignores signals that it has no handler for; the grace
    /// bounds that.
    ///
    /// # Cancel safety
    /// Once requested, the shim completes the stop.
    pub async fn stop(&self, signal: Option<i32>, grace: Option<Duration>) -> Exit {
        self.release();
        let order = &self.shared.order;
        let grace_ms =
            grace.map_or(order.stop_grace_ms, |grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
        let stop = protocol::Stop { signal: signal.unwrap_or(order.stop_signal), grace_ms };
        let _ = request_shim(&self.shared.requests, Verb::Stop(stop)).await; // ended already: all the better
        self.wait().await
    }

    /// The time from the stop signal to SIGKILL.
    pub fn stop_grace(&self) -> Duration {
        Duration::from_millis(self.shared.order.stop_grace_ms)
    }

    /// Whether the shim kills the container unless its lease is renewed.
    pub fn has_lease(&self) -> bool {
        self.shared.order.lease.is_some()
    }

    /// Renews the lease; `asked_at` is when the granted renewal was requested from the servers.
    ///
    /// # Errors
    /// The container has exited, or its shim has no deadline, in which case it must not keep running.
    pub async fn renew(&self, asked_at: BootTime) -> Result<(), Error> {
        let renew = protocol::Renew { asked_at_ms: asked_at.0 };
        request_shim(&self.shared.requests, Verb::Renew(renew))
            .await
            .map_err(|reason| self.error("renew", reason))
    }

    /// Kills all of the container's processes immediately.
    pub async fn kill(&self) -> Exit {
        self.release();
        let _ = request_shim(&self.shared.requests, Verb::Kill(protocol::Kill {})).await;
        self.wait().await
    }

    /// Removes all of the container's host resources except its logs, killing it first if needed.
    ///
    /// # Errors
    /// A resource could not be released; retry.
    ///
    /// # Cancel safety
    /// Can be called again until it succeeds.
    pub async fn remove(&self) -> Result<(), Error> {
        self.kill().await;
        let mut gone = self.shared.gone.clone();
        let _ = gone.wait_for(|gone| *gone).await;

        let detached = self.shared.runtime.wiring.detach(self.key()).await;
        let remains = self.shared.remains.clone();
        let reclaimed = tokio::task::spawn_blocking(move || remains.reclaim()).await;
        match reclaimed {
            Ok(Ok(())) => detached.map_err(|reason| self.error("detach", reason)),
            Ok(Err(error)) => Err(self.error("remove", error.to_string())),
            Err(_) => Err(self.error("remove", "the node is shutting down".to_owned())),
        }
    }

    /// The current resource usage; zeros after exit.
    pub fn stats(&self) -> Stats {
        let cgroup = &self.shared.order.cgroup;
        Stats {
            memory_bytes: cgroup.memory_bytes().unwrap_or(0),
            cpu_us: cgroup.cpu_us().unwrap_or(0),
            pids: cgroup.pids_current().unwrap_or(0),
            oom_kills: cgroup.oom_kills(),
        }
    }

    /// The CPU time alone, which is much cheaper to read than [`Self::stats`].
    pub fn cpu_us(&self) -> Option<u64> {
        self.shared.order.cgroup.cpu_us()
    }

    pub fn pids(&self) -> Vec<i32> {
        self.shared.order.cgroup.pids()
    }

    /// The time for which its CPU limit has held it back; `None` if the kernel does not tell.
    pub fn throttled_us(&self) -> Option<u64> {
        self.shared.order.cgroup.throttled_us()
    }

    /// Has the kernel kill its processes after those of other containers, but before the node's own (-900).
    ///
    /// # Errors
    /// This process lacks `CAP_SYS_RESOURCE`.
    pub fn protect_from_oom_killer(&self) -> std::io::Result<()> {
        let protect = |pid: i32| std::fs::write(format!("/proc/{pid}/oom_score_adj"), "-800");
        // The first process comes first, so that later children inherit the score. The others may have ended.
        protect(self.pid())?;
        for pid in self.shared.order.cgroup.pids() {
            _ = protect(pid);
        }
        Ok(())
    }

    /// The memory that is left below the cap of all containers together.
    pub fn shared_headroom_bytes(&self) -> Option<u64> {
        self.shared.order.cgroup.parent().headroom_bytes()
    }

    /// Whether it has run into its own memory limit; `None` after exit.
    pub fn reached_memory_limit(&self) -> Option<bool> {
        self.shared.order.cgroup.reached_memory_limit()
    }

    /// Runs another process in the container, with the same confinement. It is the first to be killed when
    /// the container or the host runs out of memory.
    ///
    /// # Errors
    /// The container is not running, or the command cannot be executed.
    pub async fn exec(&self, spec: ExecSpec) -> Result<ExecSession, Error> {
        self.open_session(spec, None, false).await
    }

    /// Like [`exec`](Self::exec), for a health check: the OOM killer treats it as part of the app.
    pub async fn exec_probe(&self, spec: ExecSpec) -> Result<ExecSession, Error> {
        self.open_session(spec, None, true).await
    }

    /// Like [`exec`](Self::exec), but in the network namespace of `other`.
    pub async fn exec_in_network_of(&self, other: &Container, spec: ExecSpec) -> Result<ExecSession, Error> {
        self.open_session(spec, Some((other.pid(), other.start_time())), false).await
    }

    /// The names of the executable files in one of its directories, sorted.
    pub async fn list_executables(&self, directory: &str) -> std::io::Result<Vec<String>> {
        let (root, directory) = (self.open_root()?, directory.to_owned());
        tokio::task::spawn_blocking(move || executables::list(&root, &directory)).await?
    }

    /// The first `bytes_max` bytes of one of its regular files.
    pub async fn read_file(&self, path: std::path::PathBuf, bytes_max: u64) -> std::io::Result<Vec<u8>> {
        let root = self.open_root()?;
        tokio::task::spawn_blocking(move || executables::read(&root, &path, bytes_max)).await?
    }

    fn open_root(&self) -> std::io::Result<std::fs::File> {
        require_namespaces().map_err(std::io::Error::other)?;
        let root = std::fs::File::open(format!("/proc/{}/root", self.pid())).ok();
        // Checked after the open, in case the pid has been reused.
        let root = root.filter(|_| sys::is_alive(self.pid(), self.start_time()));
        root.ok_or_else(|| std::io::Error::other("the container has ended"))
    }

    async fn open_session(
        &self,
        spec: ExecSpec,
        network: Option<(i32, u64)>,
        is_probe: bool,
    ) -> Result<ExecSession, Error> {
        require_namespaces().map_err(|refusal| self.error("exec in", refusal.to_string()))?;
        if self.state() != State::Running {
            return Err(self.error("exec in", "it is not running".to_owned()));
        }

        let dir = &self.shared.remains.dir;
        ExecSession::open(
            &self.shared.runtime.exe,
            dir,
            self.pid(),
            self.start_time(),
            network,
            spec,
            is_probe,
        )
        .await
        .map_err(|error| match error {
            OpenError::Refused { status, why: reason } => {
                let exit_status = u8::try_from(status).unwrap_or(126);
                Error::Command { name: self.name().to_owned(), why: reason, exit_status }
            }
            OpenError::Failed(reason) => self.error("exec in", reason),
        })
    }

    fn error(&self, action: &'static str, reason: String) -> Error {
        Error::Container { action, name: self.name().to_owned(), why: reason }
    }
}

/// Guards every way into a container. In trial mode, its files and its network are the host's.
fn require_namespaces() -> Result<(), Unsupported> {
    if nodectl_base::trial::is_enabled() { Err(Unsupported("access to an instance")) } else { Ok(()) }
}

impl std::fmt::Debug for Container {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Container({} {} {:?})", self.key(), self.name(), self.state())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: about one container in ten thousand could not be removed until the node exited.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn request_racing_shim_exit_gets_a_reply() {
        for round in 0..100_000 {
            let (requests, other_end) = mpsc::channel(8);
            let ends = tokio::spawn(async move { drop(other_end) });
            let call = request_shim(&requests, Verb::Kill(protocol::Kill {}));
            let answer = tokio::time::timeout(Duration::from_secs(20), call).await;
            assert_eq!(answer, Ok(Err("it has ended".to_owned())), "round {round}");
            ends.await.expect("it only drops");
        }
    }
}
