//! Volumes that several processes mount at once, within an app or across the apps of a project.
//!
//! A shared volume is an ordinary volume in slot 1 of one app, its owner. Backups, the trash and moves therefore
//! need no special case, and a volume keeps its data when it becomes shared. A manifest gives only the name; a
//! deploy finds the owner and stores it in the release.

use super::{SHARED_SLOT, Source, VolumeKey};
use crate::app::{App, AppSpec, ProcessSpec};
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, NodeId};
use crate::state::ClusterState;
use std::collections::BTreeSet;

impl ProcessSpec {
    /// Whether it mounts a named volume, shared or not.
    pub fn has_volumes(&self) -> bool {
        self.mounts.iter().any(|mount| mount.volume_name().is_some())
    }

    /// The shared volumes that it mounts as a process of `app`.
    pub fn shared_volumes(&self, app: &AppKey) -> BTreeSet<VolumeKey> {
        let shared = self.mounts.iter().filter(|mount| mount.is_shared());
        shared.filter_map(|mount| mount.volume_key(app, SHARED_SLOT)).collect()
    }

    /// All volumes that its instance in `slot` of `app` mounts.
    pub fn volume_keys(&self, app: &AppKey, slot: u32) -> BTreeSet<VolumeKey> {
        self.mounts.iter().filter_map(|mount| mount.volume_key(app, slot)).collect()
    }

    /// Whether its instance in `slot` of `app` mounts the volume.
    pub fn mounts_volume(&self, app: &AppKey, slot: u32, key: &VolumeKey) -> bool {
        self.mounts.iter().any(|mount| mount.is_of(app, slot, key))
    }

    /// Whether it mounts the volume as a shared one.
    pub fn shares_volume(&self, app: &AppKey, key: &VolumeKey) -> bool {
        self.mounts.iter().any(|mount| mount.is_shared() && mount.is_of(app, SHARED_SLOT, key))
    }
}

impl AppSpec {
    /// The shared volumes of all its processes, as the spec of `app`.
    pub fn shared_volumes(&self, app: &AppKey) -> BTreeSet<VolumeKey> {
        self.processes.values().flat_map(|process| process.shared_volumes(app)).collect()
    }
}

impl ClusterState {
    /// Sets the owner of each shared volume in `spec`.
    ///
    /// # Errors
    /// The project has a volume of that name which cannot be shared.
    pub fn resolve_shared_volumes(&self, app: &AppKey, spec: &mut AppSpec) -> Result<(), Rejection> {
        let project = spec.project_name().cloned();
        for mount in spec.processes.values_mut().flat_map(|process| &mut process.mounts) {
            if let Source::Shared { name, owner } = &mut mount.source {
                let found = self.find_owner(app, project.as_ref(), name)?;
                *owner = Some(found.app).filter(|found| *found != app.app);
            }
        }
        Ok(())
    }

    /// The apps whose current releases mount the volume as a shared one.
    pub fn sharers_of(&self, key: &VolumeKey) -> Vec<&App> {
        let shares = |app: &&App| {
            let mut processes =
                self.current_releases(app).flat_map(|release| release.spec.processes.values());
            processes.any(|process| process.shares_volume(&app.key, key))
        };
        self.apps_of(&key.app.tenant).map(|app| &**app).filter(shares).collect()
    }

    /// The best node for a new shared volume: that of the other volumes in the project, or in an app without one.
    /// A process that is placed later may mount it together with any of them.
    pub fn shared_volume_node(&self, app: &AppKey, project: Option<&AppName>) -> Option<NodeId> {
        let mut nodes = Vec::new();
        for (key, spec) in self.specs_in_project(app, project) {
            for process in spec.processes.values() {
                let shares_nothing = process.shared_volumes(key).is_empty();
                let keys = process.volume_keys(key, SHARED_SLOT);
                nodes.extend(
                    keys.iter().filter_map(|key| Some((shares_nothing, self.volumes.get(key)?.node))),
                );
            }
        }
        nodes.into_iter().min_by_key(|(shares_nothing, _)| *shares_nothing).map(|(_, node)| node)
    }

    /// Refuses a release whose shared volumes now have other owners, or that claims a shared volume for itself.
    pub(crate) fn check_shared_volumes(&self, app: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        for key in spec.shared_volumes(app) {
            let owner = self.find_owner(app, spec.project_name(), &key.name)?;
            if owner != key.app {
                return Err(Rejection::Conflict(format!(
                    "the shared volume {} of app {app} is now that of app {owner}: deploy its manifest again",
                    key.name
                )));
            }
        }

        for name in spec.processes.values().flat_map(ProcessSpec::volumes) {
            let key = VolumeKey { app: app.clone(), name: name.to_owned(), slot: SHARED_SLOT };
            if let Some(other) = self.sharers_of(&key).into_iter().find(|other| other.key != *app) {
                return Err(Rejection::Conflict(format!(
                    "volume {key} is shared with app {}, so it cannot be limited to one writer: keep \
                     shared = true, or first deploy that app without the volume",
                    other.key
                )));
            }
        }

        Ok(())
    }

    /// The app that has, or will get, the shared volume `name`.
    fn find_owner(&self, app: &AppKey, project: Option<&AppName>, name: &str) -> Result<AppKey, Rejection> {
        let specs = self.specs_in_project(app, project);
        let mut shared = specs.into_iter().flat_map(|(key, spec)| spec.shared_volumes(key));
        let owner = match shared.find(|key| key.name == name) {
            Some(key) => key.app,
            None => self.owner_of_data(app, project, name)?,
        };

        let mut releases = self.app(&owner).into_iter().flat_map(|owner| self.current_releases(owner));
        let is_private = releases.any(|release| {
            release.spec.processes.values().flat_map(ProcessSpec::volumes).any(|other| other == name)
        });
        if is_private && owner != *app {
            return Err(Rejection::Conflict(format!(
                "app {owner} has the volume {name}, but does not share it: first deploy {owner} with \
                 shared = true on that volume, or give the volume of app {app} another name"
            )));
        }

        Ok(owner)
    }

    /// The app of the project that has data under `name`, even if it was removed; otherwise `app`.
    fn owner_of_data(
        &self,
        app: &AppKey,
        project: Option<&AppName>,
        name: &str,
    ) -> Result<AppKey, Rejection> {
        let Some(project) = project.filter(|_| self.volume(app, name, SHARED_SLOT).is_none()) else {
            return Ok(app.clone());
        };

        let named = self.volumes.keys().filter(|key| key.name == name && key.slot == SHARED_SLOT);
        let mut owners = named
            .map(|key| &key.app)
            .filter(|owner| owner.tenant == app.tenant && self.project_of(owner).as_ref() == Some(project));
        match (owners.next(), owners.next()) {
            (Some(one), Some(other)) => Err(Rejection::Conflict(format!(
                "apps {one} and {other} of project {project} each have a volume named {name}: first deploy one \
                 of them with shared = true on it, or give the volume of app {app} another name"
            ))),
            (only, _) => Ok(only.unwrap_or(app).clone()),
        }
    }

    /// The current specs that are in `project`, those of `app` first. Without a project, only those of `app`.
    fn specs_in_project(&self, app: &AppKey, project: Option<&AppName>) -> Vec<(&AppKey, &AppSpec)> {
        let others = self.apps_of(&app.tenant).filter(|other| project.is_some() && other.key != *app);
        let releases = self.app(app).into_iter().chain(others).flat_map(|app| self.current_releases(app));
        releases
            .filter(|release| release.spec.project_name() == project)
            .map(|release| (&release.app, &*release.spec))
            .collect()
    }
}
