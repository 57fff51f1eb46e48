//! TLS towards clients: protocol versions, ALPN and session resumption. `resolver.rs` picks the
//! certificate. TLS between nodes is in `hop/`.

mod resolver;
mod store;

pub use resolver::CertificateResolver;

use nodectl_base::outbound::tls::provider;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::ServerSessionMemoryCache;
use std::sync::Arc;

/// The ALPN protocol of tls-alpn-01 validation (RFC 8737). It carries no application data.
pub const ACME_ALPN: &[u8] = b"acme-tls/1";
/// Only TLS 1.2 clients without ticket support use the cache.
const CACHED_SESSIONS: usize = 4096;

/// Builds the server configuration. It keeps the ticket keys and session cache of `previous`, so
/// clients can resume across certificate changes.
pub fn server_config(
    resolver: Arc<CertificateResolver>,
    previous: Option<&ServerConfig>,
) -> Result<ServerConfig, rustls::Error> {
    if let Some(previous) = previous {
        let mut config = previous.clone();
        config.cert_resolver = resolver;
        return Ok(config);
    }

    let mut config = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    config.alpn_protocols =
        vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec(), ACME_ALPN.to_vec()];
    config.ticketer = Ticketer::new()?;
    config.session_storage = ServerSessionMemoryCache::new(CACHED_SESSIONS);

    Ok(config)
}
