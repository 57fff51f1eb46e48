//! The client's side of OpenID Connect: discovery, and the code flow with PKCE. `claims.rs` reads the result.
//!
//! The provider's keys are fetched for each sign-in, so a rotation needs no handling. `issuer.rs` verifies the ID
//! tokens of CI jobs, which come without a flow.

mod claims;
pub(crate) mod issuer;

use data_encoding::BASE64URL_NOPAD;
use nodectl_base::outbound::{self, tls};
use nodectl_model::sign_in::{Omissions, Profile, Provider};
use reqwest::{RequestBuilder, StatusCode, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::net::IpAddr;
use std::time::Duration;

pub(crate) const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
const TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("could not reach the identity provider at {url}: {cause}")]
    Unreachable { url: String, cause: String },
    #[error("the identity provider answered {status} at {url}{detail}")]
    Refused { url: String, status: StatusCode, blame: Blame, detail: String },
    #[error("the identity provider's reply is invalid: {0}")]
    Invalid(String),
    /// Unlike `Invalid`, this comes from the provider's or the client's configuration.
    #[error("the identity provider's reply is invalid: the ID token {0}")]
    InvalidIdToken(String),
}

/// The subject of a refusal's error code (RFC 6749, section 5.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blame {
    /// The client's id, secret or permissions.
    Client,
    /// The user's authorization code.
    Grant,
    Unknown,
}

impl Blame {
    /// Some providers have the code only in the description.
    fn of(detail: &str) -> Self {
        if detail.contains("invalid_client") || detail.contains("unauthorized_client") {
            Blame::Client
        } else if detail.contains("invalid_grant") {
            Blame::Grant
        } else {
            Blame::Unknown
        }
    }
}

impl Error {
    fn may_pass(&self) -> bool {
        match self {
            Error::Unreachable { .. } => true,
            Error::Refused { status, .. } => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
            Error::Invalid(_) | Error::InvalidIdToken(_) => false,
        }
    }
}

/// A user who has signed in at the provider.
pub(crate) struct User {
    pub profile: Profile,
    pub omissions: Omissions,
    /// A passing failure of the user info, which left only the ID token's claims.
    outage: Option<Error>,
}

impl User {
    /// The failure because of which this sign-in would take the address or the groups from the `known` profile.
    pub fn loss_through_outage(&self, known: &Profile) -> Option<&Error> {
        let loses_email = known.email.is_some() && self.profile.email.is_none();
        let loses_groups = !known.groups.is_empty() && !self.omissions.groups.is_empty();
        self.outage.as_ref().filter(|_| loses_email || loses_groups)
    }
}

/// The provider's description of itself (OpenID Connect Discovery 1.0, section 3).
#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    scopes_supported: Vec<String>,
    #[serde(default)]
    prompt_values_supported: Vec<String>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

/// The values that tie the provider's answer to one attempt to sign in.
pub(crate) struct Attempt<'a> {
    pub redirect_uri: String,
    pub state: &'a str,
    pub nonce: &'a str,
    pub verifier: &'a str,
}

pub(crate) struct Client {
    /// With the issuer as the provider spells it.
    pub provider: Provider,
    metadata: Metadata,
    http: reqwest::Client,
}

impl Client {
    /// Reads and checks the provider's discovery document.
    pub async fn discover(provider: Provider) -> Result<Self, Error> {
        let base = provider.issuer.trim_end_matches('/');
        let url = secure_url(&format!("{base}{DISCOVERY_PATH}")).map_err(Error::Invalid)?;
        let mut builder = configure(outbound::http_client(), &provider.ca_pem);
        if is_loopback(&url) {
            builder = builder.no_proxy();
        }
        let http = builder.build().map_err(|error| unreachable(url.as_str(), &error))?;

        let metadata: Metadata = fetch(http.get(url.clone()), url.as_str()).await?;
        check_issuer(&metadata.issuer, base)?;
        let endpoints = [&metadata.authorization_endpoint, &metadata.token_endpoint, &metadata.jwks_uri];
        for endpoint in endpoints.into_iter().chain(&metadata.userinfo_endpoint) {
            secure_url(endpoint).map_err(Error::Invalid)?;
        }

        Ok(Self { provider: Provider { issuer: metadata.issuer.clone(), ..provider }, metadata, http })
    }

    /// The provider's page at which the user signs in.
    pub fn authorization_url(&self, attempt: &Attempt<'_>, offers_other_account: bool) -> String {
        let scopes = if !self.provider.scopes.is_empty() {
            self.provider.scopes.join(" ")
        } else if self.metadata.scopes_supported.iter().any(|scope| scope == "groups") {
            "openid email profile groups".to_owned()
        } else {
            "openid email profile".to_owned()
        };

        let challenge = BASE64URL_NOPAD.encode(&Sha256::digest(attempt.verifier.as_bytes()));
        let mut fields = vec![
            ("response_type", "code"),
            ("client_id", self.provider.client_id.as_str()),
            ("redirect_uri", attempt.redirect_uri.as_str()),
            ("scope", scopes.as_str()),
            ("state", attempt.state),
            ("nonce", attempt.nonce),
            ("code_challenge", challenge.as_str()),
            ("code_challenge_method", "S256"),
        ];
        fields.extend(offers_other_account.then(|| ("prompt", self.account_prompt())));

        let (endpoint, query) = (&self.metadata.authorization_endpoint, form(&fields));
        format!("{endpoint}{}{query}", if endpoint.contains('?') { '&' } else { '?' })
    }

    /// Many providers refuse or ignore `select_account`, and then only `login` gets past their session. Google and
    /// Microsoft have it without saying so.
    fn account_prompt(&self) -> &'static str {
        let known = ["https://accounts.google.com", "https://login.microsoftonline.com/"];
        let can_select = self.metadata.prompt_values_supported.iter().any(|value| value == "select_account")
            || known.iter().any(|issuer| self.provider.issuer.starts_with(issuer));
        if can_select { "select_account" } else { "login" }
    }

    /// Redeems the code that the browser brought back. `secret` is `None` for a public client.
    pub async fn identify(
        &self,
        attempt: &Attempt<'_>,
        code: &str,
        secret: Option<&str>,
    ) -> Result<User, Error> {
        let tokens = self.redeem(attempt, code, secret).await?;
        let keys: KeySet =
            fetch(self.http.get(self.metadata.jwks_uri.as_str()), &self.metadata.jwks_uri).await?;
        let identity = claims::verify(&tokens.id_token, &keys.keys, &self.provider, attempt.nonce)?;

        // Many providers put only the subject into the token. Others, such as AD FS, refuse to give user info.
        let details = match &self.metadata.userinfo_endpoint {
            Some(url) if claims::is_incomplete(&identity, &self.provider) => {
                let body =
                    fetch_bytes(self.http.get(url.as_str()).bearer_auth(&tokens.access_token), url).await;
                body.and_then(|body| claims::read_user_info(&body, &keys.keys, &self.provider))
            }
            _ => Ok(identity.clone()),
        };

        let claims = details.as_ref().unwrap_or(&identity);
        let profile = claims::profile(&identity, claims, &self.provider)?;
        let omissions = claims::omissions(&identity, claims, &self.provider, details.as_ref().err());
        Ok(User { profile, omissions, outage: details.err().filter(Error::may_pass) })
    }

    async fn redeem(&self, attempt: &Attempt<'_>, code: &str, secret: Option<&str>) -> Result<Tokens, Error> {
        let (url, client_id) = (self.metadata.token_endpoint.as_str(), self.provider.client_id.as_str());
        let post = |credentials: &[(&str, &str)]| {
            let mut fields = vec![
                ("grant_type", "authorization_code"),
                ("code", code),
                ("redirect_uri", attempt.redirect_uri.as_str()),
                ("code_verifier", attempt.verifier),
            ];
            fields.extend(credentials.iter().copied());
            self.http
                .post(url)
                .header("content-type", "application/x-www-form-urlencoded")
                .body(form(&fields))
        };
        let Some(secret) = secret else { return fetch(post(&[("client_id", client_id)]), url).await };

        // RFC 6749, section 2.3.1. Each client has one of the two methods, and discovery does not tell which.
        let encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let first: Result<Tokens, Error> =
            fetch(post(&[]).basic_auth(encode(client_id), Some(encode(secret))), url).await;
        match first {
            Err(Error::Refused { status, blame, .. })
                if status.is_client_error() && blame != Blame::Grant =>
            {
                fetch(post(&[("client_id", client_id), ("client_secret", secret)]), url).await
            }
            result => result,
        }
    }
}

fn configure(builder: reqwest::ClientBuilder, ca_pem: &str) -> reqwest::ClientBuilder {
    builder
        .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
        // A redirect could take the client secret elsewhere, or lead to an address that was not checked.
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT)
        .tls_backend_preconfigured(tls::client_config(ca_pem))
}

/// A discovery document must be that of the issuer at whose URL it was found.
fn check_issuer(named: &str, base: &str) -> Result<(), Error> {
    if named.trim_end_matches('/') != base {
        return Err(Error::Invalid(format!("its issuer is {named:?}, not {base:?}")));
    }
    Ok(())
}

/// Parses the URL of an issuer, as a user wrote it.
pub(crate) fn issuer_url(text: &str) -> Result<Url, String> {
    let url = secure_url(text).map_err(|problem| format!("the issuer {problem}"))?;
    if url.query().is_some() || url.fragment().is_some() || !url.username().is_empty() {
        return Err("the issuer must be a URL without a user, a query or a fragment".into());
    }
    Ok(url)
}

/// Parses a URL that is safe to send a secret to.
fn secure_url(text: &str) -> Result<Url, String> {
    let is_secure = |url: &Url| url.scheme() == "https" || (url.scheme() == "http" && is_loopback(url));
    let url = Url::parse(text).ok().filter(is_secure);
    url.ok_or_else(|| format!("{text:?} is not an https:// URL"))
}

fn is_loopback(url: &Url) -> bool {
    let (host, _) = host_and_port(url);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn host_and_port(url: &Url) -> (String, u16) {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    (host.to_owned(), url.port_or_known_default().unwrap_or_default())
}

fn form(fields: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish()
}

async fn fetch<T: DeserializeOwned>(request: RequestBuilder, url: &str) -> Result<T, Error> {
    serde_json::from_slice(&fetch_bytes(request, url).await?)
        .map_err(|error| Error::Invalid(format!("{url} sent unexpected JSON ({error})")))
}

async fn fetch_bytes(request: RequestBuilder, url: &str) -> Result<Vec<u8>, Error> {
    let sent = request.header("accept", "application/json").send().await;
    let mut response = sent.map_err(|error| unreachable(url, &error))?;

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| unreachable(url, &error))? {
        body.extend_from_slice(&chunk);
        if body.len() > REPLY_BYTES_MAX {
            return Err(Error::Invalid(format!("{url} sent more than {REPLY_BYTES_MAX} bytes")));
        }
    }

    let status = response.status();
    if !status.is_success() {
        let reply: Value = serde_json::from_slice(&body).unwrap_or_default();
        let texts = ["error", "error_description"].into_iter().filter_map(|name| reply[name].as_str());
        let detail = texts.map(|text| format!(": {text:.200}")).collect::<Vec<_>>().concat();
        return Err(Error::Refused { url: url.to_owned(), status, blame: Blame::of(&detail), detail });
    }
    Ok(body)
}

fn unreachable(url: &str, error: &(dyn std::error::Error + 'static)) -> Error {
    let cause = match nodectl_base::errors::root_cause(error) {
        cause if tls::is_untrusted(&cause) => {
            "its certificate is not trusted: name its CA with --ca FILE".to_owned()
        }
        cause => cause,
    };
    Error::Unreachable { url: url.to_owned(), cause }
}
