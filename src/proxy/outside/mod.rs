//! The servers of outside services. Each is a backend of the usual balancer, and every node connects to it directly.
//! `split.rs` divides a service's clients between it and an app.

pub mod split;

use crate::upstream::Settings;
use crate::upstream::backend::Lease;
use crate::upstream::exchange::{Failure, UpstreamRequest, UpstreamResponse, send_local};
use crate::upstream::h2c;
use crate::upstream::socket::Socket;
use crate::worker::Worker;
use http::HeaderValue;
use http::header::HOST;
use nodectl_base::outbound::server::{self, Trust};
use nodectl_model::ids::{InstanceId, ProcessKey, ReleaseNumber};
use nodectl_model::routes::outside::{Outside, OutsideServer};
use nodectl_model::routes::{Backend, BackendLocation};
use std::cell::OnceCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Allows for a distant server, a lost SYN and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// No instance has an id this high.
const FIRST_ID: u64 = 1 << 63;

/// The connection settings of one server.
#[derive(Debug)]
pub struct Server {
    service: Arc<Outside>,
    listed: OutsideServer,
    /// For HTTP/1.1 and HTTP/2. Built on first use, which reads the system's CAs.
    trust: [OnceCell<Trust>; 2],
}

/// The backends of a service. An id is the same on every node, for sticky routes, and changes with the connection
/// settings, so that no pooled connection outlives them.
pub fn backends(key: &ProcessKey, service: &Arc<Outside>) -> Vec<(Backend, Box<Server>)> {
    let backend = |listed: &OutsideServer| {
        let settings = serde_json::json!([key.app.qualified(), listed, service.tls_ca, service.host_header]);
        let hash = blake3::hash(settings.to_string().as_bytes());
        let id = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        let backend = Backend {
            instance: InstanceId(FIRST_ID | id),
            attempt: 0,
            place: BackendLocation::Here(listed.address),
            release: ReleaseNumber(0),
        };
        let server =
            Server { service: Arc::clone(service), listed: listed.clone(), trust: Default::default() };
        (backend, Box::new(server))
    };
    service.servers.iter().map(backend).collect()
}

impl Server {
    pub fn uses_tls(&self) -> bool {
        self.listed.tls_name.is_some()
    }

    /// # Errors
    /// The connection failed, or the certificate is not valid.
    pub async fn connect(&self, is_http2: bool) -> io::Result<Socket> {
        let stream = server::connect(self.listed.address).await?;
        let Some(name) = &self.listed.tls_name else { return Ok(Socket::new(stream)) };

        let trust =
            self.trust[usize::from(is_http2)].get_or_init(|| Trust::new(&self.service.tls_ca, is_http2));
        Ok(Socket::with_tls(trust.handshake(name, stream).await?))
    }

    /// Makes one attempt with a copy of the request, because the original may still go to the app.
    ///
    /// # Errors
    /// The server did not respond.
    pub async fn attempt(
        &self,
        worker: &Rc<Worker>,
        lease: Lease,
        original: &UpstreamRequest,
        needs_new_connection: bool,
    ) -> Result<UpstreamResponse, Failure> {
        // The access log names only instances.
        original.last_backend.set(None);

        let connect_timeout = original.settings.connect_timeout.or(Some(CONNECT_TIMEOUT));
        let mut request = UpstreamRequest {
            method: original.method.clone(),
            uri: original.uri.clone(),
            headers: original.all_headers(),
            upload: original.upload.clone(),
            upgrade: original.upgrade,
            settings: Settings { connect_timeout, ..original.settings },
            ..UpstreamRequest::default()
        };
        if let Some(Ok(host)) = self.service.host_header.as_deref().map(HeaderValue::from_str) {
            request.headers.insert(HOST, host);
        }

        let result = if request.settings.is_h2c && !request.upgrade {
            h2c::attempt(worker, lease, &request).await
        } else {
            send_local(worker, lease, &request, needs_new_connection).await
        };
        if let Some(cause) = request.cause.take() {
            original.record_cause(format!("{}: {cause}", self.listed.address));
        }
        result
    }
}
