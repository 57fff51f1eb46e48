//! Pulls images from registries (OCI distribution-spec, "Pull").
//!
//! ```text
//! Store::pull ─► repository.rs: manifests, resumable blobs
//!             ─► client.rs: authentication, redirects, retries ─► import/remote.rs: verify, unpack
//! ```
//!
//! The client is built on `reqwest` rather than `oci-client`. Version 0.18 of that crate does not
//! retry and reduces a failed response to its status and body, so a caller can read neither
//! `Retry-After` nor the challenge that comes with an expired token.
//!
//! Everything here blocks, and must be called from a blocking task of the tokio runtime.

mod auth;
mod client;
mod repository;
mod tls;

pub use tls::parse_certificates;

use super::name::ImageName;
use super::{Imported, Progress, Reuse, Store};
use client::Client;
use nodectl_model::app::secret::SecretValue;
use repository::Repository;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A registry or a mirror, and how to connect to it.
#[derive(Clone, Debug, Default)]
pub struct Endpoint {
    /// `HOST[:PORT]`, as in image names.
    pub host: String,
    /// Precedes every repository on a mirror that serves several registries; empty or ends in `/`.
    pub path_prefix: String,
    pub plain_http: bool,
    /// PEM certificates trusted in addition to the system's.
    pub ca_pem: String,
    pub login: Option<Login>,
}

#[derive(Clone, Debug)]
pub struct Login {
    pub username: String,
    pub password: SecretValue,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Credentials are missing, wrong or insufficient.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    NotFound(String),
    /// The registry is unreachable, overloaded, or does not follow the protocol.
    #[error("{0}")]
    Registry(String),
    #[error("the pull was cancelled")]
    Cancelled,
    #[error(transparent)]
    Store(#[from] super::Error),
}

impl Store {
    /// Pulls and unpacks this machine's variant of `name`. A failure leaves nothing behind.
    #[doc(hidden)]
    pub fn pull(
        &self,
        name: &ImageName,
        endpoint: Endpoint,
        reuse: &Reuse,
        cancel: &CancellationToken,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Imported, Error> {
        let repository = Arc::new(Repository::connect(endpoint, name, cancel.child_token())?);
        let root = repository.resolve(name)?;
        self.import_from(&format!("image {name}"), &root, repository.clone(), reuse, progress)
            .map_err(|error| repository.take_failure().unwrap_or(Error::Store(error)))
    }
}

/// Checks that the registry accepts the endpoint's login.
pub fn verify_login(endpoint: Endpoint, cancel: CancellationToken) -> Result<(), Error> {
    let client = Client::connect(endpoint, None, cancel)?;
    match client.get("", 0)? {
        Some(_) => Ok(()),
        None => Err(Error::Registry(format!("{} is not a registry: it has no /v2/", client.host()))),
    }
}

/// Whether `HOST[:PORT]` is this machine.
pub(crate) fn is_loopback(host: &str) -> bool {
    let Ok(authority) = host.parse::<http::uri::Authority>() else { return false };
    let name = authority.host().trim_matches(['[', ']']);
    name == "localhost" || name.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}
