//! The built-in store, which keeps backups on the cluster's own disks until an administrator sets another.
//!
//! Every node with volumes has a *holder*: the node that keeps their backups. Each holder counts as a store of its
//! own, so a change of holder is a change of store, and copies nothing (`earlier.rs`). A Postgres archive has its
//! holder in its path.
//!
//! ```text
//! backup/built-in/password     its secret is the restic password
//! backup/built-in/holder/NODE  the holder for the volumes of NODE
//! backup/built-in/node/NODE    NODE has been a holder; the value is the last time that it was over its share
//! backup/built-in/need/NODE    the bytes that a deletion had to free then to be of use; since level 9
//! ```

use super::{Store, Subject};
use crate::ClusterState;
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::cluster::condition::Kind;
use crate::cluster::features::LEVEL_9;
use crate::cluster::node::{Node, NodeStatus};
use crate::cluster::settings::SettingChange;
use crate::database::Database;
use crate::ids::{AppKey, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The value of [`Store::url`].
pub const URL: &str = "built-in";
pub const PASSWORD_KEY: &str = "backup/built-in/password";
pub const RETENTION_MS: u64 = 7 * 86_400_000;
/// The retention on a holder that is full, and the guarantee of an app's newest restore point. It covers a mistake
/// that is noticed on the next day.
pub const RETENTION_WHEN_FULL_MS: u64 = 2 * 86_400_000;

const HOLDERS: &str = "backup/built-in/holder/";
pub(super) const NODES: &str = "backup/built-in/node/";
const NEEDS: &str = "backup/built-in/need/";
/// A deletion that frees less than this part of the share costs backups, and only puts the next failure off.
const USEFUL_SHARE_DIVISOR: u64 = 10;
/// A base backup may be a day older than the end of its archive, or of the next archive's start.
const EXPIRY_DELAY_MS: u64 = 86_400_000;
/// Longer than a reboot, because a new holder needs a full copy of every volume.
const REPLACED_AFTER: Duration = Duration::from_secs(3600);
/// Spares the log while uploads of WAL keep failing.
const FULL_RECORD_INTERVAL_MS: u64 = 20_000;

impl Store {
    pub fn built_in(owner: String) -> Self {
        Self { url: URL.into(), owner, is_on: true, retention_ms: RETENTION_MS, ..Self::default() }
    }

    pub fn is_built_in(&self) -> bool {
        self.url == URL
    }
}

/// The [`Store::id`] of a holder's part of the store.
pub(super) fn store_id(holder: NodeId) -> String {
    format!("{URL}.{holder}")
}

/// The holder in the id of a store, or in the path of an archive.
pub fn holder_in(text: &str) -> Option<NodeId> {
    // The length tells it from the slot of a volume with the same name.
    Some(text.rsplit_once("built-in.")?.1).filter(|id| id.len() == 32)?.parse().ok()
}

/// The path of an archive on `holder`. `path` is the one that it would have in a bucket.
pub fn archive_path(path: &str, holder: NodeId) -> String {
    format!("{path}.{}", store_id(holder))
}

impl ClusterState {
    /// Whether the cluster has data to back up, and has never had a store.
    pub fn needs_built_in_store(&self) -> bool {
        self.setting(super::STORE_KEY).is_none()
            && !self.is_rehearsal()
            && self.volumes.keys().any(|key| self.wants_backups(key))
    }

    /// The node that keeps the backups of `node`'s volumes.
    pub fn backup_holder(&self, node: NodeId) -> Option<NodeId> {
        let holder = self.setting(&format!("{HOLDERS}{node}"))?.value.parse().ok()?;
        self.nodes.contains_key(&holder).then_some(holder)
    }

    /// The worker that gets the cluster's state, because it holds the backups of a server's volumes. Without the
    /// state, nobody could read them once the servers are lost.
    pub fn state_holder(&self) -> Option<NodeId> {
        if self.feature_level < LEVEL_9 {
            return None;
        }
        let mut holders = self.servers().filter_map(|server| self.backup_holder(server.id));
        holders.find(|holder| self.nodes.get(holder).is_some_and(|node| node.raft_id.is_none()))
    }

    /// Whether `store` gets backups of the cluster itself.
    pub fn backs_up_state_to(&self, store: &Store) -> bool {
        self.recovery_key.is_some() && (!store.is_built_in() || self.state_holder().is_some())
    }

    /// How long the built-in store keeps an archive or a repository after its last write.
    pub fn built_in_lifetime_ms(&self) -> u64 {
        let retention_ms = self.backup_store().map_or(0, |store| store.retention_ms);
        retention_ms.max(RETENTION_MS).saturating_add(EXPIRY_DELAY_MS)
    }

    /// The nodes that may have backups.
    pub fn backup_holders(&self) -> impl Iterator<Item = &Node> {
        let ids = self.settings_under(NODES).filter_map(|(id, _)| id.parse::<NodeId>().ok());
        ids.filter_map(|id| self.nodes.get(&id).map(|node| &**node))
    }

    /// The last time that the holder refused a backup because of its share; 0 if it never has.
    pub fn holder_full_at_ms(&self, holder: NodeId) -> u64 {
        self.setting(&format!("{NODES}{holder}")).and_then(|it| it.value.parse().ok()).unwrap_or(0)
    }

    /// Whether it is of use to delete backups early on a full holder, if that frees `bytes`.
    pub fn makes_room_on(&self, holder: NodeId, bytes: u64) -> bool {
        let need = self.setting(&format!("{NEEDS}{holder}")).and_then(|it| it.value.parse::<u64>().ok());
        need.is_some_and(|need_bytes| bytes >= need_bytes)
    }

    /// The changes after the holder has refused a backup because of its share. `missing_bytes` is the part of that
    /// backup which is known not to have fitted.
    pub fn note_full_holder(
        &self,
        holder: NodeId,
        share_bytes: u64,
        missing_bytes: u64,
        now_ms: u64,
    ) -> Vec<SettingChange> {
        if now_ms.abs_diff(self.holder_full_at_ms(holder)) < FULL_RECORD_INTERVAL_MS {
            return Vec::new();
        }

        let mut changes = vec![SettingChange::set(format!("{NODES}{holder}"), now_ms.to_string())];
        if self.feature_level >= LEVEL_9 {
            let need_bytes = missing_bytes.max(share_bytes / USEFUL_SHARE_DIVISOR);
            changes.push(SettingChange::set(format!("{NEEDS}{holder}"), need_bytes.to_string()));
        }
        changes
    }

    /// The changes that give every node with volumes a suitable holder, and forget removed nodes.
    pub fn plan_backup_holders(&self) -> Vec<SettingChange> {
        if !self.backup_store().is_some_and(|store| store.is_built_in() && store.is_on) {
            return Vec::new();
        }
        let with_volumes: BTreeSet<NodeId> = self.volumes.values().map(|record| record.node).collect();
        let mut holders: BTreeMap<NodeId, NodeId> =
            with_volumes.iter().filter_map(|id| Some((*id, self.backup_holder(*id)?))).collect();

        // A node that is down keeps its holder, which has the backups that replace its volumes.
        let nodes = with_volumes.iter().filter_map(|id| self.nodes.get(id));
        let mut changes = Vec::new();
        for node in nodes.filter(|node| node.status == NodeStatus::Up) {
            let Some(holder) = self.better_holder(node, &holders) else { continue };
            let is_new = !self.holds_backups(holder) && !holders.values().any(|other| *other == holder);
            changes.extend(is_new.then(|| SettingChange::set(format!("{NODES}{holder}"), "0")));
            changes.push(SettingChange::set(format!("{HOLDERS}{}", node.id), holder.to_string()));
            holders.insert(node.id, holder);
        }

        let is_gone = |id: NodeId| !self.nodes.contains_key(&id) && !with_volumes.contains(&id);
        for prefix in [HOLDERS, NODES, NEEDS] {
            let gone = self.settings_under(prefix).filter(|(id, _)| id.parse().is_ok_and(is_gone));
            changes.extend(gone.map(|(id, _)| SettingChange::remove(format!("{prefix}{id}"))));
        }
        changes
    }

    /// Whether the database should leave its archive at `path` for a new one on its primary's holder. A failover is
    /// no reason, since the other members have the data too.
    pub fn is_archive_misplaced(&self, database: &Database, path: &str, primary: &VolumeRecord) -> bool {
        let (Some(holder), Some(wanted)) = (holder_in(path), self.backup_holder(primary.node)) else {
            return false;
        };
        let is_fit = self.nodes.get(&holder).is_some_and(|node| self.may_stay_holder(node))
            && self.volumes_of(&database.key).any(|record| record.node != holder);
        holder != wanted && !is_fit
    }

    /// Whether `node` has the data that belongs in the file at `path`, so that it may write it.
    pub fn may_write_backup_file(&self, node: NodeId, path: &str) -> bool {
        let repository = path.splitn(5, '/').take(4).collect::<Vec<_>>().join("/");
        if let Some(database) = self.archive_owner(&repository) {
            return self.volumes_of(&database).any(|record| record.node == node);
        }
        let subject = self.repository_subject(&repository);
        subject.is_some_and(|it| {
            it.volume().and_then(|key| self.volumes.get(key)).is_some_and(|it| it.node == node)
        })
    }

    /// The volumes whose good backups are all on `holder`.
    fn volumes_backed_up_only_on(&self, holder: NodeId) -> Vec<&VolumeRecord> {
        let Some(store) = self.backup_store().filter(|_| self.holds_backups(holder)) else {
            return Vec::new();
        };
        let is_only_there = |record: &&VolumeRecord| {
            let repository = self.repository(&store, &Subject::Volume(record.key.clone()));
            let backups = self.catalogue(&repository);
            let stores: BTreeSet<&String> = backups
                .iter()
                .filter(|backup| backup.is_good())
                .map(|backup| if backup.store.is_empty() { &repository.store_id } else { &backup.store })
                .collect();
            stores.len() == 1 && stores.contains(&store_id(holder))
        };
        self.volumes.values().map(|record| &**record).filter(is_only_there).collect()
    }

    /// Whether data whose backups a leaving `holder` has is about to get its first one elsewhere.
    pub fn awaits_backups_away_from(&self, holder: NodeId) -> bool {
        let Some(store) = self.backup_store().filter(|it| it.is_on && self.holds_backups(holder)) else {
            return false;
        };
        let is_volume_next = |record: &VolumeRecord| {
            let repository = self.repository(&store, &Subject::Volume(record.key.clone()));
            record.node != holder
                && self.nodes.get(&record.node).is_some_and(|node| node.status == NodeStatus::Up)
                && self.wants_backups(&record.key)
                && repository.backup_failure.is_none()
        };
        let is_database_next = |database: &Database| {
            self.primary_volume(database).is_some_and(|primary| primary.node != holder)
                && self.database_archive(database).is_some_and(|it| {
                    let is_failing = it.wal_failure.is_some() || it.base_failure.is_some();
                    !is_failing && (it.base.is_none() || holder_in(&it.path) == Some(holder))
                })
        };
        self.volumes_backed_up_only_on(holder).into_iter().any(is_volume_next)
            || self.databases.values().any(|database| is_database_next(database))
    }

    pub fn holds_backups(&self, node: NodeId) -> bool {
        self.setting(&format!("{NODES}{node}")).is_some()
    }

    /// For `status`: says that the data of the app, or of its databases, has its only backups on the same machine.
    pub fn same_machine_warning(&self, app: &AppKey) -> Option<String> {
        self.backup_store().filter(|store| store.is_built_in() && store.is_on)?;
        let spec = self.app(app).and_then(|it| self.release(app, it.serving?)).map(|release| &release.spec);
        let databases = spec.map(|spec| self.rehearsed_databases(app, spec)).unwrap_or_default();

        let mut names = BTreeSet::new();
        for owner in databases.iter().map(|database| &database.key).chain([app]) {
            let nodes: BTreeSet<NodeId> = self.volumes_of(owner).map(|record| record.node).collect();
            let is_database = self.database(owner).is_some();
            for record in self.volumes_of(owner).filter(|record| self.wants_backups(&record.key)) {
                if self.backup_holder(record.node) != Some(record.node) || is_database && nodes.len() > 1 {
                    continue;
                }
                names.insert(if is_database {
                    format!("database {owner}")
                } else {
                    format!("volume {}", record.key)
                });
            }
        }

        let names = Vec::from_iter(names).join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "the only backups of {names} are on the same machine as the data: add a node, or move them to a \
                 bucket with `nodectl backups set --store s3://BUCKET`"
            )
        })
    }

    fn wants_backups(&self, key: &VolumeKey) -> bool {
        match self.database(&key.app) {
            Some(database) => !database.is_temporary(),
            None => !self.backup_policy(&Store::default(), &Subject::Volume(key.clone())).spec.is_opted_out,
        }
    }

    /// `None` if the node's holder stays. Servers come first, because every node can reach them.
    fn better_holder(&self, node: &Node, holders: &BTreeMap<NodeId, NodeId>) -> Option<NodeId> {
        let current = holders.get(&node.id).and_then(|id| self.nodes.get(id));
        if current.is_some_and(|it| it.id != node.id && self.may_stay_holder(it)) {
            return None;
        }

        let nodes = self.nodes.values().filter(|it| it.status == NodeStatus::Up && self.may_stay_holder(it));
        let best = nodes.min_by_key(|it| {
            (
                it.id == node.id,
                it.has_finding(Kind::DiskPressure),
                it.raft_id.is_none(),
                it.zone == node.zone,
                holders.values().filter(|holder| **holder == it.id).count(),
            )
        });
        let best = best.map(|it| it.id).or(current.map(|it| it.id)).unwrap_or(node.id);
        (current.map(|it| it.id) != Some(best)).then_some(best)
    }

    pub(super) fn may_stay_holder(&self, node: &Node) -> bool {
        let is_lost = node.down_since.is_some_and(|at| self.now.since(at) >= REPLACED_AFTER);
        !is_lost && !node.is_disposable() && !node.witness && !node.draining
    }
}
