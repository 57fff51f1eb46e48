//! Keeps requests back while a forge's rate limit lasts. GitHub bans clients that continue.
//!
//! A limit belongs to a token, which many connections and API calls may share, so the table is the process's.

use nodectl_base::{clock, outbound};
use nodectl_model::backoff::Backoff;
use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// GitHub's advice for a limit that names no time. Its longest window is an hour, so more is probably a mistake.
const PAUSES: Backoff = Backoff::from_secs(60, 3660);
/// Smaller resets are seconds from now, as in the IETF's draft, and not Unix times.
const UNIX_SECONDS_MIN: u64 = 1_000_000_000;

static PAUSED: Mutex<BTreeMap<Account, Pause>> = Mutex::new(BTreeMap::new());

/// The hash of a forge's origin and a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Account([u8; 32]);

struct Pause {
    until: Instant,
    reason: String,
    /// Limits in a row.
    count: u32,
}

impl Account {
    pub fn new(origin: &str, token: &str) -> Self {
        Self(blake3::hash(format!("{origin} {token}").as_bytes()).into())
    }

    /// The reason that no request may be sent now.
    pub fn pause(self) -> Option<String> {
        let paused = PAUSED.lock().unwrap_or_else(PoisonError::into_inner);
        paused.get(&self).filter(|pause| Instant::now() < pause.until).map(|pause| pause.reason.clone())
    }

    /// Starts the pause that a response asks for, if any, and returns its reason. `message` is the forge's.
    pub fn observe(self, status: StatusCode, headers: &HeaderMap, message: &str) -> Option<String> {
        let (now, unix_seconds) = (Instant::now(), clock::now().unix_ms / 1000);
        let mut paused = PAUSED.lock().unwrap_or_else(PoisonError::into_inner);
        paused.retain(|_, pause| now < pause.until + PAUSES.longest);

        let count = paused.get(&self).map_or(0, |pause| pause.count);
        let Some(length) = requested_pause(status, headers, message, unix_seconds, count) else {
            // A response to an earlier request does not end a pause.
            paused.retain(|account, pause| *account != self || now < pause.until);
            return None;
        };

        let end = jiff::Timestamp::from_second((unix_seconds + length.as_secs()).cast_signed()).ok()?;
        let reason = if is_refusal(status) {
            format!("the forge's API answered {status}: {message}; no requests are sent until {end}")
        } else {
            format!("the token has used up the forge's rate limit; no requests are sent until {end}")
        };
        if paused.get(&self).is_none_or(|pause| pause.until < now + length) {
            tracing::warn!(reason, "pausing the requests to a forge");
            let count = count.saturating_add(1);
            paused.insert(self, Pause { until: now + length, reason: reason.clone(), count });
        }
        Some(reason)
    }
}

fn is_refusal(status: StatusCode) -> bool {
    status.is_client_error() || status.is_server_error()
}

/// GitHub's headers start with `x-`, and GitLab's do not. The last request that a limit allows has them too.
fn requested_pause(
    status: StatusCode,
    headers: &HeaderMap,
    message: &str,
    unix_seconds: u64,
    earlier_limits: u32,
) -> Option<Duration> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let number = |name: &str| text(name).or_else(|| text(&format!("x-{name}")))?.trim().parse::<u64>().ok();

    // The reset is a time on the forge's clock.
    let date = text("date").and_then(|date| jiff::fmt::rfc2822::parse(date).ok());
    let now = date.and_then(|date| u64::try_from(date.timestamp().as_second()).ok()).unwrap_or(unix_seconds);
    let reset = number("ratelimit-reset").filter(|_| number("ratelimit-remaining") == Some(0));
    let reset = reset.map(|reset| if reset < UNIX_SECONDS_MIN { reset } else { reset.saturating_sub(now) });
    let reset = reset.map(|seconds| Duration::from_secs(seconds.saturating_add(1)));

    let retry_after = outbound::retry_after(headers).filter(|_| is_refusal(status));
    let is_limit = status == StatusCode::TOO_MANY_REQUESTS
        || (status == StatusCode::FORBIDDEN && message.to_ascii_lowercase().contains("rate limit"));
    let pause = reset.max(retry_after).or_else(|| is_limit.then(|| PAUSES.delay(earlier_limits)));
    pause.map(|pause| pause.min(PAUSES.longest))
}

/// The responses follow GitHub's "Best practices for using the REST API" and GitLab's "User and IP rate limits".
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_lasts_as_long_as_the_forge_asks() {
        let (used_up, reset) = (("x-ratelimit-remaining", "0"), ("x-ratelimit-reset", "1580393717"));
        let secondary = "You have exceeded a secondary rate limit.";
        for (status, headers, message, earlier, expected) in [
            (403, &[used_up, reset][..], "API rate limit exceeded", 0, Some(718)),
            (200, &[used_up, reset], "", 0, Some(718)),
            (403, &[used_up, reset, ("date", "Thu, 30 Jan 2020 14:14:16 GMT")], "", 0, Some(62)),
            (429, &[("ratelimit-remaining", "0"), ("ratelimit-reset", "1580393059")], "", 0, Some(60)),
            (403, &[("retry-after", "20"), ("x-ratelimit-remaining", "9"), reset], secondary, 0, Some(20)),
            (503, &[("retry-after", "99999999")], "", 0, Some(3660)),
            (403, &[], secondary, 0, Some(60)),
            (429, &[], "Retry later", 2, Some(240)),
            (200, &[("x-ratelimit-remaining", "1"), reset], "", 0, None),
            (403, &[], "Resource not accessible by personal access token", 0, None),
        ] {
            let map =
                headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            let pause = requested_pause(status.try_into().unwrap(), &map, message, 1_580_393_000, earlier);
            assert_eq!(pause, expected.map(Duration::from_secs), "{status} {headers:?}");
        }
    }
}
