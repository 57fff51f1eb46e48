//! Ends the connection of a repository as part of a project's removal, so that no commit brings the project back.

use super::{check_controls_previews, connect};
use crate::public::dry_runs::forecast;
use crate::{Api, auth};
use nodectl_forge::records::{Connection, Preview};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::forge::{CONNECTIONS, setting_key};
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;

pub(crate) struct Disconnection {
    project: AppKey,
    url: String,
}

impl Disconnection {
    /// `None` if there is no connection that the caller may end. An app of the same name keeps its own.
    pub fn of_project(state: &ClusterState, project: &AppKey) -> Option<Self> {
        let connection = Connection::of(state, project).filter(|_| state.app(project).is_none())?;
        let is_allowed = auth::has_role(&project.tenant, Some(&project.app), Role::Deployer)
            && check_controls_previews(state, project).is_ok();
        is_allowed.then(|| Self { project: project.clone(), url: connection.url })
    }

    pub fn action(&self) -> Action {
        Action::ChangeSettings(vec![SettingChange::remove(setting_key(CONNECTIONS, &self.project))])
    }

    /// Removes the webhook, and returns notes. `before` is the state that still has the connection.
    pub async fn finish(self, api: &Api, before: &ClusterState) -> Vec<String> {
        if api.is_dry_run {
            report_effects(before, &self.project, &self.url);
            return Vec::new();
        }

        let mut notes = vec![format!("disconnected from {}", self.url)];
        match api.forge().access(before, &self.project) {
            Ok(access) => notes.extend(Box::pin(connect::unregister_webhook(before, &access)).await),
            Err(error) => notes.push(format!("delete any webhook from {}: {error}", self.url)),
        }
        notes
    }
}

/// For the dry run of any disconnection. The leader removes the previews whose connection is gone.
pub(super) fn report_effects(before: &ClusterState, app: &AppKey, url: &str) {
    forecast::add_effects([format!("Commits to {url} are no longer deployed to {app}.")]);
    let previews = Preview::of_pull_requests(before, app).into_values();
    forecast::add_effects(
        previews.map(|key| format!("The preview {key} is removed, and its data is deleted.")),
    );
}
