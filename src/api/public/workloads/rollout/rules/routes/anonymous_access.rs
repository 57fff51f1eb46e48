//! A new `forward_auth` that approves anonymous requests needs consent.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::reports::anonymous_access::OpenRoute;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::RouteSpec;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    let finding = |route: &OpenRoute| {
        Finding::warning(&route.name, route.describe()).needing_consent(format!("leave {} open", route.name))
    };
    candidate.evidence.open_routes.iter().map(finding).collect()
}

/// The routes whose authenticator has not been tried for an earlier release. A change of settings is not held up by the
/// routes that the app has already.
pub(crate) fn untried_routes<'a>(candidate: &Candidate<'a>, input: &Input) -> Vec<&'a RouteSpec> {
    let earlier = candidate.base().map(|base| &*base.spec);
    let tried = earlier.filter(|spec| spec.metadata.protects_pages || input.changes_only_settings);
    let is_tried = |route: &RouteSpec| {
        tried.iter().flat_map(|spec| &spec.routes).any(|old| {
            old.host == route.host
                && old.path == route.path
                && old.options.forward_auth == route.options.forward_auth
        })
    };
    candidate
        .spec
        .routes
        .iter()
        .filter(|route| route.options.forward_auth.is_some() && !is_tried(route))
        .collect()
}
