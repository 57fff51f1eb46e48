//! Mirrors and TLS settings of other registries, kept in the cluster's settings for all tenants, and
//! the endpoints that combine them with a tenant's logins.

use super::logins;
use crate::public::images::ImageScope;
use crate::{Api, Fault, tenant};
use nodectl_base::outbound::tls;
use nodectl_images::name::{DOCKER_HUB, ImageName, normalise_registry};
use nodectl_images::pull::{self, Endpoint, EndpointLookup};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{Owner, Unreadable};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::TenantName;
use nodectl_model::routes::internal::app_of_full_name;
use nodectl_model::routes::policy::{Requester, Source};
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// Followed by the host. The value is a [`Settings`].
const SETTINGS: &str = "registry/upstream/";
/// Set on a node, this keeps a mistyped local name from becoming a request to Docker Hub.
const NO_DOCKER_HUB: &str = "NODECTL_NO_DOCKER_HUB";

nodectl_model::records! {
    kept {
        UPSTREAM: Settings = SETTINGS => Owner::Cluster;
    }
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Settings {
    mirrors: Vec<Mirror>,
    ca_pem: String,
    plain_http: bool,
}

impl Settings {
    fn of(state: &ClusterState, host: &str) -> Result<Self, Unreadable> {
        Ok(state.read(&UPSTREAM, &format!("{SETTINGS}{host}"))?.unwrap_or_default())
    }
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Mirror {
    host: String,
    /// Empty, or ends in `/`.
    path_prefix: String,
    plain_http: bool,
}

impl Mirror {
    fn parse(text: &str) -> Result<Self, Fault> {
        let host = normalise_registry(text).map_err(Fault::Invalid)?;
        let (scheme, address) = text.split_once("://").unwrap_or(("https", text));
        // containerd's mirror URLs include the `/v2` that starts every request.
        let components =
            address.split('/').skip(1).filter(|part| !part.is_empty()).skip_while(|part| *part == "v2");
        let path_prefix: String = components.flat_map(|part| [part, "/"]).collect();
        if !matches!(scheme, "http" | "https") || ImageName::parse(&format!("{host}/{path_prefix}x")).is_err()
        {
            return Err(Fault::Invalid(format!(
                "invalid mirror {text:?}: write [http://]HOST[:PORT][/PREFIX]"
            )));
        }

        Ok(Mirror { host, path_prefix, plain_http: scheme == "http" })
    }
}

impl fmt::Display for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.plain_http { "http://" } else { "" };
        f.write_str(format!("{scheme}{}/{}", self.host, self.path_prefix).trim_end_matches('/'))
    }
}

/// Every registry that has settings, or a login of `tenant`.
pub(super) fn list(state: &ClusterState, tenant: &TenantName) -> Vec<v1::RegistryView> {
    let hosts: BTreeSet<&str> = state
        .settings_under(&logins::key_prefix(tenant))
        .chain(state.settings_under(SETTINGS))
        .map(|(host, _)| host)
        .collect();
    hosts.into_iter().map(|host| view(state, tenant, host)).collect()
}

/// `scope` is a host, with the prefix of a login if it has one.
pub(super) fn view(state: &ClusterState, tenant: &TenantName, scope: &str) -> v1::RegistryView {
    // `cluster show` names an unreadable record, which must not hide the other registries.
    let settings = Settings::of(state, logins::host_of(scope)).unwrap_or_default();
    let login = state.setting(&(logins::key_prefix(tenant) + scope)).map(|login| login.value.as_str());
    let helper = login.and_then(logins::helper_in);

    v1::RegistryView {
        host: scope.to_owned(),
        username: login.filter(|_| helper.is_none()).map(str::to_owned),
        credential_helper: helper.map(|helper| helper.name().to_owned()),
        mirrors: settings.mirrors.iter().map(Mirror::to_string).collect(),
        has_ca: !settings.ca_pem.is_empty(),
        plain_http: settings.plain_http,
    }
}

pub(super) fn anonymous_endpoint(state: &ClusterState, host: &str) -> Result<Endpoint, Fault> {
    if host == DOCKER_HUB
        && std::env::var_os(NO_DOCKER_HUB).is_some_and(|value| !value.is_empty() && value != "0")
    {
        return Err(Fault::Conflict(format!("{DOCKER_HUB} is disabled on this node by {NO_DOCKER_HUB}")));
    }
    let Settings { ca_pem, plain_http, .. } = Settings::of(state, host)?;
    // No public CA signs an internal name, and the way to an app is encrypted between nodes.
    let is_app = host.split(':').next().and_then(app_of_full_name).is_some();
    let plain_http = plain_http || (is_app && ca_pem.is_empty());
    Ok(Endpoint { host: host.to_owned(), ca_pem, plain_http, ..Endpoint::default() })
}

impl Api {
    pub(super) fn registry_endpoint(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        host: &str,
        repository: &str,
    ) -> Result<Endpoint, Fault> {
        let requester = Some(Requester::Deploy(Source::of_tenant(tenant.clone())));
        self.with_login(state, tenant, Endpoint { requester, ..anonymous_endpoint(state, host)? }, repository)
    }

    /// The endpoints of the registries that a pull may be redirected to.
    pub(super) fn redirect_endpoints(&self, state: &ClusterState, scope: &ImageScope) -> EndpointLookup {
        let (api, state, scope) = (self.clone(), state.clone(), scope.clone());
        Arc::new(move |host: &str, repository: &str| {
            // A redirect must not lead a token of one app to the private images of another.
            let endpoint = match scope.may_use(&state, repository) {
                true => api.registry_endpoint(&state, &scope.tenant, host, repository),
                false => anonymous_endpoint(&state, host),
            };
            endpoint.map_err(|fault| pull::Error::Registry(fault.to_string()))
        })
    }

    /// A mirror uses its own login and CA, never those of the registry that it mirrors. One whose own settings
    /// are unusable is left out, with a note.
    pub(super) fn mirror_endpoints(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        name: &ImageName,
        notes: &mut Vec<String>,
    ) -> Result<Vec<Endpoint>, Fault> {
        let mut endpoints = Vec::new();
        for Mirror { host, path_prefix, plain_http } in Settings::of(state, name.registry())?.mirrors {
            let repository = format!("{path_prefix}{}", name.remote_path());
            match self.registry_endpoint(state, tenant, &host, &repository) {
                Ok(own) => {
                    let plain_http = own.plain_http || plain_http;
                    // An administrator has chosen the mirror for all tenants.
                    endpoints.push(Endpoint {
                        path_prefix,
                        plain_http,
                        requester: Some(Requester::Cluster),
                        ..own
                    });
                }
                Err(error) => notes.push(format!("mirror {host} failed: {error}")),
            }
        }
        Ok(endpoints)
    }

    pub(super) async fn configure_registry(
        &self,
        request: v1::ConfigureRegistryRequest,
    ) -> Result<v1::RegistryView, Fault> {
        let tenant = tenant("")?;
        let host = normalise_registry(&request.host).map_err(Fault::Invalid)?;
        let state = self.view(false).await?.state;
        let key = format!("{SETTINGS}{host}");
        let stored = if request.reset { None } else { state.read(&UPSTREAM, &key)? };
        let mut settings = stored.unwrap_or_default();
        if !request.mirrors.is_empty() {
            settings.mirrors =
                request.mirrors.iter().map(|text| Mirror::parse(text)).collect::<Result<_, _>>()?;
        }

        if let Some(pem) = request.ca_pem {
            // The text is stored unencrypted.
            if pem.contains("PRIVATE KEY") || tls::parse_certificates(&pem).is_empty() {
                return Err(Fault::Invalid(
                    "the CA file must hold PEM certificates and no private key".into(),
                ));
            }
            settings.ca_pem = pem;
        }

        settings.plain_http = request.plain_http.unwrap_or(settings.plain_http);
        let version = state.setting_version(&key);
        let write = if settings == Settings::default() {
            SettingWrite::remove(key)
        } else {
            UPSTREAM.set(key, &settings)
        };
        self.write_settings(vec![write.if_version(version)]).await?;

        Ok(view(&self.store.view().state, &tenant, &host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_settings_refuse_a_pull_instead_of_bypassing_the_mirrors() {
        use nodectl_model::cluster::settings::SettingChange;
        use nodectl_model::command::{Action, Command};

        let mut state = ClusterState::default();
        state.feature_level = nodectl_model::cluster::features::NEWEST;
        let change = SettingChange::set("registry/upstream/quay.test", r#"{"mirrors":7}"#);
        let command = Command::new(state.now, "test", Action::ChangeSettings(vec![change]));
        state.apply(1, &command).0.into_result().unwrap();

        let error = anonymous_endpoint(&state, "quay.test").err().unwrap().to_string();
        assert!(error.contains("the stored record registry/upstream/quay.test cannot be read"), "{error}");
    }

    #[test]
    fn mirrors_are_accepted_as_docker_and_containerd_write_them() {
        for (typed, kept) in [
            ("mirror.test", Some("mirror.test")),
            ("https://mirror.test/", Some("mirror.test")),
            ("http://cache:5000/v2/hub", Some("http://cache:5000/hub")),
            ("ftp://mirror.test", None),
            ("mirror.test/../x", None),
        ] {
            assert_eq!(
                Mirror::parse(typed).ok().map(|mirror| mirror.to_string()).as_deref(),
                kept,
                "{typed}"
            );
        }
    }
}
