//! Reasons that a caller acts on, but that released formats store or send only as text.
//!
//! A message gets its wording from [`Reason`]'s `Display`, and is recognized by [`Reason::is_in`]. Older
//! versions read and write the same words, so they cannot change.

use std::fmt;

/// Precedes the last part of a finished deployment's message, which names the instances that could not start.
pub const SHORTFALL_SEPARATOR: &str = "; warning: ";

/// Precedes the log lines at the end of a deployment's message.
pub const LOG_SEPARATOR: &str = "; its last lines:\n";

/// Part of the message of a health check that found its port closed.
pub const PORT_CLOSED: &str = "nothing listens";

/// Precedes the app's open ports, in the message of a health check that found its own port closed.
pub const LISTENERS_SEPARATOR: &str = ", but the app listens on ";

/// Precedes the status, in the message of a health check that got an error response.
pub const ANSWERED: &str = " answered ";

/// Precedes the failure of a health command, in a server with a volume that accepts connections all the same.
pub const PORT_OPEN: &str = "its port is open, but ";

/// Begins the part of a stopped instance's message that says that its grace period ran out.
pub const KILLED_AFTER_GRACE: &str = "killed, because it still ran";

/// The open ports that the proxy could reach, from the message of a health check that found its own port closed.
pub fn listening_ports(message: &str) -> Vec<u16> {
    let listeners = message.split_once(LISTENERS_SEPARATOR).map_or("", |(_, listeners)| listeners);
    listeners.split(", ").filter_map(|listener| listener.strip_prefix("port ")?.parse().ok()).collect()
}

/// The fix for such a message, if it names a port.
pub fn port_advice(message: &str, process: &str) -> Option<String> {
    let port = match listening_ports(message)[..] {
        [] => return None,
        [only] => only.to_string(),
        _ => "N".to_owned(),
    };
    Some(format!(
        "set port = {port} in [process.{process}] (without a manifest, deploy with --port {port}), or make the app \
         listen on $PORT"
    ))
}

/// Whether an instance's message says that it listens, but does not serve its front page yet.
pub fn awaits_page(message: &str) -> bool {
    Reason::PageStarting.is_in(message) || Reason::PageFails.is_in(message)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A change was not rolled out to a stopped app.
    AppStopped,
    /// A ready instance became unready only because its health checks timed out.
    Busy,
    /// An instance was stopped so that its successor can use its capacity.
    MakesRoom,
    /// The kernel killed an instance that was below its own limit.
    MemoryPressure,
    /// An instance did not pass its health check within the grace period.
    NotHealthyInTime,
    /// A health check failed after one of the instance's processes was killed. This ends the message.
    OutOfMemory,
    /// A newer deployment cancelled this one.
    Superseded,
    /// A manifest has a key that the parser does not know.
    UnknownKey,
    /// A new instance listens, and its front page is silent or unavailable.
    PageStarting,
    /// A new instance's front page answers with an error.
    PageFails,
    /// A watched release is reverted for its responses.
    RequestsFail,
    /// An instance accepts connections, but answers nothing.
    Hung,
    /// A hung instance is spared for a user's command. This ends its message.
    AwaitsExec,
    /// A release fails, but a revert might not help. This begins its deployment's warning.
    Kept,
    /// A deployment took over the running instances.
    OnlyRoutes,
}

impl Reason {
    pub fn is_in(self, message: &str) -> bool {
        match self {
            Reason::OutOfMemory | Reason::AwaitsExec => message.ends_with(self.words()),
            _ => message.starts_with(self.words()),
        }
    }

    fn words(self) -> &'static str {
        match self {
            Reason::AppStopped => "is stopped",
            Reason::Busy => "busy or stuck",
            Reason::MakesRoom => "makes room for its successor",
            Reason::MemoryPressure => "memory pressure on its node",
            Reason::NotHealthyInTime => "not healthy within",
            Reason::OutOfMemory => "out of memory",
            Reason::Superseded => "superseded",
            Reason::UnknownKey => "unknown key",
            Reason::PageStarting => "still starting",
            Reason::PageFails => "its front page fails",
            Reason::RequestsFail => "its requests failed after its rollout",
            Reason::Hung => "not responding",
            Reason::AwaitsExec => {
                "it does not respond, and is not restarted while a command of `nodectl exec` runs"
            }
            Reason::Kept => "kept although",
            Reason::OnlyRoutes => "only the routes changed, so nothing was restarted",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.words())
    }
}
