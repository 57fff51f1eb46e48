//! The HTTP requests to Cloudflare and to webhooks.

use super::Error;
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::{self, tls};
use nodectl_model::routes::policy::Requester;
use reqwest::{RequestBuilder, StatusCode, Url};
use std::net::IpAddr;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Far more than the records of one name.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(super) struct Response {
    pub status: StatusCode,
    pub retry_after: Duration,
    pub body: Vec<u8>,
}

impl Response {
    /// `explanation` is the server's own.
    pub fn refusal(&self, server: &str, explanation: &str) -> Error {
        let separator = if explanation.is_empty() { "" } else { ": " };
        let message = format!("{server} answered {}{separator}{explanation}", self.status);
        Error { message, retry_after: self.retry_after }
    }

    pub fn text(&self) -> String {
        crate::alert::readable(&String::from_utf8_lossy(&self.body))
    }
}

pub(super) fn client(url: &Url, ca_pem: &str) -> Result<reqwest::Client, Error> {
    // Fails only if a provider is installed already.
    let _ = nodectl_base::outbound::tls::provider().install_default();
    let mut builder = Call::to_url(url, Requester::Cluster)
        .map_or_else(outbound::http_client, Call::http_client)
        .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
        // Following a redirect could turn a POST into a GET, which would pass for a change.
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT);

    if url.scheme() != "https" || !ca_pem.is_empty() {
        // This also works on a machine that has no CA certificates.
        builder = builder.tls_backend_preconfigured(tls::client_config(ca_pem));
    }
    if is_loopback(url) {
        builder = builder.no_proxy();
    }
    builder.build().map_err(|error| failure("the HTTP client", error))
}

pub(super) fn parse_url(text: &str) -> Result<Url, Error> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| Error::new("the URL must be a valid one that starts with https:// or http://"))
}

pub(super) fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// `server` names the other side in errors.
pub(super) async fn send(server: &str, request: RequestBuilder) -> Result<Response, Error> {
    let mut response = request.send().await.map_err(|error| failure(server, error))?;
    let retry_after = outbound::retry_after(response.headers()).unwrap_or_default();

    let mut body = Vec::new();
    while body.len() < RESPONSE_BYTES_MAX
        && let Some(chunk) = response.chunk().await.map_err(|error| failure(server, error))?
    {
        body.extend_from_slice(&chunk);
    }
    Ok(Response { status: response.status(), retry_after, body })
}

fn failure(server: &str, error: reqwest::Error) -> Error {
    if error.is_timeout() {
        return Error::new(format!("{server} did not respond within {} s", TIMEOUT.as_secs()));
    }

    let error = error.without_url();
    let cause = nodectl_base::errors::root_cause(&error);
    let hint =
        if tls::is_untrusted(&cause) { "; to trust this certificate or its CA, use --ca FILE" } else { "" };
    Error::new(format!("could not reach {server}: {cause}{hint}"))
}
