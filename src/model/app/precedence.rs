//! Decides which of two overlapping commands may deploy an app: the one that began later.
//!
//! A command such as `apply` may build for minutes before it deploys. Changes of config and edits do not count
//! against it, because its deploy keeps them.

use super::{Deployment, DeploymentStatus};
use crate::ClusterState;
use crate::cluster::records::DEPLOY_BEGAN;
use crate::cluster::settings::SettingChange;
use crate::command::Rejection;
use crate::ids::AppKey;
use crate::manifest::edit::patch::has_same_source;

/// Followed by `TENANT/APP`. The value is the `began_at_index` of the app's last deploy with a [`Condition`].
pub(crate) const RECORDS: &str = "deploy-began/";

/// The cluster as a command saw it when it began.
#[derive(Clone, Copy, Debug)]
pub struct Condition {
    pub began_at_index: u64,
    /// The app's latest deployment; 0 if it did not exist.
    pub deployment: u64,
}

impl Condition {
    /// Checks that the release with this `hash` would undo no later command.
    pub fn check(self, state: &ClusterState, key: &AppKey, hash: &str) -> Result<(), Rejection> {
        let refusal = |event: String| {
            Rejection::Conflict(format!(
                "not deployed, because {event} after this command began: run it again if its files are the newer ones"
            ))
        };
        let Some(app) = state.app(key).filter(|app| !app.removing) else {
            return match self.deployment {
                0 => Ok(()),
                _ => Err(refusal(format!("app {key} was removed or renamed"))),
            };
        };
        if state.base_release(app).is_some_and(|release| release.hash == hash) {
            return Ok(());
        }

        let later = state.deployments_of(key).filter(|it| it.id.0 > self.deployment);
        match later.filter(|it| brings_code(state, it)).last() {
            Some(other) if !self.began_after(state, other) => {
                Err(refusal(format!("{} deployed {key} v{}", other.by, other.release)))
            }
            _ => Ok(()),
        }
    }

    /// The change that must be in the same command as the deploy.
    pub fn record(self, state: &ClusterState, key: &AppKey) -> SettingChange {
        let began_at_index = self.began_at_index.min(state.index);
        DEPLOY_BEGAN.set(record_key(key), &began_at_index)
    }

    fn began_after(self, state: &ClusterState, other: &Deployment) -> bool {
        let record = state.setting(&record_key(&other.app)).filter(|it| it.updated_at == other.started_at);
        record.and_then(|it| it.readable(&DEPLOY_BEGAN)).is_some_and(|index| index < self.began_at_index)
    }
}

/// Whether the deployment gives its app another image or manifest, and has not failed.
pub fn brings_code(state: &ClusterState, deployment: &Deployment) -> bool {
    matches!(deployment.status, DeploymentStatus::Running | DeploymentStatus::Done)
        && changes_source(state, deployment)
}

pub fn changes_source(state: &ClusterState, deployment: &Deployment) -> bool {
    let before = deployment.previous.and_then(|number| state.release(&deployment.app, number));
    let after = state.release(&deployment.app, deployment.release);
    before.zip(after).is_none_or(|(before, after)| !has_same_source(state, before, after))
}

pub(crate) fn record_key(app: &AppKey) -> String {
    format!("{RECORDS}{}/{}", app.tenant, app.app)
}
