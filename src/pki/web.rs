//! Server certificates for ordinary HTTPS clients of the API port, such as docker and git.
//!
//! Members verify an identity, and ask for a name under `.invalid`. Other clients verify the host
//! name or address that they dialled, so they get a certificate for that, issued by the cluster's
//! CA during the handshake. It carries no identity and opens nothing in the cluster.

use super::{Authority, Error, SERVERS};
use crate::clock;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// Keeps the certificate below the 64 KiB that clients accept.
const MAX_ADDRESSES: usize = 2_000;

#[derive(Clone)]
pub(crate) struct WebIssuer {
    pub authority: Arc<Authority>,
    /// The addresses of all nodes. A client that dials an address sends no name, and it may have
    /// reached this server through a worker.
    pub addresses: Arc<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
}

impl WebIssuer {
    /// Extends a members' listener to ordinary clients and HTTP/1.1.
    pub fn extend(&self, config: &mut ServerConfig) {
        config.cert_resolver =
            Arc::new(Resolver { members: config.cert_resolver.clone(), issuer: self.clone() });
        config.alpn_protocols.push(b"http/1.1".to_vec());
    }

    fn issue(&self, server_name: Option<&str>) -> Result<CertifiedKey, Error> {
        let names = match server_name {
            Some(name) => vec![name.to_owned()],
            None => {
                let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
                let addresses = loopback.into_iter().chain((self.addresses)()).take(MAX_ADDRESSES);
                addresses.map(|address| address.to_string()).chain([SERVERS.to_owned()]).collect()
            }
        };
        let key = rcgen::KeyPair::generate()?;
        let chain = vec![
            self.authority.issue_for_hosts(&key, names, clock::now())?,
            self.authority.certificate().clone(),
        ];
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        Ok(CertifiedKey::new(chain, rustls::crypto::ring::sign::any_supported_type(&key)?))
    }
}

struct Resolver {
    members: Arc<dyn ResolvesServerCert>,
    issuer: WebIssuer,
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.server_name().is_some_and(|name| name.ends_with(".invalid")) {
            return self.members.resolve(hello);
        }
        let issued = self.issuer.issue(hello.server_name());
        issued
            .inspect_err(|error| tracing::debug!(%error, "could not issue a certificate"))
            .ok()
            .map(Arc::new)
    }
}
