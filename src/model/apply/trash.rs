//! Moves volumes into and out of the trash. A node keeps the data of every volume that is listed here or in
//! `ClusterState::volumes`, so removing an entry is what deletes data.

mod layers;
mod nodes;
mod restores;
mod standbys;
mod tenants;
#[cfg(test)]
mod tests;

use super::Effects;
use crate::app::volume::copies::Kind;
use crate::app::volume::trash::{DeletedVolume, Selection, VolumeChange};
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::cluster::features::{LEVEL_3, LEVEL_5, LEVEL_6, LEVEL_9};
use crate::cluster::node::NodeStatus;
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::AppKey;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// An outage of this length is no reboot.
const LASTING_OUTAGE: Duration = Duration::from_hours(1);
/// This close to its expiry, a last copy is protected without waiting for [`LASTING_OUTAGE`].
const EXPIRY_MARGIN: Duration = Duration::from_hours(24);

/// The fate of a removed volume's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposal {
    Trash,
    Purge,
}

impl ClusterState {
    /// Whether removing the volume moves it to the trash.
    pub fn can_trash(&self, record: &VolumeRecord) -> bool {
        self.feature_level >= LEVEL_3 && self.nodes.contains_key(&record.node)
    }

    /// Whether replaced volumes outlast disk pressure, and the standbys of lost ones go to the trash.
    pub fn protects_replaced_data(&self) -> bool {
        self.feature_level >= LEVEL_6
    }

    /// The volumes that can still be undeleted, by key and then oldest first.
    pub fn deleted_volumes(&self, now: Timestamp) -> impl Iterator<Item = &Arc<DeletedVolume>> {
        self.retained_trash(now).filter(|deleted| deleted.removed_tenant.is_none())
    }

    /// Like [`Self::deleted_volumes`], with those of removed tenants.
    pub(crate) fn retained_trash(&self, now: Timestamp) -> impl Iterator<Item = &Arc<DeletedVolume>> {
        self.trash.values().filter(move |deleted| self.is_retained(deleted, now))
    }

    /// The app's entries, by key and then oldest first, also those that are no longer retained.
    pub(crate) fn trash_of<'a>(&'a self, app: &'a AppKey) -> impl Iterator<Item = &'a DeletedVolume> {
        let first = VolumeKey { app: app.clone(), name: String::new(), slot: 0 };
        let own = self.trash.range((first, 0)..).take_while(move |((key, _), _)| key.app == *app);
        own.map(|(_, deleted)| &**deleted).filter(|deleted| deleted.removed_tenant.is_none())
    }

    /// # Errors
    /// The trash has no such volume.
    pub fn find_deleted(
        &self,
        selection: &Selection,
        now: Timestamp,
    ) -> Result<Vec<Arc<DeletedVolume>>, Rejection> {
        let is_selected = |deleted: &&Arc<DeletedVolume>| {
            selection.contains(&deleted.record.key) && selection.id.is_none_or(|id| id == deleted.id)
        };
        let lost = self.trash.values().filter(|it| it.removed_tenant.is_none() && self.is_lost_layer(it));
        let found: Vec<_> = self.deleted_volumes(now).chain(lost).filter(is_selected).cloned().collect();
        if found.is_empty() {
            let id = selection.id.map(|id| format!(" with id {id}")).unwrap_or_default();
            return Err(Rejection::NotFound(format!(
                "the trash has no volume {selection}{id}: see `nodectl volume ls --deleted`"
            )));
        }

        Ok(found)
    }

    /// The most recently deleted volume of each selected slot.
    ///
    /// # Errors
    /// The trash has no such volume, or the name is that of a container's files.
    pub fn newest_deleted(
        &self,
        selection: &Selection,
        now: Timestamp,
    ) -> Result<Vec<Arc<DeletedVolume>>, Rejection> {
        let found = self.find_deleted(selection, now)?.into_iter();
        let by_slot: BTreeMap<_, _> = found.map(|deleted| (deleted.record.key.slot, deleted)).collect();
        let mut newest: Vec<_> = by_slot.into_values().collect();
        if let Some(deleted) = newest.iter().find(|deleted| deleted.layer.is_some()) {
            let key = &deleted.record.key;
            return Err(Rejection::Invalid(format!(
                "{key} holds the files of a container, and is no volume: copy them with `{} volume export {key} files.tar`",
                crate::app::volume::copies::program(&key.app)
            )));
        }

        // Members that a database removed earlier lack its later commits, and two of them could elect a primary.
        if self.feature_level >= LEVEL_5 && selection.name == crate::database::VOLUME {
            let postgres = crate::database::Engine::Postgres.process();
            let last_id = newest.iter().map(|deleted| deleted.id).max();
            let valkey = crate::database::Engine::Valkey.process();
            let is_member = |deleted: &DeletedVolume| {
                let process = &deleted.record.process;
                *process == postgres || (*process == valkey && self.feature_level >= LEVEL_9)
            };
            newest.retain(|deleted| !is_member(deleted) || Some(deleted.id) == last_id);
        }
        Ok(newest)
    }

    pub(crate) fn change_volumes(
        &mut self,
        fx: &mut Effects<'_>,
        change: &VolumeChange,
    ) -> Result<Reply, Rejection> {
        match change {
            VolumeChange::Purge(Selection { app, name, slot, .. }) => {
                self.remove_volumes(fx, app, name, *slot, Disposal::Purge)
            }
            VolumeChange::PurgeDeleted(selection) => self.purge_deleted(fx, selection),
            VolumeChange::PurgeApp(app) => self.purge_app(fx, app),
            VolumeChange::Undelete { selection, replace } => self.undelete(fx, selection, *replace),
            VolumeChange::Restore(records) => self.restore_volumes(fx, records, "a backup"),
            VolumeChange::Promote { records, outage } => self.promote_volumes(fx, records, *outage),
            VolumeChange::MoveDeleted { copy, id } => self.move_deleted(fx, copy, *id),
            VolumeChange::Evict(record) => Ok(self.note_evicted(fx, record)),
            VolumeChange::Move(copies) => self.bind_copies(fx, copies),
            VolumeChange::Reset(selection) => self.reset_volumes(fx, selection),
            VolumeChange::Overwrite { record, app_modified } => {
                self.overwrite_volume(fx, record, *app_modified)
            }
        }
    }

    /// Adds a volume that is being removed or replaced to the trash. Returns whether that was possible.
    pub(crate) fn add_to_trash(&mut self, fx: &mut Effects<'_>, record: &VolumeRecord) -> bool {
        let deleted = self.trash_entry(fx, record);
        self.insert_into_trash(fx, deleted)
    }

    /// Adds a volume to the trash because other data takes its place. Call while it is live, and before its
    /// instances are stopped.
    pub(crate) fn add_replaced_to_trash(&mut self, fx: &mut Effects<'_>, record: &VolumeRecord) {
        let deleted = self.replaced_entry(fx, record);
        self.retire(fx, deleted);
    }

    /// Protects the last deleted volume of a name from the disk pressure that data restored under it may cause.
    pub(crate) fn mark_deleted_as_replaced(&mut self, fx: &mut Effects<'_>, key: &VolumeKey) {
        let last = self.deleted_volumes(self.now).filter(|it| it.record.key == *key).max_by_key(|it| it.id);
        if let Some(last) = last.filter(|_| self.protects_replaced_data()) {
            let deleted = DeletedVolume { is_replaced: true, ..DeletedVolume::clone(last) };
            self.insert_into_trash(fx, deleted);
        }
    }

    /// Protects a lost volume's copies on other nodes, such as the original of a move, from disk pressure. The mark
    /// outlasts the loss, because the restore that ends it may bring older data.
    pub(super) fn keep_fallbacks_of_lost_volumes(&mut self, fx: &mut Effects<'_>) {
        if !self.protects_replaced_data() || fx.touched.is_empty() {
            return;
        }

        let mut fallbacks = Vec::new();
        for deleted in self.deleted_volumes(self.now) {
            let Some(live) = self.volumes.get(&deleted.record.key) else { continue };
            let is_expendable = !deleted.is_guaranteed() && !deleted.was_missing;
            if is_expendable
                && live.node != deleted.record.node
                && self.database_with_roles(&live.key.app).is_none()
                && self.is_volume_lost(live)
            {
                fallbacks.push(deleted.kept_as_fallback());
            }
        }
        for fallback in fallbacks {
            self.insert_into_trash(fx, fallback);
        }
    }

    /// Keeps a fallback from expiring if it is the best copy of a volume that stays lost.
    pub(super) fn protect_last_copies(&mut self, fx: &mut Effects<'_>) {
        if !self.protects_replaced_data() {
            return;
        }

        let last_copies: Vec<_> =
            self.deleted_volumes(self.now).filter(|it| self.is_expiring_last_copy(it)).cloned().collect();
        for deleted in last_copies {
            self.insert_into_trash(
                fx,
                DeletedVolume { is_protected: true, ..DeletedVolume::clone(&deleted) },
            );
        }
    }

    fn is_expiring_last_copy(&self, deleted: &Arc<DeletedVolume>) -> bool {
        if deleted.is_protected || !deleted.is_replaced || deleted.is_rejected() {
            return false;
        }

        let Some(live) = self.volumes.get(&deleted.record.key) else { return false };
        let expires_soon = deleted.expires_at().since(self.now) <= EXPIRY_MARGIN;
        let is_due = match self.outage_of(live.node) {
            Some(since) => expires_soon || self.now.since(since) >= LASTING_OUTAGE,
            None => self.is_volume_missing(live),
        };
        is_due
            && self
                .best_fallback(&live.key, self.now)
                .is_some_and(|it| it.kind == Kind::Trash(deleted.clone()))
    }

    fn trash_entry(&self, fx: &Effects<'_>, record: &VolumeRecord) -> DeletedVolume {
        let mut deleted = DeletedVolume::new(record.clone(), fx.index, self.now);
        if self.protects_replaced_data() {
            deleted.was_missing = self.is_volume_missing(record);
            deleted.written_until = self.outage_of(record.node);
        }
        deleted
    }

    /// If the volume's node is down or its disk is missing, nobody could check what it holds, so it is protected.
    fn replaced_entry(&self, fx: &Effects<'_>, record: &VolumeRecord) -> DeletedVolume {
        let is_down = self.nodes.get(&record.node).is_some_and(|node| node.status != NodeStatus::Up);
        let is_missing = self.is_volume_missing(record);
        // The other members of a database have the same data, unless they follow a Valkey's replaced volume.
        let app = &record.key.app;
        let is_replicated =
            self.postgres(app).is_some() || (is_missing && self.valkey_with_roles(app).is_some());

        DeletedVolume {
            is_protected: self.feature_level >= LEVEL_5 && (is_down || is_missing) && !is_replicated,
            is_replaced: self.protects_replaced_data() && !is_replicated,
            ..self.trash_entry(fx, record)
        }
    }

    /// Adds a replaced volume to the trash, with its standby unless a ready instance proves that its data exists.
    fn retire(&mut self, fx: &mut Effects<'_>, deleted: DeletedVolume) {
        let record = &deleted.record;
        let is_in_use = self.user_of(record).is_some_and(|user| user.is_ready());
        if !is_in_use || deleted.was_missing || self.is_volume_lost(record) {
            self.add_standby_to_trash(fx, record);
        }
        self.insert_into_trash(fx, deleted);
    }

    fn insert_into_trash(&mut self, fx: &mut Effects<'_>, deleted: DeletedVolume) -> bool {
        if !self.can_trash(&deleted.record) {
            return false;
        }

        // Nodes expire the data by themselves; this only bounds the size of the state.
        self.retain_trash(fx, |state, deleted| {
            state.is_retained(deleted, state.now) || state.is_lost_layer(deleted)
        });

        fx.touched.nodes.insert(deleted.record.node);
        self.trash.insert(deleted.key(), Arc::new(deleted));
        true
    }

    pub(crate) fn is_being_purged(&self, app: &AppKey) -> bool {
        self.setting(&purge_setting(app)).is_some()
    }

    /// Returns what `app rm --volumes` asked for, and forgets the request.
    pub(super) fn take_disposal(&mut self, app: &AppKey) -> Disposal {
        match self.settings.remove(&purge_setting(app)) {
            Some(_) => Disposal::Purge,
            None => Disposal::Trash,
        }
    }

    pub(crate) fn is_retained(&self, deleted: &DeletedVolume, now: Timestamp) -> bool {
        now < deleted.expires_at() && self.nodes.contains_key(&deleted.record.node)
    }

    fn retain_trash(&mut self, fx: &mut Effects<'_>, stays: impl Fn(&Self, &DeletedVolume) -> bool) {
        let removed: Vec<_> = self.trash.values().filter(|deleted| !stays(self, deleted)).cloned().collect();
        for deleted in removed {
            self.remove_from_trash(fx, &deleted);
        }
    }

    fn remove_from_trash(&mut self, fx: &mut Effects<'_>, deleted: &DeletedVolume) {
        self.trash.remove(&deleted.key());
        fx.touched.nodes.insert(deleted.record.node);
    }

    fn purge_deleted(&mut self, fx: &mut Effects<'_>, selection: &Selection) -> Result<Reply, Rejection> {
        for deleted in self.find_deleted(selection, self.now)? {
            self.remove_from_trash(fx, &deleted);
            volume_event(fx, &deleted.record, "purged from the trash");
        }
        Ok(Reply::Done)
    }

    /// The volumes are removed with the app's last instance, so the request is stored until then.
    fn purge_app(&mut self, fx: &mut Effects<'_>, app: &AppKey) -> Result<Reply, Rejection> {
        self.living_app(app)?;
        self.check_no_dependents(app)?;
        self.volumes_of(app).try_for_each(|record| self.check_no_command_mounts(&record.key))?;

        self.change_settings(&[SettingChange::set(purge_setting(app), "")])?;
        self.remove_app(fx, app, true)
    }

    fn undelete(
        &mut self,
        fx: &mut Effects<'_>,
        selection: &Selection,
        replace: bool,
    ) -> Result<Reply, Rejection> {
        let app = &selection.app;
        let chosen = self.newest_deleted(selection, self.now)?;
        if self.app(app).is_some_and(|app| app.removing) {
            return Err(Rejection::Conflict(format!(
                "app {app} is being removed: try again when it is gone"
            )));
        }
        for deleted in &chosen {
            let key = &deleted.record.key;
            if self.volumes.contains_key(key) && !replace {
                return Err(Rejection::Conflict(format!(
                    "another volume is now named {key}: stop its app, then add --replace to move that volume to the trash"
                )));
            }
            self.check_arrived(&deleted.record)?;
            if self.protects_replaced_data()
                && self.volumes.get(key).is_some_and(|it| self.is_volume_lost(it))
            {
                // Its instance may be unable to confirm a stop.
                self.check_no_task_mounts(key)?;
            } else {
                self.check_volume_unused(&deleted.record)?;
                self.check_no_app_mounts(key)?;
            }
        }

        for deleted in chosen {
            self.remove_from_trash(fx, &deleted);
            let record = &deleted.record;
            if let Some(current) = self.volumes.get(&record.key).cloned() {
                let outcome = if self.can_trash(&current) { "removed to the trash" } else { "removed" };
                let mut replaced = self.replaced_entry(fx, &current);
                // Each has writes that the other lacks, so the one in the trash is protected after every swap.
                replaced.is_protected |= deleted.is_protected;
                self.retire(fx, replaced);
                self.release_volume(fx, &record.key, "the trash");
                fx.touched.nodes.insert(current.node);
                volume_event(fx, &current, outcome);
            }
            self.volumes.insert(record.key.clone(), Arc::new(record.clone()));
            volume_event(fx, record, "undeleted");
            self.follow_replaced_volume(fx, &record.key);
        }
        fx.touch(app);
        Ok(Reply::Done)
    }

    fn overwrite_volume(
        &mut self,
        fx: &mut Effects<'_>,
        record: &VolumeRecord,
        app_modified: u64,
    ) -> Result<Reply, Rejection> {
        // Binding keeps the replaced data only if it is on the same node.
        self.check_copy_is_current(record, app_modified)?;
        self.check_no_app_mounts(&record.key)?;
        if let Some(old) = self.volumes.get(&record.key).filter(|old| old.node != record.node).cloned() {
            self.add_replaced_to_trash(fx, &old);
        }
        let reply = self.bind_volume(fx, record, app_modified)?;
        self.follow_replaced_volume(fx, &record.key);
        Ok(reply)
    }

    fn reset_volumes(&mut self, fx: &mut Effects<'_>, selection: &Selection) -> Result<Reply, Rejection> {
        let app = &selection.app;
        let chosen: Vec<_> =
            self.volumes_of(app).filter(|old| selection.contains(&old.key)).cloned().collect();
        if chosen.is_empty() {
            return Err(Rejection::NotFound(format!(
                "there is no volume {selection}: see `nodectl volume ls`"
            )));
        }

        chosen.iter().try_for_each(|record| self.check_no_task_mounts(&record.key))?;

        for old in chosen {
            // The old data may still reappear, when its disk is mounted again.
            let was_missing = self.protects_replaced_data();
            let deleted = DeletedVolume { was_missing, ..self.replaced_entry(fx, &old) };
            self.retire(fx, deleted);
            let created_at = self.now.max(old.created_at.saturating_add(Duration::from_millis(1)));
            let record = VolumeRecord { created_at, modified: fx.index, ..VolumeRecord::clone(&old) };
            self.note_empty_start(&record);
            self.volumes.insert(old.key.clone(), Arc::new(record));
            fx.touched.nodes.insert(old.node);
            volume_event(fx, &old, "reset: it starts empty");

            // This only skips the instance's backoff. If it is refused, the next attempt uses the new volume.
            let users: Vec<_> = self.users_of(&old.key).into_iter().cloned().collect();
            for user in users {
                let _ = self.restart(fx, &user.app, Some(&user.process), Some(user.slot));
            }
        }
        fx.touch(app);
        Ok(Reply::Done)
    }
}

fn purge_setting(app: &AppKey) -> String {
    format!("volume/purge/{}/{}", app.tenant, app.app)
}

pub(super) fn volume_event(fx: &mut Effects<'_>, record: &VolumeRecord, outcome: &str) {
    let key = &record.key;
    let text = format!("volume {key} {outcome}");
    fx.event(EventKind::VolumeChanged, Some(&key.app), key.to_string(), text).node = Some(record.node);
}
