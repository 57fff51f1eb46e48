//! Repeats a call that is safe to repeat, so that a short outage does not end a long command.

use crate::failure::may_pass;
use nodectl_model::backoff::Backoff;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// Counted from the first failure. Covers a reconnect, an election, or the restart of a node.
const OUTAGE_MAX: Duration = Duration::from_secs(20);
const DELAYS: Backoff = Backoff::from_millis(100, 2000);

/// Calls again while the error `is_transient`, for up to [`OUTAGE_MAX`], and returns the last result.
pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    is_transient: fn(&E) -> bool,
    call: impl Fn() -> F,
) -> Result<T, E> {
    let mut result = call().await;
    let failed_at = Instant::now();
    let mut delay = Duration::ZERO;
    while result.as_ref().is_err_and(is_transient) && failed_at.elapsed() < OUTAGE_MAX {
        delay = DELAYS.after(delay);
        tokio::time::sleep(delay).await;
        result = call().await;
    }
    result
}

/// Whether a call that the server forwards to another node may have lost one of its two connections. The server
/// passes on only the code of its own transport error, which depends on how far the call had come.
pub fn may_be_disconnected(status: &Status) -> bool {
    // The client's own deadline, which has given the call enough time.
    if status.message() == tonic::TimeoutExpired(()).to_string() {
        return false;
    }
    may_pass(status) || matches!(status.code(), Code::Unknown | Code::Internal | Code::Cancelled)
}
