//! Logins, mirrors and TLS settings of other registries, kept in the cluster's settings.
//! Logins belong to a tenant; the rest applies to the whole cluster.

use super::blocking;
use crate::{Api, Fault, tenant};
use nodectl_images::name::{DOCKER_HUB, ImageName, normalise_registry};
use nodectl_images::pull::{self, Endpoint, Login};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::TenantName;
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use tokio_util::sync::CancellationToken;

/// Followed by the host. The value is a [`Settings`].
const SETTINGS: &str = "registry/upstream/";
/// Set on a node, this keeps a mistyped local name from becoming a request to Docker Hub.
const NO_DOCKER_HUB: &str = "NODECTL_NO_DOCKER_HUB";

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Settings {
    mirrors: Vec<Mirror>,
    ca_pem: String,
    plain_http: bool,
}

impl Settings {
    fn of(state: &ClusterState, host: &str) -> Self {
        state.setting(&format!("{SETTINGS}{host}")).and_then(|setting| setting.json()).unwrap_or_default()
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

/// Followed by the host. The value is the username, the secret the password.
fn logins(tenant: &TenantName) -> String {
    if tenant.is_default() { "registry/login/".into() } else { format!("registry/tenant-login/{tenant}/") }
}

/// Every registry that has settings, or a login of `tenant`.
pub(super) fn list(state: &ClusterState, tenant: &TenantName) -> Vec<v1::RegistryView> {
    let hosts: BTreeSet<&str> = state
        .settings_under(&logins(tenant))
        .chain(state.settings_under(SETTINGS))
        .map(|(host, _)| host)
        .collect();
    hosts.into_iter().map(|host| view(state, tenant, host)).collect()
}

fn view(state: &ClusterState, tenant: &TenantName, host: &str) -> v1::RegistryView {
    let settings = Settings::of(state, host);
    v1::RegistryView {
        host: host.to_owned(),
        username: state.setting(&(logins(tenant) + host)).map(|login| login.value.clone()),
        mirrors: settings.mirrors.iter().map(Mirror::to_string).collect(),
        has_ca: !settings.ca_pem.is_empty(),
        plain_http: settings.plain_http,
    }
}

fn anonymous_endpoint(state: &ClusterState, host: &str) -> Result<Endpoint, Fault> {
    if host == DOCKER_HUB
        && std::env::var_os(NO_DOCKER_HUB).is_some_and(|value| !value.is_empty() && value != "0")
    {
        return Err(Fault::Conflict(format!("{DOCKER_HUB} is disabled on this node by {NO_DOCKER_HUB}")));
    }
    let Settings { ca_pem, plain_http, .. } = Settings::of(state, host);
    Ok(Endpoint { host: host.to_owned(), ca_pem, plain_http, ..Endpoint::default() })
}

impl Api {
    pub(super) fn registry_endpoint(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        host: &str,
    ) -> Result<Endpoint, Fault> {
        let mut endpoint = anonymous_endpoint(state, host)?;
        let key = logins(tenant) + host;
        if let Some(login) = state.setting(&key) {
            let password = self.vault()?.open_setting(state, &key);
            let password =
                password.map_err(|error| Fault::Internal(format!("the login for {host}: {error}")))?;
            endpoint.login = Some(Login { username: login.value.clone(), password });
        }
        Ok(endpoint)
    }

    /// A mirror uses its own login and CA, never those of the registry that it mirrors.
    pub(super) fn mirror_endpoints(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        host: &str,
    ) -> Result<Vec<Endpoint>, Fault> {
        let endpoint = |mirror: Mirror| {
            let own = self.registry_endpoint(state, tenant, &mirror.host)?;
            Ok(Endpoint {
                path_prefix: mirror.path_prefix,
                plain_http: own.plain_http || mirror.plain_http,
                ..own
            })
        };
        Settings::of(state, host).mirrors.into_iter().map(endpoint).collect()
    }

    pub(super) async fn registry_login(
        &self,
        request: v1::RegistryLoginRequest,
    ) -> Result<v1::RegistryView, Fault> {
        let tenant = tenant("")?;
        let login = Login { username: request.username, password: SecretValue::new(request.password) };
        let host = normalise_registry(&request.host).map_err(Fault::Invalid)?;
        if login.username.is_empty() || login.username.contains(|c: char| c == ':' || c.is_control()) {
            return Err(Fault::Invalid(
                "the username is empty, or contains a colon or a control character".into(),
            ));
        }

        let state = self.view(false).await?.state;
        let endpoint = Endpoint { login: Some(login.clone()), ..anonymous_endpoint(&state, &host)? };
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        blocking(move || pull::verify_login(endpoint, cancel)).await?;

        let write =
            SettingWrite::set(logins(&tenant) + host.as_str(), login.username).with_secret(login.password);
        self.write_settings(vec![write]).await?;
        Ok(view(&self.store.view().state, &tenant, &host))
    }

    pub(super) async fn registry_logout(&self, host: &str) -> Result<v1::RegistryView, Fault> {
        let host = normalise_registry(host).map_err(Fault::Invalid)?;
        let tenant = tenant("")?;
        let key = logins(&tenant) + host.as_str();
        if self.view(false).await?.state.setting(&key).is_none() {
            return Err(Fault::NotFound(format!("there is no login for {host}: see `nodectl registry ls`")));
        }
        self.write_settings(vec![SettingWrite::remove(key)]).await?;
        Ok(view(&self.store.view().state, &tenant, &host))
    }

    pub(super) async fn configure_registry(
        &self,
        request: v1::ConfigureRegistryRequest,
    ) -> Result<v1::RegistryView, Fault> {
        let tenant = tenant("")?;
        let host = normalise_registry(&request.host).map_err(Fault::Invalid)?;
        let state = self.view(false).await?.state;
        let mut settings = if request.reset { Settings::default() } else { Settings::of(&state, &host) };
        if !request.mirrors.is_empty() {
            settings.mirrors =
                request.mirrors.iter().map(|text| Mirror::parse(text)).collect::<Result<_, _>>()?;
        }

        if let Some(pem) = request.ca_pem {
            // The text is stored unencrypted.
            if pem.contains("PRIVATE KEY") || pull::parse_certificates(&pem).is_empty() {
                return Err(Fault::Invalid(
                    "the CA file must hold PEM certificates and no private key".into(),
                ));
            }
            settings.ca_pem = pem;
        }

        settings.plain_http = request.plain_http.unwrap_or(settings.plain_http);
        let key = format!("{SETTINGS}{host}");
        let version = state.setting_version(&key);
        let write = if settings == Settings::default() {
            SettingWrite::remove(key)
        } else {
            SettingWrite::json(key, &settings)
        };
        self.write_settings(vec![write.if_version(version)]).await?;

        Ok(view(&self.store.view().state, &tenant, &host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
