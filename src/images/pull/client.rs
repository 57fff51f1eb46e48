//! Requests to one registry, with authentication and redirects.
//!
//! A redirect to another origin leads to another [`Site`], which answers its own challenges. No
//! credentials follow a redirect.

use super::super::document::MANIFEST_TYPES;
use super::super::name::{DOCKER_HUB, normalise_registry};
use super::auth::{self, Challenge};
use super::site::{Connections, Site};
use super::transport::Transport;
use super::{Endpoint, EndpointLookup, Error, is_loopback, reason};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, LOCATION, RANGE, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, StatusCode};
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::retry_after;
use nodectl_model::ids::Digest;
use reqwest::{Response, Url};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

const DOCKER_HUB_API: &str = "registry-1.docker.io";
const DIGEST_HEADER: &str = "docker-content-digest";
const MAX_REDIRECTS: usize = 10;
/// For each server. A token can expire while a request waits out a rate limit, so one is not enough.
const MAX_AUTHENTICATIONS: usize = 3;
/// Size limit for a token or error response.
const MAX_SMALL_BODY_BYTES: u64 = 1 << 20;

pub(super) struct Client {
    pub transport: Transport,
    registry: Arc<Site>,
    /// Ends in `/v2/`.
    base: Url,
    ca_pem: String,
    other_registries: Option<EndpointLookup>,
    redirect_targets: Mutex<BTreeMap<TargetKey, Arc<Site>>>,
}

/// An origin, and the repository if it is a registry's: a login may cover only some repositories.
type TargetKey = (String, Option<String>);

pub(super) enum Reply {
    Found(Response),
    /// A 404, with the registry's explanation for the end of a message.
    Missing(String),
}

/// The last response of a chain of redirects.
struct Exchange {
    site: Arc<Site>,
    /// The `Authorization` of its request.
    sent: Option<HeaderValue>,
    response: Response,
}

impl Client {
    /// `repository` is `None` when only a login is verified.
    pub fn connect(
        endpoint: Endpoint,
        repository: Option<String>,
        other_registries: Option<EndpointLookup>,
        cancel: CancellationToken,
    ) -> Result<Self, Error> {
        let host = if endpoint.host == DOCKER_HUB { DOCKER_HUB_API } else { &endpoint.host };
        let url = |scheme| {
            Url::parse(&format!("{scheme}://{host}/v2/"))
                .map_err(|error| Error::Registry(format!("invalid registry address {host}: {error}")))
        };
        let (plain, secure) = (url("http")?, url("https")?);

        let configured = if endpoint.plain_http { &plain } else { &secure };
        let call = endpoint.requester.clone().and_then(|requester| Call::to_url(configured, requester));
        let connections = Connections::new(&endpoint.ca_pem, call.map(|call| (configured.clone(), call)))?;
        let transport = Transport::new(cancel);
        let may_be_plain = is_loopback(&endpoint.host) && endpoint.ca_pem.is_empty();
        let is_plain = endpoint.plain_http
            || (may_be_plain && transport.wait(speaks_plain_http(&connections, &plain))?);

        let ca_pem = endpoint.ca_pem.clone();
        let registry = Arc::new(transport.wait(Site::new(endpoint, repository, connections))??);
        let base = if is_plain { plain } else { secure };
        Ok(Client { transport, registry, base, ca_pem, other_registries, redirect_targets: Mutex::default() })
    }

    pub fn host(&self) -> &str {
        &self.registry.host
    }

    /// Gets `path` below `/v2/`, asking for the bytes from `offset` on.
    pub fn get(&self, path: &str, offset: u64) -> Result<Reply, Error> {
        let Exchange { site, response, .. } = self.request(&Method::GET, path, offset)?;
        let is_registry = site.repository.is_some() || Arc::ptr_eq(&site, &self.registry);

        match response.status() {
            status if status.is_success() => Ok(Reply::Found(response)),
            StatusCode::NOT_FOUND => Ok(Reply::Missing(self.quote(&site, response))),
            StatusCode::UNAUTHORIZED if is_registry && challenge(&response) == Some(Challenge::Basic) => {
                Err(site.bad_login(&self.quote(&site, response)))
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if is_registry => {
                Err(site.denied(&self.quote(&site, response)))
            }
            _ => Err(self.unexpected(&site, response)),
        }
    }

    /// The digest that the registry reports for the manifest at `path`. `None` for any refusal, because
    /// a response to HEAD has no explanation and not every registry supports the method.
    pub fn head_digest(&self, path: &str) -> Result<Option<Digest>, Error> {
        let response = self.request(&Method::HEAD, path, 0)?.response;
        let header = response.headers().get(DIGEST_HEADER).filter(|_| response.status().is_success());
        Ok(header.and_then(|value| Digest::new(value.to_str().ok()?).ok()))
    }

    /// Repeats a request for as long as there is a challenge to answer.
    fn request(&self, method: &Method, path: &str, offset: u64) -> Result<Exchange, Error> {
        let mut url = self.base.clone();
        url.set_path(&format!("/v2/{path}"));

        let mut challengers: Vec<Arc<Site>> = Vec::new();
        loop {
            let exchange = self.follow(method, &url, offset)?;
            let answered = challengers.iter().filter(|site| Arc::ptr_eq(site, &exchange.site)).count();
            let may_answer = answered < MAX_AUTHENTICATIONS && challengers.len() < MAX_REDIRECTS;
            if exchange.response.status() != StatusCode::UNAUTHORIZED || !may_answer {
                return Ok(exchange);
            }

            let Some(authorization) = self.answer_challenge(&exchange)? else { return Ok(exchange) };
            *exchange.site.authorization() = Some(authorization);
            challengers.push(exchange.site);
        }
    }

    /// Follows redirects. Each origin sees only the answer to its own challenge.
    fn follow(&self, method: &Method, first: &Url, offset: u64) -> Result<Exchange, Error> {
        // A blob is verified by its digest, so its transport needs no TLS.
        let is_blob = first.path().contains("/blobs/sha256:");
        let (mut url, mut site) = (first.clone(), self.registry.clone());
        for _ in 0..=MAX_REDIRECTS {
            let sent = site.authorization().clone();
            let response = self.send(&site, method, &url, sent.as_ref(), offset)?;
            let Some(location) = redirect(&response) else { return Ok(Exchange { site, sent, response }) };

            let next = self.next_url(&url, location, is_blob)?;
            if next.origin() != url.origin() {
                site = self.site_of(&next)?;
            }
            url = next;
        }

        Err(self.redirect_loop())
    }

    fn site_of(&self, url: &Url) -> Result<Arc<Site>, Error> {
        if url.origin() == self.base.origin() {
            return Ok(self.registry.clone());
        }

        let key = (url.origin().ascii_serialization(), repository_in(url.path()).map(str::to_owned));
        // Held throughout, so that parallel downloads run a credential helper once.
        let mut targets = self.redirect_targets.lock().expect("no panic while it is locked");
        if let Some(site) = targets.get(&key) {
            return Ok(site.clone());
        }

        let endpoint = self.endpoint_of(url)?;
        // A registry's blob storage often shares its private CA.
        let connections = match endpoint.ca_pem.as_str() {
            "" => self.registry.connections.clone(),
            own => Connections::new(&format!("{own}\n{}", self.ca_pem), None)?,
        };
        let site = Arc::new(self.transport.wait(Site::new(endpoint, key.1.clone(), connections))??);
        targets.insert(key, site.clone());

        Ok(site)
    }

    /// The settings of a redirect's target. A redirect cannot make its login travel unencrypted.
    fn endpoint_of(&self, url: &Url) -> Result<Endpoint, Error> {
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let host = format!("{}{port}", url.host_str().unwrap_or_default());
        let (Some(look_up), Some(repository), Ok(registry)) =
            (&self.other_registries, repository_in(url.path()), normalise_registry(&host))
        else {
            return Ok(Endpoint { host, ..Endpoint::default() });
        };

        let mut endpoint = look_up(&registry, repository)?;
        let allows_plain_http = endpoint.plain_http || (is_loopback(&host) && endpoint.ca_pem.is_empty());
        if url.scheme() != "https" && !allows_plain_http {
            endpoint.credentials = None;
        }
        Ok(endpoint)
    }

    /// The `Authorization` that answers a 401; `None` if there is nothing new to try.
    fn answer_challenge(&self, exchange: &Exchange) -> Result<Option<HeaderValue>, Error> {
        let Exchange { site, sent, response } = exchange;
        let (realm, service, scope) = match challenge(response) {
            Some(Challenge::Bearer { realm, service, scope }) => (realm, service, scope),
            Some(Challenge::Basic) => {
                return Ok(site.login.as_ref().map(auth::basic).filter(|basic| Some(basic) != sent.as_ref()));
            }
            None => return Ok(None),
        };

        let realm = self.next_url(response.url(), &realm, false)?;
        let scope = scope.or(site.repository.as_ref().map(|name| format!("repository:{name}:pull")));
        let response = match site.login.as_ref().and_then(auth::identity_token) {
            Some(token) => {
                let form = auth::refresh_form(&realm, &token, service.as_deref(), scope.as_deref());
                self.post_form(site, &realm, &form)?
            }
            None => self.get_token(site, auth::token_url(realm, service.as_deref(), scope.as_deref()))?,
        };

        match response.status() {
            StatusCode::OK => {
                let body = self.transport.read_body(&site.host, response, MAX_SMALL_BODY_BYTES)?;
                let missing = || Error::Registry(format!("the token server of {} sent no token", site.host));
                auth::bearer(&body).map(Some).ok_or_else(missing)
            }
            StatusCode::UNAUTHORIZED => Err(site.bad_login(&self.quote(site, response))),
            StatusCode::FORBIDDEN => Err(site.denied(&self.quote(site, response))),
            _ => Err(self.unexpected(site, response)),
        }
    }

    /// Follows redirects. Only the origin of `first` sees the login.
    fn get_token(&self, site: &Site, first: Url) -> Result<Response, Error> {
        let basic = site.login.as_ref().map(auth::basic);
        let mut url = first.clone();
        for _ in 0..=MAX_REDIRECTS {
            let authorization = basic.as_ref().filter(|_| url.origin() == first.origin());
            let response = self.send(site, &Method::GET, &url, authorization, 0)?;
            let Some(location) = redirect(&response) else { return Ok(response) };
            url = self.next_url(&url, location, false)?;
        }

        Err(self.redirect_loop())
    }

    /// Follows no redirects, because the form holds a credential.
    fn post_form(&self, site: &Site, url: &Url, form: &str) -> Result<Response, Error> {
        self.transport.send(&site.host, url, || {
            let request = site.connections.to(url).post(url.clone());
            request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form.to_owned())
        })
    }

    fn send(
        &self,
        site: &Site,
        method: &Method,
        url: &Url,
        authorization: Option<&HeaderValue>,
        offset: u64,
    ) -> Result<Response, Error> {
        // Blob storage has no settings of its own.
        let host = if site.repository.is_some() { site.host.as_str() } else { self.host() };
        self.transport.send(host, url, || {
            let request = site.connections.to(url).request(method.clone(), url.clone());
            let mut request = request.header(ACCEPT, MANIFEST_TYPES.join(", ") + ", */*");
            if let Some(authorization) = authorization {
                request = request.header(AUTHORIZATION, authorization);
            }
            if offset > 0 {
                request = request.header(RANGE, format!("bytes={offset}-"));
            }
            request
        })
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

    /// The explanation in an error response, for the end of a message; empty if it has none.
    fn quote(&self, site: &Site, response: Response) -> String {
        // A redirect or a realm can name any page that this server reaches, which is not for deployers to read.
        let url = response.url();
        let is_registry = url.origin() == self.base.origin() || repository_in(url.path()).is_some();

        let body = self.transport.read_body(&site.host, response, MAX_SMALL_BODY_BYTES).unwrap_or_default();
        site.quote(reason::in_json(&body).or_else(|| reason::in_plain_text(&body).filter(|_| is_registry)))
    }

    fn unexpected(&self, site: &Site, response: Response) -> Error {
        let mut text = format!("{} answered {}", response.url().authority(), response.status());
        let (status, delay) = (response.status(), retry_after(response.headers()));
        text += &self.quote(site, response);
        if status == StatusCode::TOO_MANY_REQUESTS {
            let when = delay.map_or("later".to_owned(), |delay| format!("in {} s", delay.as_secs()));
            text += &format!(": rate limit reached; try again {when}, log in, or set a mirror");
        }

        Error::Registry(text)
    }

    fn redirect_loop(&self) -> Error {
        Error::Registry(format!("{} redirected more than {MAX_REDIRECTS} times", self.host()))
    }
}

/// TLS servers answer plain HTTP with 400 or by closing the connection.
async fn speaks_plain_http(connections: &Connections, url: &Url) -> bool {
    let response = connections.to(url).get(url.clone()).send().await;
    response.is_ok_and(|response| response.status() != StatusCode::BAD_REQUEST)
}

fn challenge(response: &Response) -> Option<Challenge> {
    let offered = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
    Challenge::parse(&offered.collect::<Vec<_>>().join(","))
}

fn redirect(response: &Response) -> Option<&str> {
    response.headers().get(LOCATION).filter(|_| response.status().is_redirection())?.to_str().ok()
}

/// `acme/shop` for `/v2/acme/shop/manifests/1`; `None` for a path outside the distribution API.
fn repository_in(path: &str) -> Option<&str> {
    let (collection, _reference) = path.strip_prefix("/v2/")?.rsplit_once('/')?;
    // The server would decode an escape, and so see another repository than the login was chosen for.
    collection
        .strip_suffix("/manifests")
        .or(collection.strip_suffix("/blobs"))
        .filter(|_| !collection.contains('%'))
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

#[cfg(test)]
mod tests {
    use super::super::{Credentials, Login};
    use super::*;
    use nodectl_model::app::secret::SecretValue;

    /// Sends nothing: the tests only compare URLs.
    fn client(other_registries: Option<EndpointLookup>) -> Client {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _context = runtime.enter();
        let endpoint = Endpoint { host: "registry.invalid".into(), ..Endpoint::default() };
        Client::connect(endpoint, None, other_registries, CancellationToken::new()).unwrap()
    }

    #[test]
    fn registry_cannot_redirect_to_loopback_or_downgrade_auth_to_http() {
        let client = client(None);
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

    #[test]
    fn a_redirect_target_gets_its_login_only_over_tls_and_for_a_repository() {
        let client = client(Some(Arc::new(|host: &str, _: &str| {
            let login = Login { username: "ann".into(), password: SecretValue::new(b"secret".to_vec()) };
            Ok(Endpoint {
                host: host.into(),
                credentials: Some(Credentials::Password(login)),
                ..Endpoint::default()
            })
        })));

        for (url, has_login) in [
            ("https://other.invalid/v2/acme/shop/blobs/sha256:1", true),
            ("http://other.invalid/v2/acme/shop/blobs/sha256:1", false),
            ("https://other.invalid/v2/acme/%62log/manifests/1", false),
            ("https://other.invalid/admin", false),
        ] {
            let endpoint = client.endpoint_of(&Url::parse(url).unwrap()).unwrap();
            assert_eq!(endpoint.credentials.is_some(), has_login, "{url}");
        }
    }
}
