//! The CLI's connection to the API, which names the chosen tenant in every request.

use crate::failure::Failure;
use http::{HeaderValue, Request};
use nodectl_proto::raw::{RawClient, TENANT_KEY};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::{Code, transport};
use tower::Service;

#[derive(Clone, Debug)]
pub struct Channel {
    transport: transport::Channel,
    /// `None` leaves the choice to the server.
    tenant: Option<HeaderValue>,
}

impl Channel {
    pub(super) fn new(transport: transport::Channel, tenant: Option<HeaderValue>) -> Self {
        Self { transport, tenant }
    }

    /// Refuses a server of version 0.1, which would ignore the tenant and act in the default one.
    pub(super) async fn require_tenant_support(&self) -> Result<(), Failure> {
        if self.tenant.as_ref().is_none_or(|tenant| tenant == "default") {
            return Ok(());
        }

        let probe = RawClient::from_channel(self.transport.clone());
        let probe = probe.call("Tenants/WhoAmI", vec![bytes::Bytes::new()], true);
        let response = tokio::time::timeout(super::ANSWER_WITHIN, probe).await;
        match response.map_err(|_| Failure::new("timed out waiting for the node"))? {
            // Version 0.1 denies the calls that it does not know.
            Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
                Err(Failure::new("the node does not support tenants")
                    .hint("upgrade it, or use --tenant default"))
            }
            // Any other problem recurs in the real call, which explains it.
            _ => Ok(()),
        }
    }

    /// A client for encoded messages on the same connection.
    pub(crate) fn into_raw(self) -> RawClient {
        let raw = RawClient::from_channel(self.transport.clone());
        RawClient::new(move |request| Service::call(&mut raw.clone(), self.with_tenant(request)))
    }

    /// A request that already names a tenant keeps it.
    fn with_tenant(&self, mut request: Request<Body>) -> Request<Body> {
        if let Some(tenant) = &self.tenant {
            request.headers_mut().entry(TENANT_KEY).or_insert_with(|| tenant.clone());
        }
        request
    }
}

impl Service<Request<Body>> for Channel {
    type Response = <transport::Channel as Service<Request<Body>>>::Response;
    type Error = transport::Error;
    type Future = <transport::Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.transport, context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let request = self.with_tenant(request);
        Service::call(&mut self.transport, request)
    }
}
