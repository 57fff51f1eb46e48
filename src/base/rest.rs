//! Lets a lone server slow down its polling loops while its state does not change. Start at [`poll`].
//!
//! Such a server has no peers to watch, and the exits of its containers arrive as events. Its loops would otherwise
//! wake it eight times a second, to find nothing new. The state is global, because the wake-ups are the process's.

use crate::clock;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The period of every loop at rest.
pub const PERIOD: Duration = Duration::from_secs(1);
/// Covers the pauses between the steps of a deploy or an operation.
const AWAKE_FOR: Duration = Duration::from_secs(10);

/// `None` in a process that never rests.
static RESTS_AT: Mutex<Option<Instant>> = Mutex::new(None);
static AWAKENED: Notify = Notify::const_new();

/// Lets this process rest. Its state store must call [`postpone`].
pub fn allow() {
    *rests_at() = Some(Instant::now() + AWAKE_FOR);
}

/// Ends a rest, and keeps the next from beginning for a while.
pub fn postpone() {
    let now = Instant::now();
    let before = rests_at().as_mut().map(|at| std::mem::replace(at, now + AWAKE_FOR));
    if before.is_some_and(|at| at <= now) {
        AWAKENED.notify_waiters();
    }
}

pub fn is_resting() -> bool {
    rests_at().is_some_and(|at| at <= Instant::now())
}

/// As [`clock::tick`], for a `period` that divides [`PERIOD`]. A rest lengthens it to that, or until the rest ends.
pub async fn poll(period: Duration) {
    let awakened = AWAKENED.notified();
    if is_resting() {
        tokio::select! {
            () = clock::tick(PERIOD.max(period)) => return,
            () = awakened => {}
        }
    }
    clock::tick(period).await;
}

fn rests_at() -> MutexGuard<'static, Option<Instant>> {
    RESTS_AT.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One test, because the state is global.
    #[tokio::test]
    async fn change_ends_a_rest_but_begins_none_in_a_process_that_may_not_rest() {
        postpone();
        assert_eq!(*rests_at(), None);

        *rests_at() = Some(Instant::now());
        assert!(is_resting());
        let awakened = AWAKENED.notified();
        postpone();
        awakened.await;
        assert!(!is_resting());
    }
}
