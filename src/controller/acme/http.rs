//! The HTTP client for `instant-acme`. Unlike the library's own, it has deadlines, accepts a private
//! root from the state, and keeps the parts of responses that the library drops.

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use nodectl_base::outbound::apps::Call;
use nodectl_model::routes::policy::Requester;
use serde::de::DeserializeOwned;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// CAs refuse requests without one (RFC 8555 §6.1).
const USER_AGENT: &str = concat!("nodectl/", env!("CARGO_PKG_VERSION"));
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response, a certificate chain, has a few kilobytes.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The parts of the CA's responses in one attempt that `instant-acme` does not report.
#[derive(Clone, Default)]
pub(super) struct Hints {
    retry_after_s: Arc<AtomicU64>,
    /// 0 if unknown.
    order_expires_ms: Arc<AtomicU64>,
}

impl Hints {
    /// The longest pause that the CA asked for in an error response.
    pub fn retry_after(&self) -> Duration {
        Duration::from_secs(self.retry_after_s.load(Ordering::Relaxed))
    }

    /// The expiry of the last order that the CA showed (RFC 8555 §7.1.3).
    pub fn order_expires_ms(&self) -> Option<u64> {
        Some(self.order_expires_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    fn record_body(&self, body: &[u8]) {
        // Authorizations expire too, but only an order has `finalize`.
        if let Ok(object) = serde_json::from_slice::<serde_json::Value>(body)
            && object["finalize"].is_string()
            && let Some(Ok(expires)) = object["expires"].as_str().map(str::parse::<jiff::Timestamp>)
            && let Ok(expires_ms) = expires.as_millisecond().try_into()
        {
            self.order_expires_ms.store(expires_ms, Ordering::Relaxed);
        }
    }
}

#[derive(Clone)]
pub(super) struct Client {
    inner: reqwest::Client,
    hints: Hints,
}

impl Client {
    /// Trusts the system's roots and those in `extra_roots` (PEM).
    pub fn new(directory: &str, extra_roots: Option<&str>, hints: Hints) -> Result<Self, Error> {
        // Fails only if a provider is installed already.
        let _ = nodectl_base::outbound::tls::provider().install_default();
        let roots = reqwest::Certificate::from_pem_bundle(extra_roots.unwrap_or_default().as_bytes())
            .map_err(other)?;
        let app = directory.parse().ok().and_then(|url: reqwest::Url| Call::to_url(&url, Requester::Cluster));
        let builder = app
            .map_or_else(nodectl_base::outbound::http_client, Call::http_client)
            .https_only(true)
            .timeout(REQUEST_TIMEOUT)
            .tls_certs_merge(roots);
        Ok(Self { inner: builder.build().map_err(other)?, hints })
    }

    /// Fetches a resource that needs no account. Returns it with its `Retry-After`.
    pub async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<(T, Option<Duration>), Error> {
        let request = self.inner.get(url).header(http::header::USER_AGENT, USER_AGENT);
        let response = request.send().await.and_then(reqwest::Response::error_for_status).map_err(other)?;
        let retry_after = nodectl_base::outbound::retry_after(response.headers());

        let body = Limited::new(reqwest::Body::from(response), RESPONSE_BYTES_MAX);
        let bytes = body.collect().await.map_err(Error::Other)?.to_bytes();
        Ok((serde_json::from_slice(&bytes)?, retry_after))
    }

    async fn send(self, request: http::Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = http::Request::from_parts(head, body.to_bytes()).try_into().map_err(other)?;
        let response = self.inner.execute(request).await.map_err(other)?;
        if !response.status().is_success()
            && let Some(delay) = nodectl_base::outbound::retry_after(response.headers())
        {
            self.hints.retry_after_s.fetch_max(delay.as_secs(), Ordering::Relaxed);
        }

        let (head, body) = http::Response::<reqwest::Body>::from(response).into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(Error::Other)?.to_bytes();
        self.hints.record_body(&body);
        Ok(http::Response::from_parts(head, Full::new(body)).into())
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        Box::pin(self.clone().send(request))
    }
}

fn other(error: reqwest::Error) -> Error {
    Error::Other(Box::new(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expiry_is_read_only_from_orders() {
        let hints = Hints::default();
        hints.record_body(br#"{"expires": "1970-01-01T00:00:02Z", "finalize": "https://ca.test/1"}"#);
        hints.record_body(br#"{"expires": "1970-01-01T00:00:09Z", "challenges": []}"#);
        hints.record_body(b"-----BEGIN CERTIFICATE-----");
        assert_eq!(hints.order_expires_ms(), Some(2000));
    }
}
