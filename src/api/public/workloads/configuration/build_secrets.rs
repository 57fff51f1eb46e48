//! The stored secrets that an app's build may use when its deployer is limited to that app.
//!
//! A release does not name them, so each deploy of a manifest by a deployer of the whole tenant records them. They
//! belong to the app: a rollback leaves them, and its removal deletes them.

use crate::{Api, auth};
use nodectl_model::app::secret::build_secrets_key;
use nodectl_model::cluster::records::BUILD_SECRETS;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;
use nodectl_model::{ClusterState, manifest};
use nodectl_proto::v1::{self, deploy_request::Source};
use std::collections::BTreeSet;

pub(crate) fn granted(state: &ClusterState, app: &AppKey) -> BTreeSet<String> {
    state.readable(&BUILD_SECRETS, &build_secrets_key(app)).unwrap_or_default()
}

/// The secrets in `[build]`; `None` if the request has no valid manifest.
pub(in crate::public::workloads) fn named_by(request: &v1::DeployRequest) -> Option<BTreeSet<String>> {
    let Some(Source::Manifest(source)) = &request.source else { return None };
    let environment = Some(request.environment.as_str()).filter(|name| !name.is_empty());
    let manifest = manifest::parse_environment(&source.file_name, &source.text, environment).ok()?;
    Some(manifest.source_build.into_iter().flat_map(|build| build.secrets.into_values()).collect())
}

/// The change that records `names`; `None` if they are recorded already, or the caller may not grant them.
pub(in crate::public::workloads) fn plan_grant(
    state: &ClusterState,
    app: &AppKey,
    names: Option<&BTreeSet<String>>,
) -> Option<SettingChange> {
    let names = names.filter(|_| auth::has_role(&app.tenant, None, Role::Deployer))?;
    if granted(state, app) == *names {
        return None;
    }
    Some(BUILD_SECRETS.set(build_secrets_key(app), names))
}

impl Api {
    /// Records the grant unless the deploy's command has, which it has not after joining a running rollout.
    /// Returns a warning if it fails, because the rollout has started by now.
    pub(in crate::public::workloads) async fn grant_build_secrets(
        &self,
        app: &AppKey,
        names: Option<&BTreeSet<String>>,
    ) -> Option<String> {
        let grant = plan_grant(&self.store.view().state, app, names)?;
        let error = self.store.propose(&self.by(), Action::ChangeSettings(vec![grant])).await.err()?;
        Some(format!(
            "warning: could not record the build's secrets for logins that are limited to {app}: {error}"
        ))
    }
}
