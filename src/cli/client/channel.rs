//! The CLI's connection to the API, which names the chosen tenant in every request, gives each write an id, and
//! learns the servers' addresses from the responses.

use super::login::AddressBook;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request};
use nodectl_base::clock;
use nodectl_proto::policy;
use nodectl_proto::raw::{REQUEST_ID_KEY, RawClient, SERVERS_KEY, TENANT_KEY};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::transport;
use tower::{Service, ServiceExt};

#[derive(Clone, Debug)]
pub struct Channel {
    transport: transport::Channel,
    /// `None` leaves the choice to the server.
    tenant: Option<HeaderValue>,
    address_book: Option<AddressBook>,
}

impl Channel {
    pub(super) fn new(
        transport: transport::Channel,
        tenant: Option<HeaderValue>,
        address_book: Option<AddressBook>,
    ) -> Self {
        Self { transport, tenant, address_book }
    }

    /// A client for encoded messages on the same connection.
    pub(crate) fn into_raw(self) -> RawClient {
        let raw = RawClient::from_channel(self.transport.clone());
        RawClient::new(move |request| Service::call(&mut raw.clone(), self.with_tenant(request)))
    }

    /// As [`Self::into_raw`], for a command's own calls. They have request ids, and an error keeps its cause.
    pub(crate) fn into_raw_for_command(self) -> RawClient {
        RawClient::new(move |request| {
            let response = self.clone().oneshot(request);
            Box::pin(
                async move { response.await.map_err(|error| tonic::Status::from_error(Box::new(error))) },
            )
        })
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
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.transport, context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let request = with_request_id(self.with_tenant(request));
        let response = Service::call(&mut self.transport, request);
        let address_book = self.address_book.clone();

        Box::pin(async move {
            let response = response.await?;
            // A server that fails the call may be cut off, and know only former servers.
            let has_failed = response.headers().contains_key("grpc-status");
            if let Some(book) = address_book.filter(|_| !has_failed)
                && let Some(Ok(servers)) = response.headers().get(SERVERS_KEY).map(HeaderValue::to_str)
            {
                // A login on a read-only file system keeps its addresses.
                let _ = book.update(servers);
            }
            Ok(response)
        })
    }
}

/// Makes a write safe to repeat, as a load balancer between the client and the servers may do.
fn with_request_id(mut request: Request<Body>) -> Request<Body> {
    let method = policy::find_path(request.uri().path());
    if method.is_some_and(|method| method.is_unary && method.takes_request_id()) {
        request.headers_mut().entry(REQUEST_ID_KEY).or_insert_with(|| clock::random_u64().into());
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_id(path: &str) -> Option<HeaderValue> {
        let request = with_request_id(Request::post(path).body(Body::empty()).unwrap());
        request.headers().get("nodectl-request-id").cloned()
    }

    #[test]
    fn each_write_has_its_own_request_id_and_a_read_has_none() {
        let rollback = "/nodectl.v1.Apps/Rollback";
        assert_ne!(request_id(rollback).unwrap(), request_id(rollback).unwrap());
        assert_eq!(request_id("/nodectl.v1.Apps/List"), None);
    }
}
