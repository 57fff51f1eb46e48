//! Parses and validates the certificates that the proxy presents to public clients.

use super::Error;
use super::keyring::armour;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::ingress::certificates::Certificate;
use nodectl_model::time::Timestamp;
use rustls::SignatureScheme;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::SigningKey;
use std::net::IpAddr;
use x509_parser::prelude::{FromDer, GeneralName, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::PublicKey;
use zeroize::Zeroizing;

/// A CA's clock may be slightly ahead of ours.
const CLOCK_SKEW_MS: u64 = 5 * 60 * 1000;
const RSA_BITS_MAX: usize = 4096;

/// Validates a PEM chain, in any order, and its PEM key. Either text may contain other sections too.
/// Returns the record to store, leaf first, and the key alone.
///
/// # Errors
/// Either part is unreadable, they do not match, or the certificate is not valid at `now`.
pub fn validate(chain: &[u8], key: &[u8], now: Timestamp) -> Result<(Certificate, SecretValue), Error> {
    let encoded = read_certificates(chain)?;
    let key = read_key(key)?;
    let signer = any_supported_type(&key).ok().filter(|signer| is_widely_supported(&**signer));
    let signer = signer.ok_or_else(|| {
        Error::refused(
            "unsupported private key: use RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519",
        )
    })?;

    let parsed = encoded.iter().map(|der| parse(der)).collect::<Result<Vec<_>, _>>()?;
    let public_key = signer.public_key();
    let has_key =
        |certificate: &X509Certificate<'_>| public_key.as_deref() == Some(certificate.public_key().raw);
    let leaf_at = parsed.iter().position(has_key).ok_or_else(|| {
        Error::refused(format!("the private key does not match the certificate ({})", parsed[0].subject()))
    })?;

    let leaf = &parsed[leaf_at];
    let validity = leaf.validity();
    let [not_before_ms, not_after_ms] =
        [validity.not_before, validity.not_after].map(|at| u64::try_from(at.timestamp()).unwrap_or(0) * 1000);
    if not_after_ms <= now.unix_ms {
        return Err(Error::refused(format!("the certificate expired on {}", validity.not_after)));
    }
    if not_before_ms > now.unix_ms + CLOCK_SKEW_MS {
        return Err(Error::refused(format!("the certificate is not valid before {}", validity.not_before)));
    }

    let certificate = Certificate {
        hosts: hosts(leaf)?,
        issuer: leaf.issuer().to_string(),
        not_before_ms,
        not_after_ms,
        chain_pem: chain_order(&parsed, leaf_at)
            .into_iter()
            .map(|at| armour("CERTIFICATE", &encoded[at]))
            .collect(),
        ..Certificate::default()
    };

    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Ok((certificate, SecretValue::new(armour(label, key.secret_der()).into_bytes())))
}

/// Returns only the certificates of a PEM text, so that a key in the same file is never stored with them.
pub fn certificates_only(pem: &[u8]) -> Result<String, Error> {
    read_certificates(pem)?.iter().map(|der| parse(der).map(|_| armour("CERTIFICATE", der))).collect()
}

/// aws-lc also signs with P-521, ML-DSA and larger RSA keys. Chrome refuses the first two, and a node of version
/// 0.8 can load none of them.
fn is_widely_supported(signer: &dyn SigningKey) -> bool {
    use SignatureScheme::{ECDSA_NISTP256_SHA256, ECDSA_NISTP384_SHA384, ED25519};

    let Some(der) = signer.public_key() else { return false };
    let Ok((_, public_key)) = SubjectPublicKeyInfo::from_der(&der) else { return false };
    match public_key.parsed() {
        Ok(PublicKey::RSA(key)) => key.key_size() <= RSA_BITS_MAX,
        _ => signer.choose_scheme(&[ECDSA_NISTP256_SHA256, ECDSA_NISTP384_SHA384, ED25519]).is_some(),
    }
}

fn read_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = clean(pem);
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let chain = chain.map_err(|_| Error::refused("the certificate file is truncated or is not valid PEM"))?;
    if chain.is_empty() {
        return Err(Error::refused(
            "no certificate found: expected PEM text with a BEGIN CERTIFICATE line (convert DER or PKCS #12 with openssl)",
        ));
    }
    Ok(chain)
}

fn read_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    let text = clean(pem);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(Error::refused(
            "the private key is protected by a passphrase: decrypt it with `openssl pkey -in KEY -out plain.pem`",
        ));
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
        Error::refused("no private key found: expected a complete PEM section, such as BEGIN PRIVATE KEY")
    })
}

/// Undoes the damage of editors and `cat`: byte order marks, UTF-16 (whose other bytes are zero for
/// ASCII), indentation, and files joined without a line break.
fn clean(pem: &[u8]) -> Zeroizing<String> {
    let ascii = pem.iter().filter(|byte| byte.is_ascii() && **byte != 0).map(|byte| char::from(*byte));
    let ascii = Zeroizing::new(ascii.collect::<String>());
    let split = Zeroizing::new(ascii.replace("-----BEGIN", "\n-----BEGIN"));
    Zeroizing::new(split.split(['\r', '\n']).flat_map(|line| [line.trim(), "\n"]).collect())
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    let parsed = X509Certificate::from_der(der).map(|(_, certificate)| certificate);
    parsed.map_err(|error| Error::refused(format!("could not parse a certificate: {error}")))
}

/// The leaf, then each issuer in turn, then the rest (alternative cross-signed paths).
fn chain_order(certificates: &[X509Certificate<'_>], leaf: usize) -> Vec<usize> {
    let mut rest: Vec<usize> =
        (0..certificates.len()).filter(|at| certificates[*at] != certificates[leaf]).collect();
    let (mut order, mut last) = (vec![leaf], leaf);
    while let Some(next) =
        rest.iter().position(|at| certificates[*at].subject() == certificates[last].issuer())
    {
        last = rest.remove(next);
        order.push(last);
    }

    order.extend(rest);
    order
}

/// The subject alternative names. Without any, the common name, which curl and OpenSSL still accept.
fn hosts(leaf: &X509Certificate<'_>) -> Result<Vec<String>, Error> {
    let extension = leaf.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    let mut hosts: Vec<String> = names.filter_map(host_of).collect();
    if hosts.is_empty() {
        let common_names = leaf.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        hosts.extend(common_names.map(str::to_ascii_lowercase));
    }

    hosts.retain(|host| !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_graphic()));
    if hosts.is_empty() {
        return Err(Error::refused(
            "the certificate names no host: it needs a subjectAltName such as DNS:example.com",
        ));
    }

    Ok(hosts)
}

fn host_of(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.trim_end_matches('.').to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
                .ok()
                .map(|address| address.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LocalCa;
    use std::time::Duration;

    const NOW: Timestamp = Timestamp::from_unix_ms(1_800_000_000_000);

    /// The root, a leaf and the leaf's key.
    fn issued() -> (String, String, String) {
        let dir = tempfile::tempdir().unwrap();
        let leaf = LocalCa::open(dir.path(), NOW).unwrap().issue(vec!["*.Example.com".into()], NOW).unwrap();
        let root = std::fs::read_to_string(LocalCa::certificate_path(dir.path())).unwrap();
        (root, leaf.chain_pem.clone(), leaf.key_pem.clone())
    }

    #[test]
    fn bundles_are_accepted_in_any_order_and_layout() {
        let (root, leaf, key) = issued();
        let plain = format!("{leaf}{root}{key}");
        for bundle in [
            format!("{key}subject=CN = root\n{root}{leaf}{leaf}"),
            format!("\u{feff}{}", plain.replace('\n', "\r\n    ")),
            [leaf.trim(), root.trim(), key.trim()].concat(),
        ] {
            let (certificate, stored_key) = validate(bundle.as_bytes(), bundle.as_bytes(), NOW).unwrap();
            assert_eq!(certificate.hosts, ["*.example.com"]);
            assert_eq!(certificate.chain_pem, format!("{leaf}{root}"));
            assert_eq!(stored_key.expose(), key.as_bytes());
        }
    }

    #[test]
    fn only_keys_that_browsers_and_older_nodes_support_are_accepted() {
        for (algorithm, is_accepted) in [
            (&rcgen::PKCS_RSA_SHA256, true),
            (&rcgen::PKCS_ECDSA_P256_SHA256, true),
            (&rcgen::PKCS_ECDSA_P384_SHA384, true),
            (&rcgen::PKCS_ED25519, true),
            (&rcgen::PKCS_ECDSA_P521_SHA512, false),
            (&rcgen::PKCS_ML_DSA_44, false),
        ] {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            let params = rcgen::CertificateParams::new(["example.com".to_owned()]).unwrap();
            let chain = params.self_signed(&key).unwrap().pem();

            match validate(chain.as_bytes(), key.serialize_pem().as_bytes(), NOW) {
                Ok(_) => assert!(is_accepted, "{algorithm:?}"),
                Err(error) => {
                    assert!(
                        !is_accepted && error.to_string().contains("unsupported"),
                        "{algorithm:?}: {error}"
                    );
                }
            }
        }
    }

    #[test]
    fn unusable_certificates_are_refused_with_the_cause() {
        let ((_, leaf, key), (_, _, other_key)) = (issued(), issued());
        let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        let later = NOW.saturating_add(Duration::from_secs(400 * 86_400));
        for (chain, key, now, cause) in [
            (&leaf[..], &other_key, NOW, "does not match"),
            (&leaf[..], &key, later, "expired on"),
            (&leaf[..], &key, Timestamp::default(), "not valid before"),
            (&leaf[..], &encrypted, NOW, "passphrase"),
            (&leaf[..], &leaf, NOW, "no private key"),
            (&key[..], &key, NOW, "no certificate"),
            (&leaf[..200], &key, NOW, "truncated"),
        ] {
            let error = validate(chain.as_bytes(), key.as_bytes(), now).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
