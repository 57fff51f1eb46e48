//! Receives webhooks. A delivery that proves knowledge of the secret leaves a mark in the replicated state;
//! nothing else of it is read.

use crate::http::header_text;
use crate::{Api, Fault};
use aws_lc_rs::hmac;
use futures_util::StreamExt;
use http::request::Parts;
use http::{HeaderName, Method, Response, StatusCode};
use http_body_util::BodyExt;
use nodectl_forge::records::{Connection, DELIVERY, app_of, connected_apps, progress_key};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use std::time::Duration;
use tonic::body::Body;

/// Below the dashboard's path, which the proxies relay from a host with a public certificate.
pub(crate) const PREFIX: &str = "/ui/hooks/";
/// GitHub's own limit.
const BODY_BYTES_MAX: usize = 25 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn path(app: &AppKey) -> String {
    format!("{PREFIX}{}/{}", app.tenant, app.app)
}

impl Api {
    pub(crate) async fn receive_webhook(&self, request: &Parts, body: Body) -> Response<Body> {
        let (status, text) = match self.accept_delivery(request, body).await {
            Ok(()) => (StatusCode::ACCEPTED, "accepted\n"),
            Err(StatusCode::UNAUTHORIZED) => {
                (StatusCode::UNAUTHORIZED, "the signature is not valid, or the app is not connected\n")
            }
            Err(status) => (status, "not accepted\n"),
        };

        let mut response = Response::new(Body::new(text.to_owned()));
        *response.status_mut() = status;
        response
    }

    async fn accept_delivery(&self, request: &Parts, body: Body) -> Result<(), StatusCode> {
        if request.method != Method::POST {
            return Err(StatusCode::METHOD_NOT_ALLOWED);
        }
        let app = request.uri.path().strip_prefix(PREFIX).and_then(app_of).ok_or(StatusCode::NOT_FOUND)?;
        let state = self.store.view().state;
        let app = receiver(&state, app);
        let access = self.forge().access(&state, &app).map_err(|fault| match fault {
            Fault::NotFound(_) => StatusCode::UNAUTHORIZED,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        })?;

        let secret = &access.credentials.webhook_secret;
        let signature = tokio::time::timeout(BODY_TIMEOUT, sign(secret, body)).await;
        let signature = signature.map_err(|_| StatusCode::REQUEST_TIMEOUT)??;
        if secret.is_empty() || !is_authentic(request, secret, &signature) {
            return Err(StatusCode::UNAUTHORIZED);
        }

        let mark = Action::ChangeSettings(vec![SettingChange::set(progress_key(&app, DELIVERY), "")]);
        self.store.propose("webhook", mark).await.map(drop).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
    }
}

/// The app that the webhook of `named` is for. A renamed app keeps its URL, until the old name is connected again.
fn receiver(state: &ClusterState, named: AppKey) -> AppKey {
    if Connection::of(state, &named).is_some() {
        return named;
    }

    let path = path(&named);
    let mut of_tenant = connected_apps(state).into_keys().filter(|app| app.tenant == named.tenant);
    let has_url = |app: &AppKey| Connection::of(state, app).is_some_and(|it| it.webhook_url.ends_with(&path));
    let renamed = of_tenant.find(has_url);
    renamed.unwrap_or_else(|| named.clone())
}

/// The body's HMAC-SHA256 in hex. Anyone can send a body, so it is not kept.
async fn sign(secret: &str, body: Body) -> Result<String, StatusCode> {
    let mut signer = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()));
    let mut length = 0;
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| StatusCode::BAD_REQUEST)?;
        length += chunk.len();
        if length > BODY_BYTES_MAX {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        signer.update(&chunk);
    }

    Ok(hex::encode(signer.sign()))
}

/// GitHub and Gitea sign the body, and GitLab sends the secret itself.
fn is_authentic(request: &Parts, secret: &str, signature: &str) -> bool {
    let header = |name: &'static str| header_text(request, HeaderName::from_static(name));
    let proofs = [
        (header("x-hub-signature-256").and_then(|value| value.strip_prefix("sha256=")), signature),
        (header("x-gitea-signature"), signature),
        (header("x-gitlab-token"), secret),
    ];

    // These hashes are compared in constant time.
    let hash = |text: &str| blake3::hash(text.as_bytes());
    proofs.into_iter().any(|(given, expected)| given.is_some_and(|given| hash(given) == hash(expected)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example in GitHub's "Validating webhook deliveries".
    const SECRET: &str = "It's a Secret to Everybody";
    const SIGNATURE: &str = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";

    #[tokio::test]
    async fn a_delivery_needs_the_signature_of_its_body_or_the_secret() {
        let prefixed = format!("sha256={SIGNATURE}");
        for (name, value, body, is_accepted) in [
            ("x-hub-signature-256", prefixed.as_str(), "Hello, World!", true),
            ("x-gitea-signature", SIGNATURE, "Hello, World!", true),
            ("x-gitlab-token", SECRET, "{}", true),
            ("x-hub-signature-256", prefixed.as_str(), "Hello, World?", false),
            ("x-hub-signature-256", "sha256=", "Hello, World!", false),
            ("x-gitlab-token", "", "{}", false),
            ("x-github-event", "push", "Hello, World!", false),
        ] {
            let (request, ()) = http::Request::post("/").header(name, value).body(()).unwrap().into_parts();
            let signature = sign(SECRET, Body::new(body.to_owned())).await.unwrap();
            assert_eq!(is_authentic(&request, SECRET, &signature), is_accepted, "{name}: {value}, {body}");
        }
    }
}
