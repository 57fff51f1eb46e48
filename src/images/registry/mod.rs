//! The rules of the cluster's own OCI registry (distribution-spec 1.1), without IO.
//!
//! `route.rs` parses URLs and `manifest.rs` pushed manifests. `catalog.rs` defines the replicated
//! records of a repository, `retention.rs` when they expire and which servers store a blob.
//! `api::public::distribution` serves the protocol.

pub mod catalog;
mod digest;
mod error;
pub mod manifest;
pub mod retention;
pub mod route;
pub mod usage;

pub use digest::OciDigest;
pub use error::{Code, Error};
