//! Queues requests while no instance is ready but one is expected: on first start, while replacing
//! an exclusive process, after a node failure, or while a process that scaled to zero wakes up.
//!
//! ```text
//!  not accepted ────► a slot (shared by all workers) ──────► the queue (per service and worker)
//!                       │ none left                             │ an instance is ready: a few, then more
//!                       ▼                                       ▼ with each response
//!                      503 ◄────────── timeout ──────────────  sent as usual
//! ```
//! The request body is not read while waiting. HTTP/1 leaves it in the socket; HTTP/2 may already have
//! buffered one window, which counts toward the limit. Only the proxy that the client connected to queues a
//! request: the owner at the end of a hop responds at once.

use super::exchange::{Backends, Failed, UpstreamRequest, UpstreamResponse, exchange};
use crate::hop::STREAM_WINDOW;
use crate::http::guard::Watched;
use crate::stats::{ServiceCounters, count};
use crate::table::Service;
use crate::tick;
use crate::worker::Worker;
use nodectl_model::ids::AppKey;
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Maximum waiting requests per app, so that an app that never starts leaves room for others.
const MOST_OF_AN_APP: usize = 100;
/// The same for a process that scales to zero, where a queue is normal and a burst must not fail.
const ON_DEMAND_REQUESTS_MAX: usize = 1024;
/// The default wait for such a process: the default health grace, and time to fetch an image.
pub const ON_DEMAND_TIMEOUT: Duration = Duration::from_secs(45);
const MOST: usize = 4096;
const MOST_BYTES: usize = 64 << 20;
/// Maximum wait for the previous instances to stop; they get 10 s unless they ask for another time.
const MOST_FOR_OTHERS: Duration = Duration::from_secs(45);
/// Requests released at first, because a new instance is slow with its first responses. Each poll by the
/// worker releases as many again, since some requests are meant to be answered late.
const FEW: usize = 4;

/// Counts waiting requests across all workers. Only waiting requests take the lock.
#[derive(Debug, Default)]
pub struct PendingQueue(Mutex<Taken>);

#[derive(Debug, Default)]
struct Taken {
    requests: usize,
    bytes: usize,
    by_app: HashMap<AppKey, usize>,
}

/// A slot in the pending queue, released on drop.
#[derive(Debug)]
struct QueueSlot {
    pending_queue: Arc<PendingQueue>,
    app: AppKey,
    bytes: usize,
}

impl PendingQueue {
    fn take(self: &Arc<Self>, app: &AppKey, bytes: usize, app_max: usize) -> Option<QueueSlot> {
        let mut taken = self.0.lock().expect("no panic while it is locked");
        let of_app = taken.by_app.get(app).copied().unwrap_or(0);
        if of_app >= app_max || taken.requests >= MOST || taken.bytes + bytes > MOST_BYTES {
            return None;
        }
        taken.by_app.insert(app.clone(), of_app + 1);
        taken.requests += 1;
        taken.bytes += bytes;
        Some(QueueSlot { pending_queue: Arc::clone(self), app: app.clone(), bytes })
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        let mut taken = self.pending_queue.0.lock().expect("no panic while it is locked");
        taken.requests -= 1;
        taken.bytes -= self.bytes;
        if let Some(of_app) = taken.by_app.get_mut(&self.app) {
            *of_app -= 1;
            if *of_app == 0 {
                taken.by_app.remove(&self.app);
            }
        }
    }
}

/// The requests waiting for one service in one worker, in arrival order.
#[derive(Debug, Default)]
pub struct Queue {
    waiting: RefCell<VecDeque<oneshot::Sender<Turn>>>,
    /// An instance is ready but requests are still waiting, so new requests queue behind them.
    moves: Cell<bool>,
    /// Requests released and not yet answered.
    out: Cell<usize>,
    most_out: Cell<usize>,
    /// When a previous instance was last seen still stopping.
    left: Cell<Option<Instant>>,
}

/// Releases one waiting request. Dropping it after a response releases the next ones.
#[derive(Debug)]
struct Turn {
    /// The service in the newest table.
    service: Rc<Service>,
    answered: bool,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    /// Whether a new request must queue behind others.
    pub fn moves(&self) -> bool {
        self.moves.get()
    }

    fn join(&self) -> oneshot::Receiver<Turn> {
        let (sender, turn) = oneshot::channel();
        let mut waiting = self.waiting.borrow_mut();
        if waiting.len() >= 2 * MOST_OF_AN_APP {
            // Most of these requests are no longer waiting.
            waiting.retain(|sender| !sender.is_closed());
        }
        waiting.push_back(sender);
        turn
    }

    /// Waits until `most` has passed since `came`, not counting the time that previous instances took to
    /// stop.
    async fn too_long(&self, came: Instant, most: Duration) {
        loop {
            let begins = self.left.get().map_or(came, |left| left.clamp(came, came + MOST_FOR_OTHERS));
            let until = begins + most;
            if until <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(until.into()).await;
        }
    }

    /// Fails all waiting requests, because no instance is expected any more.
    pub fn give_up(&self) {
        self.moves.set(false);
        // Drop the senders outside the borrow: their requests may queue again.
        drop(self.waiting.take());
    }

    /// Releases a few requests if an instance of `service` is ready. The worker calls this periodically.
    pub fn release_ready(service: &Rc<Service>) {
        let queue = &service.queue;
        if !service.may_come() {
            return queue.give_up();
        }
        if service.leaving {
            queue.left.set(Some(Instant::now()));
        }

        let most_out = if queue.moves.get() { queue.most_out.get() } else { queue.out.get() };
        queue.most_out.set(most_out + FEW);
        Self::go_on(service);
    }

    fn go_on(service: &Rc<Service>) {
        let queue = &service.queue;
        let is_ready = service.backends.is_good();
        queue.moves.set(is_ready);

        while is_ready && queue.out.get() < queue.most_out.get() {
            let next = queue.waiting.borrow_mut().pop_front();
            let Some(next) = next else { return queue.moves.set(false) };
            if !next.is_closed() {
                queue.out.set(queue.out.get() + 1);
                // The receiver cannot close between the check and this send.
                let _ = next.send(Turn { service: Rc::clone(service), answered: false });
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let queue = &self.service.queue;
        queue.out.set(queue.out.get() - 1);
        if self.answered {
            // Doubles each round, like TCP slow start.
            queue.most_out.set(queue.most_out.get() + 1);
            Queue::go_on(&self.service);
        } else {
            // The instance was not ready after all, or the client left. The worker's next poll resumes.
            queue.moves.set(false);
        }
    }
}

/// Counts a request as waiting until it is dropped.
struct WaitingGuard(Rc<ServiceCounters>, Rc<Cell<usize>>);

impl WaitingGuard {
    fn new(worker: &Worker, counters: &Rc<ServiceCounters>) -> Self {
        count(&counters.waited, 1);
        count(&counters.waiting, 1);
        worker.waiting.set(worker.waiting.get() + 1);
        tick::resume();
        Self(Rc::clone(counters), Rc::clone(&worker.waiting))
    }
}

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        self.0.waiting.set(self.0.waiting.get() - 1);
        self.1.set(self.1.get() - 1);
    }
}

/// Whether a request that no backend accepted should wait for a future instance.
pub fn helps(worker: &Worker, service: &Service, request: &UpstreamRequest, failed: &Failed) -> bool {
    // Resending an idempotent request uses retry budget like any other retry.
    let may_go_again = || !failed.sent || (request.is_repeatable() && worker.take_retry_from_budget());
    failed.may_wait && service.may_come() && request.is_whole() && may_go_again()
}

/// Queues a request that could not be sent, and sends it once an instance is ready.
///
/// # Errors
/// The last attempt's failure, if the queue is full or no instance became ready in time.
pub async fn wait(
    worker: &Rc<Worker>,
    client: &Arc<Watched>,
    service: &Rc<Service>,
    request: &UpstreamRequest,
    began: Instant,
    mut failed: Failed,
) -> Result<UpstreamResponse, Failed> {
    let (most, app_max) = match service.on_demand {
        true => (service.wake_timeout, ON_DEMAND_REQUESTS_MAX),
        false => (worker.limits().instance_timeout, MOST_OF_AN_APP),
    };

    let mut service = Rc::clone(service);
    // A request that may have reached an instance waits only once more, in case it makes instances crash.
    let mut was_sent = failed.sent;
    loop {
        let Some(slot) = worker.pending_queue.take(&service.key.app, bytes_of(request), app_max) else {
            if !service.queue.moves() {
                return Err(failed);
            }

            // The queue is full but an instance is ready, so bypass the queue.
            return exchange(
                worker,
                Backends::Of(&service),
                &service.counters,
                request,
                Some(Instant::now()),
            )
            .await;
        };

        let waits = WaitingGuard::new(worker, &service.counters);
        // The worker's sweep repeats the call for as long as the queue is not empty.
        if service.queue.is_empty() {
            worker.wake(&service);
        }

        let turn = service.queue.join();
        let turn = tokio::select! {
            // An error means that no instance is expected any more.
            turn = turn => turn.ok(),
            () = service.queue.too_long(began, most) => None,
            // A draining proxy gets no more tables; its successor may know the instance.
            () = worker.drain_begins() => None,
            () = stays(client, request) => None,
        };

        drop((slot, waits));
        let Some(mut turn) = turn else { return Err(failed) };
        service = Rc::clone(&turn.service);

        let sent =
            exchange(worker, Backends::Of(&service), &service.counters, request, Some(Instant::now())).await;
        match sent {
            Err(again) if !(again.sent && was_sent) && helps(worker, &service, request, &again) => {
                was_sent |= again.sent;
                failed = again;
            }
            result => {
                turn.answered = true;
                return result;
            }
        }
    }
}

/// Never returns. hyper does not poll a socket whose next bytes are a body that is not wanted yet. This wakes
/// it periodically, so that it polls the socket and notices a client that has disconnected.
async fn stays(client: &Arc<Watched>, request: &UpstreamRequest) {
    if request.upload.is_none() {
        return std::future::pending().await;
    }
    let _watch = client.watch_for_leaving();
    loop {
        client.restart_body_timeout();
        tokio::time::sleep(tick::EVERY).await;
    }
}

/// Returns an upper bound on the memory that a waiting request holds.
fn bytes_of(request: &UpstreamRequest) -> usize {
    let head: usize = request.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let body = request.upload.as_ref().map_or(0, |upload| upload.length().unwrap_or(u64::MAX));
    head + body.min(STREAM_WINDOW.into()) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::backend::{Backend, Way};
    use crate::upstream::balance::Balance;
    use nodectl_model::ids::{AppName, InstanceId, ProcessKey, ProcessName, ReleaseNumber, TenantName};
    use nodectl_model::routes::{self, BackendLocation as Listed};

    fn app(name: &str) -> AppKey {
        AppKey { tenant: TenantName::default_tenant(), app: AppName::new(name).unwrap() }
    }

    #[test]
    fn pending_queue_limits_requests_and_bytes() {
        let pending_queue = Arc::<PendingQueue>::default();
        let take = |app: &AppKey, bytes| pending_queue.take(app, bytes, MOST_OF_AN_APP);
        let mut places: Vec<_> = (0..MOST_OF_AN_APP).map(|_| take(&app("a"), 1).unwrap()).collect();
        assert!(take(&app("a"), 1).is_none());

        let big = take(&app("b"), MOST_BYTES - MOST_OF_AN_APP).unwrap();
        assert!(take(&app("b"), 1).is_none() && take(&app("b"), 0).is_some());
        drop(big);
        places.pop();
        assert!(take(&app("a"), 1).is_some());

        for other in 0..40 {
            places.extend((0..MOST_OF_AN_APP).filter_map(|_| take(&app(&format!("app{other}")), 1)));
        }

        assert!(places.len() == MOST && take(&app("c"), 1).is_none());
        places.clear();
        let taken = pending_queue.0.lock().unwrap();
        assert_eq!((taken.requests, taken.bytes, taken.by_app.len()), (0, 0, 0));
    }

    fn service(queue: &Rc<Queue>, is_ready: bool, expected: bool) -> Rc<Service> {
        let address = ([127, 0, 0, 1], 1).into();
        let (instance, place) = (InstanceId(1), Listed::Here(address));
        let listed = routes::Backend { instance, attempt: 0, place, release: ReleaseNumber(1) };
        let backend = Rc::new(Backend::new(&listed, Way::Here(address), false, false));
        let backends = if is_ready { vec![(backend, true)] } else { vec![] };
        let key = ProcessKey { app: app("a"), process: ProcessName::new("web").unwrap() };

        Rc::new(Service {
            key,
            backends: Balance::new(backends, &Default::default(), || 0),
            departed: Rc::default(),
            counters: Rc::default(),
            queue: Rc::clone(queue),
            expected,
            log: Rc::default(),
            newest: Rc::default(),
            has_restricted_route: false.into(),
            leaving: false,
            on_demand: false,
            wake_timeout: ON_DEMAND_TIMEOUT,
            chosen: None,
            cookie: None,
            outside: None,
            share: None,
            cached_release: None,
        })
    }

    /// Returns the waiting requests that have been released.
    fn gone(waiting: &mut [oneshot::Receiver<Turn>]) -> Vec<(usize, Turn)> {
        let gone = waiting.iter_mut().enumerate();
        gone.filter_map(|(at, turn)| Some((at, turn.try_recv().ok()?))).collect()
    }

    #[test]
    fn queued_requests_are_released_in_order_in_growing_batches() {
        let queue = Rc::<Queue>::default();
        let mut waiting: Vec<_> = (0..40).map(|_| queue.join()).collect();
        Queue::release_ready(&service(&queue, false, true));
        assert!(gone(&mut waiting).is_empty() && !queue.moves());

        // A request whose client has left is skipped.
        waiting.remove(1);
        Queue::release_ready(&service(&queue, true, false));

        let (mut rounds, mut order) = (Vec::new(), Vec::new());
        while queue.moves() {
            let mut round = gone(&mut waiting);
            rounds.push(round.len());
            order.extend(round.iter().map(|(at, _)| *at));
            round.iter_mut().for_each(|(_, turn)| turn.answered = true);
        }

        order.extend(gone(&mut waiting).iter().map(|(at, _)| *at));
        assert_eq!(rounds, [4, 8, 16]);
        assert_eq!(order, (0..39).collect::<Vec<_>>());
        assert_eq!((queue.out.get(), queue.is_empty()), (0, true));
    }

    #[test]
    fn queue_release_does_not_ramp_up_without_responses() {
        let queue = Rc::<Queue>::default();
        let mut waiting: Vec<_> = (0..20).map(|_| queue.join()).collect();
        let service = service(&queue, true, true);
        Queue::release_ready(&service);
        drop(gone(&mut waiting));
        assert!(!queue.moves() && gone(&mut waiting).is_empty());

        Queue::release_ready(&service);
        let slow = gone(&mut waiting);
        assert_eq!((slow.len(), gone(&mut waiting).len()), (FEW, 0), "the worker looks again");
        Queue::release_ready(&service);
        assert_eq!(gone(&mut waiting).len(), FEW, "some are meant to be answered late");
    }

    #[tokio::test]
    async fn queue_timeout_excludes_time_spent_draining_old_instances() {
        let queue = Rc::<Queue>::default();
        let (most, now) = (Duration::from_secs(10), Instant::now());
        let ago =
            |seconds| now.checked_sub(Duration::from_secs(seconds)).expect("the machine runs for longer");
        let is_over =
            async |came| tokio::time::timeout(Duration::ZERO, queue.too_long(came, most)).await.is_ok();
        assert!(is_over(ago(11)).await && !is_over(ago(5)).await);

        queue.left.set(Some(ago(2)));
        assert!(!is_over(ago(11)).await, "somebody was leaving until 2 s ago");
        queue.left.set(Some(ago(10)));
        assert!(is_over(ago(11)).await);

        queue.left.set(Some(now));
        assert!(is_over(ago(56)).await, "and not for ever");
    }

    #[test]
    fn queued_requests_fail_when_no_instance_is_expected() {
        let queue = Rc::<Queue>::default();
        let mut turn = queue.join();
        Queue::release_ready(&service(&queue, false, false));
        assert_eq!(turn.try_recv().unwrap_err(), oneshot::error::TryRecvError::Closed);
    }
}
