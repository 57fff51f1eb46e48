//! An identity is a URI name in a certificate: `nodectl://CLUSTER/ROLE/ID`, both as 32 hex digits.

use super::Error;
use nodectl_model::time::Timestamp;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt;
use std::sync::Arc;

/// The role of a certificate's holder. The API's table defines each role's permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A node that holds the replicated state.
    Server,
    /// A node that holds only the state of its own workloads.
    Worker,
    /// A node's proxy, which may only open hops.
    Proxy,
    /// The login of a cluster administrator.
    Operator,
    /// The login of a member of tenants. The cluster state has its roles.
    User,
}

impl Role {
    pub const ALL: [Role; 5] = [Role::Server, Role::Worker, Role::Proxy, Role::Operator, Role::User];

    pub fn as_str(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Worker => "worker",
            Role::Proxy => "proxy",
            Role::Operator => "operator",
            Role::User => "user",
        }
    }

    pub fn is_node(self) -> bool {
        matches!(self, Role::Server | Role::Worker)
    }

    pub fn is_login(self) -> bool {
        matches!(self, Role::Operator | Role::User)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An identity certified by the cluster CA. A node and its proxy share the node's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    pub cluster: u128,
    pub role: Role,
    pub id: u128,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nodectl://{:032x}/{}/{:032x}", self.cluster, self.role, self.id)
    }
}

impl Identity {
    /// The identity that a URI names; `None` for any other spelling.
    pub fn parse(uri: &str) -> Option<Self> {
        let mut parts = uri.strip_prefix("nodectl://")?.split('/');
        let (cluster, role, id) = (parts.next()?, parts.next()?, parts.next()?);
        let identity = Identity {
            cluster: u128::from_str_radix(cluster, 16).ok()?,
            role: Role::ALL.into_iter().find(|known| known.as_str() == role)?,
            id: u128::from_str_radix(id, 16).ok()?,
        };
        // Accept only the canonical spelling.
        (parts.next().is_none() && identity.to_string() == uri).then_some(identity)
    }
}

/// Returns the identity in a certificate. Does not verify the signature.
///
/// # Errors
/// The certificate is malformed or does not name exactly one nodectl identity.
pub fn identity_of(certificate: &CertificateDer<'_>) -> Result<Identity, Error> {
    let parsed = webpki::EndEntityCert::try_from(certificate)
        .map_err(|error| Error::refused(format!("the certificate cannot be read ({error})")))?;
    let mut names = parsed.valid_uri_names();
    match (names.next().and_then(Identity::parse), names.next()) {
        (Some(identity), None) => Ok(identity),
        _ => Err(Error::refused("the certificate does not name one member of a nodectl cluster")),
    }
}

/// Returns the start and end of a certificate's validity period.
///
/// # Errors
/// The certificate is malformed.
pub fn validity_of(certificate: &CertificateDer<'_>) -> Result<(Timestamp, Timestamp), Error> {
    use x509_parser::prelude::FromDer;
    let (_, parsed) = x509_parser::certificate::X509Certificate::from_der(certificate)
        .map_err(|error| Error::refused(format!("the certificate cannot be read ({error})")))?;
    let at = |time: &x509_parser::time::ASN1Time| {
        Timestamp::from_unix_ms(u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000))
    };
    Ok((at(&parsed.validity().not_before), at(&parsed.validity().not_after)))
}

/// A certificate with its key, and the authority that signed it. Cheap to clone.
#[derive(Clone)]
pub struct Credentials(Arc<Inner>);

struct Inner {
    identity: Identity,
    /// Own certificate first, then the authority's.
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    roots: Vec<CertificateDer<'static>>,
    not_before: Timestamp,
    not_after: Timestamp,
}

impl Credentials {
    /// `chain` is sent to peers: own certificate first, then the CA's. `roots` are the trusted CAs.
    ///
    /// # Errors
    /// The first certificate names no identity.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: Vec<CertificateDer<'static>>,
    ) -> Result<Self, Error> {
        let own = chain.first().ok_or_else(|| Error::refused("there is no certificate"))?;
        let identity = identity_of(own)?;
        let (not_before, not_after) = validity_of(own)?;
        Ok(Self(Arc::new(Inner { identity, chain, key, roots, not_before, not_after })))
    }

    pub fn identity(&self) -> Identity {
        self.0.identity
    }
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.chain
    }
    pub fn key(&self) -> &PrivateKeyDer<'static> {
        &self.0.key
    }
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.0.roots
    }
    pub fn not_before(&self) -> Timestamp {
        self.0.not_before
    }
    pub fn not_after(&self) -> Timestamp {
        self.0.not_after
    }

    /// The certificate of the CA that issued these credentials.
    pub fn issuer(&self) -> &CertificateDer<'static> {
        self.0.chain.last().expect("`new` refuses an empty chain")
    }

    /// The pin of [`Self::issuer`], as in a token.
    ///
    /// # Errors
    /// The certificate is malformed.
    pub fn issuer_pin(&self) -> Result<[u8; 32], Error> {
        super::token::pin_of(self.issuer())
    }

    /// The same certificate and key, trusting `roots`.
    pub fn with_roots(&self, roots: Vec<CertificateDer<'static>>) -> Self {
        let Inner { identity, not_before, not_after, .. } = *self.0;
        let (chain, key) = (self.0.chain.clone(), self.0.key.clone_key());
        Self(Arc::new(Inner { identity, chain, key, roots, not_before, not_after }))
    }

    /// Whether both have the same issuer and trust the same CAs.
    pub fn has_authorities_of(&self, other: &Self) -> bool {
        self.issuer() == other.issuer() && self.roots() == other.roots()
    }

    /// When to renew: after two thirds of the lifetime, so that a temporary CA outage locks no node out.
    pub fn renew_at(&self, issued: Timestamp) -> Timestamp {
        let issued = issued.max(self.0.not_before);
        let lifetime = self.0.not_after.unix_ms.saturating_sub(issued.unix_ms);
        Timestamp::from_unix_ms(issued.unix_ms + lifetime * 2 / 3)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({})", self.0.identity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_uri_must_be_canonical() {
        let identity = Identity { cluster: 7, role: Role::Worker, id: u128::MAX };
        let uri = identity.to_string();
        assert_eq!(Identity::parse(&uri), Some(identity));

        for other in [
            uri.to_uppercase(),
            format!("{uri}/"),
            uri.replace("worker", "root"),
            uri.replace("nodectl", "https"),
            "nodectl://7/worker/1".into(),
            format!("nodectl://+{}/worker/{:032x}", &uri[11..42], 1),
            String::new(),
        ] {
            assert_eq!(Identity::parse(&other), None, "{other}");
        }
    }
}
