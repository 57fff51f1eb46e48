//! The CLI's connection to the API, which names the chosen tenant in every request.

use crate::proto::raw::RawClient;
use http::{HeaderValue, Request};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::transport;
use tower::Service;

const TENANT_KEY: &str = "nodectl-tenant";

#[derive(Clone, Debug)]
pub struct Channel {
    pub(super) transport: transport::Channel,
    /// `None` leaves the choice to the server.
    tenant: Option<HeaderValue>,
}

impl Channel {
    pub(super) fn new(transport: transport::Channel, tenant: Option<HeaderValue>) -> Self {
        Self { transport, tenant }
    }

    /// A client for encoded messages on the same connection.
    pub(in crate::cli) fn into_raw(self) -> RawClient {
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
