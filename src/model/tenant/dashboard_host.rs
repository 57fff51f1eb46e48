//! Keeps apps and tenants' certificates away from the dashboard's host.
//!
//! Proxies send that host to the servers before they look at any route. These rules make a conflict an error
//! instead of an unreachable app, and keep a tenant's key from serving the dashboard.

use super::hosts::{default_hosts, overlaps, routed_hosts};
use crate::ClusterState;
use crate::app::AppSpec;
use crate::cluster::records::CERTIFICATE;
use crate::command::Rejection;
use crate::edge::covers;
use crate::ids::AppKey;
use crate::ingress::certificates::TENANT_CERTIFICATES;
use crate::ingress::options::IngressOption;
use crate::project::public_process;

impl ClusterState {
    /// Refuses `host` for the dashboard if an app or a tenant uses it, with `domain` as the cluster domain.
    pub fn check_dashboard_host(&self, host: &str, domain: Option<&str>) -> Result<(), Rejection> {
        let taken = |user: String| {
            Rejection::Conflict(format!("the dashboard cannot have the host {host}, because {user} has it"))
        };

        for app in self.apps.values().filter(|app| !app.removing) {
            if self.current_releases(app).any(|release| uses_host(&app.key, &release.spec, domain, host)) {
                return Err(taken(format!("app {}", app.key.qualified())));
            }
        }

        if let Some(it) = self.declared_services().find(|it| uses_host(&it.key(), &it.spec(), domain, host)) {
            return Err(taken(format!("outside service {}", it.key().qualified())));
        }

        // An unreadable certificate may cover the host.
        self.require_readable(&CERTIFICATE.keys, TENANT_CERTIFICATES)?;
        for (name, setting) in self.settings_under(TENANT_CERTIFICATES) {
            if setting.readable(&CERTIFICATE).is_some_and(|certificate| covers(&certificate.hosts, host)) {
                return Err(taken(format!("the certificate {name}")));
            }
        }

        Ok(())
    }

    pub(super) fn check_app_avoids_dashboard(&self, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        match self.dashboard_address() {
            Some(dashboard) if uses_host(key, spec, IngressOption::Domain.get(self), &dashboard.host) => {
                Err(Rejection::Conflict(format!(
                    "the host {} belongs to the dashboard: choose another host or app name",
                    dashboard.host
                )))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_certificate_avoids_dashboard(&self, hosts: &[String]) -> Result<(), Rejection> {
        match self.dashboard_address() {
            Some(dashboard) if covers(hosts, &dashboard.host) => Err(Rejection::Conflict(format!(
                "the certificate covers the dashboard's host {}: only an administrator can add it, for the cluster",
                dashboard.host
            ))),
            _ => Ok(()),
        }
    }
}

/// A wildcard of the default tenant may surround the dashboard, as it does the hosts of other apps.
fn uses_host(key: &AppKey, spec: &AppSpec, domain: Option<&str>, host: &str) -> bool {
    routed_hosts(spec).any(|routed| routed == host || (!key.tenant.is_default() && overlaps(routed, host)))
        || (public_process(spec).is_some() && default_hosts(key, domain).iter().any(|own| own == host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::settings::{Setting, SettingChange};
    use crate::ids::{AppName, TenantName};

    #[test]
    fn no_app_or_tenant_certificate_gets_the_dashboard_host() {
        let mut state = ClusterState::default();
        let options = [("ingress/domain", "corp.test"), ("ingress/dashboard-host", "dash.corp.test:8443")];
        state.change_settings(&options.map(|(key, value)| SettingChange::set(key, value))).unwrap();

        for (tenant, app, host, is_allowed) in [
            ("default", "shop", "shop.corp.test", true),
            ("default", "shop", "*.corp.test", true),
            ("default", "shop", "DASH.corp.test.", false),
            ("default", "dash", "other.test", false),
            ("red", "shop", "*.corp.test", false),
        ] {
            let text =
                format!("app = 'a'\nimage = 'i'\n[process.web]\nport = 80\n[[route]]\nhost = '{host}'");
            let spec = crate::manifest::parse("nodectl.toml", &text).unwrap().spec;
            let key = AppKey { tenant: TenantName::new(tenant).unwrap(), app: AppName::new(app).unwrap() };
            assert_eq!(state.check_app_avoids_dashboard(&key, &spec).is_ok(), is_allowed, "{app} {host}");
        }

        assert!(state.check_certificate_avoids_dashboard(&["*.corp.test".into()]).is_err());
        assert!(state.acme_hosts().contains("dash.corp.test"));
    }

    #[test]
    fn unreadable_tenant_certificate_stops_a_new_dashboard_host() {
        let mut state = ClusterState::default();
        assert_eq!(state.check_dashboard_host("dash.corp.test", None), Ok(()));

        let setting = Setting { value: "?".into(), secret: None, version: 1, updated_at: state.now };
        state.settings.insert("ingress/cert/tenant/red/a".into(), setting.into());
        let refusal = state.check_dashboard_host("dash.corp.test", None).unwrap_err().to_string();
        assert!(refusal.contains("ingress/cert/tenant/red/a cannot be read"), "{refusal}");
    }
}
