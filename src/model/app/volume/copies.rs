//! The one list of a volume's copies, and the commands that bring each back. Restores, removals and advice consult
//! it, so that none overlooks the newest data. Start with [`ClusterState::copies_of`].

use super::standby::Standby;
use super::trash::DeletedVolume;
use super::{VolumeKey, VolumeRecord};
use crate::ClusterState;
use crate::app::job::schedule::format_time;
use crate::backup::{Backup, Subject};
use crate::ids::{AppKey, NodeId};
use crate::time::Timestamp;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A copy that is made this soon after a restore or an import has little but the data that those brought.
const FRESH_MS: u64 = 3_600_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeCopy {
    pub key: VolumeKey,
    pub kind: Kind,
    /// `None` for a backup.
    pub node: Option<NodeId>,
    /// It has the writes up to this moment.
    pub at: Timestamp,
    /// Nothing is known that would keep it from being read now.
    pub is_available: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Live,
    Standby(Box<Standby>),
    Trash(Arc<DeletedVolume>),
    Backup(Box<Backup>),
}

impl VolumeCopy {
    /// The time at which its volume got its data, by a creation, a restore, an import or a move.
    fn generation_ms(&self) -> Option<u64> {
        match &self.kind {
            Kind::Live | Kind::Standby(_) => None,
            Kind::Trash(deleted) => Some(deleted.record.created_at.unix_ms),
            Kind::Backup(backup) => backup.provenance.generation,
        }
    }

    pub fn describe(&self, state: &ClusterState) -> String {
        let key = &self.key;
        let node = self.node.and_then(|id| state.nodes.get(&id));
        let node = node.map_or("a former node", |node| node.name.as_str());
        let name = match &self.kind {
            Kind::Live => format!("volume {key} on {node}"),
            Kind::Standby(_) => format!("the standby of {key} on {node}"),
            Kind::Trash(_) => format!("the copy of {key} in the trash of {node}"),
            Kind::Backup(backup) => format!("backup {} of {key}", backup.short_id()),
        };
        format!("{name} has the writes up to {}", format_time(self.at.unix_ms, "UTC"))
    }

    /// The shell command that makes this copy the live one. A standby can replace only lost data.
    pub fn restore_command(&self, state: &ClusterState) -> Option<String> {
        let key = &self.key;
        let restore = format!("{} backups restore {key}", program(&key.app));
        match &self.kind {
            Kind::Live => None,
            Kind::Standby(standby) => state.loss_of(&standby.originals(state)).map(|_| restore),
            Kind::Trash(deleted) => Some(state.undelete_command(&state.deleted_with(deleted))),
            Kind::Backup(backup) => Some(format!("{restore} --id {}", backup.short_id())),
        }
    }

    /// The description, with the command if the copy can be restored now.
    pub fn advice(&self, state: &ClusterState) -> String {
        let description = self.describe(state);
        match self.restore_command(state) {
            _ if !self.is_available => format!("{description}, but is out of reach"),
            Some(command) => format!("{description}: `{command}` restores it"),
            None => description,
        }
    }
}

/// The start of a command for the app in a server's message, whose reader may act in another tenant, as the reader
/// of an alert does. The CLI adds the options of its own caller.
pub fn program(app: &AppKey) -> String {
    if app.tenant.is_default() { "nodectl".into() } else { format!("nodectl --tenant {}", app.tenant) }
}

impl ClusterState {
    /// Every complete copy under the volume's name, the newest first.
    pub fn copies_of(&self, key: &VolumeKey, now: Timestamp) -> Vec<VolumeCopy> {
        let mut copies = Vec::new();
        let mut add = |kind: Kind, node: Option<NodeId>, at: Timestamp, is_intact: bool| {
            let is_available = is_intact && node.is_none_or(|node| self.outage_of(node).is_none());
            copies.push(VolumeCopy { key: key.clone(), kind, node, at, is_available });
        };

        if let Some(record) = self.volumes.get(key) {
            let down_since = self.nodes.get(&record.node).and_then(|node| node.down_since);
            add(Kind::Live, Some(record.node), down_since.unwrap_or(now), !self.is_volume_missing(record));

            for standby in self.volume_standbys().filter(|it| it.is_active() && it.is_of(record)) {
                let Some(sealed) = standby.sealed else { continue };
                let node = standby.node;
                add(Kind::Standby(Box::new(standby)), Some(node), sealed.at, true);
            }
        }
        for deleted in self.deleted_volumes(now).filter(|deleted| deleted.record.key == *key) {
            let at = deleted.written_until.unwrap_or(deleted.deleted_at);
            add(Kind::Trash(deleted.clone()), Some(deleted.record.node), at, !deleted.was_missing);
        }
        if let Some(store) = self.backup_store() {
            for backup in self.catalogue(&self.repository(&store, &Subject::Volume(key.clone()))) {
                let at = Timestamp::from_unix_ms(backup.at_ms);
                let is_intact = backup.is_good();
                add(Kind::Backup(Box::new(backup)), None, at, is_intact);
            }
        }

        copies.sort_by_key(|copy| Reverse(copy.at));
        copies
    }

    /// The copies that could stand in for lost data, the newest first. Of the backups, only the one that a restore
    /// prefers. Data that somebody chose to replace comes last.
    pub fn fallbacks_of(&self, key: &VolumeKey, now: Timestamp) -> Vec<VolumeCopy> {
        let preferred = self.latest_backup(key);
        let mut copies = self.copies_of(key, now);
        copies.retain(|copy| match &copy.kind {
            Kind::Live => false,
            Kind::Standby(_) => true,
            Kind::Trash(deleted) => !deleted.was_missing,
            Kind::Backup(backup) => preferred.as_ref().is_some_and(|it| it.id == backup.id),
        });
        copies.sort_by_key(|copy| matches!(&copy.kind, Kind::Trash(it) if it.is_rejected()));
        copies
    }

    /// The first of [`Self::fallbacks_of`] that is available. A database's member gets its data from the others.
    pub fn best_fallback(&self, key: &VolumeKey, now: Timestamp) -> Option<VolumeCopy> {
        if self.database_with_roles(&key.app).is_some() {
            return None;
        }

        let is_blank = |copy: &VolumeCopy| matches!(&copy.kind, Kind::Backup(backup) if backup.is_blank);
        self.fallbacks_of(key, now).into_iter().find(|copy| copy.is_available && !is_blank(copy))
    }

    /// The copies that are later than `at_ms` only by their time: they were made just after other data, such as an
    /// old backup, had replaced the data of that moment.
    pub fn copies_of_replacements(&self, key: &VolumeKey, at_ms: u64, now: Timestamp) -> Vec<VolumeCopy> {
        let mut copies = self.copies_of(key, now);
        let earlier =
            copies.iter().filter(|copy| copy.at.unix_ms <= at_ms).find_map(VolumeCopy::generation_ms);
        let generation_ms = earlier.unwrap_or(at_ms);
        copies.retain(|copy| {
            copy.generation_ms().is_some_and(|since_ms| {
                since_ms > generation_ms
                    && copy.at.unix_ms.saturating_sub(since_ms) < FRESH_MS
                    && !self.was_moved_at(key, since_ms, now)
            })
        });
        copies
    }

    /// Whether the generation that began at `since_ms` has the data of the one before. A move puts the original into
    /// the trash without replacing it.
    fn was_moved_at(&self, key: &VolumeKey, since_ms: u64, now: Timestamp) -> bool {
        self.deleted_volumes(now)
            .any(|it| it.record.key == *key && it.was_live_at(since_ms) && !it.is_replaced)
    }

    /// The notes for a restore to `at_ms`: one for each kind of copy that has later writes.
    pub fn describe_newer_copies(&self, key: &VolumeKey, at_ms: u64, now: Timestamp) -> Vec<String> {
        let is_lost = self.volumes.get(key).is_some_and(|record| self.is_volume_lost(record));
        let mut copies = self.fallbacks_of(key, now);
        // Any copy of a lost volume may have the last of its writes.
        if !is_lost {
            let misleading = self.copies_of_replacements(key, at_ms, now);
            let is_backup =
                |copy: &VolumeCopy| matches!(&copy.kind, Kind::Backup(it) if it.is_good() && !it.is_torn());
            if copies.iter().any(|copy| is_backup(copy) && misleading.contains(copy)) {
                copies.extend(self.copies_of(key, now).into_iter().filter(is_backup));
            }
            copies.retain(|copy| !misleading.contains(copy));
        }

        let mut kinds = Vec::new();
        let mut notes = Vec::new();
        for copy in copies {
            let kind = std::mem::discriminant(&copy.kind);
            if copy.at.unix_ms <= at_ms || kinds.contains(&kind) {
                continue;
            }
            kinds.push(kind);

            match &copy.kind {
                Kind::Backup(backup) if backup.is_blank => {}
                // The volume itself has all that its standby has.
                Kind::Standby(_) if !is_lost => {}
                Kind::Standby(_) => {
                    let fate = if self.protects_replaced_data() { "goes to the trash" } else { "is deleted" };
                    notes.push(format!("a newer copy {fate}: {}", copy.describe(self)));
                }
                _ => notes.push(format!("a newer copy exists: {}", copy.advice(self))),
            }
        }
        notes
    }

    /// Whether an instance reports that the volume is not on its node's disk.
    pub fn is_volume_missing(&self, record: &VolumeRecord) -> bool {
        self.user_of(record).is_some_and(|user| record.is_reported_missing(user))
    }

    /// Whether the volume is missing, or its node is down or was removed.
    pub fn is_volume_lost(&self, record: &VolumeRecord) -> bool {
        self.outage_of(record.node).is_some() || self.is_volume_missing(record)
    }

    /// The shell command that undoes the restore or import which gave the volume its data, also for the volumes that
    /// were replaced with it. `None` if it replaced nothing that can be read now.
    pub fn undo_command(&self, key: &VolumeKey) -> Option<String> {
        let replaced = self.trash.get(&(key.clone(), self.volumes.get(key)?.modified))?;
        let is_available = !replaced.was_missing && self.outage_of(replaced.record.node).is_none();
        is_available.then(|| self.undelete_command(&self.deleted_with(replaced)))
    }

    /// Joins `steps` into a shell command that stops the volumes' running apps first, and starts them afterwards.
    pub fn while_stopped(&self, keys: &[&VolumeKey], steps: Vec<String>) -> String {
        let mut running = self.apps_of_volumes(keys);
        running.retain(|key| self.app(key).is_some_and(|app| !app.stopped));
        [app_commands("stop", &running), steps, app_commands("start", &running)].concat().join(" && ")
    }

    /// The apps that own or mount the volumes.
    fn apps_of_volumes(&self, keys: &[&VolumeKey]) -> BTreeSet<AppKey> {
        let mut apps = BTreeSet::new();
        for key in keys {
            apps.insert(key.app.clone());
            apps.extend(self.sharers_of(key).iter().map(|app| app.key.clone()));
        }
        apps.retain(|key| self.app(key).is_some_and(|app| !app.removing));
        apps
    }

    /// The entry, and the others of its app that entered the trash with it. They are of one moment.
    fn deleted_with(&self, deleted: &DeletedVolume) -> Vec<&DeletedVolume> {
        let all = self.trash.values().map(|other| &**other);
        all.filter(|it| it.id == deleted.id && it.record.key.app == deleted.record.key.app && !it.was_missing)
            .collect()
    }

    /// It stops even the apps that are stopped now, since the import or restore whose output names it is followed
    /// by their start. Of those, it starts only the volumes' owner again.
    fn undelete_command(&self, entries: &[&DeletedVolume]) -> String {
        let mut keys = Vec::new();
        let mut steps = Vec::new();
        for entry in entries {
            let key = &entry.record.key;
            steps.push(format!("{} volume undelete {key} --id {} --replace", program(&key.app), entry.id));
            keys.push(key);
        }

        let apps = self.apps_of_volumes(&keys);
        let mut started = apps.clone();
        started.retain(|app| {
            keys.iter().any(|key| key.app == *app) || self.app(app).is_some_and(|it| !it.stopped)
        });
        [app_commands("stop", &apps), steps, app_commands("start", &started)].concat().join(" && ")
    }
}

fn app_commands(verb: &str, apps: &BTreeSet<AppKey>) -> Vec<String> {
    apps.iter().map(|app| format!("{} app {verb} {app}", program(app))).collect()
}
