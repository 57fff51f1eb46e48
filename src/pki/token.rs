//! Join and login tokens, `nodectl1-KIND-ID-SECRET-PIN`. The secret authenticates the holder; the
//! pin authenticates the cluster before the secret is sent.

use super::Error;
use data_encoding::{BASE32_NOPAD, Encoding};
use rustls::pki_types::CertificateDer;
use sha2::Digest;
use std::fmt;
use std::str::FromStr;

const VERSION: &str = "nodectl1";

/// The kind of access that a token grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Server,
    Worker,
    Operator,
    /// Reads metrics.
    Metrics,
    /// Pushes and pulls over HTTPS.
    Push,
}

impl Kind {
    pub const ALL: [Kind; 5] = [Kind::Server, Kind::Worker, Kind::Operator, Kind::Metrics, Kind::Push];

    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Server => "server",
            Kind::Worker => "worker",
            Kind::Operator => "operator",
            Kind::Metrics => "metrics",
            Kind::Push => "push",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A complete token, including its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub kind: Kind,
    /// The public id, used by `user token ls` and `user token rm`.
    pub id: String,
    secret: [u8; 20],
    /// SHA-256 of the public key (SubjectPublicKeyInfo) of the cluster's authority.
    pub pin: [u8; 32],
}

impl Token {
    /// `entropy` is random: 20 bytes of secret, and 5 for the id.
    pub fn new(kind: Kind, entropy: [u8; 25], authority: &CertificateDer<'_>) -> Result<Self, Error> {
        let (secret, id) = entropy.split_at(20);
        Ok(Self {
            kind,
            id: BASE32_NOPAD.encode(id).to_ascii_lowercase(),
            secret: secret.try_into().expect("split at 20"),
            pin: pin_of(authority)?,
        })
    }

    /// Whether the token belongs to the cluster with this CA.
    pub fn is_for(&self, authority: &CertificateDer<'_>) -> bool {
        pin_of(authority).is_ok_and(|pin| pin == self.pin)
    }

    /// The secret that the holder sends to authenticate.
    pub fn secret(&self) -> &[u8] {
        &self.secret
    }

    /// The hash that the cluster stores.
    pub fn secret_hash(&self) -> [u8; 32] {
        hash_of_secret(&self.secret)
    }
}

/// The public name of a trust, `trust-ID-PIN`: a token without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustName {
    /// As [`Token::id`].
    pub id: String,
    /// As [`Token::pin`].
    pub pin: [u8; 32],
}

impl TrustName {
    /// The name of the trust `id` in the cluster with this CA.
    ///
    /// # Errors
    /// The certificate is malformed.
    pub fn new(id: &str, authority: &CertificateDer<'_>) -> Result<Self, Error> {
        Ok(Self { id: id.to_owned(), pin: pin_of(authority)? })
    }
}

impl fmt::Display for TrustName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "trust-{}-{}", self.id, lower(&BASE32_NOPAD, &self.pin))
    }
}

impl FromStr for TrustName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let (id, pin) = text.trim().strip_prefix("trust-")?.split_once('-')?;
            let pin = BASE32_NOPAD.decode(pin.to_ascii_uppercase().as_bytes()).ok()?;
            Some(Self { id: id.to_ascii_lowercase(), pin: pin.try_into().ok()? })
        };
        parse().ok_or_else(|| {
            Error::refused(
                "invalid name of a trust: copy the whole name that `nodectl user trust ls` prints".to_owned(),
            )
        })
    }
}

/// Hashes a token secret for storage. It is long and random, so a fast hash is enough.
pub fn hash_of_secret(secret: &[u8]) -> [u8; 32] {
    *blake3::Hasher::new_derive_key("nodectl 2026 token secret").update(secret).finalize().as_bytes()
}

/// SHA-256 of a certificate's public key.
///
/// # Errors
/// The certificate is malformed.
pub(super) fn pin_of(certificate: &CertificateDer<'_>) -> Result<[u8; 32], Error> {
    use x509_parser::prelude::FromDer;
    let (_, parsed) = x509_parser::certificate::X509Certificate::from_der(certificate)
        .map_err(|error| Error::refused(format!("the certificate cannot be read ({error})")))?;
    Ok(sha2::Sha256::digest(parsed.public_key().raw).into())
}

/// Omits the secret, so that a logged token grants no access.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({} {})", self.kind, self.id)
    }
}

fn lower(encoding: &Encoding, bytes: &[u8]) -> String {
    encoding.encode(bytes).to_ascii_lowercase()
}

impl Token {
    /// Formats the whole token, including the secret. Show it only to its holder.
    pub fn reveal(&self) -> String {
        let (secret, pin) = (lower(&BASE32_NOPAD, &self.secret), lower(&BASE32_NOPAD, &self.pin));
        format!("{VERSION}-{}-{}-{secret}-{pin}", self.kind, self.id)
    }
}

impl FromStr for Token {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let wrong = |description: &str| {
            Error::refused(format!(
                "invalid token ({description}): copy the line that `nodectl init` or `nodectl user token add` printed"
            ))
        };

        // Tokens are printed inside a `nodectl login` or `nodectl join` command.
        let argument = text.split_whitespace().skip_while(|word| *word != "--token").nth(1);
        let text = argument.unwrap_or(text.trim());
        let parts: Vec<&str> = text.split('-').collect();
        let [version, kind, id, secret, pin] = parts.as_slice() else {
            return Err(wrong("expected five parts"));
        };
        if *version != VERSION {
            return Err(wrong("it does not start with nodectl1-"));
        }

        let kind = Kind::ALL
            .into_iter()
            .find(|known| known.as_str() == *kind)
            .ok_or_else(|| wrong("its kind is not server, worker, operator, metrics or push"))?;
        let bytes = |part: &str| BASE32_NOPAD.decode(part.to_ascii_uppercase().as_bytes()).ok();
        let secret =
            bytes(secret).and_then(|b| b.try_into().ok()).ok_or_else(|| wrong("its secret is truncated"))?;
        let pin = bytes(pin).and_then(|b| b.try_into().ok()).ok_or_else(|| wrong("it is truncated"))?;
        if bytes(id).is_none_or(|id| id.len() != 5) {
            return Err(wrong("its id is damaged"));
        }

        Ok(Self { kind, id: id.to_ascii_lowercase(), secret, pin })
    }
}
