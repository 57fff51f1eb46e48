//! Checks every call against its rule before the handler runs, passes it to the audit log, and hides
//! the sensitive fields of replies to viewers.

use super::completion::{self, Pending};
use super::panics::CatchLayer;
use super::request_id::IdentifiedWrite;
use super::revocation::{Lease, revoked};
use crate::auth::authorizer::{Authorizer, Principal};
use crate::auth::table::{self, CallerKind, allowed};
use crate::auth::{self, Call, Requirement, Rule};
use crate::listen::Origin;
use crate::public::dry_runs::confirmation;
use crate::{CALLER, Store, sensitive};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use nodectl_pki::mesh::Caller;
use nodectl_proto::UNAUTHENTICATED_KEY;
use nodectl_proto::policy;
use nodectl_proto::raw::{PLAN_KEY, SERVERS_KEY, STALE_KEY, TENANT_KEY};
use nodectl_proto::server;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Layer, Service, ServiceExt};

tokio::task_local! {
    static ALLOWS_STALE: bool;
}

/// Whether the current call is a read that accepts this node's local, possibly stale state.
pub(crate) fn allows_stale() -> bool {
    ALLOWS_STALE.try_with(|allows| *allows).unwrap_or(false)
}

fn unauthenticated_status() -> Status {
    let mut status = Status::unauthenticated(
        "a cluster certificate is required: log in with `nodectl login ADDR --token …` or `nodectl login HOST --oidc`",
    );
    status.metadata_mut().insert(UNAUTHENTICATED_KEY, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// Whether the server rejected the caller as unauthenticated.
pub fn is_to_a_stranger(refusal: &Status) -> bool {
    refusal.metadata().contains_key(UNAUTHENTICATED_KEY)
}

#[derive(Clone)]
pub(crate) struct AccessLayer {
    /// Without one, members of tenants are denied and nothing is audited.
    authorizer: Option<Authorizer>,
    /// The origin of every request, if connections do not provide one.
    origin: Option<Origin>,
    /// The sender of every request, which can then call only public RPCs.
    principal: Option<Principal>,
}

impl AccessLayer {
    pub fn new(authorizer: Option<Authorizer>, origin: Option<Origin>) -> Self {
        Self { authorizer, origin, principal: None }
    }

    /// A layer for the calls of `principal`, which was authenticated elsewhere.
    pub fn acting_as(authorizer: Authorizer, principal: Principal, source: Option<IpAddr>) -> Self {
        let origin = Origin { caller: principal.caller(authorizer.store.view().state.cluster_id), source };
        Self { authorizer: Some(authorizer), origin: Some(origin), principal: Some(principal) }
    }

    /// `routes` behind this layer. A panic fails only its call.
    pub fn protect(&self, routes: Routes) -> server::Service {
        server::Service::new(CatchLayer.layer(self.layer(routes.prepare())))
    }
}

#[derive(Clone)]
pub(crate) struct Access<S> {
    inner: S,
    layer: AccessLayer,
}

impl<S> Layer<S> for AccessLayer {
    type Service = Access<S>;
    fn layer(&self, inner: S) -> Access<S> {
        Access { inner, layer: self.clone() }
    }
}

impl Service<Request<Body>> for Access<Routes> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let origin = self.layer.origin.unwrap_or_else(|| Origin::of(request.extensions()));
        request.extensions_mut().insert(origin);
        request.extensions_mut().insert(origin.caller);

        let AccessLayer { authorizer, principal, .. } = self.layer.clone();
        let gate = Gate { routes: self.inner.clone(), authorizer, origin, principal };
        let access = policy::find_path(request.uri().path()).map(|method| (method.access, method.is_unary));
        let deadline = completion::deadline(request.headers());
        let call: Pending = Box::pin(CALLER.scope(origin.caller, async move {
            if gate.principal.is_none() && crate::http::is_mounted(request.uri().path()) {
                return gate.handle_http(request).await;
            }
            gate.handle_grpc(super::lists::limit(request)).await.unwrap_or_else(Status::into_http)
        }));

        let call = match access {
            Some((policy::Access::Write(_), is_unary)) => completion::track_write(call, is_unary),
            Some((policy::Access::Read(_), _)) => call,
            Some((policy::Access::Internal(_), _)) | None => return call.map(Ok).boxed(),
        };
        completion::with_standard_codes(call, deadline).map(Ok).boxed()
    }
}

/// The access check of one request.
struct Gate {
    routes: Routes,
    authorizer: Option<Authorizer>,
    origin: Origin,
    principal: Option<Principal>,
}

impl Gate {
    /// Plain HTTP endpoints authenticate for themselves.
    async fn handle_http(self, mut request: Request<Body>) -> Response<Body> {
        if !crate::http::is_open_to(&self.origin.caller, request.uri().path()) {
            let mut refused = Response::new(Body::empty());
            *refused.status_mut() = http::StatusCode::UNAUTHORIZED;
            return refused;
        }

        let lease = Lease::default();
        // The JSON API and the dashboard call the services, some of which are added after them.
        request.extensions_mut().insert(self.routes.clone());
        request.extensions_mut().insert(lease.clone());
        dispatch(self.routes, request.map(|body| lease.guard(body))).await.map(|body| lease.guard(body))
    }

    async fn handle_grpc(mut self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let uri = request.uri().clone();
        let (service, method) = uri.path().trim_start_matches('/').split_once('/').unwrap_or_default();
        let name = || format!("{}/{method}", table::short_name(service));
        let kind = CallerKind::of(&self.origin.caller);
        let is_allowed = allowed(service, method).contains(&kind);
        let Some(rule) = table::rule(service, method) else {
            if !is_allowed || self.principal.is_some() {
                return Err(self.refuse_unlisted(service, method));
            }
            // An unauthenticated caller can only log in or join. Everything else here is node-to-node
            // traffic.
            let call = (kind == CallerKind::Stranger).then(|| Call::anonymous(self.origin, &name()));
            return Ok(match self.authorizer.zip(call) {
                Some((authorizer, call)) => audited(&authorizer, self.routes, call, request).await,
                None => dispatch(self.routes, request).await,
            });
        };

        if self.principal.is_none()
            && matches!(
                kind,
                CallerKind::Stranger | CallerKind::Local | CallerKind::Operator | CallerKind::User
            )
            && let Some(authorizer) = self.authorizer.clone()
            && let Some(header) = request.headers().get(http::header::AUTHORIZATION).cloned()
        {
            let holder = authorizer.bearer(&String::from_utf8_lossy(header.as_bytes())).await;
            self.principal = Some(holder.map_err(|refusal| self.record(&name(), refusal))?);
        }

        let has_rights = matches!(kind, CallerKind::Local | CallerKind::Operator | CallerKind::User)
            || matches!(self.principal, Some(Principal::Delegate(_) | Principal::Token(_)));
        match self.authorizer.clone() {
            Some(authorizer) if has_rights => self.authorize(authorizer, &name(), rule, request).await,
            _ if is_allowed && kind != CallerKind::User => {
                let call = Call::trusted(self.origin, request.headers(), &name(), rule)?;
                Ok(dispatch_as(self.routes, Arc::new(call), None, request).await)
            }
            _ => Err(self.record(&name(), refusal(self.origin.caller, service, method))),
        }
    }

    /// Handles a public RPC for a login, a token or the Unix socket.
    async fn authorize(
        self,
        authorizer: Authorizer,
        method: &str,
        rule: Rule,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let principal = self.principal.clone().unwrap_or(Principal::Connection(self.origin.caller));
        let call = authorizer.call(&principal, self.origin, &parts.headers, method, rule).await?;
        let call =
            call.ok_or_else(|| self.record(method, without_rights(&authorizer, self.origin.caller)))?;

        let names_tenant =
            parts.headers.contains_key(TENANT_KEY) && rule.requires != Requirement::Authenticated;
        let permitted = if names_tenant { call.check_tenant(&call.tenant) } else { call.check_rule() };
        let permitted = permitted.and_then(|()| authorizer.check_ci_job(&call));
        if let Err(fault) = permitted.and_then(|()| call.check_host_processes()) {
            // The audit log reads the target from the request.
            let refuse =
                move |_: Request<Body>| async move { Status::from(fault).into_http::<Body>() }.boxed();
            return Ok(authorizer
                .audit
                .observe(&call, Request::from_parts(parts, body), Box::new(refuse))
                .await);
        }
        if call.caller == Caller::Local {
            return at_most_once(authorizer, self.routes, call, Request::from_parts(parts, body)).await;
        }

        let lease = Lease::default();
        lease.start(authorizer.clone(), principal, &call);

        // A client that stops reading stops the checks of the replies, but could still send input.
        let request = Request::from_parts(parts, lease.guard(body));
        let servers = if self.principal.is_none() { server_addresses(&authorizer) } else { None };
        let mut response = at_most_once(authorizer, self.routes, call, request).await?;
        if let Some(servers) = servers {
            response.headers_mut().insert(SERVERS_KEY, servers);
        }
        Ok(response.map(|body| lease.guard_replies(body)))
    }

    /// Newer clients and nodes detect a missing method by its status.
    fn refuse_unlisted(&self, service: &str, method: &str) -> Status {
        let kind = CallerKind::of(&self.origin.caller);
        // The client of a token or of a newer version must learn this too, and the services are no secret.
        if table::methods(service).next().is_none() {
            return Status::unimplemented(format!("this server has no service {service}"));
        }
        let is_public = table::methods(service).any(|known| table::rule(service, known).is_some());
        let may_use_service =
            is_public || table::methods(service).any(|known| allowed(service, known).contains(&kind));
        if may_use_service && table::methods(service).all(|known| known != method) {
            return Status::unimplemented(format!("this server has no method {service}/{method}"));
        }
        refusal(self.origin.caller, service, method)
    }

    fn record(&self, method: &str, refusal: Status) -> Status {
        if let Some(authorizer) = &self.authorizer {
            authorizer.audit.record_refusal(&Call::anonymous(self.origin, method), "", refusal.message());
        }
        refusal
    }
}

/// Lets a login follow the cluster to other machines.
fn server_addresses(authorizer: &Authorizer) -> Option<http::HeaderValue> {
    let view = authorizer.store.shared_view();
    http::HeaderValue::try_from(view.state.login_addresses().join(",")).ok()
}

/// The refusal of valid credentials that give no rights. The provider's users meet it at the end of each session.
fn without_rights(authorizer: &Authorizer, caller: Caller) -> Status {
    let state = authorizer.store.view().state;
    let login = caller.identity().and_then(|identity| state.operators.get(&identity.id));
    match state.dashboard_address().filter(|_| login.is_some_and(|login| login.external.is_some())) {
        Some(dashboard) => Status::unauthenticated(format!(
            "your sign-in has expired, or your groups have no role: run `nodectl login {} --oidc`",
            dashboard.url("").trim_start_matches("https://")
        )),
        None => revoked(),
    }
}

fn refusal(caller: Caller, service: &str, method: &str) -> Status {
    match caller {
        Caller::Stranger => unauthenticated_status(),
        Caller::Member(peer) if peer.expired => {
            Status::unauthenticated("your certificate has expired: log in again, with a new token")
        }
        caller => Status::permission_denied(format!("{caller} may not call {service}/{method}")),
    }
}

async fn at_most_once(
    authorizer: Authorizer,
    routes: Routes,
    call: Call,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let write = IdentifiedWrite::of(&authorizer, &call, request.headers())?;
    let handle = move |request: Request<Body>| {
        async move { audited(&authorizer, routes, call, request).await }.boxed()
    };
    match write {
        Some(write) => Box::pin(write.run(request, handle)).await,
        None => Ok(handle(request).await),
    }
}

async fn audited(
    authorizer: &Authorizer,
    routes: Routes,
    call: Call,
    request: Request<Body>,
) -> Response<Body> {
    let (call, store) = (Arc::new(call), authorizer.store.clone());
    let handled = call.clone();
    let handle = move |request: Request<Body>| dispatch_as(routes, handled, Some(store), request).boxed();
    authorizer.audit.observe(&call, request, Box::new(handle)).await
}

async fn dispatch_as(
    routes: Routes,
    call: Arc<Call>,
    store: Option<Arc<dyn Store>>,
    request: Request<Body>,
) -> Response<Body> {
    let is_stale =
        call.rule.is_read_only && request.headers().get(STALE_KEY).is_some_and(|value| value == "true");
    let caller = call.caller;
    let handler = sensitive::hide_from_viewers(call.clone(), dispatch_if_confirmed(routes, request));
    let handler = auth::scope(call, store, ALLOWS_STALE.scope(is_stale, handler));
    CALLER.scope(caller, handler).await
}

fn dispatch_if_confirmed(routes: Routes, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
    if !request.headers().contains_key(PLAN_KEY) {
        return dispatch(routes, request);
    }
    Box::pin(async move {
        match confirmation::check(routes.clone(), request).await {
            Ok(request) => dispatch(routes, request).await,
            Err(refusal) => refusal.into_http(),
        }
    })
}

fn dispatch(routes: Routes, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
    Box::pin(async move {
        let Ok(response) = routes.oneshot(request).await;
        response
    })
}
