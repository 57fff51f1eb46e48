//! The plan of a caller who may only view an app.
//!
//! It must not confirm a guess of a hidden value, by a difference, a finding or a reused release. The running releases
//! and the new one therefore lose those values before anything compares them. It also stores nothing, so it pulls no image.

use super::deploy::content_hash;
use super::deploy_source::DeploySource;
use crate::sensitive::{HIDDEN, hide_spec};
use crate::{Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::finding::{Finding, code};
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::{Rights, Role};
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Whether the current call is such a plan. A deployer's plan runs under the rule of a deploy.
pub(crate) fn is_active() -> bool {
    auth::current().is_some_and(|call| call.method == "Apps/Plan" && call.required_role() == Role::Viewer)
}

/// Whether the caller may deploy nothing, or only views one of the request's apps.
pub(super) fn is_needed_for(request: &v1::DeployRequest) -> bool {
    let Some(call) = auth::current() else { return false };
    let Rights::Member(grants) = &call.rights else { return false };
    if grants.iter().all(|grant| grant.role != Role::Viewer) {
        return false;
    }

    let is_only_viewed =
        |key: AppKey| !auth::has_role(&key.tenant, Some(&key.app), Role::Deployer) && auth::sees_app(&key);
    let deploys_nothing =
        grants.iter().all(|grant| grant.tenant != call.tenant || grant.role == Role::Viewer);
    let mut apps = std::iter::once(request).chain(&request.batch).filter_map(app_of).peekable();
    if apps.peek().is_none() { deploys_nothing } else { apps.any(is_only_viewed) }
}

/// `None` for an invalid request, which the plan itself reports.
fn app_of(request: &v1::DeployRequest) -> Option<AppKey> {
    let environment = Some(request.environment.as_str()).filter(|name| !name.is_empty());
    let source =
        DeploySource::read(request.source.clone()?, request.image_override.clone(), environment).ok()?;
    Some(AppKey { tenant: tenant(&request.tenant).ok()?, app: source.app })
}

/// Replaces the values that a request gives, which would be compared with stored secrets.
pub(super) fn hide_values(values: &mut BTreeMap<String, String>) {
    values.values_mut().for_each(|value| HIDDEN.clone_into(value));
}

/// `state`, with the app's releases as a viewer sees them.
pub(super) fn hide_releases(state: &ClusterState, app: &AppKey) -> Result<ClusterState, Fault> {
    let mut hidden = state.clone();
    for release in state.releases_of(app) {
        let spec = hide(&release.spec)?;
        let hash = content_hash(&release.image, &spec);
        let shown = Release { hash, spec: Arc::new(spec), ..Release::clone(release) };
        hidden.releases.insert((app.clone(), release.number), Arc::new(shown));
    }
    Ok(hidden)
}

/// Keeps the metadata, which no plan shows.
pub(super) fn hide(spec: &AppSpec) -> Result<AppSpec, Fault> {
    let hidden =
        hide_spec(spec).ok_or_else(|| Fault::Denied("a plan of this app needs the role deployer".into()))?;
    Ok(AppSpec { metadata: spec.metadata.clone(), ..hidden })
}

pub(super) fn note(app: &AppKey) -> Finding {
    let text = "a viewer's plan builds, pulls and uploads nothing, and does not compare the values of variables, headers \
                or passwords, so the deploy may change more";
    Finding::warning(app, text).with_code(code::VIEWER_PLAN)
}
