//! Removes from replies what the marks of [`crate::sensitive`] cannot reach: the details of nodes, and
//! credentials in text that is derived from a release.

use crate::auth;
use crate::sensitive::{HIDDEN, hide_spec};
use nodectl_model::app::AppSpec;
use nodectl_model::app::describe::{self, Difference};
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::routes::options::RouteOptions;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;

/// Whether the caller may read the variables of `app`, or of config sets if it is `None`.
pub(super) fn sees_values(tenant: &TenantName, app: Option<&AppName>) -> bool {
    auth::has_role(tenant, app, Role::Deployer)
}

/// The differences between two releases of `app`. A viewer learns that a hidden value has changed.
pub(super) fn differences(app: &AppKey, before: &AppSpec, after: &AppSpec) -> Vec<Difference> {
    let mut changed = describe::differences(Some(before), after);
    if sees_values(&app.tenant, Some(&app.app)) {
        return changed;
    }

    let shown =
        [before, after].map(|spec| hide_spec(spec).map(|spec| describe::describe(&spec)).unwrap_or_default());
    for Difference { key, before, after } in &mut changed {
        for (line, shown) in [before, after].into_iter().zip(&shown) {
            if let Some(line) = line {
                line.value = shown.get(key.as_str()).map_or(HIDDEN, |shown| shown.value.as_str()).to_owned();
            }
        }
    }

    changed
}

/// The summary of a route of `app`, as the caller may see it.
pub(crate) fn route_options(app: &AppKey, options: &RouteOptions) -> Vec<String> {
    if sees_values(&app.tenant, Some(&app.app)) {
        return options.summary();
    }
    options.without_credentials(HIDDEN).summary()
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
