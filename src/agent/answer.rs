//! Interprets an instance's response to a health check.

use nodectl_model::reason::{Message, Reason};

/// A health check result. The texts are user-facing and follow `is not ready: ` or `serves, but `.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Well,
    /// The instance serves requests but reports a problem.
    Degraded(Message),
    /// The instance is healthy but wants no requests for now.
    Maintenance(Message),
    /// The instance responds with an error, perhaps because its database is down. It is alive, so a restart
    /// would not help.
    Unwell(Message),
    /// The instance refuses the check, or reports a critical failure.
    Failed(Message),
    /// The check did not end in time. It counts like [`Answer::Failed`].
    Timeout(Message),
    /// A timeout while the instance works on requests. It counts like [`Answer::Unwell`].
    Busy(Message),
}

impl Answer {
    /// Whether the instance can take requests.
    pub fn serves(&self) -> bool {
        matches!(self, Answer::Well | Answer::Degraded(_))
    }

    pub fn is_failure(&self) -> bool {
        matches!(self, Answer::Unwell(_) | Answer::Failed(_) | Answer::Timeout(_) | Answer::Busy(_))
    }

    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Answer::Timeout(_) | Answer::Busy(_))
    }

    /// Names an out-of-memory kill in a failure. A supervisor such as `nodemon` outlives the killed server, so
    /// no exit tells of it.
    pub(crate) fn with_oom_kill(self, had_oom_kill: impl Fn() -> bool) -> Answer {
        let explain = |failure: Message| {
            let text = format!("{failure}; one of its processes was killed: out of memory");
            failure.reworded(text).with(Reason::OutOfMemory)
        };
        match self {
            Answer::Failed(reason) if had_oom_kill() => Answer::Failed(explain(reason)),
            Answer::Timeout(reason) if had_oom_kill() => Answer::Timeout(explain(reason)),
            other => other,
        }
    }

    /// Interprets an HTTP status and the optional `Server-Status` header. `request_line` describes the request for
    /// messages. The header wins where it is more specific: an instance in maintenance may respond with 503.
    /// Values other than `OK`, `DEGRADED`, `MAINTENANCE` and `CRITICAL` are ignored.
    pub fn of_http(request_line: &str, status: u16, server_status: Option<&str>) -> Answer {
        let says =
            |description: &str| Message::from(format!("{request_line} reports that it is {description}"));
        let is_good = (200..400).contains(&status);
        match server_status.map(|text| text.trim().to_ascii_uppercase()).as_deref() {
            Some("MAINTENANCE") => Answer::Maintenance(says("in maintenance")),
            Some("CRITICAL") => Answer::Failed(says("critical")),
            Some("DEGRADED") if is_good => Answer::Degraded(says("degraded")),
            _ if is_good => Answer::Well,
            _ => {
                Answer::Unwell(Message::from(format!("{request_line} answered {status}")).with_status(status))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Answer;
    use nodectl_model::reason::{Message, Topic};

    #[test]
    fn server_status_header_refines_the_http_probe_result() {
        let says = |description: &str| Message::from(format!("GET / reports that it is {description}"));
        let unwell = |text| Answer::Unwell(Message::decode(Topic::Health, text));
        for (status, header, expected) in [
            (200, None, Answer::Well),
            (302, Some("OK"), Answer::Well),
            (200, Some("FINE, THANKS"), Answer::Well),
            (200, Some("DEGRADED"), Answer::Degraded(says("degraded"))),
            (500, Some("DEGRADED"), unwell("GET / answered 500")),
            (500, Some("OK"), unwell("GET / answered 500")),
            (503, None, unwell("GET / answered 503")),
            (200, Some(" maintenance "), Answer::Maintenance(says("in maintenance"))),
            (503, Some("MAINTENANCE"), Answer::Maintenance(says("in maintenance"))),
            (200, Some("CRITICAL"), Answer::Failed(says("critical"))),
        ] {
            assert_eq!(Answer::of_http("GET /", status, header), expected, "{status} {header:?}");
        }
    }
}
