//! Renames an app in one command, so that no failure leaves it half renamed.
//!
//! Every record moves to the new name, also those of running instances, which are then replaced as in a restart.
//! Three things outside the state follow without being copied:
//!
//! - A volume's record lists its former names, under which its node finds the directory and moves it.
//! - Backups stay in their directory of the store. The old name gets an unused one.
//! - The app's own secrets keep their stored names; see [`ClusterState::secret_for_variable`].

mod checks;

use super::Effects;
use crate::app::config::ConfigKey;
use crate::app::volume::VolumeRecord;
use crate::app::volume::trash::DeletedVolume;
use crate::app::{App, Deployment, Release, files};
use crate::cluster::features::LEVEL_8;
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, AppName};
use crate::instance::Instance;
use crate::state::ClusterState;
use crate::tenant::rights::Grant;
use imbl::OrdMap;
use std::sync::Arc;

impl ClusterState {
    /// `settings` are applied after the move. They encrypt the secrets of moved settings for their new keys.
    pub(super) fn rename_app(
        &mut self,
        fx: &mut Effects<'_>,
        old: &AppKey,
        name: &AppName,
        settings: &[SettingChange],
    ) -> Result<Reply, Rejection> {
        let new = &AppKey { tenant: old.tenant.clone(), app: name.clone() };
        self.check_rename(old, new)?;

        // The last checks need the moved records, and a rejection must change nothing.
        let mut next = self.clone();
        next.move_settings(old, new, settings)?;
        next.move_backups(old, new)?;
        next.move_volumes(old, new);
        next.move_app(old, new);
        next.move_grants(old, new);
        let app = next.living_app(new)?;
        next.current_releases(&app).try_for_each(|release| next.check_routes(new, &release.spec))?;
        *self = next;
        if self.feature_level >= LEVEL_8 {
            self.record_former_name(&old.app, new);
        }

        let attached = self.databases_of(&old.tenant).filter(|it| it.attachments.contains_key(&old.app));
        for database in attached.cloned().collect::<Vec<_>>() {
            let mut database = Arc::unwrap_or_clone(database);
            let variable = database.attachments.remove(&old.app);
            database.attachments.extend(variable.map(|variable| (name.clone(), variable)));
            let own = database.own.attached.remove(&old.app);
            database.own.attached.extend(own.map(|own| (name.clone(), own)));
            self.put_database(fx, database);
        }

        let deleted = self.trash.values().map(|it| &it.record).filter(|record| record.key.app == *new);
        fx.touched.nodes.extend(deleted.map(|record| record.node));
        fx.touched.nodes.extend(self.volumes_of(new).map(|record| record.node));
        fx.touched.nodes.extend(self.instances_of(new).map(|instance| instance.node));
        (fx.touched.images, fx.touched.members) = (true, true);
        for key in [old, new] {
            fx.touch(key);
            fx.event(
                EventKind::ConfigChanged,
                Some(key),
                key.to_string(),
                format!("app {old} renamed to {new}"),
            )
            .stating(Fact::Renamed);
        }
        Ok(Reply::Done)
    }

    fn move_app(&mut self, old: &AppKey, new: &AppKey) {
        let index = self.index;
        // An instance's release must be in the state when it is removed and added.
        let instances: Vec<_> = self.instances_of(old).cloned().collect();
        for instance in &instances {
            self.remove_instance(instance.id);
        }
        for ((_, number), it) in take(&mut self.releases, |(app, _)| app == old) {
            let release = Release { app: new.clone(), ..Release::clone(&it) };
            self.releases.insert((new.clone(), number), Arc::new(release));
        }
        for instance in instances {
            self.put_instance(Instance { app: new.clone(), modified: index, ..Instance::clone(&instance) });
        }

        if let Some(app) = self.apps.remove(old).map(Arc::unwrap_or_clone) {
            // A container has the app's name in its variables, its logs and its identity on the network.
            let app = App { key: new.clone(), generation: app.generation + 1, modified: index, ..app };
            self.apps.insert(new.clone(), Arc::new(app));
        }
        for ((_, id), it) in take(&mut self.deployments, |(app, _)| app == old) {
            let deployment = Deployment { app: new.clone(), ..Deployment::clone(&it) };
            self.deployments.insert((new.clone(), id), Arc::new(deployment));
        }
        if let Some(mut config) = self.configs.remove(&ConfigKey::of_app(old)).map(Arc::unwrap_or_clone) {
            (config.key, config.modified) = (ConfigKey::of_app(new), index);
            self.configs.insert(config.key.clone(), Arc::new(config));
        }
        for (mut process, until) in take(&mut self.fences, |process| process.app == *old) {
            process.app = new.clone();
            self.fences.insert(process, until);
        }

        self.images.remove(&(old.tenant.clone(), files::image_name(old.app.as_str())));
        self.forget_failed_deploys(old);
        self.forget_preemptions(old);
    }

    fn move_volumes(&mut self, old: &AppKey, new: &AppKey) {
        // The new version also tells the directory from that of a later volume with the old name.
        let index = self.index;
        let renamed = |record: &VolumeRecord| {
            let mut record = record.clone();
            record.former_apps.push((old.app.clone(), record.modified));
            (record.key.app, record.modified) = (new.clone(), index);
            record
        };

        for (_, record) in take(&mut self.volumes, |key| key.app == *old) {
            let record = renamed(&record);
            self.volumes.insert(record.key.clone(), Arc::new(record));
        }
        for deleted in self.trash_of(old).cloned().collect::<Vec<_>>() {
            self.trash.remove(&deleted.key());
            let deleted = DeletedVolume { record: renamed(&deleted.record), ..deleted };
            self.trash.insert(deleted.key(), Arc::new(deleted));
        }
    }

    fn move_backups(&mut self, old: &AppKey, new: &AppKey) -> Result<(), Rejection> {
        if !self.has_stored_data(old) {
            return Ok(());
        }

        // A job that was planned under the old name must not begin, so each status gets a new version.
        let mut changes: Vec<_> = self.repositories_of(old).iter().map(|it| it.write()).collect();
        changes.push(Self::set_backup_directory(new, self.backup_directory(old)));
        changes.push(Self::set_backup_directory(old, &format!("{old}.{}", self.now.unix_ms)));
        self.change_settings(&changes).map(drop)
    }

    /// The logins and tokens that are limited to the app follow it.
    fn move_grants(&mut self, old: &AppKey, new: &AppKey) {
        let is_of_app = |grant: &Grant| grant.tenant == old.tenant && grant.app.as_ref() == Some(&old.app);

        for (id, mut token) in self.tokens.clone() {
            if token.grants().iter().any(is_of_app) {
                let renamed = Arc::make_mut(&mut token);
                let grants = renamed.grant.iter_mut().chain(&mut renamed.more_grants);
                grants.filter(|it| is_of_app(it)).for_each(|it| it.app = Some(new.app.clone()));
                self.tokens.insert(id, token);
            }
        }
        for (id, mut user) in self.operators.clone() {
            if user.memberships.iter().flatten().any(|it| is_of_app(&it.grant)) {
                let memberships = Arc::make_mut(&mut user).memberships.iter_mut().flatten();
                memberships
                    .filter(|it| is_of_app(&it.grant))
                    .for_each(|it| it.grant.app = Some(new.app.clone()));
                self.operators.insert(id, user);
            }
        }
    }
}

/// Removes and returns the entries whose keys are chosen.
fn take<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, is_chosen: impl Fn(&K) -> bool) -> Vec<(K, V)> {
    let keys: Vec<K> = map.keys().filter(|key| is_chosen(key)).cloned().collect();
    keys.iter().filter_map(|key| map.remove_with_key(key)).collect()
}
