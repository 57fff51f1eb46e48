//! The contents of volumes, standbys and backups. Writes form a tree, and a copy's content is its latest write.

use nodectl_model::ClusterState;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// A write, with all those before it. The default is an empty directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Data(Option<usize>);

/// A volume's node, its time of creation, and its key before any rename.
type Directory = (NodeId, Timestamp, VolumeKey);

#[derive(Clone, Default)]
pub struct Disks {
    /// These nodes take no further copies.
    pub full: BTreeSet<NodeId>,
    pub backups: BTreeMap<String, Data>,
    /// By the standby's id and the volume's name.
    pub standbys: BTreeMap<(u64, String), Data>,
    directories: BTreeMap<Directory, Data>,
    /// The data that each write was added to.
    parents: Vec<Data>,
}

impl Disks {
    pub fn read(&self, record: &VolumeRecord) -> Data {
        self.directories.get(&directory(record)).copied().unwrap_or_default()
    }

    pub fn replace(&mut self, record: &VolumeRecord, data: Data) {
        self.directories.insert(directory(record), data);
    }

    pub fn write(&mut self, record: &VolumeRecord) -> Data {
        let data = Data(Some(self.parents.len()));
        self.parents.push(self.read(record));
        self.replace(record, data);
        data
    }

    /// Whether `data` has every write of `part`.
    pub fn includes(&self, data: Data, part: Data) -> bool {
        std::iter::successors(Some(data), |it| Some(self.parents[it.0?])).any(|it| it == part)
    }

    /// Whether a user can get at the data: in a volume, in the trash or in a backup.
    pub fn has_copy(&self, state: &ClusterState, data: Data) -> bool {
        let records = state.nodes.keys().flat_map(|node| state.volumes_kept_on(*node));
        let mut copies = records.map(|record| self.read(record)).chain(self.backups.values().copied());
        data == Data::default() || copies.any(|copy| self.includes(copy, data))
    }
}

fn directory(record: &VolumeRecord) -> Directory {
    let first = record.former_records().next().map_or_else(|| record.key.clone(), |former| former.key);
    (record.node, record.created_at, first)
}
