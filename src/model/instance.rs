//! An instance of a process on a node: its desired state (written by the leader) and observed state
//! (written by its agent).

use super::ids::{AppKey, InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber};
use super::reason::{Message, Reason};
use super::time::Timestamp;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    pub id: InstanceId,
    pub app: AppKey,
    pub process: ProcessName,
    /// 1, 2, 3 …: the `3` of `shop/web.3`. While an instance is replaced, the old one and the
    /// new one share the slot; the newer id is the one that the name means.
    pub slot: u32,
    pub release: ReleaseNumber,
    pub generation: u64,
    pub node: NodeId,
    pub desired: Desired,
    pub created_at: Timestamp,
    /// Why it was placed, with the log index of the decision.
    pub cause: Cause,
    /// `restart shop/web.3`: to be replaced by a fresh instance.
    pub superseded: bool,
    /// The page that it must serve before it first becomes ready.
    pub awaited_page: Option<crate::app::front_page::FrontPage>,
    /// The default check may restart it if it hangs. False if it was placed before that could be turned off.
    pub checks_hangs: bool,
    /// It serves although it fails its health check or its uptests, because its release was kept in spite of that.
    pub is_check_waived: bool,
    pub observed: Observed,
    /// Log index of the last change of the desired part.
    pub modified: u64,
}

impl Instance {
    /// `shop/web.3`.
    pub fn name(&self) -> String {
        format!("{}/{}.{}", self.app, self.process, self.slot)
    }
    /// The name that is unique in the cluster: `billing/shop/web.1` outside the default tenant.
    pub fn qualified_name(&self) -> String {
        format!("{}/{}.{}", self.app.qualified(), self.process, self.slot)
    }
    pub fn process_key(&self) -> ProcessKey {
        ProcessKey { app: self.app.clone(), process: self.process.clone() }
    }
    /// Wanted, and seen able to serve.
    pub fn is_ready(&self) -> bool {
        self.desired == Desired::Run && self.observed.ready
    }
    /// Ready, or done with its work: a rollout need not wait for it.
    pub fn is_ready_or_completed(&self) -> bool {
        let seen = &self.observed;
        self.desired == Desired::Run && (seen.ready || seen.has_completed() || seen.is_between_runs())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    pub index: u64,
    pub reason: Message,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Desired {
    Run,
    Stop,
}

/// The agent's latest report. (attempt, step) only increases, so late and duplicate reports are harmless.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// 0: nothing was reported yet. Each start in place is a new attempt.
    pub attempt: u32,
    /// Raised by the agent with each report of this attempt.
    pub step: u32,
    pub phase: Phase,
    pub ready: bool,
    /// Where the process listens, once it runs and has a port.
    pub address: Option<SocketAddr>,
    /// The container's IP address, if the process has no port and so no `address`.
    pub portless_ip: Option<IpAddr>,
    /// How the previous attempt ended.
    pub last_exit: Option<Exit>,
    /// The current status for users, such as the failing probe or the reason for a backoff.
    pub message: Message,
    /// When this attempt began to run.
    pub started_at: Option<Timestamp>,
    /// In backoff: when the next attempt is due.
    pub retry_at: Option<Timestamp>,
    /// Consecutive attempts that ended without a healthy period in between.
    pub failures: u32,
    /// Last lines of the log, kept when an attempt failed.
    pub log_tail: Vec<String>,
    /// The layers of its earlier attempts that the node keeps, and those from which its volumes took files.
    pub kept_layers: Vec<crate::app::volume::layer_files::KeptLayer>,
    /// In the manifest's order; empty while none of them exists.
    pub sidecars: Vec<crate::app::sidecar::SidecarStatus>,
}

impl Observed {
    /// Whether it has ended, and its restart policy leaves it so. The instance keeps its slot.
    pub fn has_exited(&self) -> bool {
        self.phase == Phase::Backoff && self.retry_at.is_none() && self.message.has(Reason::NotRestarted)
    }

    /// Whether it is unready only because its health checks time out, perhaps behind a slow request.
    pub fn is_busy(&self) -> bool {
        self.phase == Phase::Running && !self.ready && self.message.has(Reason::Busy)
    }

    /// Whether it accepts connections, and is unready only because its first response is outstanding.
    pub fn is_loading(&self) -> bool {
        self.phase == Phase::Starting && self.message.has(Reason::PageSilent)
    }

    /// Whether it [has exited](Self::has_exited) because its work is done.
    pub fn has_completed(&self) -> bool {
        self.has_exited() && self.failures == 0
    }

    /// Whether it is a worker that has exited with 0 after some work, and is starting again.
    pub fn is_between_runs(&self) -> bool {
        matches!(self.phase, Phase::Backoff | Phase::Preparing | Phase::Starting)
            && self.last_exit == Some(Exit::Code(0))
            && self.failures == 0
            && self.message.is_empty()
    }
}

/// The message of an instance that [has exited](Observed::has_exited).
pub const NOT_RESTARTED: &str = "not restarted, by its restart policy";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Assigned; its node has not reported yet.
    #[default]
    Pending,
    /// Layers are fetched and unpacked, the container is made.
    Preparing,
    /// Runs; its startup probe has not succeeded.
    Starting,
    Running,
    /// Ended; it is started again at `retry_at`, if that is set.
    Backoff,
    /// Told to stop, not yet gone.
    Stopping,
    /// Gone for good: nothing of it is left on the node.
    Stopped,
}

impl Phase {
    /// Each phase with its name in metrics and JSON.
    pub const NAMES: [(Phase, &'static str); 7] = [
        (Phase::Pending, "pending"),
        (Phase::Preparing, "preparing"),
        (Phase::Starting, "starting"),
        (Phase::Running, "running"),
        (Phase::Backoff, "backoff"),
        (Phase::Stopping, "stopping"),
        (Phase::Stopped, "stopped"),
    ];
}

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    Code(i32),
    Signal(i32),
    OutOfMemory {
        limit_bytes: u64,
    },
    /// The container never ran.
    StartFailed(String),
    /// Its shim vanished: the container was killed as a result, or was lost with its machine.
    ShimLost,
    /// Killed by the agent because its health checks failed.
    Unhealthy(Message),
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exit::Code(code) => write!(f, "exited with status {code}"),
            Exit::Signal(number) => write!(f, "killed by signal {number}{}", signal_name(*number)),
            Exit::OutOfMemory { limit_bytes } => {
                write!(f, "killed: out of memory (limit {})", super::resources::Bytes(*limit_bytes))
            }
            Exit::StartFailed(reason) => write!(f, "could not start: {reason}"),
            Exit::ShimLost => f.write_str("killed: its shim process was lost"),
            Exit::Unhealthy(reason) => write!(f, "killed: {reason}"),
        }
    }
}

fn signal_name(number: i32) -> &'static str {
    match number {
        1 => " (SIGHUP)",
        2 => " (SIGINT)",
        3 => " (SIGQUIT)",
        4 => " (SIGILL)",
        6 => " (SIGABRT)",
        7 => " (SIGBUS)",
        8 => " (SIGFPE)",
        9 => " (SIGKILL)",
        11 => " (SIGSEGV)",
        13 => " (SIGPIPE)",
        15 => " (SIGTERM)",
        31 => " (SIGSYS)",
        _ => "",
    }
}
