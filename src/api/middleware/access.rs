//! The API authorization table. Calls that are not listed are denied.

use crate::mesh::Caller;
use crate::pki::Role;
use crate::proto::raw::STALE_KEY;
use http::{Request, Response};
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Layer, Service};

/// A kind of caller, as the table tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CallerKind {
    /// Root on a server, through the Unix socket.
    Local,
    Operator,
    Server,
    Worker,
    /// A node's proxy.
    Proxy,
    /// A member whose certificate has expired.
    Expired,
    /// No certificate.
    Stranger,
}

impl CallerKind {
    pub const ALL: [CallerKind; 7] = [
        CallerKind::Local,
        CallerKind::Operator,
        CallerKind::Server,
        CallerKind::Worker,
        CallerKind::Proxy,
        CallerKind::Expired,
        CallerKind::Stranger,
    ];

    fn of(caller: &Caller) -> CallerKind {
        match caller {
            Caller::Local => CallerKind::Local,
            Caller::Stranger => CallerKind::Stranger,
            Caller::Member(peer) if peer.expired => CallerKind::Expired,
            Caller::Member(peer) => match peer.identity.role {
                Role::Operator => CallerKind::Operator,
                Role::Server => CallerKind::Server,
                Role::Worker => CallerKind::Worker,
                Role::Proxy => CallerKind::Proxy,
            },
        }
    }
}

const PEOPLE: &[CallerKind] = &[CallerKind::Local, CallerKind::Operator];
const SERVERS: &[CallerKind] = &[CallerKind::Server];
const NODES: &[CallerKind] = &[CallerKind::Server, CallerKind::Worker];

/// Who may call `service` and its `method`.
pub fn allowed(service: &str, method: &str) -> &'static [CallerKind] {
    match (service, method) {
        ("nodectl.v1.Apps" | "nodectl.v1.Instances" | "nodectl.v1.Images", _)
        | ("nodectl.v1.Nodes" | "nodectl.v1.Cluster" | "nodectl.v1.Events" | "nodectl.v1.Tokens", _)
        | ("nodectl.v1.Volumes" | "nodectl.v1.Config" | "nodectl.v1.Secrets", _)
        | ("nodectl.v1.Registry", _)
        | ("nodectl.v1.Ingress" | "nodectl.v1.SshKeys", _)
        | ("nodectl.v1.Routing", _)
        | ("grpc.health.v1.Health", _)
        | ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _) => PEOPLE,
        ("nodectl.v1.Access", "Join" | "Login") => &[CallerKind::Stranger],
        ("nodectl.v1.Access", "Renew") => {
            &[CallerKind::Operator, CallerKind::Server, CallerKind::Worker, CallerKind::Expired]
        }
        ("nodectl.v1.Upgrades", "Upload" | "Stage" | "Activate" | "Status") => {
            &[CallerKind::Local, CallerKind::Operator, CallerKind::Server]
        }
        ("nodectl.v1.VolumeData" | "nodectl.v1.Rebalancer", _) => PEOPLE,
        // Servers forward these calls to the one that runs the task.
        ("nodectl.v1.Tasks", _) => &[CallerKind::Local, CallerKind::Operator, CallerKind::Server],
        ("nodectl.v1.Jobs" | "nodectl.v1.Uptests" | "nodectl.v1.Usage" | "nodectl.v1.Alerts", _) => PEOPLE,
        ("nodectl.v1.Raft", _) => SERVERS,
        // What a node has: logs, commands in its instances.
        ("nodectl.v1.Machine", _) => SERVERS,
        ("nodectl.v1.Agents", "Ages") => SERVERS,
        ("nodectl.v1.Agents", _) => NODES,
        ("nodectl.v1.Blobs", "Has" | "Fetch") => NODES,
        ("nodectl.v1.Blobs", _) => SERVERS,
        _ => &[],
    }
}

/// Whether a public method changes nothing, so that it may read stale state and be called with GET.
pub(in crate::api) fn is_read_only(method: &str) -> bool {
    const READS: &str = "AccessLog Compare Current Explain Get GetOptions History Inspect Logs Metrics \
        Releases Show Simulate Status Watch WatchDeployment Why";
    method.starts_with("List") || READS.split(' ').any(|read| read == method)
}

tokio::task_local! {
    static ALLOWS_STALE: bool;
}

/// Whether the call that is being answered is a read that accepts this node's own state.
pub(in crate::api) fn allows_stale() -> bool {
    ALLOWS_STALE.try_with(|allows| *allows).unwrap_or(false)
}

/// In the answer to a stranger, and in no other refusal: who showed a certificate learns by it that it is of the
/// cluster no more. One that has expired by this server's clock, which may be wrong, does not say that.
const STRANGER: &str = "nodectl-stranger";

fn stranger() -> Status {
    let mut status = Status::unauthenticated(
        "a cluster certificate is required: log in with `nodectl login ADDR --token …`",
    );
    status.metadata_mut().insert(STRANGER, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// Whether a server took the caller for a stranger.
pub fn is_to_a_stranger(refusal: &Status) -> bool {
    refusal.metadata().contains_key(STRANGER)
}

/// Refuses calls that the table does not allow, before anything of them is read. `None`: the
/// caller is in each request, since its connection says who it is.
#[derive(Clone, Debug)]
pub struct AccessLayer(pub Option<Caller>);

#[derive(Clone, Debug)]
pub struct Access<S> {
    inner: S,
    everyone: Option<Caller>,
}

impl<S> Layer<S> for AccessLayer {
    type Service = Access<S>;
    fn layer(&self, inner: S) -> Access<S> {
        Access { inner, everyone: self.0 }
    }
}

impl Service<Request<Body>> for Access<Routes> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::<Request<Body>>::poll_ready(&mut self.inner, cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let caller = self.everyone.or_else(|| request.extensions().get::<Caller>().copied());
        // A connection without a caller is a fault of ours: it may do nothing.
        let caller = caller.unwrap_or(Caller::Stranger);
        let path = request.uri().path();
        // Not gRPC: it has an answer of its own for those who may not.
        if crate::api::http::is_mounted(path) {
            // The JSON API and the dashboard call the services, some of which are added after them.
            request.extensions_mut().insert(self.inner.clone());
            request.extensions_mut().insert(caller);
            return Box::pin(crate::api::CALLER.scope(caller, self.inner.call(request)));
        }
        let mut parts = path.trim_start_matches('/').split('/');
        let (service, method) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        if !allowed(service, method).contains(&CallerKind::of(&caller)) {
            let status = match caller {
                Caller::Stranger => stranger(),
                Caller::Member(peer) if peer.expired => {
                    Status::unauthenticated("your certificate has expired: log in again, with a new token")
                }
                caller => Status::permission_denied(format!("{caller} may not call {service}/{method}")),
            };
            return Box::pin(async move { Ok(status.into_http()) });
        }
        let is_stale =
            request.headers().get(STALE_KEY).is_some_and(|value| value == "true") && is_read_only(method);
        request.extensions_mut().insert(caller);
        Box::pin(crate::api::CALLER.scope(caller, ALLOWS_STALE.scope(is_stale, self.inner.call(request))))
    }
}
