//! Selects the certificate for a handshake by its server name (SNI).

use super::ACME_ALPN;
use nodectl_base::clock;
use nodectl_model::edge::{Challenge, EdgeCertificate, EdgeConfig, wildcard_for};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{SignatureAlgorithm, SignatureScheme};
use sha2::{Digest, Sha256};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

type LoadError = Box<dyn std::error::Error>;

#[derive(Debug, Default)]
pub struct CertificateResolver {
    /// By exact or wildcard name, the preferred certificate first.
    by_name: HashMap<String, Vec<Candidate>>,
    /// Stands in for a missing server name: clients send none when they connect to an IP address.
    default_name: Option<String>,
    /// tls-alpn-01 responses by host.
    challenges: HashMap<String, Arc<CertifiedKey>>,
    /// Self-signed, for hosts that wait for their first certificate. A CDN that redirects HTTP to HTTPS
    /// must complete a handshake before it can pass on an http-01 request.
    temporary: HashMap<String, Arc<CertifiedKey>>,
    /// By hash of the chain. Parsing an RSA key is slow, so an update reuses the unchanged ones.
    loaded: HashMap<blake3::Hash, Arc<CertifiedKey>>,
}

#[derive(Debug)]
struct Candidate {
    key: Arc<CertifiedKey>,
    not_after_ms: u64,
}

impl CertificateResolver {
    /// Logs and skips an unusable certificate, so that it cannot take other sites down.
    pub fn new(config: &EdgeConfig, previous: &Self) -> Self {
        let mut resolver = Self::default();
        for certificate in &config.certificates {
            if let Err(error) = resolver.add(certificate, previous) {
                tracing::error!(%error, ?certificate, "could not load a certificate");
            }
        }

        for candidates in resolver.by_name.values_mut() {
            // ECDSA signs much faster than RSA.
            candidates.sort_by_key(|one| {
                (one.key.key.algorithm() == SignatureAlgorithm::RSA, Reverse(one.not_after_ms))
            });
        }

        resolver.default_name =
            resolver.by_name.keys().min_by_key(|name| (name.parse::<IpAddr>().is_err(), *name)).cloned();
        for challenge in &config.challenges {
            match challenge_certificate(challenge) {
                Ok(key) => drop(resolver.challenges.insert(challenge.host.clone(), key)),
                Err(error) => tracing::error!(%error, challenge.host, "could not prepare tls-alpn-01"),
            }
        }
        for host in &config.pending_hosts {
            match previous.temporary.get(host).cloned().map_or_else(|| temporary_certificate(host), Ok) {
                Ok(key) => drop(resolver.temporary.insert(host.clone(), key)),
                Err(error) => tracing::error!(%error, host, "could not create a temporary certificate"),
            }
        }

        resolver
    }

    fn add(&mut self, certificate: &EdgeCertificate, previous: &Self) -> Result<(), LoadError> {
        let hash = blake3::hash(certificate.chain_pem.as_bytes());
        let key = previous.loaded.get(&hash).cloned().map_or_else(|| load(certificate), Ok)?;
        for host in &certificate.hosts {
            let candidate = Candidate { key: Arc::clone(&key), not_after_ms: certificate.not_after_ms };
            self.by_name.entry(host.clone()).or_default().push(candidate);
        }
        self.loaded.insert(hash, key);
        Ok(())
    }

    /// Exact matches, then wildcards.
    fn candidates(&self, host: &str) -> impl Iterator<Item = &Candidate> {
        let wildcard = wildcard_for(host).and_then(|name| self.by_name.get(&name));
        self.by_name.get(host).into_iter().chain(wildcard).flatten()
    }

    /// An expired certificate is the last resort: it gives the client a clearer error than none.
    fn select(&self, host: &str, schemes: &[SignatureScheme], now_ms: u64) -> Option<Arc<CertifiedKey>> {
        let usable = self.candidates(host).filter(|one| one.key.key.choose_scheme(schemes).is_some());
        let stored = usable.min_by_key(|one| one.not_after_ms <= now_ms).map(|one| &one.key);
        stored.or_else(|| self.temporary.get(host)).cloned()
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().or(self.default_name.as_deref())?.trim_end_matches('.');
        if hello.alpn().is_some_and(|protocols| protocols.eq([ACME_ALPN])) {
            return self.challenges.get(host).cloned();
        }
        self.select(host, hello.signature_schemes(), clock::now().unix_ms)
    }
}

fn load(certificate: &EdgeCertificate) -> Result<Arc<CertifiedKey>, LoadError> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain_pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = any_supported_type(&PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes())?)?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// The self-signed certificate of RFC 8737 §3.
fn challenge_certificate(challenge: &Challenge) -> Result<Arc<CertifiedKey>, LoadError> {
    let mut params = rcgen::CertificateParams::new([challenge.host.clone()])?;
    let digest = Sha256::digest(&challenge.key_authorization);
    params.custom_extensions = vec![rcgen::CustomExtension::new_acme_identifier(&digest)];
    self_signed(&params)
}

fn temporary_certificate(host: &str) -> Result<Arc<CertifiedKey>, LoadError> {
    let mut params = rcgen::CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, "nodectl temporary certificate");
    self_signed(&params)
}

fn self_signed(params: &rcgen::CertificateParams) -> Result<Arc<CertifiedKey>, LoadError> {
    let key = rcgen::KeyPair::generate()?;
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let key = any_supported_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_host_has_a_temporary_certificate_until_another_covers_it() {
        const HOST: &str = "shop.example.com";
        let select = |resolver: &CertificateResolver, host| {
            resolver.select(host, &[SignatureScheme::ECDSA_NISTP256_SHA256], 0).map(|key| key.cert.clone())
        };
        let mut config = EdgeConfig { pending_hosts: vec![HOST.into()], ..EdgeConfig::default() };
        let first = CertificateResolver::new(&config, &CertificateResolver::default());
        assert!(select(&first, HOST).is_some() && select(&first, "blog.example.com").is_none());
        assert_eq!(first.default_name, None);
        assert_eq!(select(&CertificateResolver::new(&config, &first), HOST), select(&first, HOST));

        let dir = tempfile::tempdir().unwrap();
        let ca = nodectl_pki::LocalCa::open(dir.path(), clock::now()).unwrap();
        config.certificates.push(ca.issue(vec!["*.example.com".into()], clock::now()).unwrap());
        let issued = load(&config.certificates[0]).unwrap().cert.clone();
        assert_eq!(select(&CertificateResolver::new(&config, &first), HOST), Some(issued));
    }

    #[test]
    fn an_exact_name_beats_a_wildcard_until_it_expires() {
        let dir = tempfile::tempdir().unwrap();
        let ca = nodectl_pki::LocalCa::open(dir.path(), clock::now()).unwrap();
        let issue = |(host, not_after_ms): (&str, u64)| {
            let mut certificate = ca.issue(vec![host.into()], clock::now()).unwrap();
            certificate.not_after_ms = not_after_ms;
            certificate
        };
        let certificates = [("*.example.com", 200), ("shop.example.com", 100)].map(issue);
        let [wildcard, exact] = certificates.each_ref().map(|one| Some(load(one).unwrap().cert.clone()));

        let config = EdgeConfig { certificates: certificates.into(), ..EdgeConfig::default() };
        let resolver = CertificateResolver::new(&config, &CertificateResolver::default());
        let select = |host, now_ms| {
            resolver
                .select(host, &[SignatureScheme::ECDSA_NISTP256_SHA256], now_ms)
                .map(|key| key.cert.clone())
        };
        assert_eq!(select("shop.example.com", 50), exact);
        assert_eq!(select("shop.example.com", 150), wildcard);
        assert_eq!(select("blog.example.com", 250), wildcard);
        assert_eq!(select("example.com", 50), None);
    }
}
