//! The public side of the proxy, before routing.
//!
//! ```text
//! listener ─► PROXY header ─► TLS ─► HTTP (connection.rs) ─► built-in endpoints ─► routes
//! ```
//! [`Edge`] is the loaded form of the node's `EdgeConfig`, shared by all workers. Start with `accept.rs`.

pub mod accept;
mod controls;
pub mod handle;
pub mod listeners;
pub mod on_demand;
pub mod proxy_protocol;

use super::control::wire;
use super::tls::{self, CertificateResolver};
use bytes::Bytes;
use http::StatusCode;
use ipnet::IpNet;
use nodectl_model::edge::{EdgeConfig, PROBE_RESPONSE, TcpTarget};
use nodectl_model::ids::AppKey;
use nodectl_model::ingress::api_callers::ApiEdge;
use nodectl_model::ingress::certificate_set::CertificateChanges;
use nodectl_model::sign_in::edge::DashboardEdge;
use nodectl_model::sign_in::signed::Key;
use rustls::ServerConfig;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Debug, Default)]
pub struct Edge {
    /// `None` until the node has sent a configuration.
    tls: Option<Arc<ServerConfig>>,
    certificates: Arc<CertificateResolver>,
    has_on_demand: bool,
    /// Shared with the previous and the next configuration.
    on_demand: Arc<on_demand::Requests>,
    /// http-01 key authorizations by token.
    challenges: HashMap<String, Bytes>,
    probe_prefix: Option<String>,
    tcp: BTreeMap<u16, TcpTarget>,
    trusted_proxies: Vec<IpNet>,
    proxy_protocol: bool,
    is_draining: bool,
    https_port: Option<u16>,
    dashboard: Option<DashboardEdge>,
    /// A hash, whose comparison takes constant time.
    node_key: Option<blake3::Hash>,
    pub controls: controls::Controls,
    pub api: ApiEdge,
}

impl Edge {
    /// Loads a configuration, keeping the TLS session state of `self`.
    pub fn updated(&self, frame: &wire::Edge) -> Result<Self, Box<dyn std::error::Error>> {
        let config: EdgeConfig = serde_json::from_slice(&frame.json)?;
        let changes: CertificateChanges = match &frame.certificate_changes[..] {
            [] => CertificateChanges::default(),
            json => serde_json::from_slice(json)?,
        };

        let certificates = Arc::new(self.certificates.updated(&config, changes, frame.keeps_certificates));
        Ok(Self {
            tls: Some(Arc::new(tls::server_config(Arc::clone(&certificates), self.tls.as_deref())?)),
            certificates,
            has_on_demand: config.has_on_demand,
            on_demand: Arc::clone(&self.on_demand),
            challenges: config
                .challenges
                .into_iter()
                .map(|one| (one.token, one.key_authorization.into()))
                .collect(),
            probe_prefix: config.probe_prefix,
            trusted_proxies: config
                .trusted_proxies
                .iter()
                .map(|network| network.parse())
                .collect::<Result<_, _>>()?,
            tcp: config.tcp,
            proxy_protocol: config.proxy_protocol,
            is_draining: config.is_draining,
            https_port: config.https_port,
            dashboard: config.dashboard,
            api: config.api,
            node_key: config.node_key.map(|key| blake3::hash(&key.0)),
            controls: controls::Controls::new(config.controls),
        })
    }

    pub fn is_loaded(&self) -> bool {
        self.tls.is_some()
    }

    /// The app that has `host` as an on-demand name.
    pub fn on_demand_app(&self, host: &str) -> Option<&AppKey> {
        self.has_on_demand.then(|| self.certificates.app_of(host))?
    }

    pub fn refuse_certificate(&self, host: &str) {
        self.on_demand.refuse(host);
    }

    pub fn is_trusted(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(&address.to_canonical()))
    }

    pub fn https_port(&self) -> Option<u16> {
        self.https_port
    }

    pub fn dashboard(&self) -> Option<&DashboardEdge> {
        self.dashboard.as_ref()
    }

    pub fn is_node_key(&self, key: &Key) -> bool {
        self.node_key == Some(blake3::hash(&key.0))
    }

    /// The response of a built-in endpoint, on any host. Unknown challenge tokens go on to the app,
    /// which may run an ACME client of its own.
    pub fn answer(&self, path: &str, has_routes: bool) -> Option<(StatusCode, Bytes)> {
        match path.strip_prefix("/.well-known/")? {
            "nodectl/health" if self.is_draining => {
                Some((StatusCode::SERVICE_UNAVAILABLE, "draining\n".into()))
            }
            "nodectl/health" if !has_routes => Some((StatusCode::SERVICE_UNAVAILABLE, "starting\n".into())),
            "nodectl/health" => Some((StatusCode::OK, "ok\n".into())),
            other => {
                let token = other.strip_prefix("acme-challenge/")?;
                if self.probe_prefix.as_ref().is_some_and(|prefix| token.starts_with(prefix)) {
                    return Some((StatusCode::OK, PROBE_RESPONSE.into()));
                }
                Some((StatusCode::OK, self.challenges.get(token)?.clone()))
            }
        }
    }
}
