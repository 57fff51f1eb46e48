//! The record of the stacks that an image was built on, and of the source to build it again from.
//!
//! The server that builds an image writes it into the image's name, and a deploy copies it into the release. It
//! is not a label, because the author of an image could then claim somebody else's source.

use crate::ids::Digest;

/// The largest build context that is kept, as a tar archive. Each release may have one on two nodes.
pub const SOURCE_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    pub stacks: Vec<StackUse>,
    /// An image that never runs, with the build's context and settings.
    pub source: Option<Digest>,
    pub source_bytes: u64,
    /// The reason that there is no source.
    pub source_problem: String,
    /// After a rebuild: the image that was first built from this source.
    pub rebuilt_from: Option<Digest>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StackUse {
    pub name: String,
    pub version: u64,
    /// The image of that version. Numbers start again if a stack is removed and created.
    pub image: Digest,
    /// The image through which the build used the stack; empty if it named the stack itself.
    pub via: String,
}

impl Provenance {
    /// `python-base v3, tools v1`.
    pub fn summary(&self) -> String {
        let names: Vec<String> =
            self.stacks.iter().map(|it| format!("{} v{}", it.name, it.version)).collect();
        names.join(", ")
    }
}
