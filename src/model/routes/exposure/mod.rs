//! Finds the routes that protect less than their owner may think: those that bypass the protection of another route,
//! and those that ask for a password over plain HTTP.
//!
//! [`ClusterState::route_exposures`] lists them, and [`refused`] selects those that stop a change. `overlap.rs` finds
//! the routes whose requests another route takes, `hosts.rs` those that serve a restricted page at another host, and
//! `protection.rs` compares two routes.

mod hosts;
mod overlap;
mod protection;
#[cfg(test)]
mod tests;

pub use hosts::dropped_restrictions;

use super::Rule;
use super::options::RouteOptions;
use crate::ClusterState;
use crate::app::{AppSpec, RouteSpec};
use crate::ids::AppKey;
use crate::tenant::handover::is_exclusive;
use crate::tenant::hosts::{LOCALHOST, is_under_localhost};
use overlap::TenantRoutes;
use protection::{access_keys, missing_keys};
use std::fmt;

/// A route that needs its owner's decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exposure {
    pub route: Rule,
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The route takes requests from `protected`, and lacks these keys of it.
    Bypass { protected: Rule, keys: Vec<&'static str> },
    /// The route serves at `path` the page that `protected` restricts at another host, or in production.
    OtherHost { protected: Rule, path: String, is_production: bool },
    /// The route has `basic_auth`, and says nothing about HTTPS.
    PlainPassword,
}

/// The way in which an app gets its next routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    Deploy,
    /// A change of single settings, such as a variable.
    Edit,
}

impl ClusterState {
    /// The exposures of an app or outside service with `spec`, and those of other apps' routes that bypass its own.
    pub fn route_exposures(&self, key: &AppKey, spec: &AppSpec) -> Vec<Exposure> {
        if spec.routes.is_empty() {
            return Vec::new();
        }

        let routes = TenantRoutes::new(self, key, spec);
        let mut exposures = routes.bypasses(key, spec);
        let bypassing: Vec<Rule> = exposures.iter().map(|exposure| exposure.route.clone()).collect();
        let at_other_hosts = hosts::unrestricted_pages(self, &routes, key, spec);
        exposures.extend(at_other_hosts.into_iter().filter(|exposure| !bypassing.contains(&exposure.route)));

        let prompting =
            spec.routes.iter().filter(|route| is_exclusive(key, route) && has_plain_password(route));
        exposures.extend(prompting.map(|route| Exposure {
            route: crate::project::routing::rule(key, route),
            kind: Kind::PlainPassword,
        }));
        exposures
    }
}

/// The app's own exposures if they stop its change from `before` to `after`, and otherwise none.
///
/// A change that exposes more is always stopped. An exposure that the app already has stops only a deploy that adds no
/// restriction: to refuse a restriction would leave more open than to accept it.
pub fn refused(
    mut exposures: Vec<Exposure>,
    key: &AppKey,
    before: &[RouteSpec],
    after: &[RouteSpec],
    occasion: Occasion,
) -> Vec<Exposure> {
    exposures.retain(|exposure| exposure.route.to.app == *key);
    let is_refused = exposures.iter().any(|exposure| exposure.is_new(before, after))
        || (occasion == Occasion::Deploy && !exposures.is_empty() && !adds_restriction(before, after));
    if is_refused { exposures } else { Vec::new() }
}

/// Whether the route asks for a password over plain HTTP, although its owner has not chosen that.
pub fn has_plain_password(route: &RouteSpec) -> bool {
    let options = &route.options;
    !options.basic_auth.is_empty()
        && !options.chooses_scheme()
        && !route.host.as_deref().is_some_and(|host| host == LOCALHOST || is_under_localhost(host))
}

/// Whether a route protects more than before, or a new one restricts access.
pub fn adds_restriction(before: &[RouteSpec], after: &[RouteSpec]) -> bool {
    after.iter().any(|route| match same_route(before, route.host.as_deref(), &route.path, &route.options) {
        Some(old) => !missing_keys(&old.options, &route.options).is_empty(),
        None => route.options.restricts_access(),
    })
}

/// The route among `routes` that matches the same requests.
fn same_route<'a>(
    routes: &'a [RouteSpec],
    host: Option<&str>,
    path: &str,
    options: &RouteOptions,
) -> Option<&'a RouteSpec> {
    routes
        .iter()
        .find(|it| it.host.as_deref() == host && it.path == path && it.options.has_same_conditions(options))
}

impl Exposure {
    /// Whether the route serves requests with less protection than they had under `before`.
    fn is_new(&self, before: &[RouteSpec], after: &[RouteSpec]) -> bool {
        let Rule { host, path, options, .. } = &self.route;
        if let Kind::OtherHost { protected, path: page, .. } = &self.kind {
            let has_own_route = |routes: &[RouteSpec]| {
                same_route(routes, host.as_deref(), page, &protected.options)
                    .is_some_and(|route| route.options.restricts_access())
            };
            if has_own_route(before) && !has_own_route(after) {
                return true;
            }
        }

        match (same_route(before, host.as_deref(), path, options), &self.kind) {
            (Some(old), _) => {
                old.options.redirect.is_some() || !missing_keys(options, &old.options).is_empty()
            }
            (None, Kind::Bypass { .. } | Kind::OtherHost { .. }) => true,
            // A password for a part of a running site is an added restriction.
            (None, Kind::PlainPassword) => !before.iter().any(|old| old.host == *host),
        }
    }
}

/// A sentence that ends with the line to add.
impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let route = name(&self.route);
        match &self.kind {
            Kind::Bypass { protected, keys } => {
                let owner = |rule: &Rule| match self.route.to.app == protected.to.app {
                    true => String::new(),
                    false => format!(" of {}", rule.to.app),
                };
                let keys = keys.join(" and ");
                write!(
                    f,
                    "route {route}{} is exposed, because it bypasses the {keys} of route {}{}: repeat {keys} on it, \
                     or add `open = true` to it",
                    owner(&self.route),
                    name(protected),
                    owner(protected)
                )
            }
            Kind::OtherHost { protected, path, is_production } => {
                let page = format!("{}{path}", self.route.host.as_deref().unwrap_or("*"));
                let whose = if *is_production { "production's " } else { "" };
                let keys = access_keys(&RouteOptions::default(), &protected.options).join(" and ");
                write!(
                    f,
                    "{page} is exposed, because {whose}route {} restricts the same page: ",
                    name(protected)
                )?;

                if protected.options.has_conditions() {
                    write!(f, "repeat that route for this host, with its {keys} or with `open = true`")
                } else {
                    write!(f, "give {page} a route with its {keys}, or with `open = true`")
                }
            }
            Kind::PlainPassword => {
                let with_host =
                    "`tls = \"auto\"` to it, or `https_redirect = true` if a load balancer ends TLS";
                let line =
                    if self.route.host.is_some() { with_host } else { "`https_redirect = true` to it" };
                write!(
                    f,
                    "route {route} asks for its password over plain HTTP: add {line}, or `tls = \"off\"` to keep \
                     plain HTTP"
                )
            }
        }
    }
}

/// `shop.example.com/api`. The values of conditions are left out, because they may be credentials.
fn name(rule: &Rule) -> String {
    let conditions = if rule.options.has_conditions() { " (with conditions)" } else { "" };
    format!("{}{}{conditions}", rule.host.as_deref().unwrap_or("*"), rule.path)
}
