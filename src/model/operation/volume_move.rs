//! The plan of a move of volumes, and the hold that keeps instances off them during the last round of the copy.

use super::{DATA, Operation};
use crate::ClusterState;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::cluster::node::Node;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppName, NodeId, NodeName, ProcessName};
use crate::instance::Instance;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The hold is stored with the operation's input, so it cannot outlive the operation. Its value has a line for each
/// volume, because `apply` reads it, and must not depend on the format of an operation's record.
const HOLD: &str = "held-volumes";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// The name of the first volume.
    pub name: String,
    pub volumes: Vec<MovingVolume>,
    /// The apps that own or mount them.
    pub apps: BTreeSet<AppName>,
    pub destination: NodeId,
    pub destination_name: NodeName,
    /// Move even if an instance could not start at the destination.
    pub force: bool,
    /// For a move that a drain has started: the node, and its version at that time.
    pub drain: Option<(NodeId, u64)>,
    /// Set once the destination's space has been checked; 0 if the size is unknown.
    pub size_bytes: Option<u64>,
    /// The number of ready instances that the move has stopped.
    pub ready_instances: usize,
    /// Stored by the command that moves the volumes.
    pub has_moved: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovingVolume {
    pub key: VolumeKey,
    process: ProcessName,
    source: NodeId,
    created_at: Timestamp,
    modified: u64,
    former_apps: Vec<(AppName, u64)>,
    /// Distinguishes the copy from the original, and from the copies of other moves.
    copied_at: Timestamp,
    /// [`ClusterState::users_modified`] before the last round.
    pub app_modified: u64,
}

impl MovingVolume {
    /// Its record at the start of the move.
    pub fn original(&self) -> VolumeRecord {
        VolumeRecord {
            key: self.key.clone(),
            process: self.process.clone(),
            node: self.source,
            created_at: self.created_at,
            modified: self.modified,
            former_apps: self.former_apps.clone(),
        }
    }

    pub fn copy_on(&self, node: NodeId) -> VolumeRecord {
        VolumeRecord { node, created_at: self.copied_at, ..self.original() }
    }
}

impl VolumeMove {
    pub fn new(state: &ClusterState, records: &[VolumeRecord], destination: &Node, now: Timestamp) -> Self {
        let mut apps = BTreeSet::new();
        let mut volumes = Vec::new();
        for record in records {
            apps.insert(record.key.app.app.clone());
            apps.extend(state.sharers_of(&record.key).iter().map(|app| app.key.app.clone()));
            volumes.push(MovingVolume {
                key: record.key.clone(),
                process: record.process.clone(),
                source: record.node,
                created_at: record.created_at,
                modified: record.modified,
                former_apps: record.former_apps.clone(),
                copied_at: now.max(record.created_at.saturating_add(Duration::from_millis(1))),
                app_modified: 0,
            });
        }

        Self {
            name: records.first().map_or_else(String::new, |record| record.key.to_string()),
            volumes,
            apps,
            destination: destination.id,
            destination_name: destination.name.clone(),
            force: false,
            drain: None,
            size_bytes: None,
            ready_instances: 0,
            has_moved: false,
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = &VolumeKey> {
        self.volumes.iter().map(|volume| &volume.key)
    }

    pub fn contains(&self, key: &VolumeKey) -> bool {
        self.keys().any(|own| own == key)
    }

    /// The change that keeps new instances off the volumes.
    pub fn hold(&self, operation: &Operation) -> SettingChange {
        SettingChange::set(operation.hold_key(), Vec::from_iter(self.keys().map(hold_line)).join("\n"))
    }
}

impl Operation {
    pub fn hold_key(&self) -> String {
        format!("{}{HOLD}", self.input_prefix())
    }
}

impl ClusterState {
    /// Whether a move is in its last round, during which nothing may mount the volume.
    pub fn is_volume_held(&self, key: &VolumeKey) -> bool {
        let holds = self.settings_under(DATA).filter(|(name, _)| name.ends_with(HOLD));
        holds.flat_map(|(_, hold)| hold.value.lines()).any(|line| line == hold_line(key))
    }

    /// The instances that use any of the volumes and have not stopped.
    pub fn users_of_any<'k>(&self, keys: impl Iterator<Item = &'k VolumeKey>) -> Vec<&Instance> {
        let users: BTreeMap<_, _> =
            keys.flat_map(|key| self.users_of(key)).map(|user| (user.id, &**user)).collect();
        users.into_values().collect()
    }
}

fn hold_line(key: &VolumeKey) -> String {
    format!("{}/{}/{}.{}", key.app.tenant, key.app.app, key.name, key.slot)
}
