//! The servers of outside services. Each is a backend of the usual balancer, and every node connects to it directly,
//! unless it runs on the host of another node. `share.rs` adds an app's instances to those backends, `redirect.rs` keeps
//! visitors at the cluster, and `tcp.rs` has the rules of TCP services.

pub mod redirect;
pub mod share;
pub mod tcp;

use crate::upstream::Settings;
use crate::upstream::backend::{self, Lease};
use crate::upstream::exchange::{Failure, UpstreamRequest, UpstreamResponse, send_local};
use crate::upstream::h2c;
use crate::upstream::socket::Socket;
use crate::worker::Worker;
use http::header::HOST;
use http::{HeaderValue, StatusCode};
use nodectl_base::outbound::server::{self, Trust};
use nodectl_model::ids::{InstanceId, NodeId, ProcessKey};
use nodectl_model::routes::outside::{Outside, OutsideServer};
use nodectl_model::routes::{Backend, BackendLocation, normal_host};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Allows for a distant server, a lost SYN and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// No instance has an id this high.
const FIRST_ID: u64 = 1 << 63;
/// Clients choose the hosts of a wildcard route.
const VIRTUAL_HOSTS_MAX: usize = 256;

/// The connection settings of one server.
#[derive(Debug)]
pub struct Server {
    service: Arc<Outside>,
    listed: OutsideServer,
    /// For HTTP/1.1 and HTTP/2. Built on first use, which reads the system's CAs.
    trust: [OnceCell<Trust>; 2],
    /// Replaces the TLS name in SNI.
    virtual_host: Option<String>,
    /// A backend with connections of its own for each host that the server has refused under its TLS name.
    virtual_hosts: RefCell<BTreeMap<String, Rc<backend::Backend>>>,
}

/// The backends of a service, for the proxy of `own_node`. Those behind a hop have no settings.
pub fn backends(
    key: &ProcessKey,
    service: &Arc<Outside>,
    own_node: Option<NodeId>,
) -> Vec<(Backend, Option<Box<Server>>)> {
    let other_node = service.node.filter(|node| Some(*node) != own_node);
    let backend = |listed: &OutsideServer| {
        let backend = Backend {
            instance: backend_id(key, service, listed),
            attempt: 0,
            place: other_node.map_or(BackendLocation::Here(listed.address), BackendLocation::On),
            release: share::OLD_SERVER,
        };
        (backend, other_node.is_none().then(|| Server::new(service, listed, None)))
    };
    service.servers.iter().map(backend).collect()
}

/// The same on every node, for sticky routes and hops. It changes with the connection settings, so that no pooled
/// connection outlives them.
fn backend_id(key: &ProcessKey, service: &Outside, listed: &OutsideServer) -> InstanceId {
    let mut settings =
        serde_json::json!([key.app.qualified(), listed, service.tls_ca, service.host_header]).to_string();
    settings.extend(service.node.map(|node| node.to_string()));
    let hash = blake3::hash(settings.as_bytes());
    InstanceId(FIRST_ID | u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")))
}

impl Server {
    fn new(service: &Arc<Outside>, listed: &OutsideServer, virtual_host: Option<String>) -> Box<Self> {
        Box::new(Self {
            service: Arc::clone(service),
            listed: listed.clone(),
            trust: Default::default(),
            virtual_host,
            virtual_hosts: RefCell::default(),
        })
    }

    /// Closes the idle connections of its virtual hosts.
    pub fn sweep(&self) {
        self.virtual_hosts.borrow().values().for_each(|backend| backend.sweep());
    }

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
        let stream = match &self.virtual_host {
            None => trust.handshake(name, stream).await?,
            Some(host) => trust.also_accepting(name)?.handshake(host, stream).await?,
        };
        Ok(Socket::with_tls(stream))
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
        if let Some(Ok(host)) =
            self.service.host_header.as_deref().map(str::as_bytes).map(HeaderValue::from_bytes)
        {
            request.headers.insert(HOST, host);
        }

        let own = Rc::clone(lease.backend());
        let host = request.headers.get(HOST).and_then(|host| normal_host(host.to_str().ok()?));
        let host = host.filter(|host| self.uses_tls() && server::is_sni_name(host));
        let virtual_host = host.as_deref().and_then(|host| self.virtual_hosts.borrow().get(host).cloned());
        let used = virtual_host.as_ref().map_or(lease, |backend| backend.lease());

        let mut result = if request.settings.is_h2c && !request.upgrade {
            h2c::attempt(worker, used, &request).await
        } else {
            send_local(worker, used, &request, needs_new_connection).await
        };
        match (&result, host.as_deref(), virtual_host) {
            // Apache serves a host only over a connection that was opened for it. It has not processed the request.
            (Ok(exchanged), Some(host), None)
                if exchanged.response.status() == StatusCode::MISDIRECTED_REQUEST
                    && self.listed.tls_name.as_deref() != Some(host) =>
            {
                self.add_virtual_host(&own, host);
                if request.is_whole() {
                    result = Err(Failure::Closed);
                }
            }
            (Err(Failure::Refused), _, Some(_)) => _ = own.refused(),
            (Ok(_), _, Some(_)) => own.answered(),
            _ => {}
        }

        if let Some(cause) = request.cause.take() {
            original.record_cause(format!("{}: {cause}", self.listed.address));
        }
        result
    }

    fn add_virtual_host(&self, own: &backend::Backend, host: &str) {
        let mut known = self.virtual_hosts.borrow_mut();
        if known.len() >= VIRTUAL_HOSTS_MAX {
            known.clear();
        }
        let server = Self::new(&self.service, &self.listed, Some(host.to_owned()));
        known.entry(host.to_owned()).or_insert_with(|| Rc::new(own.with_own_connections(server)));
    }
}
