//! Sessions of `nodectl dashboard`: a single-use code in the URL's fragment becomes a cookie.

use super::sign_in::{LoginForm, Session};
use super::{PREFIX, SESSION_LIFETIME, Sessions, Viewer};
use http::request::Parts;
use nodectl_proto::raw::RawClient;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

pub const CODE_LIFETIME: Duration = Duration::from_secs(60);

pub struct LoopbackSessions {
    port: u16,
    name: String,
    client: RawClient,
    codes: Secrets,
    sessions: Secrets,
}

impl LoopbackSessions {
    /// Every session acts with the credentials of `client`.
    pub fn new(port: u16, name: String, client: RawClient) -> Self {
        Self { port, name, client, codes: Secrets::default(), sessions: Secrets::default() }
    }

    /// A URL that logs in once. Browsers send a fragment to no server and in no referrer.
    pub fn login_url(&self) -> String {
        format!("http://127.0.0.1:{}/ui/login#code={}", self.port, self.codes.issue(CODE_LIFETIME))
    }
}

#[tonic::async_trait]
impl Sessions for LoopbackSessions {
    fn loopback_port(&self) -> Option<u16> {
        Some(self.port)
    }

    async fn log_in(
        &self,
        _request: &Parts,
        form: LoginForm<'_>,
        _cookie: &str,
        _host: &str,
    ) -> Result<Session, String> {
        if form.secret.contains("nodectl1-") {
            return Err("this dashboard runs on your own computer, and takes no token: use it at the cluster's address".to_owned());
        }
        if !self.codes.take(form.secret) {
            return Err("this login link was already used or has expired".to_owned());
        }
        let cookie = self.sessions.issue(SESSION_LIFETIME);
        Ok(Session { cookie, lifetime: SESSION_LIFETIME, location: PREFIX.to_owned() })
    }

    fn viewer(&self, _request: &Parts, cookie: &str, _host: &str) -> Option<Viewer> {
        self.sessions
            .contains(cookie)
            .then(|| Viewer { name: self.name.clone(), client: self.client.clone() })
    }

    async fn log_out(&self, cookie: &str, _host: &str) -> bool {
        self.sessions.take(cookie);
        true
    }
}

/// Random values with an expiry. Only hashes are kept, so the time of a lookup reveals nothing.
#[derive(Default)]
struct Secrets(Mutex<HashMap<blake3::Hash, Instant>>);

impl Secrets {
    fn issue(&self, lifetime: Duration) -> String {
        let secret = hex::encode(nodectl_base::clock::random_bytes::<24>());
        self.unexpired().insert(blake3::hash(secret.as_bytes()), Instant::now() + lifetime);
        secret
    }

    fn contains(&self, secret: &str) -> bool {
        self.unexpired().contains_key(&blake3::hash(secret.as_bytes()))
    }

    fn take(&self, secret: &str) -> bool {
        self.unexpired().remove(&blake3::hash(secret.as_bytes())).is_some()
    }

    fn unexpired(&self) -> std::sync::MutexGuard<'_, HashMap<blake3::Hash, Instant>> {
        let mut secrets = self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        secrets.retain(|_, expires_at| *expires_at > Instant::now());
        secrets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_code_is_single_use_and_expires() {
        let codes = Secrets::default();
        let (fresh, expired) = (codes.issue(CODE_LIFETIME), codes.issue(Duration::ZERO));
        assert!(!codes.take(&expired));
        assert!(!codes.take(""));
        assert!(codes.take(&fresh));
        assert!(!codes.take(&fresh));
    }
}
