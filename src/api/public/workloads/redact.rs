//! Removes from replies what the marks of [`crate::sensitive`] cannot reach: the details of nodes, and
//! credentials in text that is derived from a release.

use crate::auth;
use crate::sensitive::{HIDDEN, hide_spec};
use nodectl_model::ClusterState;
use nodectl_model::app::describe::{self, Difference};
use nodectl_model::app::secret::concealed::CONCEALED;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::routes::options::RouteOptions;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::Arc;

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

/// A release without the plain values of the variables that have become secrets.
pub(super) fn release(state: &ClusterState, release: &Release) -> v1::Release {
    let concealed = state.concealed_variables(release);
    if concealed.is_empty() {
        return v1::Release::from(release);
    }

    let mut release = release.clone();
    Arc::make_mut(&mut release.spec).conceal(&concealed);
    v1::Release::from(&release)
}

/// Replaces the plain values of the variables that are concealed before and after a change.
pub(super) fn conceal(changed: &mut [Difference], concealed: [BTreeSet<String>; 2]) {
    for Difference { key, before, after } in changed {
        let is_variable =
            |name: &String| key.strip_suffix(name.as_str()).is_some_and(|it| it.ends_with("env."));
        for (line, names) in [before, after].into_iter().zip(&concealed) {
            if let Some(line) = line.as_mut().filter(|line| line.is_private && names.iter().any(is_variable))
            {
                CONCEALED.clone_into(&mut line.value);
            }
        }
    }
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
