//! Warns that a grant for one app reaches a private or restricted app, by a call to its internal name.
//!
//! The call is not denied, because apps may call each other without `depends_on`: a new token for CI would then cut
//! an app off from its backend.

use nodectl_model::ClusterState;
use nodectl_model::app::{App, AppSpec};
use nodectl_model::ids::{AppKey, AppName};
use nodectl_model::tenant::network::caller_of;
use nodectl_model::tenant::rights::{Grant, Role};
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;

/// Keeps the warning on one line.
const LISTED_MAX: usize = 5;

/// Names the apps that can call `app` without declaring it, and whose deployers may not deploy `app`.
pub(super) fn warning(state: &ClusterState, app: &App, now: Timestamp) -> Option<String> {
    let key = &app.key;
    let spec = &state.active_release(app)?.spec;
    let is_restricted = spec.routes.iter().any(|route| route.options.restricts_access());
    let is_closed = spec.network.is_private || is_restricted;
    // A database asks every caller for a password.
    if !is_closed || state.database(key).is_some() || state.accepts_only_declared_callers(key) {
        return None;
    }

    let delegated = delegated_apps(state, key, now);
    let callers = delegated.iter().filter(|name| is_undeclared_caller(state, name, key, spec));
    let names: Vec<&str> = callers.map(AppName::as_str).take(LISTED_MAX).collect();
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "a deployer of only {} can reach this app at its internal name, which skips its routes: add \
         `network.callers = \"declared\"` to its manifest, and list it in the depends_on of its callers",
        names.join(" or ")
    ))
}

/// The apps of its tenant that a login or token may deploy, although it may not deploy `key`.
fn delegated_apps(state: &ClusterState, key: &AppKey, now: Timestamp) -> BTreeSet<AppName> {
    let logins = state.operators.values().map(|login| {
        let current = login.memberships.iter().flatten().filter(|held| !held.has_expired(now));
        current.map(|held| held.grant.clone()).collect::<Vec<Grant>>()
    });
    let usable =
        state.tokens.values().filter(|it| it.uses_left != Some(0) && it.expires_at.is_none_or(|at| now < at));
    let holders = logins.chain(usable.map(|token| token.grants()));

    let deploys_it = |grant: &Grant| grant.allows(&key.tenant, Some(&key.app), Role::Deployer);
    let grants = holders.filter(|grants| !grants.iter().any(deploys_it)).flatten();
    let deploying = grants.filter(|grant| grant.tenant == key.tenant && grant.role >= Role::Deployer);
    deploying.filter_map(|grant| grant.app).collect()
}

/// The services of a project call each other without `depends_on`.
fn is_undeclared_caller(state: &ClusterState, name: &AppName, callee: &AppKey, spec: &AppSpec) -> bool {
    let key = AppKey { tenant: callee.tenant.clone(), app: name.clone() };
    let Some(release) = state.app(&key).and_then(|app| state.active_release(app)) else { return false };

    let caller = caller_of(&key, &release.spec.network);
    let shares_project = caller.project.is_some() && caller.project.as_ref() == spec.project_name();
    state.may_connect(&key, &release.spec.network, callee)
        && !caller.depends_on.contains(callee)
        && !shares_project
}
