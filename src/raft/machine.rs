//! openraft's state machine: applies committed entries to the `ClusterState`, and takes and
//! installs snapshots. It lives in memory; a restart reads the last snapshot and the log.

use super::hub::Hub;
use super::storage::envelope::Fault;
use super::storage::snapshot::{self, Applied, SnapshotFile};
use super::storage::snapshot_store::Snapshots;
use super::transitions::Transition;
use super::types::{Encoded, Entry, LogId, Response, SnapshotMeta, StoredMembership, TypeConfig};
use futures_util::{Stream, StreamExt};
use nodectl_base::background::blocking;
use nodectl_model::command::{Outcome, Touched};
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tokio::sync::Notify;

/// Counts command bytes since the last snapshot, and requests one past the limit.
pub(super) struct SnapshotTrigger {
    bytes: u64,
    limit_bytes: u64,
    pub too_much: Arc<Notify>,
}

impl SnapshotTrigger {
    pub fn new(limit_bytes: u64) -> Self {
        Self { bytes: 0, limit_bytes, too_much: Arc::default() }
    }

    fn add(&mut self, command: &Encoded) {
        self.bytes += command.len() as u64;
        if self.bytes >= self.limit_bytes {
            self.bytes = 0;
            self.too_much.notify_one();
        }
    }
}

pub(super) struct Machine {
    applied: Applied,
    hub: Hub,
    snapshots: Arc<Snapshots>,
    growth: SnapshotTrigger,
}

impl Machine {
    pub fn new(applied: Applied, hub: Hub, snapshots: Arc<Snapshots>, growth: SnapshotTrigger) -> Self {
        hub.reach(applied.last.map_or(0, |id| id.index));
        snapshots.encryption.follow_level(applied.view.state.feature_level);
        Self { applied, hub, snapshots, growth }
    }

    fn apply_entry(&mut self, entry: &Entry, touched: &mut Touched) -> io::Result<Response> {
        let response = match &entry.payload {
            EntryPayload::Blank => Response(None),
            EntryPayload::Membership(membership) => {
                self.applied.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                Response(None)
            }
            EntryPayload::Normal(command) => {
                let mut outcome = self.apply_command(entry.log_id.index, command)?;
                self.snapshots.encryption.follow_level(self.applied.view.state.feature_level);
                self.growth.add(command);
                touched.merge(std::mem::take(&mut outcome.touched));
                Response(Some(outcome))
            }
        };
        self.applied.last = Some(entry.log_id);
        Ok(response)
    }

    fn apply_command(&mut self, index: u64, encoded: &Encoded) -> io::Result<Outcome> {
        let command = encoded.decode().map_err(|fault| halt(index, fault))?;
        let recorder = command.call.and_then(|call| self.hub.recorders.take(call));
        let recording = recorder.map(|recorder| (recorder, Box::new(self.applied.view.state.clone())));

        // A panic here would hit every server at the same entry. Report it to Raft as an error, so that Raft
        // does not hang.
        let view = &mut self.applied.view;
        let outcome = catch_unwind(AssertUnwindSafe(|| view.apply(index, &command))).map_err(|_| {
            io::Error::other(format!("log entry {index} could not be applied: this is a bug in nodectl"))
        })?;

        if let Some((recorder, before)) = recording.filter(|_| outcome.result.is_none()) {
            // The proposer may have cancelled.
            let _ = recorder.send(Transition { before, after: Box::new(view.state.clone()) });
        }
        Ok(outcome)
    }
}

fn halt(index: u64, fault: Fault) -> io::Error {
    let advice = match fault {
        Fault::Damaged(_) => "",
        Fault::Newer(_) => concat!(
            ": this server runs nodectl ",
            env!("CARGO_PKG_VERSION"),
            ", a newer version wrote this; install that version here and start again"
        ),
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("log entry {index} {fault}{advice}"))
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied.last, self.applied.membership.clone()))
    }

    /// Publishes one view for the whole batch before replying, so a proposer finds its change in the view.
    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut touched = Touched::default();
        let mut replies = Vec::new();
        let mut changed = false;
        let mut failed = Ok(());
        while let Some(item) = entries.next().await {
            let (entry, responder) = match item {
                Ok(item) => item,
                Err(e) => {
                    failed = Err(e);
                    break;
                }
            };
            match self.apply_entry(&entry, &mut touched) {
                Ok(response) => {
                    changed |= response.0.is_some();
                    replies.extend(responder.map(|responder| (responder, response)));
                }
                Err(e) => {
                    tracing::error!(error = %e, "this server must stop");
                    failed = Err(e);
                    break;
                }
            }
        }

        if changed {
            self.hub.publish(self.applied.view.clone(), &touched);
        }
        self.hub.reach(self.applied.last.map_or(0, |id| id.index));

        for (responder, response) in replies {
            responder.send(response);
        }

        failed
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.growth.bytes = 0;
        Builder { applied: self.applied.clone(), snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let source = file.clone();
        let encryption = self.snapshots.encryption.clone();
        let applied = blocking(move || Ok(snapshot::read(&source, &encryption)?), io::Error::other).await?;
        if applied.meta() != *meta {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot is not the one that was announced",
            ));
        }

        self.snapshots.install(meta.clone(), file).await?;
        self.snapshots.encryption.follow_level(applied.view.state.feature_level);
        self.applied = applied;
        self.growth.bytes = 0;
        self.hub.replace(self.applied.view.clone());
        self.hub.reach(meta.last_log_id.map_or(0, |id| id.index));

        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotFile>>> {
        Ok(self.snapshots.newest().map(|(meta, snapshot)| openraft::Snapshot { meta, snapshot }))
    }
}

impl Drop for Machine {
    /// Raft has shut down or failed: wake the watchers, since no newer view will come.
    fn drop(&mut self) {
        self.hub.close();
    }
}

/// A point-in-time copy of the state, written while the state machine keeps applying entries.
pub(super) struct Builder {
    applied: Applied,
    snapshots: Arc<Snapshots>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotFile>> {
        let newest = self.snapshots.build(std::mem::take(&mut self.applied)).await?;

        // The build may have been skipped. openraft ignores a result that is no newer than its last snapshot.
        let (meta, snapshot) = newest.unwrap_or_default();
        Ok(openraft::Snapshot { meta, snapshot })
    }
}
