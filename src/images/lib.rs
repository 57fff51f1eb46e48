//! This machine's images: a content-addressed store of blobs and unpacked layers, filled from archives and
//! directories, other nodes (`fetch/mod.rs`) or registries (`pull/mod.rs`). Start at `store/mod.rs` for the
//! disk layout, `import/mod.rs` for loading and `unpack/mod.rs` for safe extraction.
//!
//! Everything here blocks; async callers use `spawn_blocking`. This module does not mount images or map names
//! to digests; the cluster state has that mapping.

mod document;
mod error;
mod export;
mod fetch;
mod import;
mod limits;
pub mod name;
mod paths;
mod pipeline;
mod platform;
pub mod pull;
pub mod registry;
#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
mod source;
mod store;
mod streams;
mod tar;
pub mod tree;
mod unpack;
mod writeback;

pub use document::{Image, Layer};
pub use error::Error;
pub use fetch::{Fetched, Peer};
pub use import::Reuse;
pub use import::extend::NewLayer;
pub use import::{Imported, LayerWriter, Progress};
pub use limits::Limits;
pub use platform::Platform;
pub use store::{BlobReader, GcReport, Pin, Store, Usage};

pub use document::{OCI_INDEX, OCI_MANIFEST, is_index_type};
pub use platform::first_supported;
pub use store::{BlobWriter, Reclaim};
pub use streams::digest_bytes;

#[cfg(test)]
mod tests;
