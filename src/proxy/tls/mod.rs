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

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_base::clock;
    use nodectl_base::outbound::tls::client_config;
    use nodectl_model::edge::EdgeConfig;
    use nodectl_model::ingress::certificate_set::{CertificateChanges, ServedCertificate};
    use nodectl_pki::LocalCa;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    #[tokio::test]
    async fn https_and_outgoing_requests_use_post_quantum_key_exchange() {
        let dir = tempfile::tempdir().unwrap();
        let ca = LocalCa::open(dir.path(), clock::now()).unwrap();
        let certificate = ca.issue(vec!["a.test".into()], clock::now()).unwrap();
        let added = vec![(1, Arc::new(ServedCertificate { certificate, app: None }))];
        let changes = CertificateChanges { added, removed: vec![] };
        let resolver = CertificateResolver::default().updated(&EdgeConfig::default(), changes, false);
        let acceptor = TlsAcceptor::from(Arc::new(server_config(Arc::new(resolver), None).unwrap()));

        let root = std::fs::read_to_string(LocalCa::certificate_path(dir.path())).unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let dial =
            TlsConnector::from(Arc::new(client_config(&root))).connect("a.test".try_into().unwrap(), near);
        let (stream, _accepted) = tokio::try_join!(dial, acceptor.accept(far)).unwrap();
        let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
    }
}
