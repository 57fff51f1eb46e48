//! The worker's requests to the task of one connection. Looking for them costs that task no lock.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

#[derive(Debug)]
pub struct Signals {
    is_finishing: Cell<bool>,
    buffers: Cell<Buffers>,
    task: RefCell<Waker>,
}

/// The buffers of an HTTP/1 connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Buffers {
    Absent,
    Held,
    /// To be freed as soon as no request needs them.
    Unwanted,
}

impl Default for Signals {
    fn default() -> Self {
        let task = RefCell::new(Waker::noop().clone());
        Self { is_finishing: Cell::new(false), buffers: Cell::new(Buffers::Absent), task }
    }
}

impl Signals {
    /// Asks the connection to close after its current requests.
    pub fn finish(&self) {
        if !self.is_finishing.replace(true) {
            self.task.borrow().wake_by_ref();
        }
    }

    /// Asks an idle connection to free its buffers, if it has any.
    pub fn release_buffers(&self) {
        if self.buffers.get() == Buffers::Held {
            self.buffers.set(Buffers::Unwanted);
            self.task.borrow().wake_by_ref();
        }
    }

    pub fn buffers(&self) -> &Cell<Buffers> {
        &self.buffers
    }

    /// Ready once [`Self::finish`] has been called. Either request wakes the task that polled last.
    pub fn poll_finish(&self, cx: &Context<'_>) -> Poll<()> {
        self.task.borrow_mut().clone_from(cx.waker());
        if self.is_finishing.get() { Poll::Ready(()) } else { Poll::Pending }
    }

    pub async fn finishing(&self) {
        poll_fn(|cx| self.poll_finish(cx)).await;
    }
}
