//! One server of a pull, with the connections and credentials that belong to it alone: the registry,
//! or a server that it redirects to.

use super::transport::cause;
use super::{Credentials, Endpoint, Error, Login, auth, is_loopback, reason};
use http::HeaderValue;
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::{self, tls};
use reqwest::Url;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A pull-through cache may stay silent while it downloads a layer itself.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Site {
    /// `HOST[:PORT]`, as in image names.
    pub host: String,
    /// `None` for blob storage, and when only a login is verified.
    pub repository: Option<String>,
    pub login: Option<Login>,
    /// The likely cause of a rejected login, and its fix.
    login_advice: String,
    pub connections: Connections,
    /// The answer to this server's last challenge.
    authorization: Mutex<Option<HeaderValue>>,
}

/// Clones share their connection pools.
#[derive(Clone)]
pub(super) struct Connections {
    /// Honours `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
    proxied: reqwest::Client,
    /// For loopback addresses, which mean another machine to a proxy.
    direct: reqwest::Client,
    /// For a registry that is an app of the cluster, with its URL. A redirect leads to no other app.
    app: Option<(Url, reqwest::Client)>,
}

impl Connections {
    pub fn new(ca_pem: &str, app: Option<(Url, Call)>) -> Result<Self, Error> {
        let tls = tls::client_config(ca_pem);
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

        Ok(Self {
            proxied: build(outbound::http_client())?,
            direct: build(outbound::http_client().no_proxy())?,
            app: match app {
                Some((url, call)) => Some((url, build(call.http_client())?)),
                None => None,
            },
        })
    }

    pub fn to(&self, url: &Url) -> &reqwest::Client {
        match &self.app {
            Some((registry, client)) if registry.origin() == url.origin() => client,
            _ if is_loopback(url.authority()) => &self.direct,
            _ => &self.proxied,
        }
    }
}

impl Site {
    /// Runs the endpoint's credential helper, if it has one.
    pub async fn new(
        endpoint: Endpoint,
        repository: Option<String>,
        connections: Connections,
    ) -> Result<Self, Error> {
        let login_advice = match &endpoint.credentials {
            Some(Credentials::Helper(helper)) => format!("check the configuration of {}", helper.program()),
            _ => format!(
                "wrong username or password; run `nodectl image registry login {}`",
                endpoint.login_scope.as_ref().unwrap_or(&endpoint.host)
            ),
        };

        let login = match endpoint.credentials {
            None => None,
            Some(Credentials::Password(login)) => Some(login),
            Some(Credentials::Helper(helper)) => {
                let failed =
                    |error| Error::Denied(format!("the credential helper {} {error}", helper.program()));
                Some(helper.get(&endpoint.host).await.map_err(failed)?)
            }
        };

        Ok(Site {
            host: endpoint.host,
            repository,
            login,
            login_advice,
            connections,
            authorization: Mutex::default(),
        })
    }

    pub fn authorization(&self) -> MutexGuard<'_, Option<HeaderValue>> {
        self.authorization.lock().expect("no panic while it is locked")
    }

    /// Quotes a server's explanation for the end of a message, without the credentials that it may repeat.
    pub fn quote(&self, explanation: Option<String>) -> String {
        let Some(explanation) = explanation else { return String::new() };

        let headers = self.login.iter().map(auth::basic).chain(self.authorization().clone());
        let tokens = headers.filter_map(|header| Some(header.to_str().ok()?.split_once(' ')?.1.to_owned()));
        let passwords =
            self.login.iter().map(|login| String::from_utf8_lossy(login.password.expose()).into_owned());
        let secrets: Vec<String> = tokens.chain(passwords).collect();

        format!(" (\"{}\")", reason::printable(&reason::redact(explanation, &secrets)))
    }

    pub fn bad_login(&self, quote: &str) -> Error {
        let (host, Some(login)) = (&self.host, &self.login) else { return self.denied(quote) };
        Error::Denied(format!(
            "{host} rejected the login of {}{quote}: {}",
            login.username, self.login_advice
        ))
    }

    /// Registries answer alike for a private repository and for one that does not exist.
    pub fn denied(&self, quote: &str) -> Error {
        let host = &self.host;
        Error::Denied(match (&self.repository, &self.login) {
            (None, Some(_)) => format!("{host} denied access{quote}: wrong username or password"),
            (None, None) => format!("{host} denied access{quote}"),
            (Some(repository), Some(login)) => format!(
                "{host} denied access to {repository}{quote}: it does not exist, or {} may not pull it",
                login.username
            ),
            (Some(repository), None) => format!(
                "{host} denied access to {repository}{quote}: it does not exist, or needs `nodectl image registry login {host}`"
            ),
        })
    }
}
