//! The guard that counts a request as in flight, and holds its record for the access log.

use super::guard::Watched;
use crate::routing::access_log::{Outcome, Pending};
use crate::stats::{ServiceCounters, count};
use std::rc::Rc;
use std::sync::Arc;

/// A request in flight, counted until the last byte of its response has been forwarded.
#[derive(Debug)]
pub struct Active {
    watched: Arc<Watched>,
    counters: Option<Rc<ServiceCounters>>,
    pub log: Option<Pending>,
}

impl Active {
    pub fn new(watched: Arc<Watched>) -> Self {
        Self { watched, counters: None, log: None }
    }

    /// Updates the request's access log record, if it has one.
    pub fn record(&mut self, update: impl FnOnce(&mut Outcome)) {
        if let Some(log) = &mut self.log {
            update(log.outcome());
        }
    }

    /// Counts the request as in flight for this service.
    pub fn belongs_to(&mut self, counters: &Rc<ServiceCounters>) {
        count(&counters.in_flight, 1);
        self.counters = Some(Rc::clone(counters));
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.watched.request_ends();
        if let Some(counters) = &self.counters {
            counters.in_flight.set(counters.in_flight.get().saturating_sub(1));
        }
    }
}
