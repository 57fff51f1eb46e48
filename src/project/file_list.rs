//! The upload of a source as a list of its files, with only the content that the node lacks.
//!
//! ```text
//! node ── hashes of the files that it has for this app ──▶ client
//! node ◀─ for each path, parents first: a header, and then its content or its hash ── client
//! ```
//! Both ends are here, so that the format is in one place. All numbers are little-endian.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// A smaller source is sent as a tar archive, which needs no answer from the node first.
const LISTED_BYTES_MIN: u64 = 1 << 20;
/// About what a file costs beside its content.
pub const ENTRY_BYTES: u64 = 512;

pub type Hash = [u8; 32];

/// The content that the node has.
#[derive(Default)]
pub struct KnownFiles(BTreeSet<Hash>);

#[derive(Debug, PartialEq, Eq)]
pub struct Header {
    pub path: PathBuf,
    pub mode: u32,
    /// Unix seconds.
    pub modified: i64,
    pub body: Body,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Body {
    Directory,
    Link(PathBuf),
    /// This many bytes follow.
    Content(u64),
    Known(Hash),
}

pub fn is_worthwhile(size_bytes: u64, entries: usize) -> bool {
    size_bytes + entries as u64 * ENTRY_BYTES >= LISTED_BYTES_MIN
}

pub fn hash_file(path: &Path) -> io::Result<Hash> {
    Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize().into())
}

impl KnownFiles {
    pub fn decode(bytes: &[u8]) -> Self {
        Self(bytes.as_chunks().0.iter().copied().collect())
    }

    /// The body of a file. `hash` is not called if the node has nothing.
    pub fn body(&self, size_bytes: u64, hash: impl FnOnce() -> io::Result<Hash>) -> io::Result<Body> {
        let hash = (!self.0.is_empty()).then(hash).transpose()?;
        Ok(hash.filter(|hash| self.0.contains(hash)).map_or(Body::Content(size_bytes), Body::Known))
    }
}

impl Header {
    /// Also writes the content, from `source`.
    pub fn write(&self, source: &Path, output: &mut dyn Write) -> io::Result<()> {
        self.write_from(|| File::open(source), output)
    }

    /// As [`Self::write`]. `open` is called only if there is content to write.
    pub fn write_from<R: Read>(
        &self,
        open: impl FnOnce() -> io::Result<R>,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        write_path(&self.path, output)?;
        output.write_all(&self.mode.to_le_bytes())?;
        output.write_all(&self.modified.to_le_bytes())?;

        match &self.body {
            Body::Directory => output.write_all(b"d"),
            Body::Link(target) => output.write_all(b"l").and_then(|()| write_path(target, output)),
            Body::Known(hash) => output.write_all(b"h").and_then(|()| output.write_all(hash)),
            Body::Content(size_bytes) => {
                output.write_all(b"c")?;
                output.write_all(&size_bytes.to_le_bytes())?;
                if *size_bytes > 0 && io::copy(&mut open()?.take(*size_bytes), output)? < *size_bytes {
                    return Err(io::Error::other("it changed during the upload"));
                }
                Ok(())
            }
        }
    }

    /// `None` at the end of the list.
    pub fn read(input: &mut dyn Read) -> io::Result<Option<Self>> {
        let path = read_path(input)?;
        if path.as_os_str().is_empty() {
            return Ok(None);
        }

        let mode = u32::from_le_bytes(read_array(input)?);
        let modified = i64::from_le_bytes(read_array(input)?);
        let body = match &read_array::<1>(input)? {
            b"d" => Body::Directory,
            b"l" => Body::Link(read_path(input)?),
            b"h" => Body::Known(read_array(input)?),
            b"c" => Body::Content(u64::from_le_bytes(read_array(input)?)),
            _ => return Err(io::Error::other("the list of files is invalid")),
        };
        Ok(Some(Self { path, mode, modified, body }))
    }
}

/// Marks the list as complete.
pub fn write_end(output: &mut dyn Write) -> io::Result<()> {
    write_path(Path::new(""), output)
}

fn write_path(path: &Path, output: &mut dyn Write) -> io::Result<()> {
    let bytes = path.as_os_str().as_encoded_bytes();
    output.write_all(&u16::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
    output.write_all(bytes)
}

fn read_path(input: &mut dyn Read) -> io::Result<PathBuf> {
    let mut bytes = vec![0; u16::from_le_bytes(read_array(input)?).into()];
    input.read_exact(&mut bytes)?;
    Ok(OsString::from_vec(bytes).into())
}

fn read_array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}
