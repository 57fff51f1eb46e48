//! Batches pending commands into one message to the leader and one log append.

use super::error::ProposeError;
use super::handle::Handle;
use super::types::Encoded;
use nodectl_model::command::Outcome;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};

/// Maximum total size of a batch. A single larger command is sent alone.
const BATCH_BYTES: usize = 1 << 20;
/// With this many commands in flight, new commands wait for the next batch. A lone command delays no others.
const MANY: usize = 2;
/// Maximum wait after a multi-command batch, so that its callers' next commands can join those already
/// queued. Otherwise the two groups would alternate, and a batch costs about the same at any size. The wait
/// is also capped at 1 ms per command and at [`LINGER_TIMES`] times the batch's duration: on a busy machine,
/// a response and the next request take longer than the disk writes.
const LINGER: Duration = Duration::from_millis(20);
const LINGER_TIMES: u32 = 3;
/// How long to wait for a command that the leader committed to be applied locally.
const APPLY_PATIENCE: Duration = Duration::from_secs(5);

pub(super) type ProposalResult = Result<(u64, Outcome), ProposeError>;

/// The queued commands and the number in flight.
#[derive(Default)]
pub(super) struct Batches {
    queue: Mutex<Queue>,
    /// Notified when the queue length reaches [`Queue::awaited`].
    gathered: Notify,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Number of commands in flight.
    under_way: usize,
    /// The queue length that the next batch is waiting for.
    awaited: Option<usize>,
}

struct Waiting {
    command: Encoded,
    answer: oneshot::Sender<ProposalResult>,
}

impl Waiting {
    fn new(command: Encoded) -> (Self, oneshot::Receiver<ProposalResult>) {
        let (answer, answered) = oneshot::channel();
        (Self { command, answer }, answered)
    }
}

impl Queue {
    fn is_due(&self) -> bool {
        self.under_way < MANY
    }

    fn take(&mut self) -> Vec<Waiting> {
        // Drop commands whose caller has cancelled.
        self.waiting.retain(|waiting| !waiting.answer.is_closed());

        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.waiting.front()
            && (batch.is_empty() || bytes + next.command.len() <= BATCH_BYTES)
        {
            bytes += next.command.len();
            batch.extend(self.waiting.pop_front());
        }

        self.under_way += batch.len();
        batch
    }
}

impl Batches {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no panic while it is locked")
    }

    /// Queues the commands and returns the batch to start, which is empty if none is due.
    fn join(&self, waiting: impl IntoIterator<Item = Waiting>) -> Vec<Waiting> {
        let mut queue = self.queue();
        queue.waiting.extend(waiting);
        if queue.awaited.is_some_and(|many| queue.waiting.len() >= many) {
            self.gathered.notify_waiters();
        }
        if queue.is_due() { queue.take() } else { Vec::new() }
    }

    /// Waits until `many` more commands are queued, counting from this call, or until the [`LINGER`] limit.
    fn linger(&self, many: usize, took: Duration) -> impl Future<Output = ()> {
        let most = (took * LINGER_TIMES).min(Duration::from_millis(many as u64)).min(LINGER);
        let gathered = self.gathered.notified();
        {
            let mut queue = self.queue();
            queue.awaited = Some(queue.waiting.len() + many);
        }

        async move {
            let _ = tokio::time::timeout(most, gathered).await;
            self.queue().awaited = None;
        }
    }

    /// Records that `count` commands finished and returns the next batch, which is empty if none is due.
    fn carried(&self, count: usize) -> Vec<Waiting> {
        let mut queue = self.queue();
        queue.under_way -= count;
        if queue.is_due() { queue.take() } else { Vec::new() }
    }
}

/// Proposes `command` in a batch. Returns its log index and outcome once it is applied locally.
pub(super) async fn carry(store: &Handle, command: &Encoded) -> ProposalResult {
    let (waiting, answered) = Waiting::new(command.clone());
    begin(store, store.inner.batches.join([waiting]));
    answered.await.unwrap_or(Err(ProposeError::Unknown))
}

/// Like [`carry`] for several commands, preserving their order.
pub(super) async fn carry_all(store: &Handle, commands: Vec<Encoded>) -> Vec<ProposalResult> {
    let (waiting, answered): (Vec<_>, Vec<_>) = commands.into_iter().map(Waiting::new).unzip();
    begin(store, store.inner.batches.join(waiting));
    let mut results = Vec::with_capacity(answered.len());
    for one in answered {
        results.push(one.await.unwrap_or(Err(ProposeError::Unknown)));
    }
    results
}

fn begin(store: &Handle, batch: Vec<Waiting>) {
    if !batch.is_empty() {
        // A separate task, so that cancelling this caller does not affect the others.
        tokio::spawn(carry_on(store.clone(), batch));
    }
}

/// Proposes `batch`, then each batch that becomes due after it.
async fn carry_on(store: Handle, mut batch: Vec<Waiting>) {
    while !batch.is_empty() {
        let commands = batch.iter().map(|waiting| waiting.command.clone()).collect();
        let began = Instant::now();
        let results = store.propose_all(commands).await;
        let (count, took) = (batch.len(), began.elapsed());
        // Start counting before responding: callers may propose again immediately.
        let lingering = (count >= MANY).then(|| store.inner.batches.linger(count, took));

        answer(&store, batch, results);
        if let Some(lingering) = lingering {
            lingering.await;
        }
        batch = store.inner.batches.carried(count);
    }
}

/// Responds to each caller once the batch is applied locally. Waiting separately would wake each twice.
fn answer(store: &Handle, batch: Vec<Waiting>, results: Vec<ProposalResult>) {
    let done = answer_failed(batch, results);
    let last = done.iter().flat_map(|(_, result)| result).map(|(index, _)| *index).max().unwrap_or(0);
    // Always so on the leader.
    if store.applied_index() >= last {
        done.into_iter().for_each(send_result);
        return;
    }

    // A separate task, so that later batches do not wait if this server is slow to apply.
    let store = store.clone();
    tokio::spawn(async move {
        store.applied_to(last, tokio::time::Instant::now() + APPLY_PATIENCE).await;
        done.into_iter().for_each(send_result);
    });
}

/// Responds to the failed commands, which have nothing to wait for, and returns the rest.
fn answer_failed(batch: Vec<Waiting>, results: Vec<ProposalResult>) -> Vec<(Waiting, ProposalResult)> {
    let results = results.into_iter().chain(std::iter::repeat(Err(ProposeError::Unknown)));
    let (done, failed) = batch.into_iter().zip(results).partition::<Vec<_>, _>(|(_, result)| result.is_ok());
    failed.into_iter().for_each(send_result);
    done
}

fn send_result((waiting, result): (Waiting, ProposalResult)) {
    // The caller may have cancelled.
    let _ = waiting.answer.send(result);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Poll;

    fn waiting(bytes: usize) -> (Waiting, oneshot::Receiver<ProposalResult>) {
        Waiting::new(Encoded::of(vec![0; bytes].into()))
    }

    fn sizes(batch: &[Waiting]) -> Vec<usize> {
        batch.iter().map(|waiting| waiting.command.len()).collect()
    }

    #[test]
    fn new_batch_starts_only_with_at_most_one_command_in_flight() {
        let batches = Batches::default();
        let mut kept = Vec::new();
        let mut join = |bytes| {
            let (item, result) = waiting(bytes);
            kept.push(result);
            sizes(&batches.join([item]))
        };
        assert_eq!(join(1), [1]);
        assert_eq!(join(2), [2]);
        assert_eq!(join(3), [0; 0], "two are under way");
        assert_eq!(join(4), [0; 0]);
        assert_eq!(sizes(&batches.carried(1)), [3, 4], "beside the other");
        assert_eq!(join(5), [0; 0]);
        assert_eq!(sizes(&batches.carried(1)), [0; 0], "two are still under way");
        assert_eq!(sizes(&batches.carried(2)), [5]);
        assert_eq!(sizes(&batches.carried(1)), [0; 0]);
        assert_eq!(batches.queue().under_way, 0);
    }

    #[test]
    fn no_batch_starts_while_a_large_batch_is_in_flight() {
        let batches = Batches::default();
        batches.queue().under_way = MANY;
        let (items, _kept): (Vec<_>, Vec<_>) = (0..2 * MANY).map(|_| waiting(1)).unzip();
        for item in items {
            assert!(batches.join([item]).is_empty());
        }
        assert_eq!(batches.carried(MANY).len(), 2 * MANY);
    }

    #[test]
    fn batch_is_size_limited_and_skips_cancelled_proposals() {
        let batches = Batches::default();
        let (first, _first) = waiting(1);
        let count = batches.join([first]).len();
        batches.queue().under_way = 100;

        let mut kept = Vec::new();
        for bytes in [10, BATCH_BYTES - 10, 10, 2 * BATCH_BYTES] {
            let (item, result) = waiting(bytes);
            kept.push(result);
            assert!(batches.join([item]).is_empty());
        }

        let (item, gone) = waiting(7);
        assert!(batches.join([item]).is_empty());
        drop(gone);
        batches.queue().under_way = count;
        assert_eq!(sizes(&batches.carried(count)), [10, BATCH_BYTES - 10]);
        assert_eq!(sizes(&batches.carried(2)), [10]);
        assert_eq!(sizes(&batches.carried(1)), [2 * BATCH_BYTES]);
        assert_eq!(sizes(&batches.carried(1)), [0; 0]);
    }

    #[test]
    fn failed_proposals_are_answered_before_the_rest_is_applied() {
        let (batch, mut results): (Vec<_>, Vec<_>) = (0..3).map(|_| waiting(1)).unzip();
        let done = answer_failed(batch, vec![Ok((7, Outcome::default())), Err(ProposeError::Unknown)]);
        assert_eq!(done.len(), 1);
        assert!(matches!(results[0].try_recv(), Err(oneshot::error::TryRecvError::Empty)));
        for failed in &mut results[1..] {
            assert!(matches!(failed.try_recv(), Ok(Err(ProposeError::Unknown))));
        }
    }

    #[tokio::test]
    async fn linger_ends_when_enough_proposals_arrive_or_on_timeout() {
        let batches = Batches::default();
        let mut kept = Vec::new();
        let mut come = |many| {
            let (items, results): (Vec<_>, Vec<_>) = (0..many).map(|_| waiting(1)).unzip();
            kept.extend(results);
            assert!(batches.join(items).is_empty());
        };
        batches.queue().under_way = MANY;
        come(3);
        batches.linger(2, Duration::from_millis(1)).await;

        // A late notification, sent while no batch is lingering, must not end a later wait.
        batches.gathered.notify_waiters();
        assert_eq!(batches.queue().awaited, None, "nobody came");

        let began = Instant::now();
        batches.linger(2, Duration::from_secs(3600)).await;
        assert!(began.elapsed() >= Duration::from_millis(2), "a millisecond for each");

        let mut lingering = pin!(batches.linger(1000, Duration::from_secs(3600)));
        let mut is_over = async || poll_fn(|cx| Poll::Ready(lingering.as_mut().poll(cx).is_ready())).await;
        assert!(!is_over().await, "who waits already is not who was answered");

        come(999);
        assert!(!is_over().await);
        come(1);
        assert!(is_over().await, "all are there");
        assert_eq!(batches.queue().awaited, None);
    }
}
