//! The writer thread, which implements group commit: it writes all pending operations in order,
//! syncs once, updates the watermark and notifies the waiters. Operations with no waiter are
//! buffered until the next write.

use super::disk::{Disk, Name, Op};
use super::watermark::{Known, Watermark};
use crate::types::{LogId, TypeConfig, Vote};
use bytes::Bytes;
use nodectl_base::telemetry::figures;
use openraft::storage::IOFlushed;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::oneshot;

/// Approximate size limit of one group. A larger one would delay its first job too long.
const GROUP_BYTES: usize = 8 << 20;
/// How long an operation with no waiter may stay unwritten.
const LAZY: Duration = Duration::from_millis(500);

/// How a job changes the watermark.
pub(crate) enum Moves {
    Nothing,
    Last(LogId),
    Vote(Vote),
    /// The log is about to be truncated to this entry; the watermark must be lowered first.
    Back(Option<LogId>),
}

/// How a job's completion is reported.
pub(crate) enum Done {
    /// Raft, for an append.
    Flushed(IOFlushed<TypeConfig>),
    Reply(oneshot::Sender<io::Result<()>>),
    /// No waiter: the job is written and synced with the next group, or half a second later.
    Lazy,
    /// The last job: the thread syncs everything, releases the disk and exits.
    Close(oneshot::Sender<io::Result<()>>),
}

pub(crate) struct Job {
    pub ops: Vec<Op>,
    pub moves: Moves,
    pub done: Done,
}

/// Sends jobs to the thread. The channel is unbounded, but each caller waits for its own job, so the number
/// of callers bounds the backlog.
#[derive(Clone)]
pub(crate) struct Queue {
    jobs: Sender<Job>,
    /// Entries before this index are on the disk, where readers find them.
    pub written: Arc<AtomicU64>,
    /// The cause of the first failed write.
    pub failed: Arc<OnceLock<String>>,
    committed: Arc<Mutex<Option<Committed>>>,
}

/// The commit index and its sealed record.
struct Committed {
    index: u64,
    record: Bytes,
}

impl Queue {
    pub fn send(&self, job: Job) -> io::Result<()> {
        self.jobs.send(job).map_err(|_| io::Error::other("the store is closed"))
    }

    /// Stores the commit record, to be written with the next group or within half a second of the last one.
    /// Does not wake the thread, because every group is followed by a new commit record.
    pub fn committed(&self, index: u64, record: Bytes) {
        *self.committed.lock().expect("no panic while it is locked") = Some(Committed { index, record });
    }

    /// Makes everything sent so far durable, and releases the disk.
    pub async fn close(&self) -> io::Result<()> {
        let (reply, done) = oneshot::channel();
        self.send(Job { ops: Vec::new(), moves: Moves::Nothing, done: Done::Close(reply) })?;
        done.await.unwrap_or_else(|_| Err(io::Error::other("the store is closed")))
    }

    /// Writes and waits until it is durable.
    pub async fn durable(&self, ops: Vec<Op>, moves: Moves) -> io::Result<()> {
        let (reply, done) = oneshot::channel();
        self.send(Job { ops, moves, done: Done::Reply(reply) })?;
        done.await.unwrap_or_else(|_| Err(io::Error::other("the store is closed")))
    }
}

/// Starts the thread. It syncs everything and exits once every [`Queue`] is dropped.
pub(crate) fn spawn(
    disk: Arc<dyn Disk>,
    mark: Watermark,
    written: u64,
) -> io::Result<(Queue, JoinHandle<()>)> {
    let (jobs, inbox) = channel();
    let written = Arc::new(AtomicU64::new(written));
    let committed = Arc::default();
    let failed = Arc::default();
    let queue = Queue {
        jobs,
        failed: Arc::clone(&failed),
        written: written.clone(),
        committed: Arc::clone(&committed),
    };
    let mut writer = Writer { disk, mark, written, committed, put_off: Vec::new(), failed, unsettled: false };
    let thread = std::thread::Builder::new().name("store-writer".into()).spawn(move || writer.run(&inbox))?;
    Ok((queue, thread))
}

struct Writer {
    disk: Arc<dyn Disk>,
    mark: Watermark,
    written: Arc<AtomicU64>,
    /// Newest wins; taken with the next write.
    committed: Arc<Mutex<Option<Committed>>>,
    /// Operations with no waiter, in order, deferred until the next write.
    put_off: Vec<Op>,
    /// After a failed write the disk's state is unknown, so every later job fails too.
    failed: Arc<OnceLock<String>>,
    unsettled: bool,
}

impl Writer {
    fn run(&mut self, inbox: &Receiver<Job>) {
        let mut ahead = None;
        loop {
            let first = match ahead.take() {
                Some(job) => Ok(job),
                None if self.unsettled => inbox.recv_timeout(LAZY),
                None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match first {
                Ok(Job { done: Done::Close(reply), .. }) => {
                    self.settle();
                    let result =
                        self.failed.get().cloned().map_or(Ok(()), |reason| Err(io::Error::other(reason)));
                    return drop(reply.send(result));
                }
                Ok(job) => {
                    let (group, next) = gather(job, inbox);
                    ahead = next;
                    self.carry_out(group);
                }
                Err(RecvTimeoutError::Timeout) => self.settle(),
                Err(RecvTimeoutError::Disconnected) => return self.settle(),
            }
        }
    }

    /// Writes and syncs the deferred operations, and syncs the watermark.
    fn settle(&mut self) {
        self.unsettled = false;
        if self.failed.get().is_some() {
            return;
        }

        let mut ops = std::mem::take(&mut self.put_off);
        ops.extend(self.take_committed(self.mark.known.last));
        let written = if ops.is_empty() {
            // Each group was synced when it was written.
            Ok(())
        } else {
            self.disk.write(&ops).and_then(|()| self.disk.sync())
        };
        if let Err(e) = written.and_then(|()| self.mark.sync()) {
            tracing::error!(error = %e, "could not sync the store");
            self.failed.get_or_init(|| e.to_string());
        }
    }

    /// Takes the commit record once the log reaches it. In a multi-server cluster an entry may be committed
    /// before it is written here, and a record that points past the end of the log would look like
    /// truncation.
    fn take_committed(&self, last: Option<LogId>) -> Option<Op> {
        let mut slot = self.committed.lock().expect("no panic while it is locked");
        let Committed { record, .. } =
            slot.take_if(|committed| last.is_some_and(|last| committed.index <= last.index))?;
        Some(Op::Put { name: Name::Committed, record })
    }

    fn carry_out(&mut self, mut group: Vec<Job>) {
        self.unsettled = true;
        let result = match self.failed.get() {
            Some(reason) => Err(reason.clone()),
            None => self.write(&mut group).map_err(|e| e.to_string()),
        };
        if let (Err(reason), None) = (&result, self.failed.get()) {
            tracing::error!(error = %reason, "could not write to the store");
            self.failed.get_or_init(|| reason.clone());
        }

        for job in group {
            let result = result.clone().map_err(io::Error::other);
            match job.done {
                Done::Flushed(callback) => callback.io_completed(result),
                // The caller may have cancelled.
                Done::Reply(reply) => drop(reply.send(result)),
                Done::Lazy | Done::Close(_) => {}
            }
        }
    }

    fn write(&mut self, group: &mut [Job]) -> io::Result<()> {
        let mut known = self.mark.known.clone();
        let mut awaited = false;
        for job in group {
            match &job.moves {
                Moves::Nothing => {}
                Moves::Last(id) => known.last = Some(*id),
                Moves::Vote(vote) => known.vote = Some(*vote),
                Moves::Back(to) => {
                    let last = known.last.filter(|last| to.is_some_and(|to| last.index <= to.index)).or(*to);
                    known.last = last;
                    self.mark.write(Known { last, ..self.mark.known.clone() })?;
                    self.mark.sync()?;
                }
            }

            self.put_off.append(&mut job.ops);
            awaited |= !matches!(job.done, Done::Lazy);
        }

        if !awaited {
            return Ok(());
        }

        let mut ops = std::mem::take(&mut self.put_off);
        ops.extend(self.take_committed(known.last));
        let began = std::time::Instant::now();
        self.disk.write(&ops)?;
        self.disk.sync()?;
        figures::SYNCS.took(began.elapsed());
        if known != self.mark.known {
            self.mark.write(known.clone())?;
        }
        self.written.store(known.last.map_or(0, |last| last.index + 1), Ordering::Release);

        Ok(())
    }
}

/// Groups `first` with the jobs queued behind it. A truncation or close must run alone, so it ends the group
/// and is returned for the next round.
fn gather(first: Job, inbox: &Receiver<Job>) -> (Vec<Job>, Option<Job>) {
    let alone = |job: &Job| matches!(job.moves, Moves::Back(_)) || matches!(job.done, Done::Close(_));
    let mut bytes = size_bytes(&first);
    if alone(&first) {
        return (vec![first], None);
    }

    let mut group = vec![first];
    while bytes < GROUP_BYTES {
        let Ok(job) = inbox.try_recv() else { break };
        if alone(&job) {
            return (group, Some(job));
        }
        bytes += size_bytes(&job);
        group.push(job);
    }

    (group, None)
}

fn size_bytes(job: &Job) -> usize {
    job.ops
        .iter()
        .map(|op| match op {
            Op::PutEntry { record, .. } | Op::Put { record, .. } => record.len(),
            Op::RemoveEntries(_) => 64,
        })
        .sum()
}
