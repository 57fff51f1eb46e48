//! Images on this machine: a content-addressed store of blobs and unpacked layers, and
//! loading archives and folders into it, or what other nodes have (`fetch/mod.rs`), or a
//! registry (`pull/mod.rs`). Start at `store/mod.rs` for what is on disk, at
//! `import/mod.rs` for how it gets there, at `unpack/mod.rs` for what makes it safe.
//!
//! Everything here blocks; callers in async code use `spawn_blocking`. Not here: names in
//! use (the cluster's state knows which name is which digest), mounting.

mod document;
mod error;
mod export;
mod fetch;
mod import;
mod limits;
pub mod name;
mod paths;
mod platform;
pub(crate) mod pull;
mod source;
mod store;
mod streams;
mod tar;
mod unpack;

pub use document::{Image, Layer};
pub use error::Error;
pub use fetch::{Fetched, Peer};
pub(crate) use import::Reuse;
pub(crate) use import::extend::NewLayer;
pub use import::{Imported, LayerWriter, Progress};
pub use limits::Limits;
pub use platform::Platform;
pub use store::{BlobReader, GcReport, Pin, Store, Usage};

pub(crate) use document::{OCI_INDEX, OCI_MANIFEST, is_index_type};
pub(crate) use store::BlobWriter;
pub(crate) use streams::digest_bytes;

#[cfg(test)]
mod tests;
