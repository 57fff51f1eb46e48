//! Lets HTTP clients call the gRPC services of this process: the JSON API and the dashboard at `/ui`.
//!
//! A request is authenticated as a [`Principal`]. Its calls then pass the same access layer and reach
//! the same services as calls from the network.

mod sessions;

use super::mount;
use crate::api::middleware::access::AccessLayer;
use crate::api::{Api, is_member};
use crate::dashboard::{self, Dashboard};
use crate::mesh::Caller;
use crate::model::ClusterState;
use crate::model::cluster::members::{Token, TokenKind};
use crate::pki::{self, Identity, Peer, Role};
use crate::proto::raw::RawClient;
use futures_util::{StreamExt, stream};
use http::request::Parts;
use http_body_util::{BodyStream, StreamBody};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Layer, ServiceExt};

/// How long an idle stream can outlive its credentials. Each message is checked as well.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// `routes`, plus the JSON API and the dashboard.
pub(in crate::api) fn with_web(routes: Routes, api: Api) -> Routes {
    let sessions = Arc::new(sessions::TokenSessions::new(api.clone()));
    let ui = Dashboard::new(sessions, None, api.stopping.clone());
    let routes = mount(routes, dashboard::PREFIX, move |request, body| ui.handle(request, body));
    super::json::with_json(routes, api)
}

/// The authenticated sender of an HTTP request.
#[derive(Clone)]
pub(super) enum Principal {
    /// Identified by the connection: a certificate or the Unix socket.
    Connection(Caller),
    /// The holder of an operator token.
    Token(Arc<Token>),
}

/// The name in events of an operator who logged in, or who holds a token.
pub(in crate::api) fn operator_name(state: &ClusterState, identity: &Identity) -> Option<String> {
    if let Some(operator) = state.operators.get(&identity.id) {
        return Some(operator.name.clone());
    }
    let token = state.tokens.values().find(|token| operator_id(token) == identity.id)?;
    Some(format!("token {}", token.id))
}

/// The holder of a token has no certificate, so its operator id is derived from the token's id.
fn operator_id(token: &Token) -> u128 {
    let hash = blake3::hash(token.id.as_bytes());
    u128::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

impl Api {
    /// Verifies an operator token. The error is for the sender.
    pub(super) async fn operator_token(&self, token: Option<pki::Token>) -> Result<Arc<Token>, &'static str> {
        const INVALID: &str = "the token is not a valid operator token; it may have expired or been \
            revoked: create one with `nodectl token create --kind operator`";
        let token = token.ok_or(INVALID)?;
        let known = self.verify_token(&token, TokenKind::Operator).await.ok_or(INVALID)?;
        if known.uses_left.is_some() {
            return Err("a token with --uses works only for `nodectl login`: create one without that limit");
        }
        Ok(known)
    }

    fn is_current(&self, principal: &Principal) -> bool {
        let state = self.store.view().state;
        match principal {
            Principal::Connection(caller) => {
                caller.identity().is_none_or(|identity| is_member(&state, &identity))
            }
            Principal::Token(token) => {
                state.tokens.get(&token.id).is_some_and(|known| known.secret_hash == token.secret_hash)
                    && token.expires_at.is_none_or(|at| at > self.store.now())
            }
        }
    }

    /// A client of this server with the rights of `principal`. Its calls and streams fail once the
    /// credentials are revoked or expire.
    pub(super) fn client_for(&self, principal: Principal, request: &Parts) -> RawClient {
        let caller = match &principal {
            Principal::Connection(caller) => *caller,
            Principal::Token(token) => {
                let identity = Identity {
                    cluster: self.store.view().state.cluster_id,
                    role: Role::Operator,
                    id: operator_id(token),
                };
                Caller::Member(Peer { identity, expired: false })
            }
        };
        let routes = request.extensions.get::<Routes>().cloned().unwrap_or_default();
        let (api, services) = (self.clone(), AccessLayer(Some(caller)).layer(routes));
        RawClient::new(move |request| {
            let (api, principal, services) = (api.clone(), principal.clone(), services.clone());
            Box::pin(async move {
                if !api.is_current(&principal) {
                    return Err(revoked());
                }
                let Ok(response) = services.oneshot(request).await;
                Ok(response.map(|body| api.until_revoked(principal, body)))
            })
        })
    }

    fn until_revoked(self, principal: Principal, body: Body) -> Body {
        let frames = stream::unfold(Some((self, principal, BodyStream::new(body))), |state| async move {
            let (api, principal, mut frames) = state?;
            loop {
                let next = tokio::time::timeout(RECHECK_INTERVAL, frames.next()).await;
                if !api.is_current(&principal) {
                    return Some((Err(revoked()), None));
                }
                if let Ok(frame) = next {
                    return Some((frame?, Some((api, principal, frames))));
                }
            }
        });
        Body::new(StreamBody::new(frames.fuse()))
    }
}

fn revoked() -> Status {
    Status::unauthenticated("the credentials were revoked or have expired")
}
