//! openraft's types as this cluster uses them, and their mapping to the store's messages.
//! openraft's own types are never serialised: their layout may change with its versions.

use super::storage::envelope::{Fault, Kind, open, seal};
use bytes::Bytes;
use nodectl_model::command::{Command, Outcome};
use nodectl_model::time::Timestamp;
use nodectl_proto::convert;
use nodectl_proto::v1;
use openraft::entry::RaftEntry;
use openraft::vote::{RaftLeaderId, RaftVote};
use openraft::{EntryPayload, alias};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

openraft::declare_raft_types!(
    /// Node ids are RaftIds. Each identifies one incarnation of a server's store and is never reused.
    pub TypeConfig:
        D = Encoded,
        R = Response,
        NodeId = u64,
        Node = Member,
);

pub(super) type LogId = alias::LogIdOf<TypeConfig>;
pub(super) type LeaderId = alias::LeaderIdOf<TypeConfig>;
pub(super) type Vote = alias::VoteOf<TypeConfig>;
pub(super) type Entry = alias::EntryOf<TypeConfig>;
pub(super) type Membership = openraft::Membership<u64, Member>;
pub(super) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;

/// The protobuf key of `Command.at_ms`: field 1, a varint.
const AT_MS_KEY: u8 = 1 << 3;

/// A command as stored in the log: an encoded `nodectl.v1.Command`. It is encoded once, when proposed, and
/// every server applies the command decoded from these bytes, so a replay after a restart gives the same
/// result.
#[derive(Clone)]
pub struct Encoded {
    bytes: Bytes,
    /// The sealed record of the command's log entry, once there is one. Cached because the same record is
    /// written to disk and sent to peers.
    sealed: Option<(LogId, Bytes)>,
}

impl PartialEq for Encoded {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Encoded {}

impl Encoded {
    pub(super) fn new(command: &Command) -> Self {
        Self::of(v1::Command::from(command).encode_to_vec().into())
    }

    pub(super) fn of(bytes: Bytes) -> Self {
        Self { bytes, sealed: None }
    }

    /// The same command at another time, without encoding it again: `at_ms` is the first field.
    pub(super) fn with_time(&self, at: Timestamp) -> Self {
        let time = v1::Command { at_ms: at.unix_ms, ..v1::Command::default() };
        let mut rest = &self.bytes[..];
        if let Some((&AT_MS_KEY, mut after)) = rest.split_first()
            && prost::encoding::decode_varint(&mut after).is_ok()
        {
            rest = after;
        }

        let mut bytes = Vec::with_capacity(time.encoded_len() + rest.len());
        time.encode(&mut bytes).expect("a Vec grows");
        bytes.extend_from_slice(rest);
        Self::of(bytes.into())
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// # Errors
    /// The bytes are not a valid command, or the command is from a newer version.
    pub(super) fn decode(&self) -> Result<Command, Fault> {
        let wire = v1::Command::decode(self.bytes.clone())
            .map_err(|e| Fault::Newer(format!("holds a command of an unknown layout ({e})")))?;
        Command::try_from(wire).map_err(|e: convert::Error| {
            if e.newer {
                Fault::Newer(format!("holds a command that is not known here: {e}"))
            } else {
                Fault::Damaged(format!("holds an invalid command: {e}"))
            }
        })
    }
}

impl fmt::Debug for Encoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.bytes.len())
    }
}

impl fmt::Display for Encoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The outcome of an entry; `None` for Raft's internal entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response(pub(super) Option<Outcome>);

/// A server's entry in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The address at which peers reach the server; empty while it is the only one.
    pub address: String,
    /// The machine's id, 32 hex digits; empty when not known yet.
    pub node_id: String,
}

pub(super) fn log_id_to_wire(id: &LogId) -> v1::LogId {
    let leader = v1::LeaderId { term: id.leader_id.term, raft_id: id.leader_id.node_id };
    v1::LogId { leader: Some(leader), index: id.index }
}

pub(super) fn log_id_from_wire(id: v1::LogId) -> Result<LogId, Fault> {
    let leader = id.leader.ok_or_else(|| Fault::Damaged("has a log id without a leader".into()))?;
    Ok(LogId::new(LeaderId::new(leader.term, leader.raft_id), id.index))
}

pub(super) fn optional_log_id(id: Option<v1::LogId>) -> Result<Option<LogId>, Fault> {
    id.map(log_id_from_wire).transpose()
}

pub(super) fn vote_to_wire(vote: &Vote) -> v1::Vote {
    let leader = vote.leader_id();
    v1::Vote {
        leader: Some(v1::LeaderId { term: leader.term, raft_id: leader.node_id }),
        committed: vote.is_committed(),
    }
}

pub(super) fn vote_from_wire(vote: v1::Vote) -> Result<Vote, Fault> {
    let leader = vote.leader.ok_or_else(|| Fault::Damaged("has a vote for nobody".into()))?;
    Ok(Vote::from_leader_id(LeaderId::new(leader.term, leader.raft_id), vote.committed))
}

pub(super) fn membership_to_wire(membership: &Membership) -> v1::Membership {
    v1::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|voters| v1::VoterSet { raft_ids: voters.iter().copied().collect() })
            .collect(),
        members: membership
            .nodes()
            .map(|(id, member)| v1::Member {
                raft_id: *id,
                address: member.address.clone(),
                node_id: member.node_id.clone(),
            })
            .collect(),
    }
}

pub(super) fn membership_from_wire(membership: v1::Membership) -> Result<Membership, Fault> {
    let configs: Vec<BTreeSet<u64>> =
        membership.configs.into_iter().map(|set| set.raft_ids.into_iter().collect()).collect();
    if configs.is_empty() {
        return Ok(Membership::default());
    }

    let members: BTreeMap<u64, Member> = membership
        .members
        .into_iter()
        .map(|m| (m.raft_id, Member { address: m.address, node_id: m.node_id }))
        .collect();
    Membership::new(configs, members).map_err(|e| Fault::Damaged(format!("has an invalid membership: {e}")))
}

pub(super) fn stored_membership_to_wire(stored: &StoredMembership) -> v1::StoredMembership {
    v1::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_wire),
        membership: Some(membership_to_wire(stored.membership())),
    }
}

pub(super) fn stored_membership_from_wire(stored: v1::StoredMembership) -> Result<StoredMembership, Fault> {
    let membership = membership_from_wire(stored.membership.unwrap_or_default())?;
    Ok(StoredMembership::new(optional_log_id(stored.log_id)?, membership))
}

/// Like [`seal_entry`], and caches the record in the entry's command.
pub(super) fn seal_in_place(entry: &mut Entry) -> Bytes {
    let record = seal_entry(entry);
    if let EntryPayload::Normal(command) = &mut entry.payload {
        command.sealed = Some((entry.log_id, record.clone()));
    }
    record
}

/// Encodes the entry as a sealed record bound to its log index.
pub(super) fn seal_entry(entry: &Entry) -> Bytes {
    use v1::stored_entry::Payload;

    if let EntryPayload::Normal(Encoded { sealed: Some((id, record)), .. }) = &entry.payload
        && *id == entry.log_id
    {
        return record.clone();
    }

    let payload = match &entry.payload {
        EntryPayload::Blank => Payload::Blank(v1::Blank {}),
        EntryPayload::Normal(command) => Payload::Command(command.bytes.clone()),
        EntryPayload::Membership(membership) => Payload::Membership(membership_to_wire(membership)),
    };
    let message = v1::StoredEntry { id: Some(log_id_to_wire(&entry.log_id)), payload: Some(payload) };
    seal(Kind::Entry, &entry.log_id.index.to_be_bytes(), &message).into()
}

/// Decodes the entry in the record stored at `index`.
pub(super) fn open_entry(index: u64, record: &Bytes) -> Result<Entry, Fault> {
    use v1::stored_entry::Payload;

    let read = || -> Result<Entry, Fault> {
        let message: v1::StoredEntry = open(Kind::Entry, &index.to_be_bytes(), record)?;
        let id = message.id.ok_or_else(|| Fault::Damaged("has no log id".into()))?;
        if id.index != index {
            return Err(Fault::Damaged(format!("says that it is entry {}", id.index)));
        }

        let id = log_id_from_wire(id)?;
        let payload = match message.payload {
            Some(Payload::Blank(_)) => EntryPayload::Blank,
            Some(Payload::Command(bytes)) => {
                EntryPayload::Normal(Encoded { bytes, sealed: Some((id, record.clone())) })
            }
            Some(Payload::Membership(m)) => EntryPayload::Membership(membership_from_wire(m)?),
            None => return Err(Fault::Newer("is of a kind of entry that is not known here".into())),
        };
        Ok(Entry::new(id, payload))
    };

    read().map_err(|fault| fault.within(&format!("log entry {index}")))
}

/// Converts an append request to its wire form. Entries are sent as their sealed log records.
pub(super) fn append_to_wire(
    to: u64,
    request: &openraft::raft::AppendEntriesRequest<TypeConfig>,
) -> v1::AppendRequest {
    v1::AppendRequest {
        to,
        vote: Some(vote_to_wire(&request.vote)),
        previous: request.prev_log_id.as_ref().map(log_id_to_wire),
        first_index: request.entries.first().map_or(0, |entry| entry.log_id.index),
        entries: request.entries.iter().map(seal_entry).collect(),
        commit: request.leader_commit.as_ref().map(log_id_to_wire),
    }
}

/// # Errors
/// The request is corrupt or comes from a newer version.
pub(super) fn append_from_wire(
    message: v1::AppendRequest,
) -> Result<openraft::raft::AppendEntriesRequest<TypeConfig>, Fault> {
    let entries = message
        .entries
        .iter()
        .zip(message.first_index..)
        .map(|(record, index)| open_entry(index, record))
        .collect::<Result<_, _>>()?;
    Ok(openraft::raft::AppendEntriesRequest {
        vote: vote_from_wire(message.vote.unwrap_or_default())?,
        prev_log_id: optional_log_id(message.previous)?,
        entries,
        leader_commit: optional_log_id(message.commit)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::command::Action;

    fn entry(index: u64, by: &str) -> Entry {
        let action = Action::InitCluster { cluster_id: 7, timing: Default::default() };
        let command = Encoded::new(&Command::new(Default::default(), by, action));
        Entry::new(LogId::new(LeaderId::new(1, 1), index), EntryPayload::Normal(command))
    }

    #[test]
    fn a_new_time_gives_the_same_bytes_as_a_new_encoding() {
        let at = |ms| {
            let action = Action::InitCluster { cluster_id: 7, timing: Default::default() };
            Encoded::new(&Command::new(Timestamp::from_unix_ms(ms), "anna", action))
        };
        for old in [0, 1, 1_800_000_000_000] {
            for new in [0, 127, 1_800_000_000_001] {
                assert_eq!(at(old).with_time(Timestamp::from_unix_ms(new)).bytes(), at(new).bytes());
            }
        }
    }

    #[test]
    fn cached_entry_encoding_is_invalidated_when_the_index_changes() {
        let plain = seal_entry(&entry(5, "anna"));
        let mut kept = entry(5, "anna");
        assert_eq!(seal_in_place(&mut kept), plain);
        assert_eq!(seal_entry(&kept), plain);

        let read = open_entry(5, &plain).expect("sound");
        assert_eq!(seal_entry(&read), plain);
        for mut moved in [kept, read] {
            moved.log_id.index = 6;
            assert_eq!(seal_entry(&moved), seal_entry(&entry(6, "anna")));
            assert_eq!(open_entry(6, &seal_entry(&moved)).expect("sound").log_id.index, 6);
        }
    }
}
