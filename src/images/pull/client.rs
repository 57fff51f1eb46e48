//! GET requests to one registry, with authentication, redirects and retries.

use super::super::document::MANIFEST_TYPES;
use super::super::name::DOCKER_HUB;
use super::auth::{self, Challenge};
use super::{Endpoint, Error, is_loopback, tls};
use http::header::{ACCEPT, AUTHORIZATION, LOCATION, RANGE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use nodectl_model::backoff::Backoff;
use reqwest::{Response, Url};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

const DOCKER_HUB_API: &str = "registry-1.docker.io";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A pull-through cache may stay silent while it downloads a layer itself.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// With [`backoff`], this outlasts about eight seconds of failures.
pub(super) const MAX_ATTEMPTS: u32 = 6;
/// A longer `Retry-After` means an exhausted quota, which is reported to the user immediately.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(120);
const MAX_REDIRECTS: usize = 10;
/// A token can expire while a request waits out a rate limit, so one new token is not enough.
const MAX_AUTHENTICATIONS: u32 = 3;
/// Size limit for a token or error response.
const MAX_SMALL_BODY_BYTES: u64 = 1 << 20;

pub(super) struct Client {
    endpoint: Endpoint,
    /// Ends in `/v2/`.
    base: Url,
    /// `None` when only a login is verified.
    repository: Option<String>,
    /// Honours `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
    proxied: reqwest::Client,
    /// For loopback addresses, which mean another machine to a proxy.
    direct: reqwest::Client,
    session: Mutex<Session>,
    runtime: Handle,
    cancel: CancellationToken,
}

#[derive(Default)]
struct Session {
    authorization: Option<HeaderValue>,
    /// Until the registry has answered once, a failed connection is not worth retrying.
    was_reachable: bool,
}

impl Client {
    pub fn connect(
        endpoint: Endpoint,
        repository: Option<String>,
        cancel: CancellationToken,
    ) -> Result<Self, Error> {
        let tls = tls::client_config(&endpoint.ca_pem);
        let build = |builder: reqwest::ClientBuilder| {
            builder
                .tls_backend_preconfigured(tls.clone())
                .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .read_timeout(READ_TIMEOUT)
                .build()
                .map_err(|error| {
                    Error::Registry(format!("could not create an HTTP client: {}", cause(error)))
                })
        };

        let host = if endpoint.host == DOCKER_HUB { DOCKER_HUB_API } else { &endpoint.host };
        let url = |scheme| {
            Url::parse(&format!("{scheme}://{host}/v2/"))
                .map_err(|error| Error::Registry(format!("invalid registry address {host}: {error}")))
        };
        let plain = url("http")?;

        let mut client = Client {
            base: url("https")?,
            proxied: build(reqwest::Client::builder())?,
            direct: build(reqwest::Client::builder().no_proxy())?,
            endpoint,
            repository,
            session: Mutex::default(),
            runtime: Handle::current(),
            cancel,
        };

        if client.endpoint.plain_http || client.is_plain_loopback(&plain)? {
            client.base = plain;
        }
        Ok(client)
    }

    /// TLS servers answer plain HTTP with 400 or by closing the connection.
    fn is_plain_loopback(&self, plain: &Url) -> Result<bool, Error> {
        if !is_loopback(self.host()) || !self.endpoint.ca_pem.is_empty() {
            return Ok(false);
        }
        let response = self.wait(async { self.direct.get(plain.clone()).send().await })?;
        Ok(response.is_ok_and(|response| response.status() != StatusCode::BAD_REQUEST))
    }

    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Gets `path` below `/v2/`, asking for the bytes from `offset` on. `None` is a 404.
    pub fn get(&self, path: &str, offset: u64) -> Result<Option<Response>, Error> {
        let mut url = self.base.clone();
        url.set_path(&format!("/v2/{path}"));

        let mut authentications = 0;
        loop {
            let authorization = self.session().authorization.clone();
            let response = self.follow(&url, authorization.as_ref(), offset)?;
            let is_from_registry = response.url().origin() == url.origin();
            match response.status() {
                status if status.is_success() => return Ok(Some(response)),
                StatusCode::NOT_FOUND => return Ok(None),
                StatusCode::UNAUTHORIZED if is_from_registry && authentications < MAX_AUTHENTICATIONS => {
                    authentications += 1;
                    let renewed = self.authenticate(&response, authorization.as_ref())?;
                    self.session().authorization = Some(renewed);
                }
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if is_from_registry => {
                    return Err(self.denied());
                }
                _ => return Err(self.unexpected(response)),
            }
        }
    }

    /// Answers the challenge of a 401 to a request that carried `sent`.
    fn authenticate(&self, response: &Response, sent: Option<&HeaderValue>) -> Result<HeaderValue, Error> {
        let offered =
            response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let basic = self.endpoint.login.as_ref().map(auth::basic);
        let (realm, service, scope) = match Challenge::parse(&offered.collect::<Vec<_>>().join(",")) {
            Some(Challenge::Bearer { realm, service, scope }) => (realm, service, scope),
            Some(Challenge::Basic) => {
                return basic.filter(|basic| Some(basic) != sent).ok_or_else(|| self.bad_login());
            }
            None => return Err(self.denied()),
        };

        let mut url = self.next_url(&self.base, &realm, false)?;
        let scope = scope.or(self.repository.as_ref().map(|name| format!("repository:{name}:pull")));
        url.query_pairs_mut()
            .extend_pairs(service.map(|service| ("service", service)))
            .extend_pairs(scope.iter().flat_map(|scopes| scopes.split(' ')).map(|scope| ("scope", scope)));

        let response = self.follow(&url, basic.as_ref(), 0)?;
        match response.status() {
            StatusCode::OK => auth::bearer(&self.read_body(response, MAX_SMALL_BODY_BYTES)?)
                .ok_or_else(|| Error::Registry(format!("the token server of {} sent no token", self.host()))),
            StatusCode::UNAUTHORIZED => Err(self.bad_login()),
            StatusCode::FORBIDDEN => Err(self.denied()),
            _ => Err(self.unexpected(response)),
        }
    }

    /// Follows redirects. Only the origin of `first` sees `authorization`, never blob storage.
    fn follow(
        &self,
        first: &Url,
        authorization: Option<&HeaderValue>,
        offset: u64,
    ) -> Result<Response, Error> {
        // A blob is verified by its digest, so its transport needs no TLS.
        let is_blob = first.path().contains("/blobs/sha256:");
        let mut url = first.clone();
        for _ in 0..=MAX_REDIRECTS {
            let response =
                self.send(&url, authorization.filter(|_| url.origin() == first.origin()), offset)?;
            match response.headers().get(LOCATION).and_then(|location| location.to_str().ok()) {
                Some(location) if response.status().is_redirection() => {
                    url = self.next_url(&url, location, is_blob)?
                }
                _ => return Ok(response),
            }
        }

        Err(Error::Registry(format!("{} redirected more than {MAX_REDIRECTS} times", self.host())))
    }

    /// Resolves a redirect or a token realm.
    fn next_url(&self, from: &Url, location: &str, may_drop_tls: bool) -> Result<Url, Error> {
        let host = self.host();
        let url = from
            .join(location)
            .map_err(|error| Error::Registry(format!("{host} sent an invalid URL: {error}")))?;
        if is_machine_local(&url) && !is_machine_local(&self.base) {
            return Err(Error::Registry(format!("{host} refers to a loopback or link-local address")));
        }

        let stays_local = is_loopback(host) && is_loopback(url.authority());
        if from.scheme() == "https" && url.scheme() != "https" && !may_drop_tls && !stays_local {
            let origin = url.origin().ascii_serialization();
            return Err(Error::Registry(format!("{host} uses HTTPS but refers to {origin}, which does not")));
        }

        Ok(url)
    }

    /// Sends one request, again after rate limits, server errors and lost connections.
    fn send(&self, url: &Url, authorization: Option<&HeaderValue>, offset: u64) -> Result<Response, Error> {
        let client = if is_loopback(url.authority()) { &self.direct } else { &self.proxied };
        let mut attempt = 0;
        loop {
            attempt += 1;
            let mut request = client.get(url.clone()).header(ACCEPT, MANIFEST_TYPES.join(", ") + ", */*");
            if let Some(authorization) = authorization {
                request = request.header(AUTHORIZATION, authorization);
            }
            if offset > 0 {
                request = request.header(RANGE, format!("bytes={offset}-"));
            }

            let delay = match self.wait(async { request.send().await })? {
                Ok(response) => {
                    self.session().was_reachable = true;
                    let delay = retry_after(&response).unwrap_or_else(|| backoff(attempt));
                    let is_transient = matches!(response.status().as_u16(), 408 | 429 | 500 | 502..=504);
                    if !is_transient || attempt == MAX_ATTEMPTS || delay > MAX_RETRY_AFTER {
                        return Ok(response);
                    }
                    delay
                }
                Err(error) => {
                    let is_hopeless =
                        (error.is_connect() || error.is_timeout()) && !self.session().was_reachable;
                    if is_hopeless || attempt == MAX_ATTEMPTS {
                        return Err(self.unreachable(url, error));
                    }
                    backoff(attempt)
                }
            };
            tracing::info!(registry = self.host(), attempt, ?delay, "retrying a registry request");
            self.sleep(delay)?;
        }
    }

    /// Reads a whole response of at most `limit` bytes.
    pub fn read_body(&self, mut response: Response, limit: u64) -> Result<Vec<u8>, Error> {
        let mut body = Vec::new();
        while let Some(chunk) =
            self.wait(response.chunk())?.map_err(|error| self.unreachable(response.url(), error))?
        {
            body.extend_from_slice(&chunk);
            if body.len() as u64 > limit {
                let what = format!("a document from {}", self.host());
                let reason = format!("it exceeds the limit of {limit} bytes");
                return Err(Error::Store(crate::Error::Refused { what, reason }));
            }
        }

        Ok(body)
    }

    /// Blocks until `work` completes or the pull is cancelled.
    pub fn wait<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.runtime.block_on(self.cancel.run_until_cancelled(work)).ok_or(Error::Cancelled)
    }

    pub fn sleep(&self, delay: Duration) -> Result<(), Error> {
        self.wait(async { tokio::time::sleep(delay).await })
    }

    fn session(&self) -> MutexGuard<'_, Session> {
        self.session.lock().expect("no panic while it is locked")
    }

    fn bad_login(&self) -> Error {
        let (host, Some(login)) = (self.host(), &self.endpoint.login) else { return self.denied() };
        Error::Denied(format!(
            "{host} rejected the login of {}: wrong username or password; run `nodectl registry login {host}`",
            login.username
        ))
    }

    /// Registries answer alike for a private repository and for one that does not exist.
    fn denied(&self) -> Error {
        let host = self.host();
        Error::Denied(match (&self.repository, &self.endpoint.login) {
            (None, _) => format!("{host} denied access: wrong username or password"),
            (Some(repository), Some(login)) => format!(
                "{host} denied access to {repository}: it does not exist, or {} may not pull it",
                login.username
            ),
            (Some(repository), None) => format!(
                "{host} denied access to {repository}: it does not exist, or needs `nodectl registry login {host}`"
            ),
        })
    }

    fn unreachable(&self, url: &Url, error: reqwest::Error) -> Error {
        let (host, cause) = (self.host(), cause(error));
        // The TLS error is nested in `io::Error`s that hide it from `source`, so only its text is left.
        let hint = if cause.contains("UnknownIssuer") || cause.contains("CaUsedAsEndEntity") {
            format!("; to trust a private CA, run `nodectl registry set {host} --ca FILE`")
        } else if cause.contains("InvalidContentType") {
            format!("; if it has no TLS, run `nodectl registry set {host} --plain-http`")
        } else {
            String::new()
        };
        Error::Registry(format!("could not reach {}: {cause}{hint}", url.authority()))
    }

    fn unexpected(&self, response: Response) -> Error {
        let mut text = format!("{} answered {}", response.url().authority(), response.status());
        let (status, delay) = (response.status(), retry_after(&response));
        let body = self.read_body(response, MAX_SMALL_BODY_BYTES).unwrap_or_default();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(message) = body["errors"][0]["message"].as_str() {
            text += &format!(" ({})", super::super::error::shown(message.as_bytes()));
        }
        if status == StatusCode::TOO_MANY_REQUESTS {
            let when = delay.map_or("later".to_owned(), |delay| format!("in {} s", delay.as_secs()));
            text += &format!(": rate limit reached; try again {when}, log in, or set a mirror");
        }

        Error::Registry(text)
    }
}

/// Whether a URL names this machine or its link, where a remote registry has no business.
fn is_machine_local(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    match host.trim_matches(['[', ']']).parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(IpAddr::V4(address)) => {
            address.is_loopback() || address.is_unspecified() || address.is_link_local()
        }
        Ok(IpAddr::V6(address)) => {
            address.is_loopback() || address.is_unspecified() || address.is_unicast_link_local()
        }
        Err(_) => host == "localhost",
    }
}

/// The delay after failed attempt number `attempt`: 250 ms, doubling, with jitter.
pub(super) fn backoff(attempt: u32) -> Duration {
    let jitter = Duration::from_millis(nodectl_base::clock::random_u64() % 100);
    Backoff::from_millis(250, 8000).delay(attempt.saturating_sub(1)) + jitter
}

/// `Retry-After` holds seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(response: &Response) -> Option<Duration> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    text.parse().ok().map(Duration::from_secs).or_else(|| {
        let now = UNIX_EPOCH + Duration::from_millis(nodectl_base::clock::now().unix_ms);
        httpdate::parse_http_date(text).ok()?.duration_since(now).ok()
    })
}

/// The causes of a failed request, without its URL: those of blob storage carry signatures.
pub(super) fn cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let chain = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
    let mut causes: Vec<String> = chain.map(ToString::to_string).collect();
    causes.retain(|cause| !cause.starts_with("client error"));
    causes.dedup();
    if causes.is_empty() { error.to_string() } else { causes.join(": ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends nothing: only URLs are compared.
    #[tokio::test]
    async fn registry_cannot_redirect_to_loopback_or_downgrade_auth_to_http() {
        let endpoint = Endpoint { host: "registry.invalid".into(), ..Endpoint::default() };
        let client = Client::connect(endpoint, None, CancellationToken::new()).unwrap();
        for (location, is_blob, is_allowed) in [
            ("/token", false, true),
            ("http://auth.invalid/token", false, false),
            ("http://storage.invalid/blob", true, true),
            ("http://localhost/blob", true, false),
            ("https://[::ffff:127.0.0.1]/blob", true, false),
        ] {
            assert_eq!(client.next_url(&client.base, location, is_blob).is_ok(), is_allowed, "{location}");
        }
    }
}
