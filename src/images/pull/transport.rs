//! Sends single requests from a blocking thread, with retries and cancellation.

use super::Error;
use nodectl_base::outbound::{retry_after, tls};
use nodectl_model::backoff::Backoff;
use reqwest::{RequestBuilder, Response, Url};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// With [`backoff`], this outlasts about eight seconds of failures.
pub(super) const MAX_ATTEMPTS: u32 = 6;
/// A longer `Retry-After` means an exhausted quota, which is reported to the user immediately.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(120);

pub(super) struct Transport {
    /// Until the registry has answered once, a failed connection is not worth retrying.
    was_reachable: AtomicBool,
    runtime: Handle,
    cancel: CancellationToken,
}

impl Transport {
    pub fn new(cancel: CancellationToken) -> Self {
        Transport { was_reachable: AtomicBool::new(false), runtime: Handle::current(), cancel }
    }

    /// Sends one request to `url`, again after rate limits, server errors and lost connections.
    /// `host` names the registry whose TLS settings apply.
    pub fn send(
        &self,
        host: &str,
        url: &Url,
        request: impl Fn() -> RequestBuilder,
    ) -> Result<Response, Error> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let delay = match self.wait(async { request().send().await })? {
                Ok(response) => {
                    self.was_reachable.store(true, Ordering::Relaxed);
                    let delay = retry_after(response.headers()).unwrap_or_else(|| backoff(attempt));
                    let is_transient = matches!(response.status().as_u16(), 408 | 429 | 500 | 502..=504);
                    if !is_transient || attempt == MAX_ATTEMPTS || delay > MAX_RETRY_AFTER {
                        return Ok(response);
                    }
                    delay
                }
                Err(error) => {
                    let is_hopeless = (error.is_connect() || error.is_timeout())
                        && !self.was_reachable.load(Ordering::Relaxed);
                    if is_hopeless || attempt == MAX_ATTEMPTS {
                        return Err(unreachable(host, url, error));
                    }
                    backoff(attempt)
                }
            };

            tracing::info!(registry = host, attempt, ?delay, "retrying a registry request");
            self.sleep(delay)?;
        }
    }

    /// Reads a whole response of at most `limit` bytes.
    pub fn read_body(&self, host: &str, mut response: Response, limit: u64) -> Result<Vec<u8>, Error> {
        let mut body = Vec::new();
        while let Some(chunk) =
            self.wait(response.chunk())?.map_err(|error| unreachable(host, response.url(), error))?
        {
            body.extend_from_slice(&chunk);
            if body.len() as u64 > limit {
                let what = format!("a document from {host}");
                let reason = format!("it exceeds the limit of {limit} bytes");
                return Err(Error::Store(crate::Error::Refused { what, reason }));
            }
        }

        Ok(body)
    }

    /// Blocks until `work` completes or the pull is cancelled.
    pub fn wait<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.runtime.block_on(self.cancel.run_until_cancelled(work)).ok_or(Error::Cancelled)
    }

    pub fn sleep(&self, delay: Duration) -> Result<(), Error> {
        self.wait(async { tokio::time::sleep(delay).await })
    }
}

fn unreachable(host: &str, url: &Url, error: reqwest::Error) -> Error {
    let cause = cause(error);
    let hint = if tls::is_untrusted(&cause) {
        format!("; to trust a private CA, run `nodectl image registry set {host} --ca FILE`")
    } else if cause.contains("InvalidContentType") {
        format!("; if it has no TLS, run `nodectl image registry set {host} --plain-http`")
    } else {
        String::new()
    };
    Error::Registry(format!("could not reach {}: {cause}{hint}", url.authority()))
}

/// The delay after failed attempt number `attempt`: 250 ms, doubling, with jitter.
pub(super) fn backoff(attempt: u32) -> Duration {
    let jitter = Duration::from_millis(nodectl_base::clock::random_u64() % 100);
    Backoff::from_millis(250, 8000).delay(attempt.saturating_sub(1)) + jitter
}

/// The causes of a failed request, without its URL: those of blob storage carry signatures.
pub(super) fn cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let mut causes = nodectl_base::errors::messages(&error).split_off(1);
    causes.retain(|cause| !cause.starts_with("client error"));
    causes.dedup();
    if causes.is_empty() { error.to_string() } else { causes.join(": ") }
}
