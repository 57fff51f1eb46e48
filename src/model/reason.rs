//! Messages for users, with the typed reasons on which code acts. Start at [`Message`].
//!
//! The producer of a message states its reasons. Releases before 0.8 stored and sent only the text, and
//! [`Reasons::decode`] is the one place that reads it. The wire carries reasons only where the decoder would not find
//! them, so a message may be reworded, but the decoder's words never change.

use std::fmt;
use std::ops::Deref;

/// Precedes the last part of a finished deployment's message, which names the instances that could not start.
pub const SHORTFALL_SEPARATOR: &str = "; warning: ";

/// Precedes the log lines at the end of a deployment's message.
pub const LOG_SEPARATOR: &str = "; its last lines:\n";

/// Begins the part of a stopped instance's event that says that its grace period ran out.
pub const KILLED_AFTER_GRACE: &str = "killed, because it still ran";

/// A text for users, and its reasons. A text that is converted with `into` has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub text: String,
    pub reasons: Reasons,
}

/// A set of [`Reason`]s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reasons {
    /// One bit for each reason, by its number.
    pub bits: u64,
    /// With [`Reason::OtherPortReachable`]: that port, unless there are several.
    pub only_port: Option<u16>,
}

/// The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A ready instance became unready only because its health checks timed out.
    Busy = 0,
    /// The kernel killed an instance that was below its own limit.
    MemoryPressure = 1,
    /// An instance did not pass its health check within the grace period.
    NotHealthyInTime = 2,
    /// A health check failed after one of the instance's processes was killed.
    OutOfMemory = 3,
    /// A new instance listens, and its front page is silent or unavailable.
    PageStarting = 4,
    /// A new instance's front page answers with an error.
    PageFails = 5,
    /// A new instance's front page has not responded yet.
    PageSilent = 6,
    /// A new instance's front page answers 503.
    PageUnavailable = 7,
    /// An instance accepts connections, but answers nothing.
    Hung = 8,
    /// A hung instance is spared for a user's command.
    AwaitsExec = 9,
    /// A health check found its port closed.
    PortClosed = 10,
    /// The checked port is closed, and the app listens elsewhere, perhaps only on loopback.
    ListensElsewhere = 11,
    /// The checked port is closed, and the proxy could reach another.
    OtherPortReachable = 12,
    /// A health check got an error response.
    ErrorResponse = 13,
    /// That response has a status from 500 to 599.
    ServerError = 14,
    /// A health command failed in a server with a volume that accepts connections all the same.
    PortOpen = 15,
    UptestFailed = 16,
    /// An instance has ended, and its restart policy leaves it so.
    NotRestarted = 17,
    /// An instance was stopped so that its successor can use its capacity.
    MakesRoom = 18,
    /// An instance was placed as the successor of a moved one.
    Rebalanced = 19,
    /// A newer deployment cancelled this one.
    Superseded = 20,
    /// A watched release is reverted for its responses.
    RequestsFail = 21,
    /// A release fails, but a revert might not help.
    Kept = 22,
    /// A deployment took over the running instances.
    OnlyRoutes = 23,
}

/// The topic of a text, which decides the reasons that it can have.
#[derive(Clone, Copy, Debug)]
pub enum Topic {
    /// An instance's status, or its exit.
    Health,
    /// The cause of an instance's placement or stop.
    Cause,
    /// A deployment's result or warning.
    Deployment,
}

impl Message {
    pub fn new(reason: Reason, text: impl Into<String>) -> Self {
        Self::from(text.into()).with(reason)
    }

    /// The message of a text that came without reasons.
    pub fn decode(topic: Topic, text: &str) -> Self {
        Self { text: text.to_owned(), reasons: Reasons::decode(topic, text) }
    }

    pub fn has(&self, reason: Reason) -> bool {
        self.reasons.has(reason)
    }

    pub fn with(self, reason: Reason) -> Self {
        self.with_if(true, reason)
    }

    pub fn with_if(mut self, applies: bool, reason: Reason) -> Self {
        self.reasons.bits |= u64::from(applies) << reason as u32;
        self
    }

    /// Adds the reasons of an error response with this HTTP status.
    pub fn with_status(self, status: u16) -> Self {
        self.with(Reason::ErrorResponse).with_if((500..600).contains(&status), Reason::ServerError)
    }

    /// Another text with the same reasons.
    pub fn reworded(&self, text: impl Into<String>) -> Self {
        Self { text: text.into(), reasons: self.reasons }
    }
}

impl Reasons {
    pub fn has(self, reason: Reason) -> bool {
        self.bits & (1 << reason as u32) != 0
    }

    /// Whether an instance listens, but does not serve its front page yet.
    pub fn awaits_page(self) -> bool {
        self.has(Reason::PageStarting) || self.has(Reason::PageFails)
    }

    /// The fix for a process that listens on another port than its own.
    pub fn port_advice(self, process: &str) -> Option<String> {
        let port = self.only_port.map_or_else(|| "N".to_owned(), |port| port.to_string());
        self.has(Reason::OtherPortReachable).then(|| {
            format!(
                "set port = {port} in [process.{process}] (without a manifest, deploy with --port {port}), or make \
                 the app listen on $PORT"
            )
        })
    }

    /// Derives the reasons from the wording of release 0.7. Stored logs depend on the result.
    pub fn decode(topic: Topic, text: &str) -> Self {
        let listeners = text.split_once(", but the app listens on ").map(|(_, listeners)| listeners);
        let listeners = listeners.filter(|_| matches!(topic, Topic::Health));
        let names = listeners.into_iter().flat_map(|listeners| listeners.split(", "));
        let ports: Vec<u16> = names.filter_map(|name| name.strip_prefix("port ")?.parse().ok()).collect();
        let is_page_starting = text.starts_with("still starting");
        let does_page_fail = text.starts_with("its front page fails");
        let awaits_page = is_page_starting || does_page_fail;

        let found: &[(Reason, bool)] = match topic {
            Topic::Health => &[
                (Reason::Busy, text.starts_with("busy or stuck")),
                (Reason::MemoryPressure, text.starts_with("memory pressure on its node")),
                (Reason::NotHealthyInTime, text.starts_with("not healthy within")),
                (Reason::OutOfMemory, text.ends_with("out of memory")),
                (Reason::PageStarting, is_page_starting),
                (Reason::PageFails, does_page_fail),
                (Reason::PageSilent, awaits_page && text.ends_with("has no response")),
                (Reason::PageUnavailable, awaits_page && text.ends_with("answered 503")),
                (Reason::Hung, text.starts_with("not responding")),
                (
                    Reason::AwaitsExec,
                    text.ends_with("is not restarted while a command of `nodectl exec` runs"),
                ),
                (Reason::PortClosed, text.contains("nothing listens")),
                (Reason::ListensElsewhere, listeners.is_some()),
                (Reason::OtherPortReachable, !ports.is_empty()),
                (Reason::ErrorResponse, text.contains(" answered ")),
                (Reason::ServerError, text.contains(" answered 5")),
                (Reason::PortOpen, text.contains("its port is open, but ")),
                (Reason::UptestFailed, text.starts_with("uptest ")),
                (Reason::NotRestarted, text == "not restarted, by its restart policy"),
            ],
            Topic::Cause => &[
                (Reason::MakesRoom, text.starts_with("makes room for its successor")),
                (Reason::Rebalanced, text.starts_with("rebalanced from")),
            ],
            Topic::Deployment => &[
                (Reason::Superseded, text.starts_with("superseded")),
                (Reason::RequestsFail, text.starts_with("its requests failed after its rollout")),
                (Reason::Kept, text.starts_with("kept although")),
                (Reason::OnlyRoutes, text.starts_with("only the routes changed, so nothing was restarted")),
            ],
        };
        Self {
            bits: found.iter().map(|&(reason, applies)| u64::from(applies) << reason as u32).sum(),
            only_port: ports.first().copied().filter(|_| ports.len() == 1),
        }
    }
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self { text, reasons: Reasons::default() }
    }
}

impl From<&str> for Message {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Deref for Message {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::Reason::*;
    use super::*;

    #[test]
    fn texts_of_release_0_7_decode() {
        let cases: &[(Topic, &str, &[Reason])] = &[
            (Topic::Health, "busy or stuck: it did not answer within 1500 ms", &[Busy]),
            (Topic::Health, "memory pressure on its node; it was below its own limit", &[MemoryPressure]),
            (Topic::Health, "still starting: GET / has no response", &[PageStarting, PageSilent]),
            (
                Topic::Health,
                "still starting: GET / answered 503",
                &[PageStarting, PageUnavailable, ErrorResponse, ServerError],
            ),
            (
                Topic::Health,
                "its front page fails: GET / answered 500",
                &[PageFails, ErrorResponse, ServerError],
            ),
            (Topic::Health, "GET /up on port 80 answered 404", &[ErrorResponse]),
            (
                Topic::Health,
                "not healthy within 30 s: nothing listens on port 80; one of its processes was killed: out of memory",
                &[NotHealthyInTime, PortClosed, OutOfMemory],
            ),
            (Topic::Health, "its port is open, but the check exited with status 1", &[PortOpen]),
            (Topic::Health, "uptest login exited with status 1", &[UptestFailed]),
            (Topic::Health, "not restarted, by its restart policy", &[NotRestarted]),
            (
                Topic::Cause,
                "makes room for its successor, since no node can take an extra instance",
                &[MakesRoom],
            ),
            (Topic::Cause, "rebalanced from node-1", &[Rebalanced]),
            (Topic::Deployment, "superseded by v3", &[Superseded]),
            (Topic::Deployment, "its requests failed after its rollout: GET / answered 500", &[RequestsFail]),
            (Topic::Deployment, "kept although web fails its checks", &[Kept]),
            (Topic::Deployment, "only the routes changed, so nothing was restarted", &[OnlyRoutes]),
        ];
        for &(topic, text, reasons) in cases {
            let expected = reasons.iter().copied().fold(Message::from(text), Message::with);
            assert_eq!(Message::decode(topic, text), expected);
        }
    }

    #[test]
    fn ports_in_a_text_of_release_0_7_decode() {
        for (listeners, expected) in [
            ("port 3000, 127.0.0.1:9229 (loopback only)", (true, Some(3000))),
            ("port 3000, port 9090", (true, None)),
            ("127.0.0.1:8080 (loopback only)", (false, None)),
        ] {
            let text = format!("nothing listens on port 8080, but the app listens on {listeners}");
            let reasons = Reasons::decode(Topic::Health, &text);
            assert!(reasons.has(ListensElsewhere), "{text}");
            assert_eq!((reasons.has(OtherPortReachable), reasons.only_port), expected, "{text}");
        }
    }
}
