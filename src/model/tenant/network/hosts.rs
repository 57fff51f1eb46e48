//! Decides whether the host in a URL that a node will call is an app, when the URL is saved.

use crate::ClusterState;
use crate::ids::{AppKey, AppName, TenantName};
use crate::internal::tcp_services;
use crate::project::main_process;
use crate::routes::internal::{DOMAIN, HTTP_PORT, app_of_full_name, check_port, qualified_host};
use crate::routes::policy::Requester;

impl ClusterState {
    /// Returns the full internal name that `host` stands for, or `None` for a host outside the cluster.
    ///
    /// A name without a tenant is an app only if the requester's tenant has that app now. One with a tenant may name an
    /// app that is deployed later.
    ///
    /// # Errors
    /// The network policy denies the requester, or the app has nothing on that port.
    pub fn full_internal_name(
        &self,
        requester: &Requester,
        host: &str,
        port: u16,
    ) -> Result<Option<String>, String> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let host = if app_of_full_name(&host).is_some() {
            Some(host)
        } else {
            self.complete_short_name(requester, &host)
        };
        let Some(callee) = host.as_deref().and_then(app_of_full_name) else { return Ok(None) };
        requester.check(&callee, &self.caller_policy(&callee))?;

        // A single instance is reachable on every port.
        if host == Some(qualified_host(&callee))
            && let Some(served) = self.internal_ports(&callee)
        {
            check_port(&callee, served.into_iter(), port)?;
        }
        Ok(host)
    }

    fn complete_short_name(&self, requester: &Requester, host: &str) -> Option<String> {
        let name = host.strip_suffix(DOMAIN)?.strip_suffix('.')?;
        let (below, app) = name.split_at(name.rfind('.').map_or(0, |dot| dot + 1));
        let tenant = match requester {
            Requester::Cluster => TenantName::default_tenant(),
            Requester::Tenant(source) | Requester::Deploy(source) => source.tenant.clone(),
        };

        let key = AppKey { tenant, app: AppName::new(app).ok()? };
        let exists = self.app(&key).is_some() || self.is_declared_service(&key);
        exists.then(|| format!("{below}{}", qualified_host(&key)))
    }

    /// The ports at an app's address; `None` while it has no release.
    fn internal_ports(&self, key: &AppKey) -> Option<Vec<u16>> {
        if let Some(service) = self.declared_service(key) {
            return Some(vec![service.declaration.tcp_port().unwrap_or(HTTP_PORT)]);
        }

        let app = self.app(key)?;
        let spec = &self.current_releases(app).next()?.spec;
        let http = main_process(spec).map(|_| HTTP_PORT);
        Some(http.into_iter().chain(tcp_services(app, spec).into_keys()).collect())
    }
}
