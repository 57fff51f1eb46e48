//! Validates an existing store at startup, before any of it is used. The checks detect:
//!
//! - a corrupt or misplaced record, by its checksum;
//! - a gap in the log or between the snapshot and the log, and ids out of order;
//! - a truncated log or a vote that regressed, by the committed record and the watermark (`watermark.rs`).
//!   The watermark covers every sync before a crash, but may be some seconds behind after a power cut;
//! - a watermark without its store, or a store without its watermark.
//!
//! They cannot detect a log tail that was lost together with its watermark update.

use super::disk::{Disk, Name};
use super::encryption::Encryption;
use super::envelope::{Fault, Kind, open};
use super::log::Index;
use super::snapshot::{self, Applied, SnapshotFile};
use super::watermark::Known;
use crate::types::{LogId, SnapshotMeta, Vote, open_entry, optional_log_id, vote_from_wire};
use nodectl_proto::v1;
use openraft::EntryPayload;
use prost::Message;
use std::path::Path;

/// Read size for scanning the log.
const SCAN_BYTES: usize = 4 << 20;

/// The validated contents of a store.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub index: Index,
    /// The state at the newest intact snapshot.
    pub applied: Applied,
    /// Newest first.
    pub snapshots: Vec<(SnapshotMeta, SnapshotFile)>,
    /// Whether an interrupted purge left entries behind.
    pub leftover: bool,
}

/// The named record; `None` if it was never written.
pub(crate) fn named<M: Message + Default>(
    disk: &dyn Disk,
    name: Name,
    kind: Kind,
) -> Result<Option<M>, Fault> {
    let description = format!("the record `{}`", name.as_str());
    let record = disk.get(name).map_err(|e| Fault::Damaged(format!("{description} can't be read: {e}")))?;
    record
        .map(|record| open(kind, name.as_str().as_bytes(), &record))
        .transpose()
        .map_err(|f| f.within(&description))
}

/// Reads and checks everything.
pub(crate) fn recover(
    disk: &dyn Disk,
    snapshots: &Path,
    known: &Known,
    encryption: &Encryption,
) -> Result<Recovered, Fault> {
    let vote: Option<v1::Vote> = named(disk, Name::Vote, Kind::Vote)?;
    let committed: Option<v1::CommittedRecord> = named(disk, Name::Committed, Kind::Committed)?;
    let purged: Option<v1::PurgedRecord> = named(disk, Name::Purged, Kind::Purged)?;
    let mut index = Index::default();
    index.vote = vote.map(vote_from_wire).transpose()?;
    index.committed = optional_log_id(committed.and_then(|record| record.log_id))?;
    index.purged = optional_log_id(purged.and_then(|record| record.log_id))?;

    let scan = scan(disk, index.purged, known.last)?;
    index.last = scan.last.or(index.purged);
    let (applied, kept) = newest_snapshot(disk, snapshots, index.purged, encryption)?;
    check_end(&index, known, applied.last, scan.matches_mark)?;

    Ok(Recovered { index, applied, snapshots: kept, leftover: scan.leftover })
}

struct Scan {
    last: Option<LogId>,
    leftover: bool,
    /// Whether the watermark's entry is in the log with the same id, or was purged.
    matches_mark: bool,
}

/// Checks that every entry is in order, intact and decodable by this version.
fn scan(disk: &dyn Disk, purged: Option<LogId>, marked: Option<LogId>) -> Result<Scan, Fault> {
    let mut scan = Scan { last: None, leftover: false, matches_mark: marked.is_none() || marked <= purged };
    let mut previous = purged;
    let mut next = 0;
    loop {
        let records = disk
            .entries(next..u64::MAX, SCAN_BYTES)
            .map_err(|e| Fault::Damaged(format!("the log can't be read: {e}")))?;
        let Some((newest, _)) = records.last() else { return Ok(scan) };
        next = newest.saturating_add(1);

        for (index, record) in &records {
            if purged.is_some_and(|purged| *index <= purged.index) {
                scan.leftover = true;
                continue;
            }

            let entry = open_entry(*index, record)?;
            let expected = previous.map_or(0, |id| id.index + 1);
            if *index != expected {
                return Err(Fault::Damaged(format!("the log has a hole: entry {expected} is missing")));
            }
            if previous.is_some_and(|id| id.leader_id > entry.log_id.leader_id) {
                return Err(Fault::Damaged(format!(
                    "log entry {index} is of an earlier term than the one before it"
                )));
            }

            if let EntryPayload::Normal(command) = &entry.payload {
                command.decode().map_err(|fault| fault.within(&format!("log entry {index}")))?;
            }
            scan.matches_mark |= marked == Some(entry.log_id);
            previous = Some(entry.log_id);
            scan.last = previous;
        }
    }
}

/// Checks that no acknowledged entry is missing from the end of the log.
fn check_end(index: &Index, known: &Known, snapshot: Option<LogId>, matches_mark: bool) -> Result<(), Fault> {
    let reach = index.last.max(snapshot);
    let end = reach.map_or("is empty".to_owned(), |id| format!("ends at entry {}", id.index));
    if let Some(marked) = known.last {
        if reach.is_none_or(|reach| reach.index < marked.index) {
            return Err(Fault::Damaged(format!(
                "the log {end}, but entry {} had been written and acknowledged",
                marked.index
            )));
        }
        if !matches_mark && snapshot.is_none_or(|snapshot| snapshot.index < marked.index) {
            return Err(Fault::Damaged(format!(
                "log entry {} is not the one that was acknowledged",
                marked.index
            )));
        }
    }

    if let Some(committed) = index.committed
        && reach.is_none_or(|reach| reach.index < committed.index)
    {
        return Err(Fault::Damaged(format!("the log {end}, but entry {} was committed", committed.index)));
    }

    let newest_vote = known.vote.as_ref().map(rank);
    if newest_vote > index.vote.as_ref().map(rank) {
        return Err(Fault::Damaged("the vote is older than the one that was given".into()));
    }

    match (&index.vote, reach) {
        (None, Some(_)) => Err(Fault::Damaged("the vote is missing".into())),
        (Some(vote), Some(reach)) if vote.leader_id.term < reach.leader_id.term => {
            Err(Fault::Damaged("the vote is older than the log".into()))
        }
        _ => Ok(()),
    }
}

fn rank(vote: &Vote) -> (u64, u64, bool) {
    (vote.leader_id.term, vote.leader_id.node_id, vote.committed)
}

type RetainedSnapshots = Vec<(SnapshotMeta, SnapshotFile)>;

/// The state at the newest intact snapshot that the log continues from.
fn newest_snapshot(
    disk: &dyn Disk,
    dir: &Path,
    purged: Option<LogId>,
    encryption: &Encryption,
) -> Result<(Applied, RetainedSnapshots), Fault> {
    let pointers: Option<v1::SnapshotPointers> = named(disk, Name::Snapshots, Kind::SnapshotPointers)?;
    let pointers = pointers.unwrap_or_default().snapshots;
    let mut damage = None;
    for (position, pointer) in pointers.iter().enumerate() {
        let file = SnapshotFile::from_pointer(dir, pointer)?;
        let applied = match snapshot::read(&file, encryption) {
            Ok(applied) => applied,
            Err(newer @ Fault::Newer(_)) => return Err(newer),
            Err(fault) => {
                damage.get_or_insert(fault);
                continue;
            }
        };
        if applied.last < purged {
            break;
        }
        if let Some(fault) = &damage {
            tracing::warn!(%fault, "the newest snapshot is damaged: starting from the one before it and the log");
        }

        let mut kept = vec![(applied.meta(), file)];
        for older in &pointers[position + 1..] {
            let file = SnapshotFile::from_pointer(dir, older)?;
            // Only its position in the list matters here; the file is validated when it is used.
            let meta = SnapshotMeta { last_log_id: optional_log_id(older.last)?, ..SnapshotMeta::default() };
            kept.push((meta, file));
        }

        return Ok((applied, kept));
    }

    match (damage, purged) {
        (Some(fault), _) => Err(fault),
        (None, Some(purged)) => Err(Fault::Damaged(format!(
            "the log starts after entry {}, and there is no snapshot that reaches it",
            purged.index
        ))),
        (None, None) => Ok(Default::default()),
    }
}
