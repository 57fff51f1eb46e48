//! Recognizes a change of routes alone, which needs no rollout. `apply/route_change.rs` carries it out.
//!
//! Its release stands for the one that was rolled out, in the watch, in restore points and in the history's limits.

use super::rollback::has_same_settings;
use super::{App, AppSpec, Deployment, DeploymentStatus, Release, RouteSpec};
use crate::ClusterState;
use crate::cluster::features::{LEVEL_8, LEVEL_9};
use crate::ids::{AppKey, Digest, ProcessName, ReleaseNumber};
use crate::reason::Reason;
use crate::routes::options::RouteOptions;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl AppSpec {
    /// The default `Host` of a process's health checks: that of its first route, since frameworks reject hosts that
    /// they do not serve.
    pub fn health_check_host(&self, process: &ProcessName) -> Option<String> {
        let own = self.routes.iter().filter(|route| route.process == *process);
        let host = own.filter_map(|route| route.host.as_deref()).min_by_key(|host| host.starts_with('*'));
        host.map(|host| host.replace('*', "health"))
    }

    /// Whether `other` has other routes, and is otherwise the same.
    pub fn differs_only_in_routes(&self, other: &AppSpec) -> bool {
        if self.routes == other.routes || self.hash_suffix() != other.hash_suffix() {
            return false;
        }
        // Two builds of one image differ in their provenance.
        let rerouted =
            AppSpec { routes: other.routes.clone(), provenance: other.provenance.clone(), ..self.clone() };
        has_same_settings(&rerouted, other)
    }

    /// This spec's routes after the change from `before` to `after`, which was made to another release.
    pub fn routes_with_change(&self, before: &[RouteSpec], after: &[RouteSpec]) -> Vec<RouteSpec> {
        let serves =
            |route: &RouteSpec| self.processes.get(&route.process).is_some_and(|it| it.port.is_some());
        if self.routes == before && after.iter().all(serves) {
            return after.to_vec();
        }

        let mut routes = Vec::new();
        for own in &self.routes {
            match (find_same(before, own), find_same(after, own)) {
                (None, None) => routes.push(own.clone()),
                (Some(_), None) => {}
                (None, Some(new)) => routes.push(if serves(new) { new.clone() } else { own.clone() }),
                (Some(old), Some(new)) => {
                    let is_moved = old.process != new.process && serves(new);
                    routes.push(RouteSpec {
                        process: if is_moved { new.process.clone() } else { own.process.clone() },
                        options: options_with_change(&own.options, &old.options, &new.options),
                        ..own.clone()
                    });
                }
            }
        }

        // A restriction must reach this release too, because its default hosts follow its routes.
        let closes =
            |route: &RouteSpec| route.options.restricts_access() || route.options.maintenance.is_some();
        let is_new = |route: &&RouteSpec| {
            find_same(&self.routes, route).is_none()
                && find_same(before, route).is_none_or(|old| old != *route && closes(route))
        };
        routes.extend(after.iter().filter(is_new).filter(|route| serves(route)).cloned());
        routes
    }
}

impl ClusterState {
    /// Whether the instances of `release` can serve as those of a release with this image and spec.
    pub fn is_route_change(&self, release: &Release, image: &Digest, spec: &AppSpec) -> bool {
        self.feature_level >= LEVEL_8 && release.image == *image && release.spec.differs_only_in_routes(spec)
    }

    /// Whether the deployment only handed the running instances to a release with other routes. Below level 9, that
    /// counts as a rollout.
    pub fn is_route_deployment(&self, deployment: &Deployment) -> bool {
        self.feature_level >= LEVEL_9
            && deployment.status == DeploymentStatus::Done
            && deployment.message.has(Reason::OnlyRoutes)
    }

    /// The app's last successful deployment that changed more than routes.
    pub fn last_rollout<'a>(&'a self, key: &'a AppKey) -> Option<&'a Arc<Deployment>> {
        let done = self.deployments_of(key).filter(|it| it.status == DeploymentStatus::Done);
        done.filter(|it| !self.is_route_deployment(it)).last()
    }

    /// The releases that came from a change of routes, each with the release whose rollout started its instances.
    pub fn route_origins(&self, key: &AppKey) -> BTreeMap<ReleaseNumber, ReleaseNumber> {
        let mut origins = BTreeMap::new();
        let mut rolled_out = None;
        for deployment in self.deployments_of(key).filter(|it| it.status == DeploymentStatus::Done) {
            let number = deployment.release;
            if !self.is_route_deployment(deployment) {
                rolled_out = Some(number);
                origins.remove(&number);
            } else if let Some(origin) = rolled_out
                && origin != number
                && self.have_same_image(key, origin, number)
            {
                origins.insert(number, origin);
            }
        }
        origins
    }

    /// As [`Self::served_before`], but without the releases from which the serving one differs only in routes.
    pub fn code_served_before(&self, key: &AppKey) -> Option<ReleaseNumber> {
        let app = self.app(key)?;
        if app.target != app.serving {
            return self.served_before(key);
        }

        let origins = self.route_origins(key);
        let origin = |number: ReleaseNumber| origins.get(&number).copied().unwrap_or(number);
        let present = app.serving.map(origin);
        self.rollback_targets(key).into_iter().find(|number| Some(origin(*number)) != present)
    }

    /// `rollout traffic` changes the serving release without a deployment, so the history alone can mislead.
    pub(crate) fn have_same_image(&self, key: &AppKey, one: ReleaseNumber, other: ReleaseNumber) -> bool {
        let releases = self.release(key, one).zip(self.release(key, other));
        releases.is_some_and(|(one, other)| one.image == other.image)
    }

    /// The releases that have traffic or are about to. There are several during a deployment, with a traffic split,
    /// and beside a failed release that is held.
    pub fn releases_with_traffic(&self, app: &App) -> BTreeSet<ReleaseNumber> {
        let shared = app.split.iter().flat_map(|split| split.wanted.keys().chain(split.live.keys()));
        shared.copied().chain(app.serving).chain(app.target).collect()
    }
}

/// The route among `routes` that takes the same requests.
fn find_same<'a>(routes: &'a [RouteSpec], route: &RouteSpec) -> Option<&'a RouteSpec> {
    routes.iter().find(|other| {
        other.host == route.host
            && other.path == route.path
            && other.options.has_same_conditions(&route.options)
    })
}

/// `own` with the options in which `after` differs from `before`.
fn options_with_change(own: &RouteOptions, before: &RouteOptions, after: &RouteOptions) -> Arc<RouteOptions> {
    let json = |options: &RouteOptions| serde_json::to_value(options).expect("all map keys are strings");
    let before = json(before);
    let mut merged = json(own);
    let Value::Object(after) = json(after) else { unreachable!("a struct serialises as an object") };
    for (name, value) in after {
        if before[&name] != value {
            merged[&name] = value;
        }
    }
    Arc::new(serde_json::from_value(merged).expect("each field comes from a value of this type"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(rest: &str) -> AppSpec {
        crate::manifest::parse("f", &format!("app = 'shop'\n{rest}\n[process.web]\nport = 80")).unwrap().spec
    }

    #[test]
    fn any_other_difference_needs_a_rollout() {
        let route = "route = [{host = 'a.test'}]";
        assert!(spec("").differs_only_in_routes(&spec(route)));
        assert!(!spec(route).differs_only_in_routes(&spec(route)));
        assert!(!spec("").differs_only_in_routes(&spec(&format!("env.A = '1'\n{route}"))));
    }

    #[test]
    fn another_release_gets_the_change_and_keeps_its_own_differences() {
        let before =
            spec("route = [{host = 'a.test', compress = true}, {host = 'b.test'}, {host = 'new.test'}]");
        let after = spec(
            "route = [{host = 'a.test', compress = true, allow = ['10.0.0.0/8']}, {host = 'new.test'}, {host = 'c.test'}]",
        );
        let own = spec("route = [{host = 'a.test'}, {host = 'b.test'}, {host = 'old.test'}]");

        let expected = spec(
            "route = [{host = 'a.test', allow = ['10.0.0.0/8']}, {host = 'old.test'}, {host = 'c.test'}]",
        );
        assert_eq!(own.routes_with_change(&before.routes, &after.routes), expected.routes);
    }

    #[test]
    fn a_restriction_reaches_a_release_that_lacks_the_route() {
        let before = spec("route = [{host = 'a.test'}]");
        for (option, is_added) in [("allow = ['10.0.0.0/8']", true), ("compress = true", false)] {
            let after = spec(&format!("route = [{{host = 'a.test', {option}}}]"));
            assert_eq!(spec("").routes_with_change(&before.routes, &after.routes) == after.routes, is_added);
        }
    }
}
