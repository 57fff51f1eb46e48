//! TLS trust for outside services: the system's CAs, plus the certificates that the operator configured.

use nodectl_model::syntax::text::without_mark;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// Debian and Arch, Fedora, SUSE, Alpine.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The usable certificates in PEM text.
pub fn parse_certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    let certificates = CertificateDer::pem_slice_iter(without_mark(pem).as_bytes());
    certificates.map_while(Result::ok).filter(|der| webpki::anchor_from_trusted_cert(der).is_ok()).collect()
}

/// The cryptography of every TLS connection.
pub fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}

/// Trusts the system's CAs and the certificates in `ca_pem`.
pub fn client_config(ca_pem: &str) -> ClientConfig {
    config_with(Verifier::new(ca_pem))
}

/// Trusts nobody, and reads no file: for a client that speaks only plain HTTP.
pub fn unused_config() -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .expect("aws-lc supports the default TLS versions")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth()
}

pub(super) fn config_with(verifier: Verifier) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .expect("aws-lc supports the default TLS versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth()
}

/// Applies the checks of [`client_config`] to the DER chain of a finished handshake, for a library
/// that takes no verifier. The handshake must have proven that the server has the certificate's key.
pub fn verify_chain(ca_pem: &str, host: &str, chain: Vec<Vec<u8>>) -> Result<(), rustls::Error> {
    let chain: Vec<CertificateDer<'_>> = chain.into_iter().map(CertificateDer::from).collect();
    let (certificate, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let name = ServerName::try_from(host).map_err(|_| rustls::Error::UnsupportedNameType)?;

    Verifier::new(ca_pem)
        .verify_server_cert(certificate, intermediates, &name, &[], UnixTime::now())
        .map(drop)
}

/// Whether the text of a connection's error says that the server's certificate is not trusted.
/// The TLS error is nested in `io::Error`s that hide it from `source`, so only its text is left.
pub fn is_untrusted(error: &str) -> bool {
    error.contains("UnknownIssuer") || error.contains("CaUsedAsEndEntity")
}

/// Standard verification, except that a server may present a trusted certificate itself.
/// `openssl req -x509` marks self-signed certificates as CAs, which webpki rejects from a server,
/// and that command is how most private servers get theirs.
#[derive(Clone, Debug)]
pub(super) struct Verifier {
    roots: Arc<RootCertStore>,
    trusted: Arc<[CertificateDer<'static>]>,
    /// Accepted in place of the name that the connection is for.
    pub other_name: Option<ServerName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub fn new(ca_pem: &str) -> Self {
        let from_environment = std::env::var("SSL_CERT_FILE").ok();
        let mut bundles = from_environment.as_deref().into_iter().chain(SYSTEM_BUNDLES);
        let system = bundles.find_map(|path| std::fs::read(path).ok()).unwrap_or_default();

        let trusted =
            [parse_certificates(ca_pem), parse_certificates(&String::from_utf8_lossy(&system))].concat();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());

        let algorithms = provider().signature_verification_algorithms;
        Verifier { roots: Arc::new(roots), trusted: trusted.into(), other_name: None, algorithms }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let is_trusted_itself = self.trusted.iter().any(|trusted| trusted == certificate)
            && x509_parser::parse_x509_certificate(certificate)
                .is_ok_and(|(_, x509)| x509.validity().is_valid());
        if !is_trusted_itself {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }

        if self.other_name.as_ref().is_none_or(|other| verify_server_name(&parsed, other).is_err()) {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
