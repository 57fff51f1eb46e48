//! The cluster's PKI: certificate authority, identities, join and login tokens, and TLS
//! configuration.
//!
//! ```text
//!   init ─► Authority (CA key, in each server's keyring) ── issue ──► Credentials of a node, proxy, operator
//!   token ─ pins the CA's key ─► the joiner checks it before it sends the secret
//!   tls.rs: TLS 1.3, both sides show a certificate of this CA, whose URI name is the identity
//! ```
//! Authorization is not done here: `api` checks it against the cluster state.

mod authority;
mod identity;
mod keyring;
mod local_ca;
pub mod mesh;
pub mod public;
mod server_keys;
mod storage_key;
#[cfg(test)]
mod tests;
mod tls;
mod token;
mod web;
mod wrapping;

pub use authority::{Authority, Request, SERVERS, SHORT_LIVED};
pub use identity::{Credentials, Identity, Role, identity_of, validity_of};
pub use keyring::{ClusterKey, Keyring};
pub use local_ca::LocalCa;
pub use server_keys::{KeySet, ServerKeys, SharedKeys};
pub use storage_key::StorageKey;
pub use tls::RENEWABLE;
pub use tls::{
    Expect, Peer, Pinned, Rotating, anonymous_client_config, client_config, joining_config, peer_of, reason,
    server_config,
};
pub use token::{Kind, Token, TrustName, hash_of_secret};
pub use web::WebIssuer;
pub use wrapping::{KeyCommands, KeyringKey, Wrapping};

/// Why a certificate, key or token was refused. Safe to show to users.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Refused(String),
    #[error("could not make a certificate")]
    Make(#[from] rcgen::Error),
    #[error("could not set up TLS")]
    Tls(#[from] rustls::Error),
    #[error("could not {doing} {path}")]
    Io { doing: &'static str, path: std::path::PathBuf, source: std::io::Error },
    #[error("{path} is damaged ({problem}): restore it from a backup, or join again")]
    Damaged { path: std::path::PathBuf, problem: String },
}

impl Error {
    fn refused(reason: impl Into<String>) -> Self {
        Error::Refused(reason.into())
    }
}
