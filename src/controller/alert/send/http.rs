//! Sends webhooks and heartbeats.

use super::{Failure, TIMEOUT, timed_out};
use crate::alert::receiver::{Endpoint, Kind, Receiver};
use nodectl_base::outbound::{self, tls};
use reqwest::{Response, StatusCode};
use std::net::IpAddr;
use std::time::Duration;

/// Far more than is shown, so that a secret in the shown part is whole when it is redacted.
const EXPLANATION_BYTES_MAX: usize = 64 << 10;

pub(super) fn client(receiver: &Receiver, endpoint: &Endpoint) -> Result<reqwest::Client, String> {
    // Fails only if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = outbound::http_client()
        .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
        // Following a redirect could turn the POST into a GET, which would pass for a delivery.
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT);

    builder = match (endpoint.url.scheme(), receiver.ca_pem.as_str()) {
        ("https", "") => builder,
        // This also works on a machine that has no CA certificates.
        (_, ca_pem) => builder.tls_backend_preconfigured(tls::client_config(ca_pem)),
    };
    if endpoint.host() == "localhost" || endpoint.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
        builder = builder.no_proxy();
    }

    builder.build().map_err(describe)
}

/// POSTs `body`, or sends a GET without one.
pub(super) async fn send(
    client: &reqwest::Client,
    kind: Kind,
    endpoint: &Endpoint,
    body: Option<serde_json::Value>,
) -> Result<(), Failure> {
    let url = endpoint.url.clone();
    let request = match body {
        Some(body) => client.post(url).header("content-type", "application/json").body(body.to_string()),
        None => client.get(url),
    };
    let request = match (endpoint.user.as_str(), endpoint.password.as_str()) {
        ("", "") => request,
        ("", token) => request.bearer_auth(token),
        (user, password) => request.basic_auth(user, Some(password)),
    };

    let response = request.send().await.map_err(describe)?;
    match response.status() {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => {
            Err(format!("the server answered {status}: use the final URL").into())
        }
        _ => Err(refusal(kind, response).await),
    }
}

async fn refusal(kind: Kind, mut response: Response) -> Failure {
    let (status, retry_after) = (response.status(), outbound::retry_after(response.headers()));

    let mut body = Vec::new();
    while body.len() < EXPLANATION_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }

    let mut reason = format!("the server answered {status}");
    if let Some(delay) = retry_after {
        reason += &format!(" (retry after {} s)", delay.as_secs());
    }
    let explanation = readable(&String::from_utf8_lossy(&body));
    if !explanation.is_empty() {
        reason += &format!(": {explanation}");
    }

    // Chat services report their size limits as invalid input.
    let is_invalid = matches!(status, StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY);
    let is_too_large = status == StatusCode::PAYLOAD_TOO_LARGE || (kind == Kind::Slack && is_invalid);
    Failure {
        reason,
        may_be_too_large: is_too_large && retry_after.is_none(),
        retry_after: retry_after.unwrap_or(Duration::ZERO),
    }
}

/// The text of a response, without the markup of an error page.
pub(crate) fn readable(body: &str) -> String {
    let body = body.trim();
    if !body.starts_with('<') {
        return body.to_owned();
    }

    let content = body.find("<body").map_or(body, |start| &body[start..]);
    let texts = content.split('<').filter_map(|part| Some(part.split_once('>')?.1));
    texts.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

fn describe(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return timed_out();
    }
    let stage = if error.is_connect() { "could not connect" } else { "the request failed" };
    let error = error.without_url();
    format!("{stage}: {}", nodectl_base::errors::root_cause(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn refused(kind: Kind, status: u16, header: (&str, &str), body: &'static str) -> Failure {
        let response = ::http::Response::builder().status(status).header(header.0, header.1).body(body);
        refusal(kind, response.unwrap().into()).await
    }

    #[tokio::test]
    async fn a_refusal_keeps_the_explanation_and_the_requested_pause() {
        let failure = refused(Kind::Slack, 400, ("server", "mock"), "invalid_blocks\n").await;
        assert_eq!(failure.reason, "the server answered 400 Bad Request: invalid_blocks");
        assert!(failure.may_be_too_large);

        let page = "<html><head><style>p {}</style></head><body><h1>Slow\n down</h1></body></html>";
        let failure = refused(Kind::Webhook, 429, ("retry-after", "30"), page).await;
        assert_eq!(failure.reason, "the server answered 429 Too Many Requests (retry after 30 s): Slow down");
        assert_eq!((failure.retry_after.as_secs(), failure.may_be_too_large), (30, false));
    }
}
