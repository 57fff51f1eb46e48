//! Reads a stopped store and creates a new one from a state, for recovery and restore.

use super::Config;
use super::error::Error;
use super::hub::View;
use super::open::{Store, finish, open_store};
use super::storage::disk::{Disk, Name, Op};
use super::storage::encryption::Encryption;
use super::storage::envelope::{Kind, seal};
use super::storage::parts::{Opened, Parts};
use super::storage::snapshot::{self, Applied};
use super::types::{
    LeaderId, LogId, Member, Membership, StoredMembership, Vote, log_id_to_wire, open_entry, vote_to_wire,
};
use nodectl_model::command::{Action, Command};
use nodectl_model::ids::{NodeId, RaftId};
use nodectl_model::time::Timestamp;
use nodectl_pki::StorageKey;
use nodectl_proto::v1;
use openraft::EntryPayload;
use openraft::vote::{RaftLeaderId, RaftVote};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The contents of a stopped server's store.
pub struct Survivor {
    /// The state with the whole log applied, including uncommitted entries.
    pub view: View,
    pub raft_id: u64,
    /// Index of the last entry.
    pub last_index: u64,
    pub last_term: u64,
    /// The highest index that this server knows to be committed.
    pub committed_index: u64,
    /// The voters of the last membership in the log.
    pub voters: BTreeMap<u64, Member>,
    /// The highest term this server has seen.
    pub term: u64,
}

/// Reads the store in `dir`, including its whole log. The store must not be running.
///
/// # Errors
/// The same as [`super::open()`]. Nothing is changed.
pub fn examine(dir: &Path, key: Option<StorageKey>) -> Result<Survivor, Error> {
    let config = Config { key, ..Config::new(dir) };
    let store = open_store(&config)?;
    let damaged = |what: String| Error::Damaged { dir: dir.to_owned(), what };

    let Store { disk, recovered, raft_id, .. } = store;
    let Applied { last, mut membership, mut view } = recovered.applied;
    let mut last = last;
    loop {
        let next = last.map_or(0, |id| id.index + 1);
        let records = disk.entries(next..u64::MAX, 4 << 20).map_err(Error::io("read the log"))?;
        if records.is_empty() {
            break;
        }

        for (index, record) in records {
            let entry = open_entry(index, &record).map_err(|fault| damaged(fault.to_string()))?;
            match &entry.payload {
                EntryPayload::Normal(command) => {
                    let command = command.decode().map_err(|fault| damaged(fault.to_string()))?;
                    view.apply(index, &command);
                }
                EntryPayload::Membership(next) => {
                    membership = StoredMembership::new(Some(entry.log_id), next.clone());
                }
                EntryPayload::Blank => {}
            }
            last = Some(entry.log_id);
        }
    }

    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let members = membership.nodes().filter(|(id, _)| voters.contains(id));
    let committed = recovered.index.committed.max(recovered.index.purged);

    Ok(Survivor {
        raft_id,
        last_index: last.map_or(0, |id| id.index),
        last_term: last.map_or(0, |id| id.leader_id.term),
        committed_index: committed.map_or(0, |id| id.index),
        voters: members.map(|(id, member)| (*id, member.clone())).collect(),
        term: recovered.index.vote.map_or(0, |vote| vote.leader_id().term),
        view,
    })
}

/// The initial contents of a new store.
pub struct Seed {
    pub view: View,
    /// The only server of the new cluster.
    pub node: NodeId,
    /// The address at which other nodes will reach it.
    pub address: String,
    /// The end of this node's previous store in the same cluster; `None` if it was not a server.
    pub after: Option<After>,
    /// The current time on this machine's clock.
    pub at: Timestamp,
    /// The key of `node`, which encrypts the store.
    pub key: StorageKey,
}

/// The last term and index of a previous store.
#[derive(Clone, Copy, Debug, Default)]
pub struct After {
    pub term: u64,
    pub index: u64,
}

/// Creates a store in the new directory `dir`, for a new incarnation of the cluster without its previous
/// servers. Returns the server's RaftId once the store is durable.
///
/// # Errors
/// I/O errors. A partially created store is left in place.
pub fn seed(dir: &Path, seed: Seed) -> Result<u64, Error> {
    let Seed { mut view, node, address, after, at, key } = seed;
    let before = after.unwrap_or_default();
    let index = view.state.index.max(before.index) + 1;
    let action = Action::Reincarnate { survivor: after.map(|_| node) };
    let command = Command::new(view.state.now.max(at), "operator", action);
    if let Some(refused) = view.apply(index, &command).result {
        return Err(Error::Start(refused.to_string()));
    }
    let RaftId(raft_id) = match view.state.nodes.get(&node).and_then(|node| node.raft_id) {
        Some(given) => given,
        None => view.state.fresh_raft_id(),
    };
    // Use a higher term, so that every earlier election and vote precedes this one.
    let leader = LeaderId::new(before.term + 1, raft_id);
    let last = LogId::new(leader, index);
    let members = BTreeMap::from([(raft_id, Member { address, node_id: node.to_string() })]);
    let membership = Membership::new(vec![BTreeSet::from([raft_id])], members);
    let membership = membership.map_err(|e| Error::Start(e.to_string()))?;
    let membership = StoredMembership::new(Some(last), membership);
    let applied = Applied { last: Some(last), membership, view };

    let snapshots = dir.join("snapshots");
    fs::create_dir_all(&snapshots).map_err(Error::io(format!("make {}", snapshots.display())))?;
    let encryption = Encryption::new(Some(key));
    encryption.turn_on();
    let file = snapshot::write(&snapshots, &applied, &encryption).map_err(Error::io("write the state"))?;
    let opened = Parts::open(dir, raft_id, Config::new(dir).segment_bytes, false, &encryption);
    let Opened { disk, identity, .. } = opened.map_err(Error::io("make the log"))?;
    let pointers = v1::SnapshotPointers { snapshots: vec![file.to_pointer(applied.last)] };
    let purged = v1::PurgedRecord { log_id: Some(log_id_to_wire(&last)) };
    let vote = vote_to_wire(&Vote::from_leader_id(leader, false));
    let ops = [
        put(Name::Snapshots, Kind::SnapshotPointers, &pointers),
        put(Name::Purged, Kind::Purged, &purged),
        put(Name::Vote, Kind::Vote, &vote),
    ];
    disk.write(&ops).and_then(|()| disk.sync()).map_err(Error::io("write the store"))?;
    drop(disk);
    finish(dir, &identity).map_err(Error::io("finish the store"))?;
    Ok(raft_id)
}

fn put(name: Name, kind: Kind, message: &impl prost::Message) -> Op {
    Op::Put { name, record: seal(kind, name.as_str().as_bytes(), message).into() }
}
