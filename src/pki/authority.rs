//! The cluster's certificate authority. Its key is in each server's keyring and nowhere else.

use super::{Credentials, Error, Identity, Role};
use nodectl_model::time::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::time::Duration;
use time::OffsetDateTime;

/// The DNS name shared by all server certificates.
pub const SERVERS: &str = "servers.nodectl.invalid";

/// How long a node's certificate is valid.
pub const SHORT_LIVED: Duration = Duration::from_secs(24 * 3600);
/// Allows for clock skew, which could make a new certificate not yet valid on another node.
const BACKDATED: Duration = Duration::from_secs(2 * 3600);
/// Lifetime of the CA certificate. It outlives machines and can be reissued with the same key.
const AUTHORITY_DAYS: u64 = 20 * 366;

/// Issues certificates.
pub struct Authority {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Generates the CA of a new cluster.
    ///
    /// # Errors
    /// The system's random source fails.
    pub fn generate(cluster: u128, now: Timestamp) -> Result<Self, Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let params = authority_params(format!("nodectl cluster {cluster:032x}"), now);
        let certificate = params.self_signed(&key)?.der().clone();
        Self::of(certificate, key)
    }

    /// Generates another CA, and an endorsement through which clients that trust this one accept it. No
    /// certificate leads back: those of this CA mean nothing to a node that trusts only the new one.
    pub(super) fn successor(
        &self,
        cluster: u128,
        now: Timestamp,
    ) -> Result<(Self, CertificateDer<'static>), Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        // A name of its own, because clients look issuers up by name.
        let serial = nodectl_base::clock::random_u64();
        let mut params =
            authority_params(format!("nodectl cluster {cluster:032x} {:08x}", serial >> 32), now);
        let certificate = params.self_signed(&key)?.der().clone();

        // Later endorsements come below this one.
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.use_authority_key_identifier_extension = true;
        let endorsement = params.signed_by(&key, &self.issuer)?.der().clone();
        Ok((Self::of(certificate, key)?, endorsement))
    }

    /// # Errors
    /// The certificate or key is malformed, or they do not match.
    pub fn from_parts(certificate: CertificateDer<'static>, key_der: &[u8]) -> Result<Self, Error> {
        let key = KeyPair::try_from(key_der)?;
        use x509_parser::prelude::FromDer;
        let (_, parsed) = x509_parser::certificate::X509Certificate::from_der(&certificate)
            .map_err(|error| Error::refused(format!("the CA certificate cannot be read ({error})")))?;
        if parsed.public_key().subject_public_key.data != key.public_key_raw() {
            return Err(Error::refused("the CA key does not match its certificate"));
        }
        Self::of(certificate, key)
    }

    fn of(certificate: CertificateDer<'static>, key: KeyPair) -> Result<Self, Error> {
        let issuer = Issuer::from_ca_cert_der(&certificate, key)?;
        Ok(Self { certificate, issuer })
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub fn certificate_pem(&self) -> String {
        super::keyring::armour("CERTIFICATE", &self.certificate)
    }

    /// The private key as PKCS #8. Only for storing in a keyring.
    pub fn key_der(&self) -> &[u8] {
        self.issuer.key().serialized_der()
    }

    /// Issues a certificate for the key in `request` (PKCS #10, DER). Only the public key is taken from the
    /// request; `identity` sets the names.
    ///
    /// # Errors
    /// The request is malformed, or not signed with the key in it.
    pub fn issue(
        &self,
        request: &[u8],
        identity: Identity,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<CertificateDer<'static>, Error> {
        let mut request = parse_request(request)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = name(format!("{} {:032x}", identity.role, identity.id));

        let uri = identity.to_string();
        params.subject_alt_names = vec![SanType::URI(uri.as_str().try_into()?)];
        if identity.role == Role::Server {
            // For clients that verify a host name rather than a URI name, such as metrics scrapers.
            params.subject_alt_names.push(SanType::DnsName(SERVERS.try_into()?));
        }

        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = at(back(now));
        params.not_after = at(now.saturating_add(lifetime));
        params.use_authority_key_identifier_extension = true;
        request.params = params;

        Ok(request.signed_by(&self.issuer)?.der().clone())
    }

    /// A server certificate for host names and IP addresses, without a cluster identity.
    pub(super) fn issue_for_hosts(
        &self,
        key: &KeyPair,
        hosts: Vec<String>,
        now: Timestamp,
    ) -> Result<CertificateDer<'static>, Error> {
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name = name("nodectl API".to_owned());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.not_before = at(back(now));
        params.not_after = at(now.saturating_add(SHORT_LIVED));
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.der().clone())
    }

    /// Generates a key and its certificate, for local use by a server or its proxy.
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn credentials(
        &self,
        identity: Identity,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<Credentials, Error> {
        let request = Request::generate()?;
        let certificate = self.issue(request.der(), identity, now, lifetime)?;
        request.into_credentials(certificate, self.certificate.clone())
    }
}

/// A locally generated key and its certificate signing request.
pub struct Request {
    key: KeyPair,
    der: Vec<u8>,
}

impl Request {
    /// # Errors
    /// The system's random source fails.
    pub fn generate() -> Result<Self, Error> {
        Self::of(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
    }

    /// A request for the key that `credentials` already have.
    ///
    /// # Errors
    /// The key is malformed.
    pub fn for_key_of(credentials: &Credentials) -> Result<Self, Error> {
        Self::of(KeyPair::try_from(credentials.key())?)
    }

    fn of(key: KeyPair) -> Result<Self, Error> {
        let der = CertificateParams::default().serialize_request(&key)?.der().to_vec();
        Ok(Self { key, der })
    }

    /// SHA-256 of the public key in `request`, whose signature proves that the sender has the private key.
    ///
    /// # Errors
    /// The request is malformed, or not signed with the key in it.
    pub fn key_hash(request: &[u8]) -> Result<[u8; 32], Error> {
        use rcgen::PublicKeyData;
        use sha2::Digest;
        Ok(sha2::Sha256::digest(parse_request(request)?.public_key.der_bytes()).into())
    }

    /// PKCS #10.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Combines the issued certificate with this request's key.
    ///
    /// # Errors
    /// The certificate is not for this key, or names no identity.
    pub fn into_credentials(
        self,
        certificate: CertificateDer<'static>,
        authority: CertificateDer<'static>,
    ) -> Result<Credentials, Error> {
        use x509_parser::prelude::FromDer;

        let is_ours =
            x509_parser::certificate::X509Certificate::from_der(&certificate).is_ok_and(|(_, parsed)| {
                parsed.public_key().subject_public_key.data == self.key.public_key_raw()
            });
        if !is_ours {
            return Err(Error::refused("the certificate that was issued is for another key"));
        }

        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.serialize_der()));
        Credentials::new(vec![certificate, authority.clone()], key, vec![authority])
    }
}

fn parse_request(request: &[u8]) -> Result<CertificateSigningRequestParams, Error> {
    CertificateSigningRequestParams::from_der(&request.into())
        .map_err(|error| Error::refused(format!("the certificate request cannot be used ({error})")))
}

fn authority_params(common_name: String, now: Timestamp) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    // A year earlier, in case the clock of the first node runs ahead.
    params.not_before = at(Timestamp::from_unix_ms(now.unix_ms.saturating_sub(366 * 86_400_000)));
    params.not_after = at(now.saturating_add(Duration::from_secs(AUTHORITY_DAYS * 86_400)));
    params
}

pub(super) fn name(common: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    name
}

pub(super) fn back(now: Timestamp) -> Timestamp {
    Timestamp::from_unix_ms(now.unix_ms.saturating_sub(BACKDATED.as_millis() as u64))
}

pub(super) fn at(time: Timestamp) -> OffsetDateTime {
    let seconds = i64::try_from(time.unix_ms / 1000).unwrap_or(i64::MAX);
    // Fails only after the year 9999, which no caller requests.
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}
