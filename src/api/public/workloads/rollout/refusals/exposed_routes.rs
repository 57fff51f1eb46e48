//! Describes the routes that bypass a protection, or ask for a password over plain HTTP, for deploys, outside services
//! and `status`. `model::routes::exposure` decides.

use crate::Fault;
use nodectl_model::ClusterState;
use nodectl_model::app::{App, AppSpec, RouteSpec};
use nodectl_model::ids::AppKey;
use nodectl_model::routes::exposure::{Occasion, dropped_restrictions, refused};

/// A route with many hosts is exposed once for each.
const LISTED_MAX: usize = 10;

/// Fails with the sentences of [`refused_between`].
pub(crate) fn check_between(
    before: &ClusterState,
    after: &ClusterState,
    key: &AppKey,
    spec: &AppSpec,
    occasion: Occasion,
) -> Result<(), Fault> {
    let lines = refused_between(before, after, key, spec, occasion);
    if lines.is_empty() { Ok(()) } else { Err(Fault::Conflict(lines.join("\n"))) }
}

/// The refused exposures of `spec` among the other routes of `after`. The app or outside service has its present routes
/// in `before`.
pub(crate) fn refused_between(
    before: &ClusterState,
    after: &ClusterState,
    key: &AppKey,
    spec: &AppSpec,
    occasion: Occasion,
) -> Vec<String> {
    // A preview gets the restrictions of its original.
    if nodectl_forge::records::Preview::exists(before, key) {
        return Vec::new();
    }

    let present = match before.app(key) {
        Some(app) => before.active_release(app).map(|release| release.spec.routes.clone()),
        None => before.declared_service(key).map(|service| service.spec().routes),
    };
    let exposures = after.route_exposures(key, spec);
    let exposures = refused(exposures, key, &present.unwrap_or_default(), &spec.routes, occasion);
    exposures.iter().take(LISTED_MAX).map(ToString::to_string).collect()
}

/// One sentence for each exposure that concerns the app or outside service.
pub(crate) fn describe(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Vec<String> {
    state.route_exposures(key, spec).iter().take(LISTED_MAX).map(ToString::to_string).collect()
}

/// One sentence for each page that an environment with `spec` serves, although `production` restricts it.
pub(crate) fn describe_dropped(key: &AppKey, spec: &AppSpec, production: &[RouteSpec]) -> Vec<String> {
    if production.is_empty() {
        return Vec::new();
    }
    dropped_restrictions(key, spec, production).iter().take(LISTED_MAX).map(ToString::to_string).collect()
}

/// Everything that the running release `spec` of an app exposes.
pub(crate) fn describe_running(state: &ClusterState, app: &App, spec: &AppSpec) -> Vec<String> {
    let mut texts = describe(state, &app.key, spec);
    texts.extend(describe_dropped(&app.key, spec, &state.routes_of_production(app)));
    let ways = state.unprotected_pages(&app.key, spec);
    texts.extend(ways.iter().map(|way| format!("{way}, until the app's next deploy")));
    texts
}

/// As [`describe_running`], for an outside service.
pub(crate) fn describe_service(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Vec<String> {
    let mut texts = describe(state, key, spec);
    let ways = state.unprotected_pages(key, spec);
    texts.extend(ways.iter().map(|way| format!("{way}, until the service's routes change")));
    texts
}
