//! Sends webhooks and heartbeats.

use super::{Failure, TIMEOUT, timed_out};
use crate::alert::receiver::{Endpoint, Kind, Receiver};
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::{self, tls};
use reqwest::header::HeaderMap;
use reqwest::{Response, StatusCode, Url};
use serde_json::Value;
use std::net::IpAddr;
use std::time::Duration;

/// Far more than is shown, so that a secret in the shown part is whole when it is redacted.
const EXPLANATION_BYTES_MAX: usize = 64 << 10;
/// A Teams connector reports a refusal with the status 200, and this text before the real status.
const TEAMS_ERROR: &str = "Microsoft Teams endpoint returned HTTP error ";
/// Discord's error code for a deleted webhook. It bans clients that keep calling one.
const UNKNOWN_WEBHOOK: u64 = 10015;

pub(super) fn client(receiver: &Receiver, endpoint: &Endpoint) -> Result<reqwest::Client, String> {
    // Fails only if a provider is installed already.
    let _ = nodectl_base::outbound::tls::provider().install_default();
    let mut builder = receiver
        .app_call(endpoint)
        .map_or_else(outbound::http_client, Call::http_client)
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

/// POSTs a body to a URL that is derived from the endpoint, or else GETs the endpoint. Returns the pause that the
/// service asks for before the next request.
pub(super) async fn send(
    client: &reqwest::Client,
    kind: Kind,
    endpoint: &Endpoint,
    post: Option<(Url, Value)>,
) -> Result<Duration, Failure> {
    let request = match post {
        Some((url, body)) => {
            client.post(url).header("content-type", "application/json").body(body.to_string())
        }
        None => client.get(endpoint.url.clone()),
    };
    let request = match (endpoint.user.as_str(), endpoint.password.as_str()) {
        ("", "") => request,
        ("", token) => request.bearer_auth(token),
        (user, password) => request.basic_auth(user, Some(password)),
    };

    interpret(kind, request.send().await.map_err(describe)?).await
}

async fn interpret(kind: Kind, mut response: Response) -> Result<Duration, Failure> {
    let status = response.status();
    let until_reset = time_until_reset(response.headers()).filter(|_| kind == Kind::Discord);
    if status.is_redirection() {
        return Err(format!("the server answered {status}: use the final URL").into());
    }
    if status.is_success() && kind != Kind::Teams {
        return Ok(until_reset.unwrap_or(Duration::ZERO));
    }

    let mut body = Vec::new();
    while body.len() < EXPLANATION_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }
    let body = String::from_utf8_lossy(&body);

    let embedded =
        body.split_once(TEAMS_ERROR).and_then(|(_, rest)| rest.get(..3)?.parse::<StatusCode>().ok());
    let status = embedded.filter(|_| status.is_success()).unwrap_or(status);
    if status.is_success() {
        return Ok(Duration::ZERO);
    }

    let is_unversioned = kind == Kind::Discord && !response.url().path().contains("/api/v");
    let requested = milliseconds_in(&body)
        .filter(|_| is_unversioned)
        .or_else(|| outbound::retry_after(response.headers()))
        .or_else(|| retry_after_in(&body));
    Err(refusal(kind, status, requested.max(until_reset), &body))
}

/// Discord's wait until it takes another request, if it takes none now.
fn time_until_reset(headers: &HeaderMap) -> Option<Duration> {
    let number = |name: &str| headers.get(name)?.to_str().ok()?.parse::<f64>().ok();
    number("x-ratelimit-remaining").filter(|remaining| *remaining < 1.0)?;
    Duration::try_from_secs_f64(number("x-ratelimit-reset-after")?).ok()
}

/// Discord and Telegram give the seconds to wait in their JSON.
fn retry_after_in(body: &str) -> Option<Duration> {
    let json: Value = serde_json::from_str(body).ok()?;
    let seconds = json["retry_after"].as_f64().or_else(|| json["parameters"]["retry_after"].as_f64())?;
    Duration::try_from_secs_f64(seconds).ok()
}

/// The wait of Discord's API without a version, which is a whole number. A small one may be a relay's seconds.
fn milliseconds_in(body: &str) -> Option<Duration> {
    let json: Value = serde_json::from_str(body).ok()?;
    json["retry_after"].as_u64().filter(|wait| *wait > 60).map(Duration::from_millis)
}

fn refusal(kind: Kind, status: StatusCode, retry_after: Option<Duration>, body: &str) -> Failure {
    let mut reason = format!("the server answered {status}");
    if let Some(delay) = retry_after {
        reason += &format!(" (retry after {} s)", delay.as_secs());
    }
    let explanation = readable(body);
    if !explanation.is_empty() {
        reason += &format!(": {explanation}");
    }

    // The 404 of a relay in front of Discord may pass.
    let has_code = serde_json::from_str::<Value>(body).is_ok_and(|json| json["code"] == UNKNOWN_WEBHOOK);
    let is_gone = kind == Kind::Discord && status == StatusCode::NOT_FOUND && has_code;
    if is_gone {
        reason += "; the webhook was deleted, so nothing is sent until you replace this receiver";
    }

    // Chat services report their size limits as invalid input.
    let is_invalid = matches!(status, StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY);
    let is_too_large = status == StatusCode::PAYLOAD_TOO_LARGE || (kind == Kind::Slack && is_invalid);
    Failure {
        reason,
        may_be_too_large: is_too_large && retry_after.is_none(),
        retry_after: retry_after.unwrap_or(Duration::ZERO),
        is_gone,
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
        interpret(kind, response.unwrap().into()).await.unwrap_err()
    }

    #[tokio::test]
    async fn each_service_tells_of_its_rate_limit_in_its_own_way() {
        let server = ("server", "mock");
        let telegram =
            refused(Kind::Telegram, 429, server, r#"{"ok":false,"parameters":{"retry_after":7}}"#).await;
        assert_eq!(telegram.retry_after.as_millis(), 7000);
        let discord = refused(Kind::Discord, 429, server, r#"{"retry_after":1.5}"#).await;
        assert_eq!(discord.retry_after.as_millis(), 1500);
        let unversioned =
            refused(Kind::Discord, 429, ("retry-after", "1500"), r#"{"retry_after":1500}"#).await;
        assert_eq!(unversioned.retry_after.as_millis(), 1500);
        let relay = refused(Kind::Discord, 429, server, r#"{"retry_after":2}"#).await;
        assert_eq!(relay.retry_after.as_millis(), 2000);
        let teams =
            refused(Kind::Teams, 200, server, "Microsoft Teams endpoint returned HTTP error 429 with").await;
        assert!(teams.reason.starts_with("the server answered 429"), "{}", teams.reason);

        let exhausted = ::http::Response::builder().header("x-ratelimit-remaining", "0");
        let response = exhausted.header("x-ratelimit-reset-after", "2.5").body("").unwrap();
        assert_eq!(interpret(Kind::Discord, response.into()).await.unwrap().as_millis(), 2500);
    }

    #[tokio::test]
    async fn only_discords_own_404_ends_a_webhook() {
        let server = ("server", "mock");
        let deleted = r#"{"message": "Unknown Webhook", "code": 10015}"#;
        assert!(refused(Kind::Discord, 404, server, deleted).await.is_gone);
        assert!(!refused(Kind::Discord, 404, server, "no such page").await.is_gone);
        assert!(!refused(Kind::Webhook, 404, server, deleted).await.is_gone);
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
