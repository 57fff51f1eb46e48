//! Digests as clients write them. The image store knows only SHA-256, so content that is pushed
//! under a SHA-512 digest has a record that says where it is stored.

use super::{Code, Error};
use digest_io::IoWrapper;
use nodectl_model::ids::Digest;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha512};
use std::{fmt, io};

/// A digest of either registered algorithm (image-spec, descriptor.md#registered-algorithms).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OciDigest(String);

impl OciDigest {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let (algorithm, hex) = text.split_once(':').unwrap_or_default();
        let is_hex = hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if is_hex && matches!((algorithm, hex.len()), ("sha256", 64) | ("sha512", 128)) {
            return Ok(OciDigest(text.to_owned()));
        }
        Err(Code::DigestInvalid.error("a digest is sha256: and 64 hex digits, or sha512: and 128"))
    }

    pub fn sha512_of(mut content: impl io::Read) -> io::Result<Self> {
        let mut hash = IoWrapper(Sha512::new());
        io::copy(&mut content, &mut hash)?;
        Ok(OciDigest(format!("sha512:{}", hex::encode(hash.0.finalize()))))
    }

    /// `None` for a SHA-512 digest.
    pub fn sha256(&self) -> Option<Digest> {
        Digest::new(&self.0).ok()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<Digest> for OciDigest {
    fn from(digest: Digest) -> Self {
        OciDigest(digest.to_string())
    }
}

impl fmt::Display for OciDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
