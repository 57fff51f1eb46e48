//! Proposes entries in batches, and keeps them while the cluster cannot store them.

use super::refusals::Refusals;
use crate::Store;
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_base::telemetry::Health;
use nodectl_model::audit::{AuditBatch, AuditEntry, AuditOutcome};
use nodectl_model::command::Action;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// At most 4 MiB while there is no quorum.
const QUEUE_MAX: usize = 4096;
/// At most 256 KiB in a command.
const BATCH_MAX: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Limits the Raft commands that refusals can cause.
const REFUSALS_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves when an entry is durable, or with an error when it is lost.
pub(super) type Receipt = oneshot::Receiver<()>;

/// The task ends with the last clone, so that calls during a shutdown are still recorded.
#[derive(Clone)]
pub(super) struct Writer {
    queue: mpsc::Sender<(AuditEntry, oneshot::Sender<()>)>,
    shared: Arc<Shared>,
}

struct Shared {
    store: Arc<dyn Store>,
    stopping: CancellationToken,
    refusals: Mutex<Refusals>,
    refusal_added: Notify,
    /// Entries that did not fit in the queue.
    lost_count: AtomicU32,
}

impl Writer {
    pub fn spawn(store: Arc<dyn Store>, stopping: CancellationToken) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        let shared = Arc::new(Shared {
            store,
            stopping,
            refusals: Mutex::default(),
            refusal_added: Notify::new(),
            lost_count: AtomicU32::new(0),
        });
        background::spawn(shared.clone().run(receiver));
        Self { queue, shared }
    }

    pub fn submit(&self, entry: AuditEntry) -> Receipt {
        let (sender, receipt) = oneshot::channel();
        if self.queue.try_send((entry, sender)).is_err() {
            self.shared.lost_count.fetch_add(1, Relaxed);
        }
        receipt
    }

    pub fn count_refusal(&self, entry: AuditEntry) {
        self.shared.refusals().add(entry);
        self.shared.refusal_added.notify_one();
    }
}

impl Shared {
    async fn run(self: Arc<Self>, mut queue: mpsc::Receiver<(AuditEntry, oneshot::Sender<()>)>) {
        let mut refusals_due_at = Instant::now();
        loop {
            let mut batch = Vec::new();
            let has_refusals = async {
                tokio::time::sleep_until(refusals_due_at).await;
                self.refusal_added.notified().await;
            };
            let received = tokio::select! {
                count = queue.recv_many(&mut batch, BATCH_MAX) => Some(count),
                () = has_refusals => None,
            };
            match received {
                Some(0) => return,
                Some(_) => self.write_queued(batch).await,
                None => {
                    let refusals = self.refusals().take_unwritten();
                    for entries in refusals.chunks(BATCH_MAX) {
                        self.write(entries).await;
                    }
                    refusals_due_at = Instant::now() + REFUSALS_INTERVAL;
                }
            }
        }
    }

    async fn write_queued(&self, batch: Vec<(AuditEntry, oneshot::Sender<()>)>) {
        let (mut entries, receipts): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        entries.extend(self.take_losses());
        if self.write(&entries).await {
            for receipt in receipts {
                // The call may have stopped waiting.
                let _ = receipt.send(());
            }
        }
    }

    /// Tries until the entries are stored. `false` if the node stops first.
    async fn write(&self, entries: &[AuditEntry]) -> bool {
        let mut health = Health::new("storing the queued audit entries");
        loop {
            let action = Action::Audit(AuditBatch { entries: entries.to_vec() });
            if health.record(self.store.propose("audit", action).await) {
                return true;
            }
            if self.stopping.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await.is_none() {
                return false;
            }
        }
    }

    /// An entry that marks the gap, if there is one.
    fn take_losses(&self) -> Option<AuditEntry> {
        let count = self.lost_count.swap(0, Relaxed);
        (count > 0).then(|| AuditEntry {
            id: clock::random_u64(),
            at: self.store.now(),
            user: "nodectl".to_owned(),
            method: "Audit/Overflow".to_owned(),
            outcome: AuditOutcome::Failed,
            reason: "entries were lost while the log could not be written".to_owned(),
            count,
            ..AuditEntry::default()
        })
    }

    fn refusals(&self) -> MutexGuard<'_, Refusals> {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
