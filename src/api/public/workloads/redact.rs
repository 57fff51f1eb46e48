//! Removes from replies what a member of a tenant may not see: the details of nodes and, for
//! viewers, the values of variables and route options, which often hold credentials.

use crate::auth;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::routes::options::RouteOptions;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use std::sync::Arc;

pub(super) const HIDDEN: &str = "(hidden)";

/// Whether the caller may read the variables of `app`, or of config sets if it is `None`.
pub(super) fn sees_values(tenant: &TenantName, app: Option<&AppName>) -> bool {
    auth::has_role(tenant, app, Role::Deployer)
}

pub(super) fn hide_values(spec: &mut v1::AppSpec) {
    let jobs = spec.jobs.iter_mut().filter_map(|job| job.process.as_mut());
    let own = spec.processes.values_mut().chain(jobs).map(|process| &mut process.env);
    let manifest = spec.config.as_mut().map(|config| &mut config.manifest);
    let published = spec.network.as_mut().map(|network| &mut network.published);
    for variables in own.chain([&mut spec.env]).chain(manifest).chain(published) {
        variables.values_mut().for_each(|value| *value = HIDDEN.to_owned());
    }
    for route in spec.routes.iter_mut().filter(|route| !route.options_json.is_empty()) {
        route.options_json = without_credentials(&route.options_json);
    }
}

fn without_credentials(options_json: &str) -> String {
    let mut options = Arc::unwrap_or_clone(RouteOptions::decode(options_json).unwrap_or_default());
    let headers = options.request_headers.values_mut().flatten();
    headers.chain(options.basic_auth.values_mut()).for_each(|value| *value = HIDDEN.to_owned());
    // A wildcard host needs options, even empty ones.
    if options.is_default() { "{}".to_owned() } else { options.encode() }
}

/// A node as the caller may see it.
pub(super) fn node(node: &Node) -> v1::Node {
    let whole = v1::Node::from(node);
    if auth::is_administrator() {
        return whole;
    }
    let v1::Node { id, name, zone, pool, platform, status, down_since_ms, .. } = whole;
    v1::Node { id, name, zone, pool, platform, status, down_since_ms, ..v1::Node::default() }
}
