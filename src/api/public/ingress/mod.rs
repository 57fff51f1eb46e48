//! The `Ingress` service: certificates and the options for incoming traffic.

mod limits;
mod options;
pub(crate) mod report;

use super::scope::Scope;
use crate::{Api, Fault};
use nodectl_controller::acme_account_url;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{ACME_ORDER, CERTIFICATE};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::edge::wildcard_for;
use nodectl_model::ids::TenantName;
use nodectl_model::ingress::acme_directory;
use nodectl_model::ingress::certificates::{OrderRecord, acme_key, manual_key, order_key, tenant_key};
use nodectl_model::ingress::options::IngressOption;
use nodectl_pki::public;
use nodectl_proto::v1;
use report::IngressReport;
use std::collections::BTreeMap;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

/// The longest host name.
const NAME_BYTES_MAX: usize = 253;

/// The state of one node's public listeners.
#[derive(Clone, Debug, Default)]
pub struct IngressStatus {
    /// The HTTPS port as clients see it; `None` if HTTPS is off.
    pub https_port: Option<u16>,
    /// The node belongs to `nodectl dev`, and issues its own certificates.
    pub has_local_ca: bool,
    /// The cluster accepts `git push` over SSH.
    pub has_ssh_keys: bool,
    /// The version of the maintenance modes and blocked clients that was last passed on to the proxy.
    pub controls_version: u64,
    /// Public TCP ports that could not be bound, with the cause.
    pub closed_ports: BTreeMap<u16, String>,
}

#[nodectl_macros::async_impl]
impl v1::ingress_server::Ingress for Api {
    async fn add_certificate(
        &self,
        request: Request<v1::AddCertificateRequest>,
    ) -> Result<Response<v1::CertificateView>, Status> {
        let scope = Scope::of("")?;
        let v1::AddCertificateRequest { name, chain_pem, key_pem } = request.into_inner();
        let validated =
            public::validate(&Zeroizing::new(chain_pem), &Zeroizing::new(key_pem), self.store.now());
        let (certificate, key) = validated.map_err(|error| Fault::Invalid(error.to_string()))?;
        let name = certificate_name(if name.is_empty() { &certificate.hosts[0] } else { &name })?;
        self.write_settings(vec![CERTIFICATE.set(upload_key(&scope, &name), &certificate).with_secret(key)])
            .await?;
        Ok(Response::new(self.ingress_report(&self.store.view().state).stored(&name, &certificate)))
    }

    async fn list_certificates(
        &self,
        _: Request<v1::ListCertificatesRequest>,
    ) -> Result<Response<v1::CertificateList>, Status> {
        let scope = Scope::of("")?;
        let state = self.view(false).await?.state;
        let report = self.ingress_report(&state);
        let certificates =
            if scope.is_cluster() { report.certificates() } else { report.certificates_of(&scope.tenant) };
        let warnings = if scope.is_cluster() { report.limit_warnings() } else { Vec::new() };
        Ok(Response::new(v1::CertificateList { certificates, warnings }))
    }

    async fn remove_certificate(
        &self,
        request: Request<v1::CertificateName>,
    ) -> Result<Response<v1::CertificateName>, Status> {
        let scope = Scope::of("")?;
        let state = self.view(false).await?.state;
        let (name, key) = find_removable(&state, &scope, &request.into_inner().name)?;
        // An on-demand name that kept its order would come back.
        let order =
            (key == acme_key(&name) && state.on_demand_app(&name).is_some()).then(|| order_key(&name));
        self.write_settings([key].into_iter().chain(order).map(SettingWrite::remove).collect()).await?;
        Ok(Response::new(v1::CertificateName { name, warnings: Vec::new() }))
    }

    async fn renew_certificate(
        &self,
        request: Request<v1::CertificateName>,
    ) -> Result<Response<v1::CertificateName>, Status> {
        let typed = certificate_name(&request.into_inner().name)?;
        let name = self.force_order(&Scope::of("")?, &typed).await?;

        let (current, now_ms) = (self.store.view().state.acme_certificate(&name), self.store.now().unix_ms);
        let warning = current.and_then(|current| limits::duplicate_warning(&name, &current, now_ms));
        Ok(Response::new(v1::CertificateName { name, warnings: warning.into_iter().collect() }))
    }

    async fn get_options(
        &self,
        _: Request<v1::GetIngressOptionsRequest>,
    ) -> Result<Response<v1::IngressOptions>, Status> {
        Ok(Response::new(self.ingress_options(&self.view(false).await?.state)))
    }

    async fn set_options(
        &self,
        request: Request<v1::IngressOptions>,
    ) -> Result<Response<v1::IngressOptions>, Status> {
        let state = self.view(false).await?.state;
        let writes = self.option_writes(&state, request.into_inner().values)?;
        if !writes.is_empty() {
            self.write_settings(writes).await?;
        }
        Ok(Response::new(self.ingress_options(&self.store.view().state)))
    }
}

impl Api {
    pub(crate) fn ingress_report<'a>(&self, state: &'a ClusterState) -> IngressReport<'a> {
        IngressReport::new(state, self.host.http_port(), self.host.ingress(), self.store.now())
    }

    /// Validates new values of options, and returns the writes for those that change.
    pub(crate) fn option_writes(
        &self,
        state: &ClusterState,
        mut values: BTreeMap<String, String>,
    ) -> Result<Vec<SettingWrite>, Fault> {
        if values.get(IngressOption::DashboardHost.name()).is_some_and(|host| !host.is_empty()) {
            self.gatekeeper()?;
            options::add_dashboard_port(state, &mut values, self.host.ingress().https_port);
        }
        options::writes(state, values).map_err(Fault::Invalid)
    }

    fn ingress_options(&self, state: &ClusterState) -> v1::IngressOptions {
        let report = self.ingress_report(state);
        let account_url =
            report.directory().and_then(|url| acme_account_url(self.vault.as_ref()?, state, url));
        let set = IngressOption::ALL.into_iter().filter(|option| option.get(state).is_some());
        v1::IngressOptions {
            set_names: set.map(|option| option.name().to_owned()).collect(),
            values: report.options(),
            acme_account_url: account_url.unwrap_or_default(),
            warnings: report.limit_warnings(),
        }
    }

    /// Returns the name of the certificate, which is a wildcard if one covers `host`.
    async fn force_order(&self, scope: &Scope, host: &str) -> Result<String, Fault> {
        let state = self.view(false).await?.state;
        state.check_outside_effect("order certificates")?;
        if acme_directory(&state, self.host.ingress().has_local_ca).is_none() {
            return Err(Fault::Conflict(
                "a development cluster uses its local CA: enable ACME with `nodectl ingress set --acme-directory URL`".into(),
            ));
        }
        let (wanted, app) = (state.acme_hosts(), state.on_demand_app(host));
        if !(wanted.contains(host) || app.is_some()) || !has_host(&state, scope, host) {
            return Err(Fault::NotFound(format!(
                "no route with tls = \"auto\" has the public host {host}; replace an uploaded certificate with `nodectl ingress cert add`"
            )));
        }

        let has_its_own = app.is_some() || state.hosts_to_order(&wanted).contains(host);
        let name = wildcard_for(host).filter(|_| !has_its_own).unwrap_or_else(|| host.to_owned());
        let (key, current) = (order_key(&name), state.acme_order(&name));
        if current
            .as_ref()
            .is_some_and(|order| order.url.is_some() && order.retry_at_ms <= self.store.now().unix_ms)
        {
            // An attempt is running right now.
            return Ok(name);
        }

        // The errors stay, so that the alert does not resolve before there is a certificate.
        let OrderRecord { last_error, validation_errors, url, progress, .. } = current.unwrap_or_default();
        let order =
            OrderRecord { is_forced: true, last_error, validation_errors, app, ..OrderRecord::default() };

        // A certificate that the CA has already issued is fetched, not ordered again. Without its key it is useless.
        let is_issued = url.is_some() && progress.is_finalized;
        let write = match self.vault()?.open_setting(&state, &key) {
            Ok(private_key) if is_issued => {
                ACME_ORDER.set(key, &OrderRecord { url, progress, ..order }).with_secret(private_key)
            }
            _ => ACME_ORDER.set(key, &order),
        };
        self.write_settings(vec![write]).await?;
        Ok(name)
    }
}

fn upload_key(scope: &Scope, name: &str) -> String {
    if scope.is_cluster() { manual_key(name) } else { tenant_key(&scope.tenant, name) }
}

fn has_host(state: &ClusterState, scope: &Scope, host: &str) -> bool {
    scope.is_cluster()
        || state.hosts_of(&scope.tenant).contains(host)
        || state.on_demand_app(host).is_some_and(|app| app.tenant == scope.tenant)
}

/// Returns the name and the key of a certificate that the caller may remove.
fn find_removable(state: &ClusterState, scope: &Scope, typed: &str) -> Result<(String, String), Fault> {
    let (name, keys) = match typed.split_once('/').filter(|_| scope.is_cluster()) {
        Some((tenant, name)) => {
            let tenant = TenantName::new(tenant).map_err(|error| Fault::Invalid(error.to_string()))?;
            let name = certificate_name(name)?;
            (format!("{tenant}/{name}"), vec![tenant_key(&tenant, &name)])
        }
        None => {
            let name = certificate_name(typed)?;
            let mut keys = vec![upload_key(scope, &name)];
            if has_host(state, scope, &name) {
                keys.push(acme_key(&name));
                keys.extend(state.on_demand_app(&name).map(|_| order_key(&name)));
            }
            (name, keys)
        }
    };

    match keys.into_iter().find(|key| state.setting(key).is_some()) {
        Some(key) => Ok((name, key)),
        None if scope.is_cluster() => {
            Err(Fault::NotFound(format!("there is no certificate {name}: see `nodectl ingress cert ls`")))
        }
        None => Err(Fault::NotFound(format!(
            "tenant {} has no certificate {name}; only an administrator can remove one of the cluster",
            scope.tenant
        ))),
    }
}

fn certificate_name(typed: &str) -> Result<String, Fault> {
    let name = typed.trim_end_matches('.').to_ascii_lowercase();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "*.-_:".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_allowed) {
        return Err(Fault::Invalid(format!(
            "invalid certificate name {typed:?}: use up to {NAME_BYTES_MAX} letters, digits, dots and hyphens"
        )));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::cluster::settings::SettingChange;
    use nodectl_model::command::Action;
    use nodectl_model::ingress::certificates::Certificate;
    use nodectl_model::tenant::rights::Rights;
    use nodectl_scheduler::testing::World;

    #[test]
    fn a_tenant_lists_and_removes_only_its_own_certificates() {
        let [red, blue] = ["red", "blue"].map(|name| TenantName::new(name).unwrap());
        let mut world = World::new();
        let tenants = ["tenant/red", "tenant/blue"].map(|key| SettingChange::set(key, "{}"));
        world.act(Action::ChangeSettings(tenants.into())).into_result().unwrap();
        for (key, hosts) in [
            (tenant_key(&red, "site"), vec!["red.test"]),
            (tenant_key(&blue, "other"), vec!["blue.test"]),
            (manual_key("blue.test"), vec!["blue.test", "red.test"]),
            (acme_key("blue.test"), vec!["blue.test"]),
        ] {
            let hosts = hosts.into_iter().map(str::to_owned).collect();
            let change = CERTIFICATE.set(key, &Certificate { hosts, ..Certificate::default() });
            world.act(Action::ChangeSettings(vec![change])).into_result().unwrap();
        }
        let state = &world.state;
        let listed =
            IngressReport::new(state, None, IngressStatus::default(), world.now).certificates_of(&red);
        let listed: Vec<_> =
            listed.iter().map(|view| format!("{} {}", view.name, view.hosts.join(","))).collect();
        assert_eq!(listed, ["red.test red.test", "site red.test"]);

        let scope = Scope::new(red, Rights::Administrator);
        assert_eq!(find_removable(state, &scope, "site").unwrap().1, "ingress/cert/tenant/red/site");
        for name in ["other", "blue/other", "blue.test", "red.test"] {
            assert!(find_removable(state, &scope, name).is_err(), "{name}");
        }
        let cluster = Scope::new(TenantName::default_tenant(), Rights::Administrator);
        assert_eq!(
            find_removable(state, &cluster, "blue/other").unwrap().1,
            "ingress/cert/tenant/blue/other"
        );
    }
}
