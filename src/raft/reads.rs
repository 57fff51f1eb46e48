//! Linearizable reads using a read index (Raft dissertation, 6.4). Reads are batched: each joins
//! the next round that starts after it arrived.

use super::error::ReadError;
use super::forward;
use super::handle::{Handle, fatal};
use super::hub::View;
use super::types::TypeConfig;
use nodectl_proto::v1;
use openraft::ReadPolicy;
use openraft::error::{LinearizableReadError, RaftError};
use std::sync::Mutex;
use tokio::sync::oneshot;

/// Maximum concurrent rounds. With two, a read that arrives just after a round starts need not wait for it to
/// end.
const ROUNDS_AT_A_TIME: u32 = 2;

type ReadResult = Result<(), ReadError>;

#[derive(Default)]
pub(super) struct Rounds {
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    readers: Vec<oneshot::Sender<ReadResult>>,
    under_way: u32,
}

impl Rounds {
    /// Queues `reader`. Returns whether the caller must run rounds until no reader is waiting.
    fn join(&self, reader: oneshot::Sender<ReadResult>) -> bool {
        let mut waiting = self.waiting.lock().expect("no panic while it is locked");
        waiting.readers.push(reader);
        let begins = waiting.under_way < ROUNDS_AT_A_TIME;
        waiting.under_way += u32::from(begins);
        begins
    }

    /// Takes the readers for the next round; `None` if none is waiting.
    fn next(&self) -> Option<Vec<oneshot::Sender<ReadResult>>> {
        let mut waiting = self.waiting.lock().expect("no panic while it is locked");
        if waiting.readers.is_empty() {
            waiting.under_way -= 1;
            return None;
        }
        Some(std::mem::take(&mut waiting.readers))
    }
}

impl Handle {
    /// A view that holds everything acknowledged anywhere before this call.
    ///
    /// # Errors
    /// There is no leader, or no quorum confirms the leader.
    pub async fn read(&self) -> Result<View, ReadError> {
        let (reader, result) = oneshot::channel();
        if self.inner.rounds.join(reader) {
            // A separate task, so that cancelling this caller does not affect the others.
            tokio::spawn(run_rounds(self.clone()));
        }
        let result = result.await.unwrap_or(Err(ReadError::ShuttingDown));
        result.map_err(|error| self.full_disk_message().map_or(error, ReadError::Storage))?;
        Ok(self.view())
    }

    /// Waits until this server has applied everything acknowledged before the round began.
    async fn read_round(&self) -> ReadResult {
        let give_up = self.give_up();
        loop {
            let leader = match self.read_here().await {
                Err(ReadError::NoLeader { leader }) => leader,
                // The confirmation timed out, but no server is known to be unreachable: retry.
                Err(ReadError::NoQuorum { missing }) if missing.is_empty() => {
                    let again = self.wait_for_leader_change(give_up).await;
                    again.map_err(|()| ReadError::NoQuorum { missing })?;
                    continue;
                }
                done => return done,
            };

            let followed = self.other_leader();
            let asked = match followed {
                None => None,
                Some(leader) => match forward::read_index(self, &leader).await {
                    Err(ReadError::NoQuorum { missing }) if missing.is_empty() => None,
                    asked => asked?,
                },
            };
            if let Some(index) = asked
                && self.applied_to(index, give_up).await
            {
                return Ok(());
            }
            if self.other_leader() != followed && tokio::time::Instant::now() < give_up {
                continue;
            }
            self.wait_for_leader_change(give_up).await.map_err(|()| ReadError::NoLeader { leader })?;
        }
    }

    /// Confirms leadership with a quorum and waits until everything acknowledged before is applied.
    async fn read_here(&self) -> ReadResult {
        self.check_quorum().map_err(|missing| ReadError::NoQuorum { missing })?;
        self.engine().ensure_linearizable(ReadPolicy::ReadIndex).await.map(drop).map_err(read_error)
    }

    pub(super) async fn read_index_for_another(&self) -> v1::ReadIndexReply {
        use v1::read_index_reply::Result as Wire;
        let result = match self.read_here().await {
            Ok(()) => Wire::Index(self.applied_index()),
            Err(ReadError::NoQuorum { missing }) => Wire::NoQuorum(v1::NoQuorum { missing }),
            Err(_) => Wire::NotLeader(v1::NotLeader { leader: self.other_leader().map(|l| l.raft_id) }),
        };
        v1::ReadIndexReply { result: Some(result) }
    }
}

async fn run_rounds(store: Handle) {
    while let Some(readers) = store.inner.rounds.next() {
        let result = store.read_round().await;
        if result.is_ok() {
            store.answered();
        }
        for reader in readers {
            // The caller may have cancelled.
            let _ = reader.send(result.clone());
        }
    }
}

fn read_error(e: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>) -> ReadError {
    match e {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => {
            ReadError::NoLeader { leader: to.leader_id }
        }
        RaftError::APIError(_) => ReadError::NoQuorum { missing: Vec::new() },
        RaftError::Fatal(e) => fatal(&e).map_or(ReadError::ShuttingDown, ReadError::Storage),
    }
}
