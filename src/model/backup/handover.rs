//! The parts of the built-in store whose holders have left the cluster.
//!
//! A leaving holder copies its files into a directory of their own on another node, its *keeper*. Catalogues and the
//! paths of archives go on naming the former holder, because a repository's key derives from its path. Since level 9.
//!
//! ```text
//! backup/built-in/keeper/NODE  the node that has the files of the former holder NODE
//! ```

use super::built_in::{self, NODES};
use crate::ClusterState;
use crate::cluster::condition::Kind;
use crate::cluster::features::LEVEL_9;
use crate::cluster::node::{Node, NodeStatus};
use crate::cluster::settings::SettingChange;
use crate::ids::NodeId;
use crate::inventory;
use crate::time::Timestamp;
use std::collections::BTreeSet;

/// In a keeper's store. It has a directory for each former holder, named by its id.
pub const DIRECTORY: &str = "former";

const KEEPERS: &str = "backup/built-in/keeper/";

impl ClusterState {
    /// The node that has the holder's files: the holder itself, until it leaves.
    pub fn keeper_of(&self, holder: NodeId) -> Option<&Node> {
        let keeper =
            || self.nodes.get(&self.setting(&format!("{KEEPERS}{holder}"))?.value.parse::<NodeId>().ok()?);
        self.nodes.get(&holder).or_else(keeper).map(|node| &**node)
    }

    /// Each former holder whose files are still there, with its keeper.
    pub fn former_holders(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        let ids = self.settings_under(KEEPERS).filter_map(|(id, _)| id.parse::<NodeId>().ok());
        ids.filter(|id| !self.nodes.contains_key(id)).filter_map(|id| Some((id, self.keeper_of(id)?)))
    }

    /// The former holders whose files `keeper` has.
    pub fn holders_kept_by(&self, keeper: NodeId) -> impl Iterator<Item = NodeId> {
        self.former_holders().filter(move |(_, node)| node.id == keeper).map(|(holder, _)| holder)
    }

    /// The nodes that could take the files of a leaving holder, the best first. Empty if it cannot hand them over.
    pub fn keeper_candidates(&self, leaving: NodeId) -> Vec<&Node> {
        if self.feature_level < LEVEL_9 || self.is_rehearsal() || self.outage_of(leaving).is_some() {
            return Vec::new();
        }

        let mut nodes: Vec<&Node> = self.nodes.values().map(|node| &**node).collect();
        nodes
            .retain(|node| node.id != leaving && node.status == NodeStatus::Up && self.may_stay_holder(node));
        // A backup beside its data does not outlast the loss of that node.
        let held: BTreeSet<NodeId> = self.volumes.values().map(|record| record.node).collect();
        nodes.sort_by_key(|node| {
            (node.has_finding(Kind::DiskPressure), held.contains(&node.id), node.raft_id.is_none())
        });
        nodes
    }

    /// The change that makes a node one whose store is read and swept, before it gets any file.
    pub fn enlist_keeper(&self, keeper: NodeId) -> Option<SettingChange> {
        (!self.holds_backups(keeper)).then(|| SettingChange::set(format!("{NODES}{keeper}"), "0"))
    }

    /// The changes once `keeper` has all files of `leaving`, including those that it kept for others.
    pub fn hand_over_backups(&self, leaving: NodeId, keeper: NodeId) -> Vec<SettingChange> {
        let holders = self.holders_kept_by(leaving).chain([leaving]);
        holders.map(|holder| SettingChange::set(format!("{KEEPERS}{holder}"), keeper.to_string())).collect()
    }

    /// The changes that forget the former holders whose backups have all expired.
    pub fn spent_former_holders(&self, now: Timestamp) -> Vec<SettingChange> {
        // The inventory lacks the backups of removed tenants, and archives that ended below level 9.
        let kept_ms = self.built_in_lifetime_ms();
        let mut old = Vec::new();
        for (id, setting) in self.settings_under(KEEPERS) {
            if now.unix_ms >= setting.updated_at.unix_ms.saturating_add(kept_ms) {
                old.push(id);
            }
        }
        if old.is_empty() {
            return Vec::new();
        }

        for copy in
            self.inventory(now).into_iter().filter(|it| it.expires_at.is_none_or(|expiry| now < expiry))
        {
            let holder = match &copy.kind {
                inventory::Kind::Backup(backup) => built_in::holder_in(&backup.store),
                inventory::Kind::Archive { path, .. } => built_in::holder_in(path),
                _ => None,
            };
            old.retain(|id| holder.is_none_or(|holder| holder.to_string() != *id));
        }
        old.into_iter().map(|id| SettingChange::remove(format!("{KEEPERS}{id}"))).collect()
    }
}
