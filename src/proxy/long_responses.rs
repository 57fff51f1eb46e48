//! Records when each local instance last sent part of a long response. An instance that does so is not deadlocked,
//! even if it answers no health check.
//!
//! The record belongs to the process rather than to a table, because a busy instance may have left routing.

use crate::control::wire;
use crate::tick;
use crate::upstream::backend::{Backend, Key};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Shorter responses never take the lock.
const INTERVAL_MS: u64 = 1000;
const RETENTION: Duration = Duration::from_secs(3600);

static LATEST: Mutex<BTreeMap<Key, Instant>> = Mutex::new(BTreeMap::new());

/// The progress of one response body.
#[derive(Debug)]
pub struct Progress {
    recorded_ms: u64,
}

impl Progress {
    pub fn begin() -> Self {
        Self { recorded_ms: tick::now_ms() }
    }

    pub fn handle_data(&mut self, backend: &Backend) {
        let now_ms = tick::now_ms();
        if now_ms >= self.recorded_ms + INTERVAL_MS && backend.is_here() {
            self.recorded_ms = now_ms;
            LATEST.lock().unwrap_or_else(PoisonError::into_inner).insert(backend.key, tick::now());
        }
    }
}

/// Lists the records, and removes old ones.
pub fn report() -> Vec<wire::LongResponse> {
    let mut latest = LATEST.lock().unwrap_or_else(PoisonError::into_inner);
    latest.retain(|_, at| at.elapsed() < RETENTION);
    latest
        .iter()
        .map(|(&(instance, attempt), at)| wire::LongResponse {
            instance: instance.0,
            attempt,
            idle_ms: at.elapsed().as_millis() as u64,
        })
        .collect()
}
