//! Refuses a deploy or an edit whose routes bypass a protection, or ask for a password over plain HTTP.
//! `model::routes::exposure` has the rules.
//!
//! Restarts, rollbacks, reverts and changes of config do not come here.

use crate::Fault;
use crate::public::workloads::rollout::deploy::Prepared;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::describe::differences;
use nodectl_model::cluster::features::LEVEL_8;
use nodectl_model::ids::AppKey;
use nodectl_model::routes::exposure::{Occasion, refused};
use nodectl_proto::v1;

/// A route with many hosts is exposed once for each.
const LISTED_MAX: usize = 10;

/// A patch without an image is how a project's variables change.
pub(crate) fn occasion(request: &v1::DeployRequest) -> Occasion {
    let is_edit = request.patch.as_ref().is_some_and(|patch| !patch.takes_image);
    if is_edit { Occasion::Edit } else { Occasion::Deploy }
}

pub(crate) fn check(prepared: &Prepared, occasion: Occasion) -> Result<(), Fault> {
    let occasion = if changes_only_variables(prepared) { Occasion::Edit } else { occasion };
    check_between(&prepared.state, &prepared.state, &prepared.app, &prepared.spec, occasion)
}

/// `apply`, Compose and `deploy -e` change a variable or a secret by a deploy.
fn changes_only_variables(prepared: &Prepared) -> bool {
    let Prepared { state, app, spec, image, .. } = prepared;
    let active = state.app(app).and_then(|app| state.active_release(app));
    let Some(active) = active.filter(|it| it.image == *image && it.spec.routes == spec.routes) else {
        return false;
    };

    let is_variable = |key: &str| key.split('.').any(|part| matches!(part, "env" | "secrets"));
    let changes = differences(Some(&active.spec), spec);
    !changes.is_empty() && changes.iter().all(|change| is_variable(&change.key))
}

/// Checks `spec` among the other routes of `after`. The app or outside service has its present routes in `before`.
pub(crate) fn check_between(
    before: &ClusterState,
    after: &ClusterState,
    key: &AppKey,
    spec: &AppSpec,
    occasion: Occasion,
) -> Result<(), Fault> {
    // No route can say `open` below level 8, and a preview gets the restrictions of its original.
    if before.feature_level < LEVEL_8 || nodectl_forge::records::Preview::exists(before, key) {
        return Ok(());
    }

    let present = match before.app(key) {
        Some(app) => before.active_release(app).map(|release| release.spec.routes.clone()),
        None => before.declared_service(key).map(|service| service.spec().routes),
    };
    let exposures = after.route_exposures(key, spec);
    let exposures = refused(exposures, key, &present.unwrap_or_default(), &spec.routes, occasion);
    if exposures.is_empty() {
        return Ok(());
    }

    let lines: Vec<String> = exposures.iter().take(LISTED_MAX).map(ToString::to_string).collect();
    Err(Fault::Conflict(lines.join("\n")))
}

/// One sentence for each exposure that concerns the app or outside service.
pub(crate) fn describe(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Vec<String> {
    state.route_exposures(key, spec).iter().take(LISTED_MAX).map(ToString::to_string).collect()
}
