//! Moves a route between two apps of a tenant without a gap.
//!
//! The app that takes the route is deployed first, and names the giver in `takes_routes_from`. Both then
//! have the route, and one of them serves it, until the giver's next release drops it. Public ports move in the same way.

use crate::ClusterState;
use crate::app::{App, AppSpec, RouteSpec};
use crate::cluster::features::{LEVEL_3, LEVEL_6};
use crate::ids::AppKey;
use crate::ingress::claimed_ports;
use crate::ingress::on_demand::takes_any_name;

impl ClusterState {
    /// Whether `giver` has a route of `taker` now, and shares none with it once both have these specs.
    pub fn is_route_handover(&self, giver: (&AppKey, &AppSpec), taker: (&AppKey, &AppSpec)) -> bool {
        let ((giver, giver_spec), (taker, taker_spec)) = (giver, taker);
        let is_possible = giver.tenant == taker.tenant && giver != taker;
        let Some(app) = self.app(giver).filter(|_| is_possible) else { return false };

        let wanted = || taker_spec.routes.iter().filter(|route| is_exclusive(taker, route));
        wanted().any(|route| self.has_route(app, route)) && !wanted().any(|route| contains(giver_spec, route))
    }

    /// Like [`Self::is_route_handover`], for a public port that moves within a project.
    pub fn is_port_handover(&self, giver: (&AppKey, &AppSpec), taker: &AppSpec) -> bool {
        let (giver, giver_spec) = giver;
        let project = |spec: &AppSpec| spec.network.project.as_ref().map(|it| it.name.clone());
        let overlaps =
            |spec: &AppSpec| claimed_ports(spec).any(|port| claimed_ports(taker).any(|it| it == port));

        project(taker).is_some()
            && project(taker) == project(giver_spec)
            && !overlaps(giver_spec)
            && self.app(giver).is_some_and(|app| self.current_releases(app).any(|it| overlaps(&it.spec)))
    }

    /// Whether the app takes a port from `other`, or an unfinished handover has left it with both.
    pub(crate) fn may_share_port(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        other: &AppKey,
        has_port: impl Fn(&AppSpec) -> bool,
    ) -> bool {
        let is_kept =
            self.app(key).is_some_and(|app| self.current_releases(app).any(|it| has_port(&it.spec)));
        self.feature_level >= LEVEL_6
            && other.tenant == key.tenant
            && (is_kept || spec.takes_routes_from.contains(&other.app))
    }

    /// Whether the app has public TCP ports and can answer on them. During a handover, such an app gets the connections.
    pub fn serves_public_ports(&self, key: &AppKey) -> bool {
        self.app(key).is_some_and(|app| app.serving.is_some() && !app.stopped)
            && !self.public_ports(key).is_empty()
    }

    /// Whether a handover left the route with this app, perhaps beside another. If the giver's deploy
    /// fails, neither app is locked out of further releases.
    pub(super) fn may_keep_route(&self, key: &AppKey, route: &RouteSpec) -> bool {
        self.feature_level >= LEVEL_3 && self.app(key).is_some_and(|app| self.has_route(app, route))
    }

    /// The routes that a new app leaves to their givers until its first release serves.
    pub(crate) fn routes_not_yet_taken<'a>(&self, app: &App, spec: &'a AppSpec) -> Vec<&'a RouteSpec> {
        if app.serving.is_some() {
            return Vec::new();
        }

        let is_served = |route: &RouteSpec| {
            let others = self.apps_of(&app.key.tenant).filter(|other| !other.removing);
            let mut serving = others.filter_map(|other| self.release(&other.key, other.serving?));
            serving.any(|release| contains(&release.spec, route))
        };
        spec.routes.iter().filter(|route| is_exclusive(&app.key, route) && is_served(route)).collect()
    }

    fn has_route(&self, app: &App, route: &RouteSpec) -> bool {
        self.current_releases(app).any(|release| contains(&release.spec, route))
    }
}

/// Outside the default tenant, a route without a host applies only to its app's default hosts. So does one
/// for on-demand names in any tenant.
pub(crate) fn is_exclusive(key: &AppKey, route: &RouteSpec) -> bool {
    route.host.is_some() || (key.tenant.is_default() && !takes_any_name(route))
}

/// Whether `spec` has a route with the same host and path.
pub(super) fn contains(spec: &AppSpec, route: &RouteSpec) -> bool {
    spec.routes
        .iter()
        .any(|other| other.host == route.host && other.path == route.path && !takes_any_name(other))
}
