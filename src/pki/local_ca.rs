//! The certificate authority of `nodectl dev`. It is separate from the cluster's own authority, so
//! trusting it in a browser grants nothing inside the cluster.

use super::Error;
use super::authority::{at, back, name};
use nodectl_base::clock;
use nodectl_model::edge::EdgeCertificate;
use nodectl_model::time::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

const ROOT_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Leaves live in memory and are issued again at every start.
const LEAF_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

pub struct LocalCa {
    issuer: Issuer<'static, KeyPair>,
}

impl LocalCa {
    /// The file for clients to trust.
    pub fn certificate_path(dir: &Path) -> PathBuf {
        dir.join("local-ca.pem")
    }

    /// Loads the CA in `dir`, creating it on first use. Several nodes may do so at once.
    pub fn open(dir: &Path, now: Timestamp) -> Result<Self, Error> {
        let key = read_or_create(dir, &dir.join("local-ca.key"), || {
            Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
        })?;
        let key = KeyPair::from_pem(&key)?;
        let root = read_or_create(dir, &Self::certificate_path(dir), || {
            let mut params = CertificateParams::default();
            params.distinguished_name = name(format!("nodectl development CA {:016x}", clock::random_u64()));
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            (params.not_before, params.not_after) = (at(back(now)), at(now.saturating_add(ROOT_LIFETIME)));
            Ok(params.self_signed(&key)?.pem())
        })?;
        Ok(Self { issuer: Issuer::from_ca_cert_pem(&root, key)? })
    }

    pub fn issue(&self, hosts: Vec<String>, now: Timestamp) -> Result<EdgeCertificate, Error> {
        let (key, not_after) =
            (KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?, now.saturating_add(LEAF_LIFETIME));
        let mut params = CertificateParams::new(hosts.clone())?;
        params.distinguished_name = name("nodectl development certificate".to_owned());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        (params.not_before, params.not_after) = (at(back(now)), at(not_after));

        let chain_pem = params.signed_by(&key, &self.issuer)?.pem();
        Ok(EdgeCertificate {
            hosts,
            not_after_ms: not_after.unix_ms,
            chain_pem,
            key_pem: key.serialize_pem(),
        })
    }
}

/// Creates the file atomically if it is missing, then reads it. The first writer wins.
fn read_or_create(
    dir: &Path,
    path: &Path,
    create: impl FnOnce() -> Result<String, Error>,
) -> Result<String, Error> {
    let write = |text: String| -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        match file.persist_noclobber(path) {
            Err(failed) if failed.error.kind() != io::ErrorKind::AlreadyExists => Err(failed.error),
            _ => Ok(()),
        }
    };

    let failed = |doing| move |source| Error::Io { doing, path: path.to_owned(), source };
    if !path.exists() {
        write(create()?).map_err(failed("write"))?;
    }

    std::fs::read_to_string(path).map_err(failed("read"))
}
