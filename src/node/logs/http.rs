//! Delivers to OTLP and Loki. Each response confirms or refuses one batch.

use super::ship::{BATCH_BYTES, Failure, IDLE_PAUSE, Shipper, failure};
use nodectl_base::outbound::{self, tls};
use nodectl_logs::sink::{Verdict, judge};
use std::convert::Infallible;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Far more than is shown, so that a credential in the shown part is whole when it is redacted.
const EXPLANATION_BYTES_MAX: usize = 64 << 10;

/// Runs until a failure. The first request is sent even without lines, to show whether the sink works.
pub(super) async fn deliver(shipper: &mut Shipper) -> Result<Infallible, Failure> {
    let client = client(shipper).map_err(describe)?;
    let (mut batch_bytes, mut is_first) = (BATCH_BYTES, true);
    loop {
        let (lines, body) = shipper.take(batch_bytes).await?;
        if lines == 0 && !is_first {
            tokio::time::sleep(IDLE_PAUSE).await;
            continue;
        }
        is_first = false;

        let bytes = body.len();
        let (verdict, retry_after) = post(&client, shipper, body, lines == 0).await.map_err(describe)?;
        let (refused, reason) = match verdict {
            Verdict::Delivered => {
                shipper.confirm().await?;
                continue;
            }
            Verdict::Retry(reason) => return Err(Failure { reason, retry_after }),
            Verdict::TooLarge(reason) if lines > 1 => {
                batch_bytes = (batch_bytes.min(bytes) / 2).max(1);
                let reason = shipper.endpoint.redact(&reason);
                shipper.with_outbox(move |outbox| outbox.fail(reason)).await?;
                continue;
            }
            Verdict::TooLarge(reason) => {
                // One long line was the cause, not the size of the batches.
                batch_bytes = BATCH_BYTES;
                (None, reason)
            }
            Verdict::Rejected { lines, reason } => (lines, reason),
        };

        let reason = shipper.endpoint.redact(&reason);
        shipper.with_outbox(move |outbox| outbox.reject(refused, &reason)).await?;
    }
}

fn client(shipper: &Shipper) -> reqwest::Result<reqwest::Client> {
    let builder = outbound::http_client()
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
    body: Vec<u8>,
    is_empty: bool,
) -> reqwest::Result<(Verdict, Duration)> {
    let mut request =
        client.post(shipper.endpoint.url()).header("content-type", "application/json").body(body);
    for (name, value) in &shipper.endpoint.headers {
        request = request.header(name.as_str(), value.as_str());
    }

    let mut response = request.send().await?;
    let (status, retry_after) = (response.status(), outbound::retry_after(response.headers()));
    let mut explanation = Vec::new();
    while explanation.len() < EXPLANATION_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        explanation.extend_from_slice(&chunk);
    }

    // Loki refuses a push without streams, but only after it has accepted the credentials.
    let is_refused_as_empty = is_empty && status == reqwest::StatusCode::UNPROCESSABLE_ENTITY;
    let verdict = if is_refused_as_empty { Verdict::Delivered } else { judge(status, &explanation) };
    Ok((verdict, retry_after.unwrap_or_default()))
}

fn describe(error: reqwest::Error) -> Failure {
    let stage = if error.is_connect() { "could not connect" } else { "the request failed" };
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    failure(stage, &cause)
}
