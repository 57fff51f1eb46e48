//! Notifies watchers of the latest view and the keys changed since they last polled. A slow watcher
//! accumulates a set of keys, never a queue.

use super::pace::{Pace, RELAXED_VIEWS_EVERY};
use super::transitions::Recorders;
use nodectl_model::ClusterState;
use nodectl_model::command::{Command, Outcome, Touched};
use nodectl_model::event::EventRing;
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};

/// The state at one log index, and the newest events. Cheap to clone; it never changes.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub state: ClusterState,
    pub events: EventRing,
}

impl View {
    /// Applies the command at log `index` and records its events.
    pub(super) fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        let (outcome, events) = self.state.apply(index, command);
        for event in events {
            self.events.push(event);
        }
        outcome
    }
}

/// The store has been shut down, or has failed: there will be no newer view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the store is closed")]
pub struct Closed;

#[derive(Clone)]
pub(super) struct Hub {
    inner: Arc<Mutex<Inner>>,
    /// Incremented with each batch to wake the watchers.
    wake: watch::Sender<u64>,
    pub recorders: Recorders,
}

#[derive(Default)]
struct Inner {
    view: Arc<View>,
    /// Index of the last applied entry of any kind.
    applied: u64,
    /// Callers waiting for an entry to be applied, by log index.
    waiting: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
    /// When the view's cluster time last changed on this server.
    moved_at: Option<Instant>,
    /// When it last went back on this server.
    rewound_at: Option<Instant>,
    closed: bool,
    next_watcher: u64,
    /// Each watcher's pending changes; `None` if it is up to date.
    watchers: BTreeMap<u64, Option<Touched>>,
}

impl Hub {
    pub fn new(view: View) -> Self {
        let inner = Inner { view: Arc::new(view), moved_at: Some(Instant::now()), ..Inner::default() };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            wake: watch::Sender::new(0),
            recorders: Recorders::default(),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no panic while the hub is locked")
    }

    pub fn view(&self) -> View {
        View::clone(&self.shared_view())
    }

    pub fn shared_view(&self) -> Arc<View> {
        self.inner().view.clone()
    }

    /// The last applied cluster time, and how long ago it was applied.
    pub fn clock(&self) -> (Timestamp, Duration) {
        let inner = self.inner();
        (inner.view.state.now, inner.moved_at.map(|at| at.elapsed()).unwrap_or_default())
    }

    /// When this server last applied a step back of cluster time.
    pub fn rewound_at(&self) -> Option<Instant> {
        self.inner().rewound_at
    }

    /// Publishes the view after a batch was applied.
    pub fn publish(&self, view: View, touched: &Touched) {
        let view = Arc::new(view);
        let mut inner = self.inner();
        for slot in inner.watchers.values_mut() {
            merge(slot.get_or_insert_default(), touched);
        }
        if inner.view.state.now != view.state.now {
            inner.moved_at = Some(Instant::now());
        }
        if view.state.now < inner.view.state.now {
            inner.rewound_at = inner.moved_at;
        }

        // Freeing the old view can take a while, and readers must not wait for that.
        let _old = std::mem::replace(&mut inner.view, view);
        drop(inner);
        self.wake.send_modify(|n| *n += 1);
        nodectl_base::rest::postpone();
    }

    /// Replaces the state, marking every key of the old and new states as touched.
    pub fn replace(&self, view: View) {
        let mut touched = everything(&view.state);
        touched.merge(everything(&self.inner().view.state));
        self.publish(view, &touched);
    }

    /// Records that entries up to `index` are applied and published, and wakes their waiters.
    pub fn reach(&self, index: u64) {
        let mut inner = self.inner();
        inner.applied = index;
        let later = inner.waiting.split_off(&(index + 1));
        let reached = std::mem::replace(&mut inner.waiting, later);
        drop(inner);
        for waiting in reached.into_values().flatten() {
            // The waiter may have cancelled.
            let _ = waiting.send(());
        }
    }

    pub fn applied(&self) -> u64 {
        self.inner().applied
    }

    /// Resolves when the entry at `index` is applied.
    ///
    /// # Cancel safety
    /// Cancel safe: nothing is lost.
    pub async fn reached(&self, index: u64) {
        let waiting = {
            let mut inner = self.inner();
            if inner.applied >= index {
                return;
            }
            let (sender, waiting) = oneshot::channel();
            let those = inner.waiting.entry(index).or_default();
            those.retain(|other| !other.is_closed());
            those.push(sender);
            waiting
        };

        if waiting.await.is_err() {
            // The store was dropped, so the entry will never be applied.
            std::future::pending().await
        }
    }

    pub fn close(&self) {
        self.inner().closed = true;
        self.wake.send_modify(|n| *n += 1);
    }

    pub fn subscribe(&self) -> Subscription {
        let mut inner = self.inner();
        let id = inner.next_watcher;
        inner.next_watcher += 1;
        let all = everything(&inner.view.state);
        inner.watchers.insert(id, Some(all));
        Subscription { id, hub: self.clone(), wake: self.wake.subscribe(), next: None, pace: Pace::default() }
    }
}

fn merge(into: &mut Touched, more: &Touched) {
    into.apps.extend(more.apps.iter().cloned());
    into.nodes.extend(more.nodes.iter().copied());
    into.images |= more.images;
    into.members |= more.members;
}

fn everything(state: &ClusterState) -> Touched {
    Touched {
        apps: state.apps.keys().cloned().collect(),
        nodes: state.nodes.keys().copied().collect(),
        images: true,
        members: true,
    }
}

/// A watcher's subscription. The first [`Subscription::changed`] returns at once, with every key touched.
pub struct Subscription {
    id: u64,
    hub: Hub,
    wake: watch::Receiver<u64>,
    /// When the next view may be returned.
    next: Option<tokio::time::Instant>,
    pace: Pace,
}

impl Subscription {
    /// Returns views at a longer interval, so that a stream of writes rarely wakes the watcher.
    #[must_use]
    pub fn relaxed(mut self) -> Self {
        self.pace.minimum = RELAXED_VIEWS_EVERY;
        self
    }

    /// Waits for a view newer than the last one returned, and returns it with the keys touched since.
    ///
    /// # Errors
    /// [`Closed`] once the store is shut down and the last view was returned.
    ///
    /// # Cancel safety
    /// Cancel safe: no change is consumed.
    pub async fn changed(&mut self) -> Result<(View, Touched), Closed> {
        if let Some(next) = self.next {
            tokio::time::sleep_until(next).await;
        }

        loop {
            self.wake.mark_unchanged();
            {
                let mut inner = self.hub.inner();
                let pending = inner.watchers.get_mut(&self.id).and_then(Option::take);
                if let Some(touched) = pending {
                    let now = tokio::time::Instant::now();
                    self.next = Some(now + self.pace.delay_after_view(now));
                    let view = inner.view.clone();
                    drop(inner);
                    return Ok((View::clone(&view), touched));
                }
                if inner.closed {
                    return Err(Closed);
                }
            }
            self.wake.changed().await.map_err(|_| Closed)?;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.hub.inner().watchers.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pace::VIEWS_EVERY;
    use nodectl_model::ids::NodeId;
    use std::future::Future;
    use std::task::{Context, Poll, Waker};

    fn touched(node: u128) -> Touched {
        Touched { nodes: [NodeId(node)].into(), ..Touched::default() }
    }

    fn at(index: u64) -> View {
        let mut view = View::default();
        view.state.index = index;
        view
    }

    /// Returns `Pending` if no view arrives within many multiples of `VIEWS_EVERY`.
    async fn poll(subscription: &mut Subscription) -> Poll<Result<(u64, Touched), Closed>> {
        let changed = tokio::time::timeout(VIEWS_EVERY * 50, subscription.changed()).await;
        changed.map_or(Poll::Pending, |result| {
            Poll::Ready(result.map(|(view, touched)| (view.state.index, touched)))
        })
    }

    #[test]
    fn only_a_step_back_counts_as_a_rewind() {
        let hub = Hub::new(at(1));
        for (unix_ms, is_rewound) in [(9000, false), (9000, false), (2000, true)] {
            let mut view = at(2);
            view.state.now = Timestamp::from_unix_ms(unix_ms);
            hub.publish(view, &Touched::default());
            assert_eq!(hub.rewound_at().is_some(), is_rewound, "{unix_ms}");
        }
    }

    #[tokio::test]
    async fn subscriber_gets_full_state_then_accumulated_changes() {
        let hub = Hub::new(at(3));
        let mut subscription = hub.subscribe();
        let all = Touched { images: true, members: true, ..Touched::default() };
        assert_eq!(poll(&mut subscription).await, Poll::Ready(Ok((3, all))));
        assert_eq!(poll(&mut subscription).await, Poll::Pending);

        hub.publish(at(4), &touched(1));
        hub.publish(at(5), &touched(2));
        let both = Touched { nodes: [NodeId(1), NodeId(2)].into(), ..Touched::default() };
        assert_eq!(poll(&mut subscription).await, Poll::Ready(Ok((5, both))));
        assert_eq!(poll(&mut subscription).await, Poll::Pending);
    }

    #[tokio::test]
    async fn view_notifications_are_rate_limited() {
        let hub = Hub::new(at(0));
        let mut subscription = hub.subscribe();
        let began = tokio::time::Instant::now();
        for n in 1..=4 {
            hub.publish(at(n), &touched(n.into()));
            let _ = subscription.changed().await;
        }
        assert!(began.elapsed() >= VIEWS_EVERY * 3);
    }

    #[test]
    fn index_waiter_wakes_only_when_the_index_is_reached() {
        let hub = Hub::new(at(0));
        hub.reach(4);

        let mut context = Context::from_waker(Waker::noop());
        let (mut five, mut seven) = (Box::pin(hub.reached(5)), Box::pin(hub.reached(7)));
        assert!(Box::pin(hub.reached(4)).as_mut().poll(&mut context).is_ready());
        assert!(five.as_mut().poll(&mut context).is_pending());
        assert!(seven.as_mut().poll(&mut context).is_pending());

        hub.reach(6);
        assert!(five.as_mut().poll(&mut context).is_ready());
        assert!(seven.as_mut().poll(&mut context).is_pending());

        hub.reach(9);
        assert!(seven.as_mut().poll(&mut context).is_ready());
        assert!(hub.inner().waiting.is_empty());
    }

    #[tokio::test]
    async fn cancelled_wait_loses_no_changes_and_close_is_delivered_last() {
        let hub = Hub::new(at(0));
        let mut subscription = hub.subscribe();
        let _ = poll(&mut subscription).await;
        assert_eq!(poll(&mut subscription).await, Poll::Pending);

        hub.publish(at(1), &touched(7));
        drop(subscription.changed());
        hub.close();
        assert_eq!(poll(&mut subscription).await, Poll::Ready(Ok((1, touched(7)))));
        assert_eq!(poll(&mut subscription).await, Poll::Ready(Err(Closed)));

        drop(subscription);
        assert!(hub.inner().watchers.is_empty());
    }
}
