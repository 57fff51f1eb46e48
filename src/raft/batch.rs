//! Batches pending commands into one message to the leader and one log append.

use super::error::ProposeError;
use super::handle::Handle;
use super::types::Encoded;
use crate::model::command::Outcome;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};

/// Bytes of commands in a batch, if it is not one command alone.
const BATCH_BYTES: usize = 1 << 20;
/// While so many commands are under way, what comes goes with the next batch: beside a lone one others need not wait.
const MANY: usize = 2;
/// After a batch of many: those who were answered ask again within it, and share the next one with those who wait
/// already. Otherwise the two would take turns, and each batch costs much the same whatever is in it. At most so long,
/// a millisecond for each of them, and [`LINGER_TIMES`] as long as they took: on a busy machine an answer, and what is
/// asked then, take longer than the disks.
const LINGER: Duration = Duration::from_millis(20);
const LINGER_TIMES: u32 = 3;
/// How long what the leader has carried out may take to be applied here.
const APPLY_PATIENCE: Duration = Duration::from_secs(5);

pub(super) type ProposalResult = Result<(u64, Outcome), ProposeError>;

/// What waits to be carried, and how much is under way.
#[derive(Default)]
pub(super) struct Batches {
    queue: Mutex<Queue>,
    /// As many wait as [`Queue::awaited`].
    gathered: Notify,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Commands.
    under_way: usize,
    /// For how many the next batch lingers.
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
        // Whoever has gone does not care any more.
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

    /// The batch to begin with these commands, if one is due.
    fn join(&self, waiting: impl IntoIterator<Item = Waiting>) -> Vec<Waiting> {
        let mut queue = self.queue();
        queue.waiting.extend(waiting);
        if queue.awaited.is_some_and(|many| queue.waiting.len() >= many) {
            self.gathered.notify_waiters();
        }
        if queue.is_due() { queue.take() } else { Vec::new() }
    }

    /// Until as many have come, from now on, as were carried, or for as long as that is worth.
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

    /// So many were carried: the batch to begin then, if one is due.
    fn carried(&self, count: usize) -> Vec<Waiting> {
        let mut queue = self.queue();
        queue.under_way -= count;
        if queue.is_due() { queue.take() } else { Vec::new() }
    }
}

/// Where `command` lies in the log, and what became of it, once it is applied here too.
pub(super) async fn carry(store: &Handle, command: &Encoded) -> ProposalResult {
    let (waiting, answered) = Waiting::new(command.clone());
    begin(store, store.inner.batches.join([waiting]));
    answered.await.unwrap_or(Err(ProposeError::Unknown))
}

/// Like [`carry`] for commands that come together, in their order.
pub(super) async fn carry_all(store: &Handle, commands: Vec<Encoded>) -> Vec<ProposalResult> {
    let (waiting, answered): (Vec<_>, Vec<_>) = commands.into_iter().map(Waiting::new).unzip();
    begin(store, store.inner.batches.join(waiting));
    let mut answers = Vec::with_capacity(answered.len());
    for one in answered {
        answers.push(one.await.unwrap_or(Err(ProposeError::Unknown)));
    }
    answers
}

fn begin(store: &Handle, batch: Vec<Waiting>) {
    if !batch.is_empty() {
        // Of its own: whoever asked may go away, the others still wait.
        tokio::spawn(carry_on(store.clone(), batch));
    }
}

/// Carries `batch`, and what is due after it.
async fn carry_on(store: Handle, mut batch: Vec<Waiting>) {
    while !batch.is_empty() {
        let commands = batch.iter().map(|waiting| waiting.command.clone()).collect();
        let began = Instant::now();
        let answers = store.propose_all(commands).await;
        let (count, took) = (batch.len(), began.elapsed());
        // Before they are answered: they may ask again at once.
        let lingering = (count >= MANY).then(|| store.inner.batches.linger(count, took));
        // Of its own: should this server lag, those who come next need not wait for it.
        tokio::spawn(answer(store.clone(), batch, answers));
        if let Some(lingering) = lingering {
            lingering.await;
        }
        batch = store.inner.batches.carried(count);
    }
}

/// Tells each of `batch` what became of his, once it is applied here: waiting for it one by one, each would wake twice.
async fn answer(store: Handle, batch: Vec<Waiting>, answers: Vec<ProposalResult>) {
    let done = answer_failed(batch, answers);
    if let Some(last) = done.iter().flat_map(|(_, answer)| answer).map(|(index, _)| *index).max() {
        store.applied_to(last, tokio::time::Instant::now() + APPLY_PATIENCE).await;
    }
    done.into_iter().for_each(tell);
}

/// Tells those whose command came to nothing, who have nothing to wait for; the others are left.
fn answer_failed(batch: Vec<Waiting>, answers: Vec<ProposalResult>) -> Vec<(Waiting, ProposalResult)> {
    let answers = answers.into_iter().chain(std::iter::repeat(Err(ProposeError::Unknown)));
    let (done, failed) = batch.into_iter().zip(answers).partition::<Vec<_>, _>(|(_, answer)| answer.is_ok());
    failed.into_iter().for_each(tell);
    done
}

fn tell((waiting, answer): (Waiting, ProposalResult)) {
    // Whoever asked may have gone.
    let _ = waiting.answer.send(answer);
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
    fn beside_a_lone_one_a_batch_begins_and_beside_several_none() {
        let batches = Batches::default();
        let mut kept = Vec::new();
        let mut join = |bytes| {
            let (item, answer) = waiting(bytes);
            kept.push(answer);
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
    fn beside_a_batch_of_many_none_begins() {
        let batches = Batches::default();
        batches.queue().under_way = MANY;
        let (items, _kept): (Vec<_>, Vec<_>) = (0..2 * MANY).map(|_| waiting(1)).unzip();
        for item in items {
            assert!(batches.join([item]).is_empty());
        }
        assert_eq!(batches.carried(MANY).len(), 2 * MANY);
    }

    #[test]
    fn a_batch_is_bounded_and_whoever_has_gone_is_left_out() {
        let batches = Batches::default();
        let (first, _first) = waiting(1);
        let count = batches.join([first]).len();
        batches.queue().under_way = 100;
        let mut kept = Vec::new();
        for bytes in [10, BATCH_BYTES - 10, 10, 2 * BATCH_BYTES] {
            let (item, answer) = waiting(bytes);
            kept.push(answer);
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
    fn whose_command_failed_is_told_before_those_of_the_others_are_applied() {
        let (batch, mut answers): (Vec<_>, Vec<_>) = (0..3).map(|_| waiting(1)).unzip();
        let done = answer_failed(batch, vec![Ok((7, Outcome::default())), Err(ProposeError::Unknown)]);
        assert_eq!(done.len(), 1);
        assert!(matches!(answers[0].try_recv(), Err(oneshot::error::TryRecvError::Empty)));
        for failed in &mut answers[1..] {
            assert!(matches!(failed.try_recv(), Ok(Err(ProposeError::Unknown))));
        }
    }

    #[tokio::test]
    async fn the_next_batch_begins_once_as_many_have_come_or_soon() {
        let batches = Batches::default();
        let mut kept = Vec::new();
        let mut come = |many| {
            let (items, answers): (Vec<_>, Vec<_>) = (0..many).map(|_| waiting(1)).unzip();
            kept.extend(answers);
            assert!(batches.join(items).is_empty());
        };
        batches.queue().under_way = MANY;
        come(3);
        batches.linger(2, Duration::from_millis(1)).await;
        // Whoever came late, when nobody lingered, ends no later wait.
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
