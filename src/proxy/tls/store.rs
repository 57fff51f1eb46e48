//! The certificates by name. Adding or removing one costs the same however many there are, and a key is parsed
//! only for its first handshake.

use imbl::{OrdMap, OrdSet};
use nodectl_model::edge::EdgeCertificate;
use nodectl_model::ingress::certificate_set::{CertificateId, ServedCertificate};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

pub(super) type LoadError = Box<dyn std::error::Error>;

/// Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    by_id: OrdMap<CertificateId, Arc<Entry>>,
    /// By exact or wildcard name. No list is empty.
    by_name: OrdMap<String, Vec<Arc<Entry>>>,
    /// The names that are IP addresses.
    addresses: OrdSet<String>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub served: Arc<ServedCertificate>,
    key: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl Entry {
    /// Logs and skips an unusable certificate, so that it cannot take other sites down.
    pub fn key(&self) -> Option<&Arc<CertifiedKey>> {
        let certificate = &self.served.certificate;
        let log = |error: &LoadError| tracing::error!(%error, ?certificate, "could not load a certificate");
        self.key.get_or_init(|| load(certificate).inspect_err(log).ok()).as_ref()
    }
}

impl Store {
    pub fn add(&mut self, id: CertificateId, served: Arc<ServedCertificate>) {
        if self.by_id.contains_key(&id) {
            return;
        }

        let entry = Arc::new(Entry { served, key: OnceLock::new() });
        for host in &entry.served.certificate.hosts {
            self.by_name.entry(host.clone()).or_default().push(Arc::clone(&entry));
            if host.parse::<IpAddr>().is_ok() {
                self.addresses.insert(host.clone());
            }
        }
        self.by_id.insert(id, entry);
    }

    pub fn remove(&mut self, id: CertificateId) {
        let Some(entry) = self.by_id.remove(&id) else { return };
        for host in &entry.served.certificate.hosts {
            let Some(entries) = self.by_name.get_mut(host) else { continue };
            entries.retain(|other| !Arc::ptr_eq(other, &entry));
            if entries.is_empty() {
                self.by_name.remove(host);
                self.addresses.remove(host);
            }
        }
    }

    pub fn named(&self, name: &str) -> &[Arc<Entry>] {
        self.by_name.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Stands in for a missing server name: clients send none when they connect to an IP address.
    pub fn default_name(&self) -> Option<&str> {
        let first = || self.by_name.get_min().map(|(name, _)| name);
        self.addresses.get_min().or_else(first).map(String::as_str)
    }
}

pub(super) fn load(certificate: &EdgeCertificate) -> Result<Arc<CertifiedKey>, LoadError> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain_pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = any_supported_type(&PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes())?)?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}
