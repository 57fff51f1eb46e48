//! The `SignIn` service: the identity provider's settings, and the roles of its groups.

use crate::http::CALLBACK_PATH;
use crate::oidc;
use crate::public::workloads::target;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::cluster::records::{ADMINISTRATOR_GROUPS, GROUP_ROLES, IDENTITY_PROVIDER};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::TenantName;
use nodectl_model::sign_in::{ADMINISTRATORS, EVERYONE, PROVIDER, Provider, ROLES, parse_group};
use nodectl_model::tenant::rights::Grant;
use nodectl_proto::{convert, v1};
use std::ops::RangeInclusive;
use tonic::{Request, Response, Status};

/// A user who is disabled at the provider keeps access for up to this long.
const DEFAULT_SESSION_SECONDS: u64 = 86_400;
const SESSION_SECONDS: RangeInclusive<u64> = 60..=30 * 86_400;
/// Anyone can get an account at these.
const PUBLIC_ISSUERS: [&str; 2] = ["https://accounts.google.com", "https://gitlab.com"];

type Settings = Result<Response<v1::SignInSettings>, Status>;

#[nodectl_macros::async_impl]
impl v1::sign_in_server::SignIn for Api {
    async fn get_settings(&self, _: Request<v1::GetSignInSettingsRequest>) -> Settings {
        Ok(Response::new(describe(&self.view(false).await?.state)))
    }

    async fn set_provider(&self, request: Request<v1::SetProviderRequest>) -> Settings {
        let write = self.provider_write(request.into_inner()).await?;
        self.write_sign_in(write).await
    }

    async fn remove_provider(&self, _: Request<v1::RemoveProviderRequest>) -> Settings {
        self.write_sign_in(SettingWrite::remove(PROVIDER)).await
    }

    async fn map_group(&self, request: Request<v1::GroupMapping>) -> Settings {
        let write = mapping_write(&self.view(false).await?.state, request.get_ref(), true)?;
        self.write_sign_in(write).await
    }

    async fn unmap_group(&self, request: Request<v1::GroupMapping>) -> Settings {
        let write = mapping_write(&self.view(false).await?.state, request.get_ref(), false)?;
        self.write_sign_in(write).await
    }
}

impl Api {
    /// The stored client secret. `None` for a public client.
    pub(crate) fn client_secret(&self, state: &ClusterState) -> Result<Option<SecretValue>, Fault> {
        if state.setting(PROVIDER).is_none_or(|setting| setting.secret.is_none()) {
            return Ok(None);
        }
        let secret = self.vault()?.open_setting(state, PROVIDER);
        secret.map(Some).map_err(|error| Fault::Internal(error.to_string()))
    }

    async fn write_sign_in(&self, write: SettingWrite) -> Settings {
        self.write_settings(vec![write]).await?;
        Ok(Response::new(describe(&self.store.view().state)))
    }

    async fn provider_write(&self, mut request: v1::SetProviderRequest) -> Result<SettingWrite, Fault> {
        let state = self.view(false).await?.state;
        if state.dashboard_address().is_none() {
            return Err(Fault::Conflict(
                "the provider sends users back to the dashboard, which needs a host first: \
                 `nodectl ingress set --dashboard-host HOST`"
                    .into(),
            ));
        }

        let (old, new_secret) = (state.identity_provider().unwrap_or_default(), request.client_secret.take());
        let new = changed(&old, request).map_err(Fault::Invalid)?;
        let is_same_client = new.issuer.trim_end_matches('/') == old.issuer.trim_end_matches('/')
            && new.client_id == old.client_id;
        let secret = match new_secret {
            Some(secret) if secret.is_empty() => None,
            Some(secret) => Some(SecretValue::new(secret.into_bytes())),
            None if is_same_client => self.client_secret(&state)?,
            None => return Err(Fault::Invalid("another issuer or client needs its client secret".into())),
        };

        let client = Box::pin(oidc::Client::discover(new)).await;
        let provider = client.map_err(|error| Fault::Invalid(error.to_string()))?.provider;
        let write = IDENTITY_PROVIDER.set(PROVIDER, &provider).if_version(state.setting_version(PROVIDER));
        Ok(match secret {
            Some(secret) => write.with_secret(secret),
            None => write,
        })
    }
}

/// `old` with the fields that `request` sets.
fn changed(old: &Provider, request: v1::SetProviderRequest) -> Result<Provider, String> {
    let text = |new: Option<String>, old: &str| new.as_deref().unwrap_or(old).trim().to_owned();
    let words = |new: Option<String>, old: &[String]| match new {
        Some(list) => list.replace(',', " ").split_whitespace().map(str::to_owned).collect::<Vec<_>>(),
        None => old.to_vec(),
    };

    let mut new = Provider {
        issuer: text(request.issuer, &old.issuer).trim_end_matches(oidc::DISCOVERY_PATH).to_owned(),
        client_id: text(request.client_id, &old.client_id),
        ca_pem: text(request.ca_pem, &old.ca_pem),
        scopes: words(request.scopes, &old.scopes),
        groups_claim: text(request.groups_claim, &old.groups_claim),
        email_domains: words(request.email_domains, &old.email_domains),
        session_seconds: request.session_s.unwrap_or(old.session_seconds),
    };

    if new.issuer.is_empty() || new.client_id.is_empty() {
        return Err("a provider needs --issuer and --client-id".into());
    }
    oidc::issuer_url(&new.issuer)?;

    if !new.ca_pem.is_empty() {
        new.ca_pem = nodectl_pki::public::certificates_only(new.ca_pem.as_bytes())
            .map_err(|error| format!("invalid CA: {error}"))?;
    }
    if !new.scopes.is_empty() && !new.scopes.iter().any(|scope| scope == "openid") {
        new.scopes.insert(0, "openid".into());
    }
    if new.groups_claim.is_empty() {
        new.groups_claim = "groups".into();
    }

    for domain in &mut new.email_domains {
        *domain = domain.trim_start_matches('@').to_ascii_lowercase();
        if domain.is_empty() || domain.contains(['@', '*', '/']) {
            return Err(format!("invalid email domain {domain:?}: use a name such as example.com"));
        }
    }
    if new.email_domains.is_empty() && PUBLIC_ISSUERS.contains(&new.issuer.trim_end_matches('/')) {
        return Err(format!("anyone can get an account at {}: name yours with --email-domains", new.issuer));
    }

    if new.session_seconds == 0 {
        new.session_seconds = DEFAULT_SESSION_SECONDS;
    }
    if !SESSION_SECONDS.contains(&new.session_seconds) {
        return Err("a session lasts from 1 minute to 30 days".into());
    }

    Ok(new)
}

/// The write that adds the mapping, or removes it.
fn mapping_write(
    state: &ClusterState,
    mapping: &v1::GroupMapping,
    is_added: bool,
) -> Result<SettingWrite, Fault> {
    let group = parse_group(&mapping.group).map_err(Fault::Invalid)?;
    let not_mapped =
        || Fault::NotFound(format!("the group {group:?} has no such role: see `nodectl user oidc show`"));

    let write = if mapping.is_administrator {
        if !mapping.tenant.is_empty() || !mapping.app.is_empty() || group == EVERYONE {
            return Err(Fault::Invalid("administrators are a named group, and belong to no tenant".into()));
        }

        let mut groups = state.administrator_groups();
        if is_added {
            groups.insert(group.clone());
        } else if !groups.remove(&group) {
            return Err(not_mapped());
        }
        ADMINISTRATOR_GROUPS.set(ADMINISTRATORS, &groups)
    } else {
        let tenant = TenantName::new(&mapping.tenant).map_err(|error| Fault::Invalid(error.to_string()))?;
        if !state.has_tenant(&tenant) {
            return Err(Fault::NotFound(format!("there is no tenant {tenant}: see `nodectl tenant ls`")));
        }

        let app = (!mapping.app.is_empty()).then(|| target::app_name(&mapping.app)).transpose()?;
        let mut key = format!("{ROLES}{tenant}");
        if let Some(app) = &app {
            key = format!("{key}/{app}");
        }

        let mut roles = state.group_roles().remove(&(tenant.clone(), app.clone())).unwrap_or_default();
        if is_added {
            let role = convert::cluster::tenant::role(mapping.role, "role");
            let role = role.map_err(|error| Fault::Invalid(error.to_string()))?;
            Grant { tenant, role, app }.validate()?;
            roles.insert(group.clone(), role);
        } else if roles.remove(&group).is_none() {
            return Err(not_mapped());
        }
        GROUP_ROLES.set(key, &roles)
    };

    let version = state.setting_version(&write.key);
    Ok(write.if_version(version))
}

fn describe(state: &ClusterState) -> v1::SignInSettings {
    let provider = state.identity_provider().map(|provider| v1::IdentityProvider {
        issuer: provider.issuer,
        client_id: provider.client_id,
        has_client_secret: state.setting(PROVIDER).is_some_and(|setting| setting.secret.is_some()),
        ca_pem: provider.ca_pem,
        scopes: provider.scopes,
        groups_claim: provider.groups_claim,
        email_domains: provider.email_domains,
        session_s: provider.session_seconds,
    });

    let mut mappings = Vec::new();
    for group in state.administrator_groups() {
        mappings.push(v1::GroupMapping { group, is_administrator: true, ..Default::default() });
    }
    for ((tenant, app), roles) in state.group_roles() {
        for (group, role) in roles {
            mappings.push(v1::GroupMapping {
                group,
                is_administrator: false,
                tenant: tenant.to_string(),
                role: v1::TenantRole::from(role).into(),
                app: app.as_ref().map(ToString::to_string).unwrap_or_default(),
            });
        }
    }

    let redirect_uri =
        state.dashboard_address().map(|address| address.url(CALLBACK_PATH)).unwrap_or_default();
    v1::SignInSettings { provider, redirect_uri, mappings }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_issuer(issuer: &str) -> v1::SetProviderRequest {
        v1::SetProviderRequest {
            issuer: Some(issuer.into()),
            client_id: Some("c".into()),
            ..Default::default()
        }
    }

    #[test]
    fn settings_are_accepted_as_commonly_written_and_kept_when_unset() {
        let request = v1::SetProviderRequest {
            scopes: Some("email, groups".into()),
            email_domains: Some("@Corp.test".into()),
            ..with_issuer(" https://id.test/realms/a/.well-known/openid-configuration")
        };

        let provider = changed(&Provider::default(), request).unwrap();

        assert_eq!(provider.issuer, "https://id.test/realms/a");
        assert_eq!(provider.scopes, ["openid", "email", "groups"]);
        assert_eq!(provider.email_domains, ["corp.test"]);
        assert_eq!(changed(&provider, v1::SetProviderRequest::default()).unwrap(), provider);
    }

    #[test]
    fn unsafe_issuers_are_refused() {
        for (issuer, cause) in [
            ("http://id.test", "https://"),
            ("id.test", "https://"),
            ("https://a:b@id.test", "without a user"),
            ("https://accounts.google.com/", "--email-domains"),
        ] {
            let error = changed(&Provider::default(), with_issuer(issuer)).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
