//! Selects the certificate for a handshake by its server name (SNI).

use super::ACME_ALPN;
use super::store::{LoadError, Store};
use nodectl_base::clock;
use nodectl_model::edge::{Challenge, EdgeCertificate, EdgeConfig, wildcard_for};
use nodectl_model::ids::AppKey;
use nodectl_model::ingress::certificate_set::{CertificateChanges, CertificateId, ServedCertificate};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{SignatureAlgorithm, SignatureScheme};
use sha2::{Digest, Sha256};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};

#[derive(Debug, Default)]
pub struct CertificateResolver {
    store: Store,
    /// The certificates in `store` that came within the configuration.
    inline: HashSet<CertificateId>,
    /// tls-alpn-01 responses by host.
    challenges: HashMap<String, Arc<CertifiedKey>>,
    /// Self-signed on first use, for hosts that wait for their first certificate. A CDN that redirects HTTP to
    /// HTTPS must complete a handshake before it can pass on an http-01 request.
    temporary: HashMap<String, Arc<OnceLock<Option<Arc<CertifiedKey>>>>>,
}

impl CertificateResolver {
    /// `changes` apply to the certificates of `self` if `keeps_certificates`, and otherwise to none.
    pub fn updated(
        &self,
        config: &EdgeConfig,
        changes: CertificateChanges,
        keeps_certificates: bool,
    ) -> Self {
        let mut store = if keeps_certificates { self.store.clone() } else { Store::default() };
        changes.removed.into_iter().for_each(|id| store.remove(id));
        changes.added.into_iter().for_each(|(id, served)| store.add(id, served));

        let mut inline = HashSet::new();
        for certificate in &config.certificates {
            let id = inline_id(certificate);
            store.add(id, Arc::new(ServedCertificate { certificate: certificate.clone(), app: None }));
            inline.insert(id);
        }
        self.inline.difference(&inline).for_each(|id| store.remove(*id));

        let mut challenges = HashMap::new();
        for challenge in &config.challenges {
            match challenge_certificate(challenge) {
                Ok(key) => drop(challenges.insert(challenge.host.clone(), key)),
                Err(error) => tracing::error!(%error, challenge.host, "could not prepare tls-alpn-01"),
            }
        }

        let pending = config.pending_hosts.iter();
        let temporary =
            pending.map(|host| (host.clone(), self.temporary.get(host).cloned().unwrap_or_default()));
        Self { store, inline, challenges, temporary: temporary.collect() }
    }

    /// Whether a handshake for `host` gets a certificate, if only a temporary one.
    pub fn has_certificate(&self, host: &str) -> bool {
        let has = |name: &str| !self.store.named(name).is_empty() || self.temporary.contains_key(name);
        has(host) || wildcard_for(host).is_some_and(|name| has(&name))
    }

    pub fn has_pending_hosts(&self) -> bool {
        !self.temporary.is_empty()
    }

    /// Whether `host` waits for its first certificate, and no upload covers it meanwhile.
    pub fn awaits_certificate(&self, host: &str) -> bool {
        let has_upload = |name: &str| {
            let mut entries = self.store.named(name).iter();
            entries.any(|entry| !self.inline.contains(&inline_id(&entry.served.certificate)))
        };
        self.temporary.contains_key(host)
            && !has_upload(host)
            && !wildcard_for(host).is_some_and(|name| has_upload(&name))
    }

    /// The app that has `host` as an on-demand name.
    pub fn app_of(&self, host: &str) -> Option<&AppKey> {
        self.store.named(host).iter().find_map(|entry| entry.served.app.as_ref())
    }

    /// An expired certificate is the last resort: it gives the client a clearer error than none. ECDSA signs
    /// much faster than RSA.
    fn select(&self, host: &str, schemes: &[SignatureScheme], now_ms: u64) -> Option<Arc<CertifiedKey>> {
        let wildcard = wildcard_for(host).unwrap_or_default();
        let names = [(host, false), (wildcard.as_str(), true)];

        let entries = names.iter().flat_map(|(name, is_wildcard)| {
            self.store.named(name).iter().map(move |entry| (entry, *is_wildcard))
        });
        let usable = entries.filter_map(|(entry, is_wildcard)| {
            let key = entry.key().filter(|key| key.key.choose_scheme(schemes).is_some())?;
            let (not_after_ms, is_rsa) =
                (entry.served.certificate.not_after_ms, key.key.algorithm() == SignatureAlgorithm::RSA);
            Some(((not_after_ms <= now_ms, is_wildcard, is_rsa, Reverse(not_after_ms)), key))
        });

        let stored = usable.min_by_key(|(rank, _)| *rank).map(|(_, key)| Arc::clone(key));
        stored.or_else(|| names.iter().find_map(|(name, _)| self.temporary_key(name)))
    }

    fn temporary_key(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let log =
            |error: &LoadError| tracing::error!(%error, name, "could not create a temporary certificate");
        self.temporary.get(name)?.get_or_init(|| temporary_certificate(name).inspect_err(log).ok()).clone()
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().or(self.store.default_name())?.trim_end_matches('.');
        if hello.alpn().is_some_and(|protocols| protocols.eq([ACME_ALPN])) {
            return self.challenges.get(host).cloned();
        }
        self.select(host, hello.signature_schemes(), clock::now().unix_ms)
    }
}

fn inline_id(certificate: &EdgeCertificate) -> CertificateId {
    let hash = blake3::hash(certificate.chain_pem.as_bytes());
    hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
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
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let key = any_supported_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::store::load;

    fn updated(previous: &CertificateResolver, config: &EdgeConfig) -> CertificateResolver {
        previous.updated(config, CertificateChanges::default(), true)
    }

    #[test]
    fn changes_replace_one_certificate_and_keep_the_parsed_others() {
        let dir = tempfile::tempdir().unwrap();
        let ca = nodectl_pki::LocalCa::open(dir.path(), clock::now()).unwrap();
        let issue = |id: CertificateId, host: &str| {
            let certificate = ca.issue(vec![host.into()], clock::now()).unwrap();
            (id, Arc::new(ServedCertificate { certificate, app: None }))
        };
        let select = |resolver: &CertificateResolver, host: &str| {
            resolver.select(host, &[SignatureScheme::ECDSA_NISTP256_SHA256], 0)
        };

        let added = vec![issue(1, "a.test"), issue(2, "b.test"), issue(3, "c.test")];
        let config = EdgeConfig::default();
        let first = CertificateResolver::default().updated(
            &config,
            CertificateChanges { added, removed: vec![] },
            false,
        );
        let second = first.updated(
            &config,
            CertificateChanges { added: vec![issue(4, "b.test")], removed: vec![2, 3] },
            true,
        );

        assert!(Arc::ptr_eq(&select(&first, "a.test").unwrap(), &select(&second, "a.test").unwrap()));
        assert_ne!(select(&first, "b.test").unwrap().cert, select(&second, "b.test").unwrap().cert);
        assert!(first.has_certificate("c.test") && !second.has_certificate("c.test"));
        assert!(!second.updated(&config, CertificateChanges::default(), false).has_certificate("a.test"));
    }

    #[test]
    fn a_pending_host_has_a_temporary_certificate_until_another_covers_it() {
        const HOST: &str = "shop.example.com";
        let select = |resolver: &CertificateResolver, host| {
            resolver.select(host, &[SignatureScheme::ECDSA_NISTP256_SHA256], 0).map(|key| key.cert.clone())
        };
        let mut config = EdgeConfig { pending_hosts: vec![HOST.into()], ..EdgeConfig::default() };
        let first = updated(&CertificateResolver::default(), &config);
        assert!(select(&first, HOST).is_some() && select(&first, "blog.example.com").is_none());
        assert_eq!(first.store.default_name(), None);
        assert_eq!(select(&updated(&first, &config), HOST), select(&first, HOST));

        let dir = tempfile::tempdir().unwrap();
        let ca = nodectl_pki::LocalCa::open(dir.path(), clock::now()).unwrap();
        config.certificates.push(ca.issue(vec!["*.example.com".into()], clock::now()).unwrap());
        let issued = load(&config.certificates[0]).unwrap().cert.clone();
        assert_eq!(select(&updated(&first, &config), HOST), Some(issued));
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
        let resolver = updated(&CertificateResolver::default(), &config);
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
