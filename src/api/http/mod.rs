//! Plain HTTP endpoints on the API port, beside gRPC: mounting, and authentication by token.
//!
//! To add one, list its prefix in [`PREFIXES`] and [`mount`] a handler. The gRPC access table does
//! not apply below those prefixes, so a handler starts with [`Api::authenticate`].

mod binary;
mod json;
mod unread_body;
mod web;

pub(super) use binary::with_binary;
pub(super) use nodectl_base::requests::{BASIC_CHALLENGE, header_text, query};
pub(super) use web::{CALLBACK_PATH, with_web};

use super::Api;
use super::auth::authorizer::Principal;
use super::auth::tokens::presented_token;
use super::auth::{Call, Requirement, Rule};
use super::listen::{ConnectionInfo, Origin};
use super::middleware::revocation::Lease;
use http::request::Parts;
use http::{Request, Response, header};
use nodectl_model::cluster::members::TokenKind;
use nodectl_model::tenant::rights;
use nodectl_pki::Role;
use nodectl_pki::mesh::Caller;
use std::convert::Infallible;
use tonic::body::Body;
use tonic::service::Routes;

const PREFIXES: &[&str] = &[
    super::public::cluster::metrics::PATH,
    nodectl_registry::PREFIX,
    super::public::git::PREFIX,
    binary::PATH,
    json::PREFIX,
    nodectl_dashboard::PREFIX,
];

/// Whether `path` belongs to a plain HTTP endpoint.
pub(super) fn is_mounted(path: &str) -> bool {
    PREFIXES.iter().any(|prefix| is_below(path, prefix))
}

/// Whether `caller` may reach the endpoint at `path`. A proxy relays only the dashboard.
pub(super) fn is_open_to(caller: &Caller, path: &str) -> bool {
    !is_proxy(caller) || is_below(path, nodectl_dashboard::PREFIX)
}

fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn is_proxy(caller: &Caller) -> bool {
    matches!(caller, Caller::Member(peer) if peer.identity.role == Role::Proxy)
}

/// Sends `prefix` and every path below it to `handler`, which sees the whole path.
pub(super) fn mount<F: Future<Output = Response<Body>> + Send + 'static>(
    routes: Routes,
    prefix: &str,
    handler: impl Fn(Parts, Body) -> F + Clone + Send + Sync + 'static,
) -> Routes {
    assert!(PREFIXES.contains(&prefix), "{prefix} is missing from PREFIXES");
    let service = tower::service_fn(move |request: Request<_>| {
        let (mut parts, body) = request.into_parts();
        if let Some(takeover) = parts.extensions.get::<ConnectionInfo>().map(|info| info.takeover.clone()) {
            parts.extensions.insert(takeover);
        }
        let mut body = Body::new(body);
        if parts.version == http::Version::HTTP_2 {
            body = unread_body::discard_on_drop(body);
        }
        let response = handler(parts, body);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let paths = ["", "/", "/{*rest}"].map(|below| format!("{prefix}{below}"));
    paths
        .iter()
        .fold(routes.into_axum_router(), |router, path| router.route_service(path, service.clone()))
        .into()
}

/// The role in the caller's certificate, if it showed one that is still valid.
pub(super) fn caller_role(request: &Parts) -> Option<Role> {
    match request.extensions.get::<Caller>()? {
        Caller::Local => Some(Role::Operator),
        Caller::Member(peer) if !peer.expired => Some(peer.identity.role),
        Caller::Member(_) | Caller::Stranger => None,
    }
}

impl Api {
    /// The call of a login, or of a valid token of `kind`. The handler must check its rights. The
    /// bodies of the request and its response fail if those are revoked.
    pub(super) async fn authenticate(&self, request: &Parts, kind: TokenKind) -> Option<Call> {
        let (method, rule) = match kind {
            TokenKind::Push => ("Http/Push", Rule::write(Requirement::App(rights::Role::Deployer))),
            _ => ("Http/Metrics", Rule::read(Requirement::Administrator)),
        };

        let origin = Origin::of(&request.extensions);
        let principal = if caller_role(request).is_some_and(Role::is_login) {
            Principal::Connection(origin.caller)
        } else {
            // Docker and git first try without credentials, which is not worth an audit entry.
            let token = presented_token(header_text(request, header::AUTHORIZATION)?)?;
            let Some(known) = self.authorizer().verify_token(&token, kind).await else {
                let reason = format!("not a valid {} token", kind.as_str());
                self.audit.record_refusal(&Call::anonymous(origin, method), "", &reason);
                return None;
            };
            Principal::Token(known)
        };

        let authorizer = self.authorizer();
        let call = authorizer.call(&principal, origin, &request.headers, method, rule).await.ok()??;
        if let Some(lease) = request.extensions.get::<Lease>() {
            lease.start(authorizer, principal, &call);
        }

        Some(call)
    }
}
