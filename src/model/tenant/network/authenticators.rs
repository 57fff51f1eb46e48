//! Finds the authenticators that a release's routes name, and the reasons that they cannot approve requests.

use super::{Denial, relative_name};
use crate::ClusterState;
use crate::app::AppSpec;
use crate::ids::{AppKey, TenantName};
use crate::project::main_process;
use crate::routes::forward_auth::Endpoint;
use crate::routes::internal::{parse_host, parse_qualified_host};
use crate::routes::policy::Caller;
use std::collections::BTreeSet;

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

        let host = &endpoint.host;
        let named =
            parse_host(host).map(|(process, _)| process).or_else(|| Some(parse_qualified_host(host)?.0));
        match named.flatten() {
            Some(name) => {
                let mut processes = release.spec.processes.iter();
                let has_port = processes.any(|(own, process)| own.as_str() == name && process.port.is_some());
                (!has_port).then(|| format!("has no process {name} with a port"))
            }
            None => main_process(&release.spec).is_none().then(|| "has no process with a port".to_owned()),
        }
    }
}
