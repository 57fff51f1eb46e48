//! A route's forward authentication: the app that approves each request, and the headers that name the user.

use super::internal::{parse_host, parse_qualified_host};
use crate::ids::{AppKey, AppName, TenantName};
use http::Uri;
use serde::{Deserialize, Serialize};

/// The headers in which Authelia and oauth2-proxy describe the user.
const USUAL_HEADERS: [&str; 8] = [
    "remote-email",
    "remote-groups",
    "remote-name",
    "remote-user",
    "x-auth-request-email",
    "x-auth-request-groups",
    "x-auth-request-preferred-username",
    "x-auth-request-user",
];

/// The starts of the names with which well-known authenticators describe the user. An app may trust these although
/// its route does not list them.
pub const IDENTITY_PREFIXES: [&str; 15] = [
    "remote-",
    "tailscale-user-",
    "x-auth-request-",
    "x-auth-user",
    "x-authentik-",
    "x-forwarded-access-token",
    "x-forwarded-email",
    "x-forwarded-groups",
    "x-forwarded-preferred-username",
    "x-forwarded-user",
    "x-pomerium-",
    "x-remote-",
    "x-token-user-",
    "x-vouch-",
    "x-webauth-",
];

/// The stored form of the manifest's `forward_auth` and `forward_auth_headers`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ForwardAuth {
    /// A URL that [`Endpoint::parse`] accepts.
    pub url: String,
    /// Lower-case names, in addition to the usual ones.
    pub headers: Vec<String>,
    /// Only in the rules of a default host: the hosts of the app's routes, for each of which the authenticator must
    /// approve a request too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub route_hosts: Vec<String>,
}

impl ForwardAuth {
    /// The headers that the app gets from the authenticator, and never from a client.
    pub fn identity_headers(&self) -> impl Iterator<Item = &str> {
        USUAL_HEADERS.into_iter().chain(self.headers.iter().map(String::as_str))
    }
}

/// The parts of an authenticator's URL.
#[derive(Debug)]
pub struct Endpoint {
    pub app: AppKey,
    pub host: String,
    /// The path and query.
    pub target: Uri,
}

/// The reason that a URL names no authenticator.
#[derive(Debug, thiserror::Error)]
pub enum InvalidUrl {
    #[error("must be an app's internal URL, such as \"http://authelia.internal/api/authz/forward-auth\"")]
    NotInternal,
    #[error("must not have a port: an internal URL leads to the port of the app's process")]
    HasPort,
}

impl Endpoint {
    /// Reads a URL as a container of `tenant` would.
    ///
    /// # Errors
    /// It is not the internal HTTP URL of an app.
    pub fn parse(url: &str, tenant: &TenantName) -> Result<Self, InvalidUrl> {
        let uri: Uri = url.parse().map_err(|_| InvalidUrl::NotInternal)?;
        let authority = uri
            .authority()
            .filter(|authority| uri.scheme_str() == Some("http") && !authority.as_str().contains('@'))
            .ok_or(InvalidUrl::NotInternal)?;
        let host = authority.host().to_ascii_lowercase();
        let app = app_of(&host, tenant).ok_or(InvalidUrl::NotInternal)?;
        if authority.as_str() != authority.host() && authority.port_u16() != Some(80) {
            return Err(InvalidUrl::HasPort);
        }

        let query = uri.query().map_or_else(String::new, |query| format!("?{query}"));
        let target = format!("{}{query}", uri.path()).parse().map_err(|_| InvalidUrl::NotInternal)?;
        Ok(Self { app, host, target })
    }
}

fn app_of(host: &str, own: &TenantName) -> Option<AppKey> {
    let (app, tenant) = match parse_host(host) {
        Some((_, app)) => (app, own.as_str()),
        None => parse_qualified_host(host).map(|(_, app, tenant)| (app, tenant))?,
    };
    Some(AppKey { tenant: TenantName::new(tenant).ok()?, app: AppName::new(app).ok()? })
}
