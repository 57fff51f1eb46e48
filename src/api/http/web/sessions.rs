//! Dashboard sessions on a server. Those of users are in `logins.rs`; this file has those of operator tokens.
//!
//! A worker relays each connection to any server, so a session cannot live in one server's memory.
//! The cookie is `TOKEN_ID.EXPIRY.MAC`, which every server can verify. It never contains the token.

use super::Principal;
use super::logins::{KEY_PREFIX, LOGIN_METHOD};
use super::sign_in::START_PATH;
use crate::{Api, Fault};
use http::request::Parts;
use nodectl_dashboard::sign_in::{LoginForm, Session};
use nodectl_dashboard::{PREFIX, SESSION_LIFETIME, Sessions, Viewer};
use nodectl_model::cluster::members::{Token, TokenKind};
use nodectl_model::sign_in::PROVIDER;
use nodectl_model::tenant::change::TenantChange;
use nodectl_pki::mesh::Caller;
use std::sync::Arc;

const INVALID: &str = "this is not a valid invitation or operator token; it may have expired or been revoked: \
    ask for a new invitation, or create a token with `nodectl user token add --kind operator --role ROLE`";

pub(super) struct TokenSessions {
    api: Api,
}

impl TokenSessions {
    pub fn new(api: Api) -> Self {
        Self { api }
    }

    async fn open(
        &self,
        request: &Parts,
        form: LoginForm<'_>,
        cookie: &str,
        host: &str,
    ) -> Result<Session, Fault> {
        if let Some(key) = form.secret.strip_prefix(KEY_PREFIX) {
            return self.api.log_in_with_key(request, key, host).await;
        }

        // Users paste a whole link, or the `nodectl login` command that `user token add` prints.
        let mut words = form.secret.split(|c: char| c.is_whitespace() || c == '=');
        let token = words.find_map(|word| word.parse::<nodectl_pki::Token>().ok());
        let token = token.ok_or_else(|| Fault::Denied(INVALID.into()))?;
        let token = self.api.authorizer().verify_token(&token, TokenKind::Operator).await;
        let token = token.ok_or_else(|| Fault::Denied(INVALID.into()))?;
        if token.uses_left.is_some() {
            return self.api.accept_in_browser(request, &token, form.name, (cookie, host)).await;
        }

        self.api.record_login(request, Principal::Token(token.clone()), LOGIN_METHOD, None).await;
        let expires_at_ms = self.api.store.now().saturating_add(SESSION_LIFETIME).unix_ms;
        let mac = self.mac(&token, expires_at_ms, host);
        let mac = mac.ok_or_else(|| Fault::Denied("this node does not accept tokens".into()))?;

        let cookie = format!("{}.{expires_at_ms}.{}", token.id, mac.to_hex());
        Ok(Session { cookie, lifetime: SESSION_LIFETIME, location: PREFIX.to_owned() })
    }

    /// The token of a session that is still open, and the session's expiry.
    fn token_of_session(&self, cookie: &str, host: &str) -> Option<(Arc<Token>, u64)> {
        let (id, rest) = cookie.split_once('.')?;
        let (expires_at_ms, mac) = rest.split_once('.')?;
        let expires_at_ms: u64 = expires_at_ms.parse().ok()?;
        let token = self.api.store.view().state.tokens.get(id)?.clone();

        // Hashes compare in constant time.
        let is_authentic = self.mac(&token, expires_at_ms, host)? == blake3::Hash::from_hex(mac).ok()?;
        let is_open =
            expires_at_ms > self.api.store.now().unix_ms && !token.ended_sessions.contains(&expires_at_ms);
        (is_authentic && is_open).then_some((token, expires_at_ms))
    }

    /// Covers the host, so that a session is valid only under the name for which it was opened.
    fn mac(&self, token: &Token, expires_at_ms: u64, host: &str) -> Option<blake3::Hash> {
        let mut hasher = blake3::Hasher::new_keyed(&self.api.signing_key("nodectl dashboard session")?.0);
        let host = self.api.session_binding(host);
        hasher.update(&token.secret_hash).update(&expires_at_ms.to_be_bytes()).update(host.as_bytes());
        Some(hasher.finalize())
    }
}

#[nodectl_macros::async_impl]
impl Sessions for TokenSessions {
    fn loopback_port(&self) -> Option<u16> {
        None
    }

    async fn log_in(
        &self,
        request: &Parts,
        form: LoginForm<'_>,
        cookie: &str,
        host: &str,
    ) -> Result<Session, String> {
        let session = self.open(request, form, cookie, host).await.map_err(|fault| fault.to_string());
        session.inspect_err(|reason| self.api.record_failed_login(request, LOGIN_METHOD, reason))
    }

    fn viewer(&self, request: &Parts, cookie: &str, host: &str) -> Option<Viewer> {
        // A browser cannot reach the Unix socket. It does send client certificates unprompted, so
        // those do not open the dashboard.
        if request.extensions.get::<Caller>() == Some(&Caller::Local) {
            let client = self.api.client_for(Principal::Connection(Caller::Local), request);
            return Some(Viewer { name: crate::OPERATOR.to_owned(), client });
        }

        if let Some((login, _)) = self.api.login_of_session(cookie, host) {
            let (name, principal) =
                (format!("{}#{:08x}", login.name, login.id >> 96), self.api.principal_of(&login));
            let is_current = self.api.is_current(&principal);
            return is_current.then(|| Viewer { name, client: self.api.client_for(principal, request) });
        }

        let (token, _) = self.token_of_session(cookie, host)?;
        let name = format!("token {}", token.id);
        let principal = Principal::Token(token);
        self.api
            .is_current(&principal)
            .then(|| Viewer { name, client: self.api.client_for(principal, request) })
    }

    async fn log_out(&self, cookie: &str, host: &str) -> bool {
        if let Some((login, expires_at_ms)) = self.api.login_of_session(cookie, host) {
            let change = TenantChange::EndSession { user: login.id, expires_at_ms };
            self.api.end_session(&login.label(), change).await
        } else if let Some((token, expires_at_ms)) = self.token_of_session(cookie, host) {
            let change = TenantChange::EndTokenSession { token: token.id.clone(), expires_at_ms };
            self.api.end_session(&format!("token {}", token.id), change).await
        } else {
            true
        }
    }

    fn provider_url(&self) -> Option<String> {
        let state = self.api.store.view().state;
        state.setting(PROVIDER)?;
        Some(state.dashboard_address()?.url(START_PATH))
    }

    fn sign_in_key(&self, cookie: &str, host: &str) -> Option<String> {
        self.api.new_sign_in_key(cookie, host)
    }
}
