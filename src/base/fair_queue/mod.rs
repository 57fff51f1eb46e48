//! Shares the slots for one kind of work between tenants, so that none can hold up the others.
//!
//! [`Limits::admit`] is the rule, which planners call directly. [`FairQueue`] applies it to tasks that wait.

mod limits;

pub use limits::{Limits, Owner, Wait};

use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// A client that is silent for this long loses a slot that other work is waiting for.
const CONTESTED_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for any slot. `docker save` can pause for minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For work that keeps a blocking thread for as long as a tenant's client or server takes. Tokio has 512 of them,
/// and without one the process cannot touch a file.
pub static TRANSFERS: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::new(Limits { per_tenant: 32, total: 192, reserve: 0 }));

/// Clones share the slots.
#[derive(Clone)]
pub struct FairQueue(Arc<watch::Sender<Slots>>);

/// A place in the queue, and then a slot. Dropping it gives up either.
pub struct Ticket {
    queue: FairQueue,
    id: u64,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("no data received for {} s", .0.as_secs())]
pub struct Idle(Duration);

impl FairQueue {
    pub fn new(limits: Limits) -> Self {
        let slots = Slots { limits, last_id: 0, running: Vec::new(), waiting: Vec::new() };
        Self(Arc::new(watch::Sender::new(slots)))
    }

    /// Takes a slot if one is free for `owner`, or else a place in the queue.
    pub fn join(&self, owner: Owner) -> Ticket {
        let mut id = 0;
        // Waiting tasks are woken only when a slot comes free, since there may be thousands.
        self.0.send_if_modified(|slots| {
            id = slots.join(owner);
            false
        });
        Ticket { queue: self.clone(), id }
    }

    /// Waits for a slot.
    pub async fn acquire(&self, owner: Owner) -> Ticket {
        let ticket = self.join(owner);
        ticket.admitted().await;
        ticket
    }
}

impl Ticket {
    /// The reason that it has no slot yet.
    pub fn wait(&self) -> Option<Wait> {
        self.queue.0.borrow().wait(self.id)
    }

    /// Completes once it has a slot.
    pub async fn admitted(&self) {
        let mut changes = self.queue.0.subscribe();
        _ = changes.wait_for(|slots| slots.running.iter().any(|(id, _)| *id == self.id)).await;
    }

    /// Awaits a client's next message.
    ///
    /// # Errors
    /// The client is silent for too long. The caller must then give up the slot.
    pub async fn unless_idle<T>(&self, message: impl Future<Output = T>) -> Result<T, Idle> {
        let (mut message, since) = (pin!(message), Instant::now());
        loop {
            if let Ok(message) = timeout(IDLE_CHECK_INTERVAL, &mut message).await {
                return Ok(message);
            }

            let is_contested = self.queue.0.borrow().is_contested(self.id);
            let limit = if is_contested { CONTESTED_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
            if since.elapsed() >= limit {
                return Err(Idle(since.elapsed()));
            }
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.queue.0.send_if_modified(|slots| slots.leave(self.id));
    }
}

/// The state of a queue. Pure.
struct Slots {
    limits: Limits,
    last_id: u64,
    running: Vec<(u64, Owner)>,
    /// In the order of their turns.
    waiting: Vec<(u64, Owner)>,
}

impl Slots {
    fn join(&mut self, owner: Owner) -> u64 {
        self.last_id += 1;
        // No waiting ticket can start, so this one overtakes nothing that could.
        let list = if self.admit(&owner, None).is_ok() { &mut self.running } else { &mut self.waiting };
        list.push((self.last_id, owner));
        self.last_id
    }

    /// Returns whether a slot came free.
    fn leave(&mut self, id: u64) -> bool {
        self.waiting.retain(|(other, _)| *other != id);
        let Some(index) = self.running.iter().position(|(other, _)| *other == id) else { return false };

        // Tenants take turns: a long backlog goes behind the work of the others.
        let (_, served) = self.running.remove(index);
        self.waiting.sort_by_key(|(_, owner)| *owner == served);
        while let Some(next) = self.waiting.iter().position(|(_, owner)| self.admit(owner, None).is_ok()) {
            self.running.push(self.waiting.remove(next));
        }
        true
    }

    fn wait(&self, id: u64) -> Option<Wait> {
        let (_, owner) = self.waiting.iter().find(|(other, _)| *other == id)?;
        self.admit(owner, None).err()
    }

    /// Whether other work could start without the ticket `id`.
    fn is_contested(&self, id: u64) -> bool {
        self.waiting.iter().any(|(_, owner)| self.admit(owner, Some(id)).is_ok())
    }

    fn admit(&self, owner: &Owner, without: Option<u64>) -> Result<(), Wait> {
        let running = self.running.iter().filter(|(id, _)| Some(*id) != without);
        self.limits.admit(owner, running.map(|(_, owner)| owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(queue: &FairQueue, tenant: &str) -> Ticket {
        queue.join(Owner::named(tenant))
    }

    #[tokio::test]
    async fn freed_slot_goes_to_another_tenant_before_a_backlog() {
        let queue = FairQueue::new(Limits { per_tenant: 1, total: 1, reserve: 0 });
        let [first, backlog, cancelled, other] = ["a", "a", "c", "b"].map(|tenant| join(&queue, tenant));
        let waits = [&first, &backlog, &other].map(Ticket::wait);
        assert_eq!(waits, [None, Some(Wait::Share(1)), Some(Wait::Full(1))]);

        drop((cancelled, first));
        assert_eq!((backlog.wait(), other.wait()), (Some(Wait::Full(1)), None));

        tokio::join!(backlog.admitted(), async { drop(other) });
        assert_eq!(backlog.wait(), None);
    }

    #[test]
    fn slot_is_contested_only_by_work_that_could_use_it() {
        let queue = FairQueue::new(Limits { per_tenant: 1, total: 8, reserve: 0 });
        let [quiet, busy, _waiting] = ["a", "b", "b"].map(|tenant| join(&queue, tenant));

        let is_contested = |ticket: &Ticket| queue.0.borrow().is_contested(ticket.id);
        assert_eq!([&quiet, &busy].map(is_contested), [false, true]);
    }
}
