//! A tenant's logins to other registries, kept in the cluster's settings. A login covers a registry
//! or a repository prefix in it, and holds a password or the name of a credential helper.

use super::{blocking, upstreams};
use crate::{Api, Fault, auth, tenant};
use nodectl_images::name::{ImageName, normalise_registry};
use nodectl_images::pull::{self, CredentialHelper, Credentials, Endpoint, Login};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::TenantName;
use nodectl_model::routes::policy::{Requester, Source};
use nodectl_proto::v1;
use tokio_util::sync::CancellationToken;

/// Starts the value of a login through a credential helper. A username has no colon.
const HELPER: &str = "helper:";

/// Followed by a scope, `HOST[/PREFIX]`. The value is the username and the secret the password, or
/// the value is [`HELPER`] and a name.
pub(super) fn key_prefix(tenant: &TenantName) -> String {
    if tenant.is_default() { "registry/login/".into() } else { format!("registry/tenant-login/{tenant}/") }
}

/// The credential helper that a login's value names, if any.
pub(super) fn helper_in(value: &str) -> Option<CredentialHelper> {
    CredentialHelper::parse(value.strip_prefix(HELPER)?)
}

pub(super) fn host_of(scope: &str) -> &str {
    scope.split_once('/').map_or(scope, |(host, _)| host)
}

impl Api {
    /// Adds the login with the longest scope that covers `repository` on the endpoint's host.
    pub(super) fn with_login(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        endpoint: Endpoint,
        repository: &str,
    ) -> Result<Endpoint, Fault> {
        let (name, key) =
            (format!("{}/{repository}", endpoint.host), |scope: &str| key_prefix(tenant) + scope);
        let Some((login, scope)) =
            covering_scopes(&name).find_map(|scope| Some((state.setting(&key(scope))?, scope)))
        else {
            return Ok(endpoint);
        };

        let credentials = match helper_in(&login.value) {
            Some(helper) => Credentials::Helper(helper),
            None => {
                let password = self.vault()?.open_setting(state, &key(scope));
                let password =
                    password.map_err(|error| Fault::Internal(format!("the login for {scope}: {error}")))?;
                Credentials::Password(Login { username: login.value.clone(), password })
            }
        };
        Ok(Endpoint { credentials: Some(credentials), login_scope: Some(scope.to_owned()), ..endpoint })
    }

    pub(super) async fn registry_login(
        &self,
        request: v1::RegistryLoginRequest,
    ) -> Result<v1::RegistryView, Fault> {
        let tenant = tenant("")?;
        let scope = parse_scope(&request.host)?;
        let credentials = parse_credentials(request)?;

        let state = self.view(false).await?.state;

        let anonymous = upstreams::anonymous_endpoint(&state, host_of(&scope))?;
        let endpoint = Endpoint {
            credentials: Some(credentials.clone()),
            login_scope: Some(scope.clone()),
            requester: Some(Requester::Deploy(Source::of_tenant(tenant.clone()))),
            ..anonymous
        };
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        blocking(move || pull::verify_login(endpoint, cancel)).await?;

        let key = key_prefix(&tenant) + scope.as_str();
        let write = match credentials {
            Credentials::Password(login) => {
                SettingWrite::set(key, login.username).with_secret(login.password)
            }
            Credentials::Helper(helper) => SettingWrite::set(key, format!("{HELPER}{}", helper.name())),
        };
        self.write_settings(vec![write]).await?;

        Ok(upstreams::view(&self.store.view().state, &tenant, &scope))
    }

    pub(super) async fn registry_logout(&self, written: &str) -> Result<v1::RegistryView, Fault> {
        let (requested, tenant) = (parse_scope(written)?, tenant("")?);
        let state = self.view(false).await?.state;

        let scopes = state.settings_under(&key_prefix(&tenant)).map(|(scope, _)| scope);
        let on_host: Vec<&str> = scopes.filter(|scope| host_of(scope) == host_of(&requested)).collect();
        let scope = select_for_logout(&requested, &on_host)?;
        self.write_settings(vec![SettingWrite::remove(key_prefix(&tenant) + scope)]).await?;

        Ok(upstreams::view(&self.store.view().state, &tenant, scope))
    }
}

fn parse_credentials(request: v1::RegistryLoginRequest) -> Result<Credentials, Fault> {
    let v1::RegistryLoginRequest { username, password, credential_helper, .. } = request;
    if credential_helper.is_empty() {
        if username.is_empty() || username.contains(|c: char| c == ':' || c.is_control()) {
            return Err(Fault::Invalid(
                "the username is empty, or contains a colon or a control character".into(),
            ));
        }
        return Ok(Credentials::Password(Login { username, password: SecretValue::new(password) }));
    }

    if !auth::is_administrator() {
        return Err(Fault::Denied(
            "a credential helper runs as root on the servers, so only a cluster administrator may set one"
                .into(),
        ));
    }
    if !username.is_empty() || !password.is_empty() {
        return Err(Fault::Invalid("a credential helper takes no username or password".into()));
    }

    CredentialHelper::parse(&credential_helper).map(Credentials::Helper).ok_or_else(|| {
        Fault::Invalid(
            "invalid credential helper: give a name, such as ecr-login for docker-credential-ecr-login"
                .into(),
        )
    })
}

/// `HOST[/PREFIX]`, from that or from a registry's URL.
fn parse_scope(text: &str) -> Result<String, Fault> {
    let host = normalise_registry(text).map_err(Fault::Invalid)?;
    let address = text.split_once("://").map_or(text, |(_, rest)| rest);
    let address = address.trim().trim_end_matches("/*").to_ascii_lowercase();

    // Docker's configuration writes registries as URLs that end in the API's version.
    let mut parts: Vec<&str> = address.split('/').skip(1).filter(|part| !part.is_empty()).collect();
    if matches!(parts[..], ["v1" | "v2"] | ["v2", ..]) {
        parts.remove(0);
    }
    if parts.is_empty() {
        return Ok(host);
    }

    // A whole image name means its repository. The text is not repeated: a URL may contain a token.
    let name = ImageName::parse(&format!("registry.invalid/{}", parts.join("/"))).map_err(|error| {
        Fault::Invalid(format!("the repository prefix {}: write it like ghcr.io/acme", error.problem))
    })?;
    Ok(format!("{host}/{}", name.remote_path()))
}

/// `a/b/c`, `a/b` and `a` for `a/b/c`.
fn covering_scopes(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |scope| Some(scope.rsplit_once('/')?.0))
}

/// A host also selects its only login, whatever that login's prefix.
fn select_for_logout<'a>(requested: &'a str, on_host: &[&'a str]) -> Result<&'a str, Fault> {
    match on_host {
        _ if on_host.contains(&requested) => Ok(requested),
        [only] if host_of(only) == requested => Ok(*only),
        [] => Err(Fault::NotFound(format!(
            "there is no login for {requested}: see `nodectl image registry ls`"
        ))),
        _ => Err(Fault::NotFound(format!(
            "there is no login for {requested}: log out of {}",
            on_host.join(" or ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_covers_a_host_or_a_repository_prefix() {
        for (typed, scope) in [
            ("ghcr.io", Some("ghcr.io")),
            ("https://index.docker.io/v1/", Some("docker.io")),
            ("https://harbor.test:8443/v2/", Some("harbor.test:8443")),
            ("https://GHCR.io/Acme/", Some("ghcr.io/acme")),
            ("docker.io/library/*", Some("docker.io/library")),
            ("ghcr.io/acme/shop:1.4", Some("ghcr.io/acme/shop")),
            ("ghcr.io/../x", None),
        ] {
            assert_eq!(parse_scope(typed).ok().as_deref(), scope, "{typed}");
        }
    }

    #[test]
    fn the_longest_prefix_comes_first_and_only_whole_parts_match() {
        let scopes: Vec<&str> = covering_scopes("ghcr.io/red-team/shop").collect();
        assert_eq!(scopes, ["ghcr.io/red-team/shop", "ghcr.io/red-team", "ghcr.io"]);
    }

    #[test]
    fn logout_never_guesses_between_logins() {
        assert_eq!(select_for_logout("a.test", &["a.test", "a.test/red"]).ok(), Some("a.test"));
        assert_eq!(select_for_logout("a.test", &["a.test/red"]).ok(), Some("a.test/red"));
        assert!(select_for_logout("a.test", &["a.test/blue", "a.test/red"]).is_err());
        assert!(select_for_logout("a.test/red", &["a.test"]).is_err());
    }

    #[test]
    fn only_an_administrator_sets_a_credential_helper() {
        let request =
            v1::RegistryLoginRequest { credential_helper: "ecr-login".into(), ..Default::default() };
        assert!(matches!(parse_credentials(request), Err(Fault::Denied(_))));

        let request =
            v1::RegistryLoginRequest { username: format!("{HELPER}ecr-login"), ..Default::default() };
        assert!(matches!(parse_credentials(request), Err(Fault::Invalid(_))));
    }
}
