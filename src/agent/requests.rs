//! Recognizes requests from the kernel's counters of a connection. Pure.
//!
//! The proxy sees no request on a direct path or inside a TCP service. A client that has sent data more recently
//! than its server is taken to wait for a response, which tells a request from an idle pooled connection.

use nodectl_runtime::network::incoming::Incoming;
use std::time::Duration;

/// A response on an open connection counts as complete after a pause of this length.
const RESPONSE_PAUSE: Duration = Duration::from_secs(1);
/// A client sends its first request, unless that is a slow upload, within this time of connecting.
const REQUEST_ARRIVAL: Duration = Duration::from_secs(5);
/// Five times the default timeout of the proxy and of nginx.
const UNANSWERED_MAX: Duration = Duration::from_mins(5);

/// Whether a request or its response seems to be in progress.
pub(crate) fn is_active(connection: &Incoming) -> bool {
    awaits_first_response(connection)
        || connection.since_received < connection.since_sent
        || connection.has_queued_data
        || has_sent_within(connection, RESPONSE_PAUSE)
}

/// Whether the server has never answered. Unlike [`is_active`], this rules out subscriptions and WebSockets.
pub(crate) fn awaits_first_response(connection: &Incoming) -> bool {
    connection.received_bytes > 0 && connection.sent_bytes == 0
}

/// Whether the client sent one request and waits. A one-way stream, such as syslog, goes on sending instead.
pub(crate) fn is_first_request(connection: &Incoming) -> bool {
    let sending_time = connection.since_sent.saturating_sub(connection.since_received);
    awaits_first_response(connection) && sending_time <= REQUEST_ARRIVAL && !is_one_way(connection)
}

/// Whether the connection has been unanswered for longer than any request. Until the server sends its first byte,
/// `since_sent` is the connection's age.
pub(crate) fn is_one_way(connection: &Incoming) -> bool {
    connection.sent_bytes == 0 && connection.since_sent > UNANSWERED_MAX
}

pub(crate) fn has_sent_within(connection: &Incoming, period: Duration) -> bool {
    connection.sent_bytes > 0 && connection.since_sent < period
}

/// Whether the request of `earlier` is still in progress. Data in both directions means that the next has begun.
pub(crate) fn continues(earlier: &Incoming, now: &Incoming) -> bool {
    is_active(now) && (now.received_bytes == earlier.received_bytes || now.sent_bytes == earlier.sent_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each direction has its bytes, and the seconds since the last of them.
    fn connection(received: (u64, u64), sent: (u64, u64)) -> Incoming {
        Incoming {
            received_bytes: received.0,
            since_received: Duration::from_secs(received.1),
            sent_bytes: sent.0,
            since_sent: Duration::from_secs(sent.1),
            ..Incoming::default()
        }
    }

    #[test]
    fn requests_are_told_from_idle_connections() {
        for (name, received, sent, expected) in [
            ("unused", (0, 0), (0, 0), (false, false)),
            ("first request", (80, 9), (0, 9), (true, true)),
            ("download", (80, 9), (500, 0), (true, false)),
            ("pooled", (80, 9), (500, 9), (false, false)),
            ("second request", (160, 5), (500, 9), (true, false)),
        ] {
            let connection = connection(received, sent);
            assert_eq!((is_active(&connection), awaits_first_response(&connection)), expected, "{name}");
        }
    }

    #[test]
    fn a_slow_request_is_told_from_a_one_way_stream() {
        for (name, received, sent, expected) in [
            ("slow request", (80, 40), (0, 40), true),
            ("log lines", (900, 1), (0, 40), false),
            ("one log line", (80, 900), (0, 900), false),
            ("event stream", (80, 3), (500, 0), false),
        ] {
            assert_eq!(is_first_request(&connection(received, sent)), expected, "{name}");
        }
    }

    #[test]
    fn a_request_ends_with_a_pause_or_with_the_next_one() {
        let earlier = connection((80, 1), (0, 1));
        for (name, received, sent, expected) in [
            ("upload", (900, 0), (0, 5), true),
            ("response", (80, 5), (500, 0), true),
            ("answered", (80, 5), (500, 2), false),
            ("next request", (160, 0), (500, 0), false),
        ] {
            assert_eq!(continues(&earlier, &connection(received, sent)), expected, "{name}");
        }
    }
}
