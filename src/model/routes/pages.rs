//! Extends a route's restriction to the other ways to its page: a suffix, a default host, a header of another app.
//!
//! `exposure` refuses the ways that the owner has written. This file closes those that nobody wrote. A release from
//! before feature level 9 keeps them, and [`ClusterState::unprotected_pages`] names them.

use super::options::RouteOptions;
use super::{Rule, path_matches};
use crate::ClusterState;
use crate::app::{AppSpec, RouteSpec};
use crate::cluster::features::LEVEL_9;
use crate::ids::AppKey;
use crate::project::public_process;
use crate::project::routing::implicit_rules;
use crate::tenant::hosts::LOCALHOST;
use std::borrow::Cow;
use std::sync::Arc;

impl ClusterState {
    /// Decides whether a new release protects pages. A change of the settings of `changed` closes nothing.
    pub fn settle_page_protection(&self, key: &AppKey, spec: &mut AppSpec, changed: Option<&AppSpec>) {
        let closes_something = changed.is_some_and(|old| !self.unprotected_pages(key, old).is_empty());
        Arc::make_mut(&mut spec.metadata).protects_pages = self.feature_level >= LEVEL_9 && !closes_something;
    }

    /// One clause for each way around a restriction that a release keeps, because it does not protect pages.
    pub fn unprotected_pages(&self, key: &AppKey, spec: &AppSpec) -> Vec<String> {
        if spec.metadata.protects_pages || self.feature_level < LEVEL_9 {
            return Vec::new();
        }

        let mut protecting = spec.clone();
        Arc::make_mut(&mut protecting.metadata).protects_pages = true;
        let default_rules = |spec: &AppSpec| {
            [implicit_rules(key, spec, &key.default_host(LOCALHOST)), self.domain_rules(key, spec)].concat()
        };

        let mut ways = unprotected_ways(spec);
        if default_rules(spec) != default_rules(&self.with_outside_restrictions(key, &protecting)) {
            ways.push("a default host lacks the restrictions of the other hosts".to_owned());
        }
        ways
    }

    /// `spec` with the restricted routes of the outside services that share their requests with the app, so that its
    /// default hosts inherit them.
    pub(crate) fn with_outside_restrictions<'a>(&self, key: &AppKey, spec: &'a AppSpec) -> Cow<'a, AppSpec> {
        let mut extended = Cow::Borrowed(spec);
        let Some(main) = public_process(spec) else { return extended };
        if !spec.metadata.protects_pages {
            return extended;
        }

        for route in self.services_sharing_with(key).into_iter().flat_map(|service| service.routes) {
            if route.options.restricts_access() {
                extended.to_mut().routes.push(RouteSpec {
                    host: Some(route.host),
                    path: route.path,
                    process: main.clone(),
                    options: route.options,
                });
            }
        }
        extended
    }
}

/// [`ClusterState::unprotected_pages`], as far as the routes of `spec` decide it.
pub fn unprotected_ways(spec: &AppSpec) -> Vec<String> {
    let mut ways = Vec::new();
    if spec.metadata.protects_pages {
        return ways;
    }

    let has_same_restriction_around = |route: &RouteSpec| {
        spec.routes.iter().any(|wider| {
            wider.host == route.host
                && wider.path != route.path
                && path_matches(&wider.path, &route.path)
                && !route.options.is_bypassed_by(&wider.options)
        })
    };
    let mut with_suffixes = spec.routes.iter().filter(|route| covers_suffixes(&route.path, &route.options));
    if let Some(route) = with_suffixes.find(|route| !has_same_restriction_around(route)) {
        let host = route.host.as_deref().unwrap_or("*");
        ways.push(format!(
            "suffixes such as {host}{}.json are not restricted",
            route.path.trim_end_matches('/')
        ));
    }
    if spec.routes.iter().any(|route| route.options.forward_auth.is_some()) {
        ways.push("other apps can send it identity headers such as Remote-User".to_owned());
    }
    if is_preview_with_password(spec) {
        ways.push("it receives its visitors' passwords".to_owned());
    }
    ways
}

/// Whether the restriction of a route at `path` also applies to that path with a suffix, such as `/admin.json`.
/// After a rewrite, the app has that page at another path.
pub fn covers_suffixes(path: &str, options: &RouteOptions) -> bool {
    path != "/" && options.restricts_access() && options.redirect.is_none() && !options.changes_path()
}

/// Tells the proxies about the protection of `spec`, whose rules these are.
pub(crate) fn mark_rules(spec: &AppSpec, rules: &mut [Rule]) {
    if !spec.metadata.protects_pages {
        return;
    }

    // A browser repeats the password on the open paths of a host.
    let hides_password = is_preview_with_password(spec);
    for rule in rules.iter_mut().filter(|rule| hides_password || rule.options.restricts_access()) {
        let options = Arc::make_mut(&mut rule.options);
        options.protects_page = options.restricts_access();
        options.hides_password = hides_password;
    }
}

/// A preview has the password of its original, and code that nobody has reviewed.
fn is_preview_with_password(spec: &AppSpec) -> bool {
    spec.network.is_isolated && spec.routes.iter().any(|route| !route.options.basic_auth.is_empty())
}
