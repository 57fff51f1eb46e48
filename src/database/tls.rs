//! Gives Postgres a certificate, for clients that insist on TLS.
//!
//! It is self-signed and new at every start. The cluster's network already authenticates the server and encrypts
//! between nodes, and a key of the cluster's CA has no place in a tenant's container.

use crate::Error;
use crate::layout::{Environment, Layout, replace_file};
use rcgen::{CertificateParams, DnType, KeyPair};

pub(crate) fn create_certificate(layout: &Layout, environment: &Environment) -> Result<(), Error> {
    let (certificate, key) = generate(&format!("{}.{}", environment.slot, environment.peer_domain))
        .map_err(|error| Error::Other(format!("could not create a TLS certificate: {error}")))?;

    replace_file(&layout.key_file(), &key)?;
    replace_file(&layout.certificate_file(), &certificate)
}

/// Returns the certificate and its key, in PEM.
fn generate(host: &str) -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, "nodectl database");
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}
