//! Server certificates for ordinary HTTPS clients of the API port, such as docker and git.
//!
//! Members verify an identity, and ask for a name under `.invalid`. Other clients verify the host
//! name or address that they dialled, so they get a certificate for that, issued by the cluster's
//! CA during the handshake. It carries no identity and opens nothing in the cluster.

use super::{Error, SERVERS, SHORT_LIVED, SharedKeys};
use nodectl_base::clock;
use nodectl_model::time::Timestamp;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};

/// Keeps the certificate below the 64 KiB that clients accept.
const MAX_ADDRESSES: usize = 2_000;
/// Clients choose the names, so the cache needs a bound.
const MAX_CACHED: usize = 64;

#[derive(Clone)]
pub struct WebIssuer {
    pub keys: SharedKeys,
    /// The former CAs and their endorsements, in DER, for clients whose login or token predates a rotation.
    pub lineage: Arc<dyn Fn() -> Vec<Vec<u8>> + Send + Sync>,
    /// The addresses of all nodes. A client that dials an address sends no name, and it may have
    /// reached this server through a worker.
    pub addresses: Arc<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
}

impl WebIssuer {
    /// Extends a members' listener to ordinary clients and HTTP/1.1.
    pub fn extend(&self, config: &mut ServerConfig) {
        config.cert_resolver = Arc::new(Resolver {
            members: config.cert_resolver.clone(),
            issuer: self.clone(),
            cache: Mutex::default(),
        });
        config.alpn_protocols.push(b"http/1.1".to_vec());
    }

    fn names(&self, server_name: Option<&str>) -> Vec<String> {
        match server_name {
            Some(name) => vec![name.to_owned()],
            None => {
                let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
                let addresses = loopback.into_iter().chain((self.addresses)()).take(MAX_ADDRESSES);
                addresses.map(|address| address.to_string()).chain([SERVERS.to_owned()]).collect()
            }
        }
    }

    fn issue(&self, names: Vec<String>) -> Result<CertifiedKey, Error> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let authority = self.keys.get().current.authority.clone();
        let chain =
            vec![authority.issue_for_hosts(&key, names, clock::now())?, authority.certificate().clone()];
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        Ok(CertifiedKey::new(chain, rustls::crypto::aws_lc_rs::sign::any_supported_type(&key)?))
    }
}

struct Resolver {
    members: Arc<dyn ResolvesServerCert>,
    issuer: WebIssuer,
    /// A browser's user accepts one particular certificate, so a handshake must present it again.
    cache: Mutex<BTreeMap<Vec<String>, Issued>>,
}

struct Issued {
    key: Arc<CertifiedKey>,
    at: Timestamp,
}

impl Resolver {
    fn certificate(&self, server_name: Option<&str>) -> Result<Arc<CertifiedKey>, Error> {
        let (names, now) = (self.issuer.names(server_name), clock::now());
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.retain(|_, issued| issued.at <= now && now < issued.at.saturating_add(SHORT_LIVED / 2));
        if let Some(issued) = cache.get(&names) {
            return Ok(issued.key.clone());
        }

        let key = Arc::new(self.issuer.issue(names.clone())?);
        if cache.len() >= MAX_CACHED {
            cache.pop_last();
        }
        cache.insert(names, Issued { key: key.clone(), at: now });

        Ok(key)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.server_name() == Some(SERVERS) {
            let mut key = CertifiedKey::clone(&*self.members.resolve(hello)?);
            key.cert.extend((self.issuer.lineage)().into_iter().map(Into::into));
            return Some(Arc::new(key));
        }
        if hello.server_name().is_some_and(|name| name.ends_with(".invalid")) {
            return self.members.resolve(hello);
        }
        let issued = self.certificate(hello.server_name());
        issued.inspect_err(|error| tracing::debug!(%error, "could not issue a certificate")).ok()
    }
}
