//! Projects: groups of a tenant's apps that share short names and volumes.
//!
//! A project has no record. It consists of the apps whose releases name it, so membership is rolled out and
//! rolled back with them.

use super::{App, AppSpec};
use crate::cluster::settings::SettingChange;
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, ProcessName};
use crate::project::main_process;
use crate::state::ClusterState;

/// The settings area for the projects of removed apps.
pub(crate) const FORMER_PROJECTS: &str = "volume/project/";

/// A manifest's `[project]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The project's name, which follows the rules of app names.
    pub name: AppName,
    /// The app's host names within the project, in lower case. The first is unique in the project.
    pub names: Vec<String>,
}

impl AppSpec {
    pub fn project_name(&self) -> Option<&AppName> {
        self.network.project.as_ref().map(|project| &project.name)
    }

    /// The process that the app's names in its project lead to: the main one, or else the first that keeps running.
    pub fn named_process(&self) -> Option<&ProcessName> {
        let first = || self.processes.iter().find(|(_, process)| !process.once).map(|(name, _)| name);
        self.network.project.as_ref().and_then(|_| main_process(self).or_else(first))
    }
}

impl ClusterState {
    /// The app's membership, also if its only deploy failed.
    pub fn membership_of(&self, app: &App) -> Option<&Membership> {
        self.base_release(app)?.spec.network.project.as_ref()
    }

    /// The project of an app, or of the volumes that a removed app left.
    pub fn project_of(&self, key: &AppKey) -> Option<AppName> {
        if let Some(app) = self.app(key) {
            return self.membership_of(app).map(|project| project.name.clone());
        }

        self.volumes_of(key).next()?;
        AppName::new(&self.setting(&former_project_key(key))?.value).ok()
    }

    /// Refuses a deploy that would replace an app of another project, or start on its data.
    pub fn check_not_replacing(&self, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        let wanted = spec.project_name();
        if let Some(wanted) = wanted
            && self.app(key).is_none()
            && self.project_of(key).is_none()
            && self.volumes_of(key).next().is_some()
        {
            return Err(Rejection::Conflict(format!(
                "the removed app {key} was in no project and has left volumes, so project {wanted} cannot start \
                 on them: choose another name, or remove them (see `nodectl volume ls {key}`); to keep their \
                 data, `nodectl volume export` it first, or deploy {key} once without [project]"
            )));
        }

        let Some(current) = self.project_of(key).filter(|current| Some(current) != wanted) else {
            return Ok(());
        };

        let problem = match (self.app(key), wanted) {
            (Some(_), Some(wanted)) => format!(
                "app {key} belongs to project {current}, so project {wanted} cannot replace it: give this app \
                 another name, such as {wanted}-{key}; `nodectl deploy -f compose.yaml` does that for every service"
            ),
            (Some(_), None) => format!(
                "app {key} belongs to project {current}, and this manifest does not: add [project] with \
                 name = \"{current}\", choose another app name, or run `nodectl app unset project -a {key}` first"
            ),
            (None, Some(wanted)) => format!(
                "the volumes of the removed app {key} belong to project {current}, so project {wanted} cannot \
                 start on them: give this app another name, or remove them (see `nodectl volume ls {key}`)"
            ),
            (None, None) => return Ok(()),
        };
        Err(Rejection::Conflict(problem))
    }

    /// Checks that a new or earlier release fits the other apps of its project.
    pub fn check_project(&self, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        self.check_shared_volumes(key, spec)?;
        let Some(own) = &spec.network.project else { return Ok(()) };
        let Some(name) = own.names.first() else { return Ok(()) };

        let has_name = |app: &App| {
            self.membership_of(app).is_some_and(|it| it.name == own.name && it.names.first() == Some(name))
        };
        match self.apps_of(&key.tenant).find(|app| app.key != *key && !app.removing && has_name(app)) {
            Some(other) => Err(Rejection::Conflict(format!(
                "project {} already has a service named {name}, the app {}: remove that app, or change the first \
                 of names in [project]",
                own.name, other.key
            ))),
            None => Ok(()),
        }
    }

    /// Remembers the project of an app that was just deleted, for its volumes. Those that went with it may return
    /// from the trash or a backup.
    pub(crate) fn note_former_project(&mut self, key: &AppKey, project: Option<AppName>) {
        let setting = former_project_key(key);
        let change = match project {
            Some(project) => SettingChange::set(setting, project.as_str()),
            None if self.setting(&setting).is_some() => SettingChange::remove(setting),
            None => return,
        };

        // This fails only when the settings are full, which must not keep an app from being removed.
        let _ = self.change_settings(&[change]);
    }
}

fn former_project_key(key: &AppKey) -> String {
    format!("{FORMER_PROJECTS}{}/{}", key.tenant, key.app)
}

/// Whether a deploy of the project made this secret. Its name then ends with six digits of the project's hash.
pub fn is_secret_of(project: &str, secret: &str) -> bool {
    let hash = blake3::hash(project.as_bytes()).to_hex();
    secret.rsplit_once('-').is_some_and(|(_, suffix)| suffix == &hash[..6])
}
