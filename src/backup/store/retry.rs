//! Repeats the requests that a bucket throttles, drops or leaves unanswered.

use crate::error::{Error, Result};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Rides out a hiccup, and still reports a wrong address soon.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(8);

pub(super) struct Retries {
    patience: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Until the address has led to a server, it is more likely wrong than busy.
    has_connected: bool,
    /// The requests with which a failed job cleans up must not each wait as long again.
    has_given_up: bool,
    /// The number of requests that are being repeated, and the latest failure.
    waiting: usize,
    cause: String,
}

impl Retries {
    pub fn new(patience: Duration) -> Self {
        Self { patience, state: Mutex::default() }
    }

    pub fn note_connection(&self) {
        self.state().has_connected = true;
    }

    pub fn delay(&self) -> Option<String> {
        let state = self.state();
        (state.waiting > 0).then(|| state.cause.clone())
    }

    /// Repeats `attempt` while it fails with [`Error::Unreachable`]. `transfer` is the time that its data may take.
    pub fn run<T>(&self, transfer: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let (began, mut delay, mut is_waiting) = (Instant::now(), DELAY_MIN, false);
        loop {
            let result = attempt();
            let mut state = self.state();
            state.waiting -= usize::from(is_waiting);
            let Err(Error::Unreachable { cause, .. }) = &result else { return result };

            let is_patient = state.has_connected && !state.has_given_up;
            let patience = if is_patient { self.patience.max(PATIENCE_MIN) + transfer } else { PATIENCE_MIN };
            if began.elapsed() + delay > patience {
                state.has_given_up = true;
                return result;
            }

            (state.waiting, state.cause, is_waiting) = (state.waiting + 1, cause.clone(), true);
            drop(state);
            std::thread::sleep(delay.mul_f64(rand::random_range(0.5..1.0)));
            delay = DELAY_MAX.min(delay * 2);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic while it is held")
    }
}
