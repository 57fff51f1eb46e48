//! Dashboard sessions on the API port, opened with an operator token.
//!
//! A worker relays each connection to any server, so a session cannot live in one server's memory.
//! The cookie is `TOKEN_ID.EXPIRY.MAC`, which every server can verify. It never contains the token.

use super::Principal;
use crate::Api;
use crate::auth::{Call, Requirement, Rule};
use crate::listen::Origin;
use http::HeaderMap;
use http::request::Parts;
use nodectl_dashboard::{SESSION_LIFETIME, Sessions, Viewer};
use nodectl_model::cluster::members::Token;
use nodectl_pki::mesh::Caller;
use std::sync::Arc;

pub(super) struct TokenSessions {
    api: Api,
}

impl TokenSessions {
    pub fn new(api: Api) -> Self {
        Self { api }
    }

    async fn record_login(&self, request: &Parts, token: &Result<Arc<Token>, &str>) {
        const METHOD: &str = "Dashboard/Login";

        let origin = Origin::of(&request.extensions);
        let token = match token {
            Ok(token) => token.clone(),
            Err(reason) => {
                return self.api.audit.record_refusal(&Call::anonymous(origin, METHOD), "", reason);
            }
        };

        // The rule decides whether the entry belongs to a tenant.
        let requires =
            if token.grant.is_some() { Requirement::Authenticated } else { Requirement::Administrator };
        let (authorizer, principal, headers) =
            (self.api.authorizer(), Principal::Token(token), HeaderMap::new());
        if let Ok(Some(call)) =
            authorizer.call(&principal, origin, &headers, METHOD, Rule::write(requires)).await
        {
            self.api.audit.record(&call, "").await;
        }
    }

    /// Covers the host, so that a session is valid only under the name for which it was opened.
    fn mac(&self, token: &Token, expires_at_ms: u64, host: &str) -> Option<blake3::Hash> {
        let cluster_key = &self.api.gatekeeper.as_ref()?.cluster_key;
        let mut hasher =
            blake3::Hasher::new_keyed(&blake3::derive_key("nodectl dashboard session", &cluster_key.0));
        hasher.update(&token.secret_hash).update(&expires_at_ms.to_be_bytes()).update(host.as_bytes());
        Some(hasher.finalize())
    }
}

#[tonic::async_trait]
impl Sessions for TokenSessions {
    fn loopback_port(&self) -> Option<u16> {
        None
    }

    async fn log_in(&self, request: &Parts, secret: &str, host: &str) -> Result<String, String> {
        // `token create` prints a whole `nodectl login` command, which users paste as it is.
        let token = secret.split_whitespace().find_map(|word| word.parse().ok());
        let token = self.api.operator_token(token).await;
        self.record_login(request, &token).await;
        let token = token?;
        let expires_at_ms = self.api.store.now().saturating_add(SESSION_LIFETIME).unix_ms;
        let mac = self.mac(&token, expires_at_ms, host).ok_or("this node does not accept tokens")?;
        Ok(format!("{}.{expires_at_ms}.{}", token.id, mac.to_hex()))
    }

    fn viewer(&self, request: &Parts, cookie: &str, host: &str) -> Option<Viewer> {
        // A browser cannot reach the Unix socket. It does send client certificates unprompted, so
        // those do not open the dashboard.
        if request.extensions.get::<Caller>() == Some(&Caller::Local) {
            let client = self.api.client_for(Principal::Connection(Caller::Local), request);
            return Some(Viewer { name: crate::OPERATOR.to_owned(), client });
        }

        let (id, rest) = cookie.split_once('.')?;
        let (expires_at_ms, mac) = rest.split_once('.')?;
        let expires_at_ms: u64 = expires_at_ms.parse().ok()?;
        let token = self.api.store.view().state.tokens.get(id)?.clone();

        // Hashes compare in constant time.
        let is_authentic = self.mac(&token, expires_at_ms, host)? == blake3::Hash::from_hex(mac).ok()?;
        let principal = Principal::Token(token);
        (is_authentic && expires_at_ms > self.api.store.now().unix_ms && self.api.is_current(&principal))
            .then(|| Viewer { name: format!("token {id}"), client: self.api.client_for(principal, request) })
    }

    /// No server stores the session, so removing the cookie is all there is to do.
    fn log_out(&self, _cookie: &str) {}
}
