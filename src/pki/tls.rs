//! Mutual TLS 1.3 between cluster members. Both sides present a certificate from the cluster CA and
//! are identified by its URI name. Host names and public CAs are ignored.

use super::token::pin_of;
use super::{Credentials, Error, Identity, Role, identity_of, validity_of};
use nodectl_base::clock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// How long after expiry a certificate can still be used for renewal. A node that was off over a holiday
/// rejoins by itself, unless it was removed.
pub const RENEWABLE: Duration = Duration::from_secs(90 * 86_400);

/// The current credentials, which can be replaced while connections stay open.
#[derive(Clone, Debug)]
pub struct Rotating(Arc<watch::Sender<Credentials>>);

impl Rotating {
    pub fn new(credentials: Credentials) -> Self {
        Self(Arc::new(watch::Sender::new(credentials)))
    }
    pub fn current(&self) -> Credentials {
        self.0.borrow().clone()
    }
    pub fn replace(&self, credentials: Credentials) {
        self.0.send_replace(credentials);
    }
    pub fn subscribe(&self) -> watch::Receiver<Credentials> {
        self.0.subscribe()
    }
}

/// The peer of a connection, as identified by its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub identity: Identity,
    /// The certificate has expired, or a clock that ran ahead dated it. It may only be used for renewal.
    pub expired: bool,
}

/// Identifies the peer from a chain that the handshake has already verified.
///
/// # Errors
/// The chain names no identity.
pub fn peer_of(chain: &[CertificateDer<'_>]) -> Result<Peer, Error> {
    let own = chain.first().ok_or_else(|| Error::refused("there is no certificate"))?;
    let (not_before, not_after) = validity_of(own)?;
    Ok(Peer { identity: identity_of(own)?, expired: !(not_before..=not_after).contains(&clock::now()) })
}

/// The peer that a client expects to reach.
#[derive(Clone, Debug)]
pub struct Expect {
    pub roles: Vec<Role>,
    /// `None`: any member with such a role.
    pub id: Option<u128>,
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(nodectl_base::outbound::tls::provider())
}

/// TLS configuration for a listener. If `require_certificate` is false, clients without a certificate are
/// accepted and the listener must authorize them. Certificates from another CA are always rejected. With
/// `renewal`, an expired or not yet valid certificate is accepted and [`Peer::expired`] is set.
///
/// # Errors
/// The credentials cannot be used.
pub fn server_config(
    credentials: &Credentials,
    require_certificate: bool,
    renewal: bool,
) -> Result<ServerConfig, Error> {
    let verifier = Verifier::new(credentials, renewal)?;
    let verifier = FromClients { verifier, require_certificate };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(credentials.chain().to_vec(), credentials.key().clone_key())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of a certificate that has expired meanwhile.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// TLS configuration for a client that has cluster credentials.
///
/// # Errors
/// The credentials cannot be used.
pub fn client_config(credentials: &Credentials, expect: Expect) -> Result<ClientConfig, Error> {
    let verifier = Verifier::new(credentials, false)?;
    let verifier = FromServers { verifier, expect };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(credentials.chain().to_vec(), credentials.key().clone_key())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// As [`client_config`], for a connection that is relayed for someone else: it shows no certificate, and leaves the
/// version of HTTP open.
///
/// # Errors
/// The credentials cannot be used.
pub fn anonymous_client_config(credentials: &Credentials, expect: Expect) -> Result<ClientConfig, Error> {
    let verifier = FromServers { verifier: Verifier::new(credentials, false)?, expect };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// TLS configuration for a client that has only the CA pin from a token.
///
/// # Errors
/// Never in practice: the provider supports TLS 1.3.
pub fn joining_config(pin: [u8; 32]) -> Result<(ClientConfig, Arc<Pinned>), Error> {
    let pinned = Arc::new(Pinned { pin, found: Mutex::new(None), provider: provider() });
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(pinned.clone())
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok((config, pinned))
}

/// Verifies that a chain leads to the cluster's authority, and names a member of this cluster.
#[derive(Debug)]
struct Verifier {
    roots: Vec<CertificateDer<'static>>,
    cluster: u128,
    provider: Arc<CryptoProvider>,
    renewal: bool,
}

impl Verifier {
    fn new(credentials: &Credentials, renewal: bool) -> Result<Self, Error> {
        Ok(Self {
            roots: credentials.roots().to_vec(),
            cluster: credentials.identity().cluster,
            provider: provider(),
            renewal,
        })
    }

    fn verify(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
        usage: webpki::KeyUsage,
    ) -> Result<Identity, rustls::Error> {
        let mut at = now;
        if self.renewal {
            let (from, until) = validity_of(own).map_err(refused)?;
            let until = Duration::from_millis(until.unix_ms);
            let age = Duration::from_secs(now.as_secs()).saturating_sub(until);
            if !age.is_zero() && age < RENEWABLE {
                at = UnixTime::since_unix_epoch(until);
            }
            at = at.max(UnixTime::since_unix_epoch(Duration::from_millis(from.unix_ms)));
        }

        verify_chain(&self.provider, &self.roots, own, between, at, usage)?;
        let identity = identity_of(own).map_err(refused)?;
        if identity.cluster != self.cluster {
            return Err(refused(Error::refused("the certificate belongs to another cluster")));
        }

        Ok(identity)
    }
}

/// Whether one of `roots` signed `certificate`, whether or not that has expired.
pub(super) fn is_issued_by(roots: &[CertificateDer<'_>], certificate: &CertificateDer<'_>) -> bool {
    validity_of(certificate).is_ok_and(|(_, until)| {
        let at = UnixTime::since_unix_epoch(Duration::from_millis(until.unix_ms));
        verify_chain(&provider(), roots, certificate, &[], at, webpki::KeyUsage::client_auth()).is_ok()
    })
}

fn verify_chain(
    provider: &CryptoProvider,
    roots: &[CertificateDer<'_>],
    own: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    at: UnixTime,
    usage: webpki::KeyUsage,
) -> Result<(), rustls::Error> {
    let anchors: Vec<_> = roots
        .iter()
        .map(webpki::anchor_from_trusted_cert)
        .collect::<Result<_, _>>()
        .map_err(|_| rustls::Error::InvalidCertificate(CertificateError::BadEncoding))?;

    let parsed = webpki::EndEntityCert::try_from(own)
        .map_err(|_| rustls::Error::InvalidCertificate(CertificateError::BadEncoding))?;
    parsed
        .verify_for_usage(
            provider.signature_verification_algorithms.all,
            &anchors,
            between,
            at,
            usage,
            None,
            None,
        )
        .map(drop)
        .map_err(|error| match error {
            webpki::Error::CertExpired { .. } => CertificateError::Expired.into(),
            webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
            webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
            other => CertificateError::Other(rustls::OtherError(Arc::new(other))).into(),
        })
}

/// Describes a connection error for users. rustls would print certificate errors, including ours, as variant
/// names.
pub fn reason(error: &std::io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(fault)) = inner else { return error.to_string() };
    if let CertificateError::Other(other) = fault
        && let Some(own) = other.0.downcast_ref::<Error>()
    {
        return own.to_string();
    }

    match fault {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate has expired: check the clocks on both machines".into()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet: check the clocks on both machines".into()
        }
        _ => "its certificate was not issued by the cluster: the address is wrong or the \
         connection is being intercepted"
            .into(),
    }
}

fn refused(error: Error) -> rustls::Error {
    CertificateError::Other(rustls::OtherError(Arc::new(error))).into()
}

/// Implements the signature methods common to all verifiers, using the provider in the named field.
macro_rules! signatures {
    ($($provider:ident).+) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let known = &self.$($provider).+.signature_verification_algorithms;
            verify_tls12_signature(message, certificate, signature, known)
        }
        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let known = &self.$($provider).+.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signature, known)
        }
        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.$($provider).+.signature_verification_algorithms.supported_schemes()
        }
    };
}

#[derive(Debug)]
struct FromClients {
    verifier: Verifier,
    require_certificate: bool,
}

impl ClientCertVerifier for FromClients {
    fn client_auth_mandatory(&self) -> bool {
        self.require_certificate
    }
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }
    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verifier.verify(own, between, now, webpki::KeyUsage::client_auth())?;
        Ok(ClientCertVerified::assertion())
    }
    signatures!(verifier.provider);
}

#[derive(Debug)]
struct FromServers {
    verifier: Verifier,
    expect: Expect,
}

impl ServerCertVerifier for FromServers {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let identity = self.verifier.verify(own, between, now, webpki::KeyUsage::server_auth())?;
        if !self.expect.roles.contains(&identity.role) {
            let roles: Vec<_> = self.expect.roles.iter().map(|role| role.as_str()).collect();
            return Err(refused(Error::refused(format!(
                "it is a {}, not a {}",
                identity.role,
                roles.join(" or a ")
            ))));
        }
        if self.expect.id.is_some_and(|id| id != identity.id) {
            return Err(refused(Error::refused("another node answers at this address")));
        }

        Ok(ServerCertVerified::assertion())
    }
    signatures!(verifier.provider);
}

/// Verifies a server against a CA pin, and records its identity and CA certificate.
#[derive(Debug)]
pub struct Pinned {
    pin: [u8; 32],
    found: Mutex<Option<(Identity, CertificateDer<'static>)>>,
    provider: Arc<CryptoProvider>,
}

impl Pinned {
    /// The server's identity and the CA certificate. `None` before the handshake.
    pub fn found(&self) -> Option<(Identity, CertificateDer<'static>)> {
        self.found.lock().expect("no panic while it is locked").clone()
    }
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let authority = between
            .iter()
            .find(|certificate| pin_of(certificate).is_ok_and(|pin| pin == self.pin))
            .ok_or_else(|| {
                refused(Error::refused(
                    "it does not belong to the cluster that the token is for (CA key mismatch)",
                ))
            })?;
        verify_chain(
            &self.provider,
            std::slice::from_ref(authority),
            own,
            between,
            now,
            webpki::KeyUsage::server_auth(),
        )?;
        // After a rotation the pin is that of a former CA, which has endorsed the current one.
        let is_issuer = |candidate: &&CertificateDer<'_>| is_issued_by(std::slice::from_ref(*candidate), own);
        let authority = between.first().filter(is_issuer).unwrap_or(authority);

        let identity = identity_of(own).map_err(refused)?;
        if identity.role != Role::Server {
            return Err(refused(Error::refused(format!("it is a {}: join through a server", identity.role))));
        }

        *self.found.lock().expect("no panic while it is locked") =
            Some((identity, authority.clone().into_owned()));
        Ok(ServerCertVerified::assertion())
    }
    signatures!(provider);
}
