//! Sends webhooks and heartbeats. `reqwest` resolves names with hickory.

use super::{TIMEOUT, timed_out};
use crate::alert::receiver::{Endpoint, Receiver};
use std::net::IpAddr;

pub(super) fn client(receiver: &Receiver, endpoint: &Endpoint) -> Result<reqwest::Client, String> {
    // Fails only if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let roots = reqwest::Certificate::from_pem_bundle(receiver.ca_pem.as_bytes()).map_err(describe)?;
    let mut builder = reqwest::Client::builder()
        .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
        // Following a redirect could turn the POST into a GET, which would pass for a delivery.
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT);

    // Plain HTTP must work on a machine that has no CA certificates.
    builder = match endpoint.url.scheme() {
        "https" => builder.tls_certs_merge(roots),
        _ => builder.tls_certs_only(roots),
    };
    if endpoint.host() == "localhost" || endpoint.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
        builder = builder.no_proxy();
    }

    builder.build().map_err(describe)
}

/// POSTs `body`, or sends a GET without one. The response's body is not read, since it may echo the URL.
pub(super) async fn send(
    client: &reqwest::Client,
    endpoint: &Endpoint,
    body: Option<serde_json::Value>,
) -> Result<(), String> {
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
    match request.send().await.map_err(describe)?.status() {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => Err(format!("the server answered {status}: use the final URL")),
        status => Err(format!("the server answered {status}")),
    }
}

fn describe(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return timed_out();
    }
    let stage = if error.is_connect() { "could not connect" } else { "the request failed" };
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    format!("{stage}: {}", causes.last().map(ToString::to_string).unwrap_or_default())
}
