//! Delivers to OTLP and Loki. `Exporter` decides the requests, and what their responses mean.

use super::ship::{BATCH_BYTES, Failure, IDLE_PAUSE, Shipper, failure};
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::{self, tls};
use nodectl_logs::sink::{Exporter, Request, Response};
use std::convert::Infallible;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Loki's explanation has about 300 bytes for each line that it refuses, and they are counted.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Runs until a failure.
pub(super) async fn deliver(shipper: &mut Shipper) -> Result<Infallible, Failure> {
    let client = client(shipper).map_err(describe)?;
    let (node, endpoint) = (shipper.node.clone(), shipper.endpoint.clone());
    let mut exporter = Exporter::new(node, endpoint, shipper.sink.encoding(), BATCH_BYTES);
    loop {
        let request;
        (request, exporter) =
            shipper.with_outbox(move |outbox| (exporter.next_request(outbox), exporter)).await?;
        let Some(request) = request? else {
            tokio::time::sleep(IDLE_PAUSE).await;
            continue;
        };

        let (response, retry_after) = post(&client, shipper, request).await.map_err(describe)?;
        let outcome;
        (outcome, exporter) = shipper
            .with_outbox(move |outbox| (exporter.handle_response(outbox, &response), exporter))
            .await?;
        if outcome.map_err(|reason| Failure { reason, retry_after })? {
            shipper.record_success();
        }
    }
}

fn client(shipper: &Shipper) -> reqwest::Result<reqwest::Client> {
    let builder = shipper
        .app_call()
        .map_or_else(outbound::http_client, Call::http_client)
        .user_agent(concat!("nodectl/", env!("CARGO_PKG_VERSION")))
        // A redirect could carry the headers elsewhere, or turn the POST into a GET that passes for a delivery.
        .redirect(reqwest::redirect::Policy::none())
        .tls_backend_preconfigured(tls::client_config(&shipper.sink.ca_pem))
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(TIMEOUT);
    let builder = if shipper.endpoint.is_local() { builder.no_proxy() } else { builder };
    builder.build()
}

/// Also returns the pause that the receiver asks for.
async fn post(
    client: &reqwest::Client,
    shipper: &Shipper,
    Request { content_type, body }: Request,
) -> reqwest::Result<(Response, Duration)> {
    let mut request = client.post(shipper.endpoint.url()).header("content-type", content_type).body(body);
    for (name, value) in &shipper.endpoint.headers {
        request = request.header(name.as_str(), value.as_bytes());
    }

    let mut response = request.send().await?;
    let (status, retry_after) = (response.status(), outbound::retry_after(response.headers()));
    let content_type = response.headers().get("content-type").and_then(|value| value.to_str().ok());
    let content_type = content_type.unwrap_or_default().to_ascii_lowercase();
    let mut body = Vec::new();
    while body.len() < RESPONSE_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }

    Ok((Response { status, content_type, body }, retry_after.unwrap_or_default()))
}

fn describe(error: reqwest::Error) -> Failure {
    let stage = if error.is_connect() { "could not connect" } else { "the request failed" };
    let error = error.without_url();
    let cause = nodectl_base::errors::root_cause(&error);
    failure(stage, &cause)
}
