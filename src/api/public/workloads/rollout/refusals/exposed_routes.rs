//! Describes the routes that bypass a protection, or ask for a password over plain HTTP, for deploys, outside services
//! and `status`. `model::routes::exposure` decides.

use crate::Fault;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::ids::AppKey;
use nodectl_model::routes::exposure::{Occasion, refused};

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
