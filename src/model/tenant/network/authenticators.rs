//! Finds the authenticators that a release's routes name, the reasons that they cannot approve requests, and the
//! requests that show whether they approve everyone.

use super::{Denial, relative_name};
use crate::ClusterState;
use crate::app::front_page::FrontPage;
use crate::app::{AppSpec, RouteSpec};
use crate::ids::{AppKey, InstanceId, TenantName};
use crate::project::main_process;
use crate::routes::forward_auth::Endpoint;
use crate::routes::internal::{parse_host, parse_qualified_host};
use crate::routes::path_matches;
use crate::routes::policy::Caller;
use crate::tenant::hosts::LOCALHOST;
use std::collections::BTreeSet;

/// A public address (RFC 5737) and an unknown path, because an authenticator may exempt the LAN or the front page.
const STRANGER: &str = "203.0.113.1";
const UNKNOWN_PAGE: &str = "nodectl-check";

impl AppSpec {
    /// The endpoints in the routes' `forward_auth`, for an app of `tenant`.
    pub fn authenticators(&self, tenant: &TenantName) -> Vec<Endpoint> {
        let auths = self.routes.iter().filter_map(|route| route.options.forward_auth.as_ref());
        auths.filter_map(|auth| Endpoint::parse(&auth.url, tenant).ok()).collect()
    }
}

impl ClusterState {
    /// A sentence for each authenticator of `spec` that cannot approve the requests of `app`. Those among the
    /// `pending` apps of its tenant are about to be deployed.
    pub fn authenticator_problems(
        &self,
        app: &AppKey,
        spec: &AppSpec,
        pending: &[String],
    ) -> BTreeSet<String> {
        let is_pending =
            |key: &AppKey| key.tenant == app.tenant && pending.iter().any(|name| name == key.app.as_str());
        let describe = |endpoint: Endpoint| {
            let problem =
                self.authenticator_problem(app, &endpoint).filter(|_| !is_pending(&endpoint.app))?;
            let name = relative_name(&endpoint.app, &app.tenant);
            Some(format!("routes with forward_auth answer 503, because the authenticator {name} {problem}"))
        };
        spec.authenticators(&app.tenant).into_iter().filter_map(describe).collect()
    }

    /// The request with which a proxy would ask about a visitor of `route` who has no credentials, and a ready instance
    /// to send it to. `None` if the authenticator has none, as an outside service does.
    pub fn anonymous_check(&self, app: &AppKey, route: &RouteSpec) -> Option<(InstanceId, FrontPage)> {
        let endpoint = Endpoint::parse(&route.options.forward_auth.as_ref()?.url, &app.tenant).ok()?;
        if self.authenticator_problem(app, &endpoint).is_some() {
            return None;
        }
        let serving = self.release(&endpoint.app, self.app(&endpoint.app)?.serving?)?;
        let process = answering_process(&serving.spec, &endpoint)?;
        let mut instances = self.instances_of(&endpoint.app);
        let instance = instances
            .find(|it| it.is_ready() && it.release == serving.number && it.process.as_str() == process)?;

        let host = match &route.host {
            Some(host) => host.replacen('*', app.app.as_str(), 1),
            None => app.default_host(LOCALHOST),
        };
        let headers = [
            ("forwarded", format!("for={STRANGER};proto=https")),
            ("x-forwarded-for", STRANGER.to_owned()),
            ("x-forwarded-host", host),
            ("x-forwarded-method", "GET".to_owned()),
            ("x-forwarded-uri", format!("{}/{UNKNOWN_PAGE}", route.path.trim_end_matches('/'))),
            ("x-real-ip", STRANGER.to_owned()),
        ];
        let mut page = FrontPage::new(&endpoint.host, true).at(&endpoint.target.to_string());
        page.headers = headers.map(|(name, value)| (name.to_owned(), value)).into();
        Some((instance.id, page))
    }

    fn authenticator_problem(&self, app: &AppKey, endpoint: &Endpoint) -> Option<String> {
        let key = &endpoint.app;
        // As in the proxy, naming an authenticator declares it. A denial must not reveal whether it exists.
        let caller = Caller {
            app: Some(app.app.clone()),
            depends_on: [key.clone()].into(),
            ..Caller::of_tenant(app.tenant.clone())
        };
        if let Err(refusal) = self.caller_policy(key).check(&caller, key) {
            let denial = Denial { caller: app.clone(), callee: key.clone(), refusal };
            return Some(format!("may not be called: {denial}"));
        }

        if self.declared_service(key).is_some_and(|service| service.declaration.tcp_port().is_some()) {
            return Some("is a TCP service".to_owned());
        }
        // An outside service has its own checks and alert, and an app may be its own authenticator.
        if self.is_declared_service(key) || key == app {
            return None;
        }
        let Some(authenticator) = self.app(key).filter(|it| !it.removing) else {
            return Some("does not exist".to_owned());
        };
        if authenticator.stopped {
            return Some("is stopped".to_owned());
        }
        let Some(release) = authenticator.serving.and_then(|number| self.release(key, number)) else {
            return Some("has no release that serves".to_owned());
        };

        match named_process(&endpoint.host) {
            Some(name) => {
                let mut processes = release.spec.processes.iter();
                let has_port = processes.any(|(own, process)| own.as_str() == name && process.port.is_some());
                (!has_port).then(|| format!("has no process {name} with a port"))
            }
            None => main_process(&release.spec).is_none().then(|| "has no process with a port".to_owned()),
        }
    }
}

fn named_process(host: &str) -> Option<&str> {
    parse_host(host).map(|(process, _)| process).or_else(|| Some(parse_qualified_host(host)?.0)).flatten()
}

/// The process of an authenticator with `spec` that gets the requests for `endpoint`. `None` if a route changes them.
fn answering_process<'a>(spec: &'a AppSpec, endpoint: &'a Endpoint) -> Option<&'a str> {
    if let Some(name) = named_process(&endpoint.host) {
        return Some(name);
    }

    let takes = |route: &&RouteSpec| route.path != "/" && path_matches(&route.path, endpoint.target.path());
    match spec.routes.iter().filter(takes).max_by_key(|route| route.path.len()) {
        Some(route) if route.options.changes_path() || route.options.target_port.is_some() => None,
        Some(route) => Some(route.process.as_str()),
        None => Some(main_process(spec)?.as_str()),
    }
}
