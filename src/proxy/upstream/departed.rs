//! The instances that recently left a service's routing table. They may still serve the assets of their last pages.

use super::backend::Backend;
use std::cell::RefCell;
use std::rc::Rc;

/// Covers a slow page and the grace period after it. Only the instance's own node knows when it has stopped.
const REMEMBERED_MS: u64 = 60_000;

/// One worker's list for one service.
#[derive(Debug, Default)]
pub struct Departed(RefCell<Vec<Departure>>);

#[derive(Debug)]
struct Departure {
    backend: Rc<Backend>,
    at_ms: u64,
}

impl Departed {
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub fn add(&self, backend: &Rc<Backend>, now_ms: u64) {
        self.0.borrow_mut().push(Departure { backend: Rc::clone(backend), at_ms: now_ms });
    }

    /// Returns the backends, latest departure first.
    pub fn backends(&self) -> Vec<Rc<Backend>> {
        self.0.borrow().iter().rev().map(|it| Rc::clone(&it.backend)).collect()
    }

    pub fn expire(&self, now_ms: u64) {
        self.0.borrow_mut().retain(|it| now_ms < it.at_ms + REMEMBERED_MS);
    }

    pub fn clear(&self) {
        self.0.borrow_mut().clear();
    }
}
