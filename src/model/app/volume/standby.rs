//! The `standby` key of a process, and the record of a standby: a copy of one instance's volumes on another node.
//! `scheduler::standby` has the decisions.

use super::VolumeRecord;
use crate::ClusterState;
use crate::app::job::schedule::format_time;
use crate::cluster::records::STANDBY;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, AppName, NodeId, TenantName};
use crate::syntax::quantity::Span;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

pub const PREFIX: &str = "standby/";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StandbySpec {
    pub every: Duration,
    /// `None` leaves the failover to a person.
    pub max_loss: Option<Duration>,
    pub max_pause: Duration,
}

impl Default for StandbySpec {
    fn default() -> Self {
        Self { every: Duration::from_mins(1), max_loss: None, max_pause: Duration::from_secs(1) }
    }
}

impl fmt::Display for StandbySpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "every {}, max_pause {}", Span(self.every), Span(self.max_pause))?;
        self.max_loss.map_or(Ok(()), |loss| write!(f, ", max_loss {}", Span(loss)))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// Random. It is the epoch of the rounds: volumes that move or are replaced get another standby.
    pub id: u64,
    pub tenant: TenantName,
    pub app: AppName,
    pub slot: u32,
    /// Each name, with the time of creation that identifies the volume.
    pub volumes: BTreeMap<String, Timestamp>,
    pub source: NodeId,
    pub node: NodeId,
    pub phase: Phase,
    /// It takes no more rounds, but stays until its successor has one.
    pub is_superseded: bool,
    /// The node has this round or a later one.
    pub sealed: Option<SealedRound>,
    pub attempted_at: Timestamp,
    /// The number of rounds that were dropped since the last sealed one.
    pub failures: u32,
    pub problem: Option<String>,
    /// The [`ClusterState::loss_of`] the volumes for which a person has ordered the failover.
    pub approved_outage: Option<Timestamp>,
    /// The nodes whose disks had no space for a round since the last sealed one, and when. A successor inherits them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub full_nodes: Vec<(NodeId, Timestamp)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Copying,
    /// It takes no more rounds. `at` is the time of creation of the new volumes.
    Promoting {
        at: Timestamp,
    },
    /// The record stays for the alert.
    Promoted {
        at: Timestamp,
        lost_until: Timestamp,
    },
    /// Its copies are listed in the trash as volumes created `at`, and its node has yet to move them. Since level 6.
    Trashed {
        at: Timestamp,
    },
    /// The record stays until its node has deleted the copy.
    Retired,
}

/// The time and the log index at the start of a round. The round has every earlier write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedRound {
    pub at: Timestamp,
    pub index: u64,
}

impl Standby {
    pub fn key(&self) -> String {
        format!("{PREFIX}{:016x}", self.id)
    }

    pub fn app_key(&self) -> AppKey {
        AppKey { tenant: self.tenant.clone(), app: self.app.clone() }
    }

    /// The name of its first volume.
    pub fn name(&self) -> String {
        format!("{}/{}.{}", self.app_key(), self.volumes.keys().next().map_or("", String::as_str), self.slot)
    }

    pub fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Copying | Phase::Promoting { .. })
    }

    pub fn is_of(&self, record: &VolumeRecord) -> bool {
        record.node == self.source
            && record.key.slot == self.slot
            && self.volumes.get(&record.key.name) == Some(&record.created_at)
            && record.key.app == self.app_key()
    }

    /// Whether `record` is that of one of its copies in the trash. The app may have been renamed since.
    pub fn is_trashed_as(&self, record: &VolumeRecord) -> bool {
        let app = self.app_key();
        self.phase == (Phase::Trashed { at: record.created_at })
            && record.node == self.node
            && record.key.slot == self.slot
            && self.volumes.contains_key(&record.key.name)
            && (record.key.app == app || record.former_records().any(|former| former.key.app == app))
    }

    /// Whether its own node had no space for a round.
    pub fn is_out_of_space(&self) -> bool {
        self.full_nodes.iter().any(|(node, _)| *node == self.node)
    }

    /// Its volumes that have not been moved, replaced or removed, by name.
    pub fn originals(&self, state: &ClusterState) -> Vec<VolumeRecord> {
        let app = self.app_key();
        let records = self.volumes.keys().filter_map(|name| state.volume(&app, name, self.slot));
        records.filter(|record| self.is_of(record)).map(|record| VolumeRecord::clone(record)).collect()
    }

    /// Stores the record, unless it has changed since `state`.
    pub fn write(&self, state: &ClusterState) -> SettingChange {
        STANDBY.set(self.key(), self).if_version(state.setting_version(&self.key()))
    }

    pub fn describe(&self, state: &ClusterState) -> String {
        let node = state.nodes.get(&self.node).map_or("a former node", |node| node.name.as_str());
        let name = self.name();
        let Some(sealed) = self.sealed else {
            return format!("the standby of {name} on {node} has no complete copy yet");
        };

        let since = format_time(sealed.at.unix_ms, "UTC");
        if let Phase::Promoted { lost_until, .. } = self.phase {
            let until = format_time(lost_until.unix_ms.next_multiple_of(1000), "UTC");
            return format!("{name} failed over to {node}, and may lack the writes from {since} to {until}");
        }
        format!("the standby of {name} on {node} has the writes up to {since}")
    }
}

impl ClusterState {
    /// Skips unreadable records, whose copies are then neither promoted nor deleted.
    pub fn volume_standbys(&self) -> impl Iterator<Item = Standby> {
        self.settings_under(PREFIX).filter_map(|(_, setting)| setting.readable(&STANDBY))
    }

    /// The volume's standby with the newest round.
    pub fn standby_of(&self, record: &VolumeRecord) -> Option<Standby> {
        self.volume_standbys()
            .filter(|standby| standby.is_active() && standby.is_of(record))
            .max_by_key(|standby| standby.sealed.map(|sealed| sealed.index))
    }

    /// Identifies the loss of an instance's volumes that a standby can make up for: the outage of their node, or
    /// the creation of the instance that finds one of them missing.
    pub fn loss_of(&self, volumes: &[VolumeRecord]) -> Option<Timestamp> {
        self.outage_of(volumes.first()?.node).or_else(|| {
            let missing = volumes.iter().find(|record| self.is_volume_missing(record))?;
            self.user_of(missing).filter(|_| self.protects_replaced_data()).map(|user| user.created_at)
        })
    }

    /// The start of a node's outage: `None` while it is up, and 0 once it is removed.
    pub fn outage_of(&self, node: NodeId) -> Option<Timestamp> {
        self.nodes.get(&node).map_or(Some(Timestamp::default()), |node| node.down_since)
    }
}
