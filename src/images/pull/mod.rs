//! Pulls images from registries (OCI distribution-spec, "Pull").
//!
//! ```text
//! Store::pull ─► repository.rs: manifests, resumable blobs
//!             ─► client.rs: authentication, redirects ─► transport.rs: retries
//!             ─► import/remote.rs: verify, unpack
//! ```
//!
//! The client is built on `reqwest` rather than `oci-client`. Version 0.18 of that crate does not
//! retry and reduces a failed response to its status and body, so a caller can read neither
//! `Retry-After` nor the challenge that comes with an expired token.
//!
//! Everything here blocks, and must be called from a blocking task of the tokio runtime.

mod auth;
mod client;
mod helper;
mod reason;
mod repository;
mod site;
mod transport;

pub use helper::CredentialHelper;

use super::name::ImageName;
use super::platform::{Platform, first_supported};
use super::streams::digest_bytes;
use super::{Imported, Progress, Reuse, Store};
use client::{Client, Reply};
use nodectl_model::app::secret::SecretValue;
use nodectl_model::ids::Digest;
use nodectl_model::routes::policy::Requester;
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
    pub credentials: Option<Credentials>,
    /// The `HOST[/PREFIX]` for which the credentials are stored; the host if `None`.
    pub login_scope: Option<String>,
    /// Without one, `host` cannot be an app of the cluster.
    pub requester: Option<Requester>,
}

#[derive(Clone, Debug)]
pub enum Credentials {
    Password(Login),
    /// Runs once for each pull.
    Helper(CredentialHelper),
}

#[derive(Clone, Debug)]
pub struct Login {
    pub username: String,
    pub password: SecretValue,
}

/// Returns the endpoint for a host and a repository that a registry redirects to.
pub type EndpointLookup = Arc<dyn Fn(&str, &str) -> Result<Endpoint, Error> + Send + Sync>;

/// The cluster's side of a pull.
#[derive(Clone)]
pub struct Options {
    pub reuse: Reuse,
    /// The image that the name means so far. Its manifest is not downloaded again.
    pub current: Option<Digest>,
    /// Without it, the target of a redirect is asked anonymously.
    pub other_registries: Option<EndpointLookup>,
}

/// A pulled image, and the index that lists it if there is one.
pub struct Pulled {
    pub image: Imported,
    pub index: Option<Digest>,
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
    pub fn pull(
        &self,
        name: &ImageName,
        endpoint: Endpoint,
        options: &Options,
        cancel: &CancellationToken,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Imported, Error> {
        let pulled =
            self.pull_for(&[Platform::of_this_machine()], name, endpoint, options, cancel, progress)?;
        Ok(pulled.image)
    }

    /// As [`Store::pull`], for the first of `machines` that the image supports.
    pub fn pull_for(
        &self,
        machines: &[Platform],
        name: &ImageName,
        endpoint: Endpoint,
        options: &Options,
        cancel: &CancellationToken,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Pulled, Error> {
        let others = options.other_registries.clone();
        let repository = Arc::new(Repository::connect(endpoint, name, others, cancel.child_token())?);
        let (root_digest, root) =
            match self.unchanged_manifest(&repository, name, options.current.as_ref())? {
                Some(unchanged) => unchanged,
                None => repository.resolve(name).map(|root| (digest_bytes(&root), root))?,
            };

        let subject = format!("image {name}");
        let image = first_supported(machines, |machine| {
            self.import_from(machine, &subject, &root, repository.clone(), &options.reuse, progress)
        })
        .map_err(|error| repository.take_failure().unwrap_or(Error::Store(error)))?;
        self.remember_index(&image.manifest, &root_digest);

        Ok(Pulled { index: (root_digest != image.manifest).then_some(root_digest), image })
    }

    /// The digest that `name` refers to and the stored manifest of `current`, if the registry confirms that
    /// `name` still means it. This takes a HEAD request, which Docker Hub does not count against its limit,
    /// unlike a GET.
    fn unchanged_manifest(
        &self,
        repository: &Repository,
        name: &ImageName,
        current: Option<&Digest>,
    ) -> Result<Option<(Digest, Vec<u8>)>, Error> {
        let Some(current) = current else { return Ok(None) };
        let Ok(manifest) = self.read_blob(current) else { return Ok(None) };

        let root = repository.digest_of(name)?.filter(|root| self.is_image_of(current, root));
        Ok(root.map(|root| (root, manifest)))
    }
}

/// The digest of the manifest or index that `name` refers to now. It takes one HEAD request, unless the registry
/// refuses that.
pub fn current_digest(
    name: &ImageName,
    endpoint: Endpoint,
    other_registries: EndpointLookup,
    cancel: CancellationToken,
) -> Result<Digest, Error> {
    let repository = Repository::connect(endpoint, name, Some(other_registries), cancel)?;
    match repository.digest_of(name)? {
        Some(digest) => Ok(digest),
        None => Ok(digest_bytes(&repository.resolve(name)?)),
    }
}

/// Checks that the registry accepts the endpoint's login.
pub fn verify_login(endpoint: Endpoint, cancel: CancellationToken) -> Result<(), Error> {
    let client = Client::connect(endpoint, None, None, cancel)?;
    match client.get("", 0)? {
        Reply::Found(_) => Ok(()),
        Reply::Missing(_) => {
            Err(Error::Registry(format!("{} is not a registry: it has no /v2/", client.host())))
        }
    }
}

/// Whether `HOST[:PORT]` is this machine.
pub(crate) fn is_loopback(host: &str) -> bool {
    let Ok(authority) = host.parse::<http::uri::Authority>() else { return false };
    let name = authority.host().trim_matches(['[', ']']);
    name == "localhost" || name.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}
