//! Verifies the token in an `Authorization` header, for gRPC, JSON and the other HTTP endpoints alike.

use super::authorizer::{Authorizer, Principal};
use nodectl_model::ClusterState;
use nodectl_model::cluster::members::{self, TokenKind};
use nodectl_pki::Token;
use std::sync::Arc;
use tonic::Status;

impl Authorizer {
    /// The holder of the operator token in `authorization`.
    pub(crate) async fn bearer(&self, authorization: &str) -> Result<Principal, Status> {
        // Browsers remember basic credentials and add them to other sites' requests.
        if !authorization.to_ascii_lowercase().starts_with("bearer ") {
            return Err(Status::unauthenticated("send the token as `Authorization: Bearer TOKEN`"));
        }

        let invalid = || {
            Status::unauthenticated(
                "the token is not a valid operator token; it may have expired or been revoked: create one with \
                 `nodectl user token add --kind operator --role ROLE`",
            )
        };
        let token = presented_token(authorization).ok_or_else(invalid)?;
        let known = self.verify_token(&token, TokenKind::Operator).await.ok_or_else(invalid)?;
        if known.uses_left.is_some() {
            return Err(Status::unauthenticated(
                "a token with --uses works only for logging in: create one without that limit",
            ));
        }
        Ok(Principal::Token(known))
    }

    /// The cluster's record of `token`, if it is a valid token of `kind`.
    pub(crate) async fn verify_token(&self, token: &Token, kind: TokenKind) -> Option<Arc<members::Token>> {
        let find = |state: ClusterState| state.tokens.get(&token.id).cloned();
        let known = match find(self.store.view().state) {
            Some(known) => known,
            // It may have been created a moment ago on another server.
            None => {
                let _permit = self.reads.try_acquire().ok()?;
                find(self.store.read().await.ok()?.state)?
            }
        };

        let is_valid = known.kind == kind
            && token.kind.as_str() == kind.as_str()
            && known.secret_hash == token.secret_hash()
            && known.expires_at.is_none_or(|at| at > self.store.now());
        is_valid.then_some(known)
    }
}

/// A bearer token, or either half of basic credentials: `https://TOKEN@host` has no password.
pub(crate) fn presented_token(authorization: &str) -> Option<Token> {
    let (scheme, value) = authorization.split_once(' ')?;
    match &*scheme.to_ascii_lowercase() {
        "bearer" => value.trim().parse().ok(),
        "basic" => {
            let pair = String::from_utf8(data_encoding::BASE64.decode(value.trim().as_bytes()).ok()?).ok()?;
            pair.rsplit(':').find_map(|half| half.trim().parse().ok())
        }
        _ => None,
    }
}
