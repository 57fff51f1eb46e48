//! Stores the archive of a built layer without the content of the files that it shares with earlier layers.
//!
//! ```text
//! layers/HEX.split   the archive's size, and then in zstd: bytes, a path, bytes, a path, …, bytes, an empty path
//! ```
//! Each path stands for the content of that file in `layers/HEX/`. Each piece follows its length, in eight
//! little-endian bytes. Readers get the whole archive again, so no other node or tool sees this format.

use super::super::streams::BUFFER_BYTES;
use super::super::unpack::SharedFile;
use super::Store;
use nodectl_model::ids::Digest;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub(super) const EXTENSION: &str = "split";
/// The fastest, which still reduces a tar header to a few bytes.
const COMPRESSION_LEVEL: i32 = 1;

impl Store {
    pub(super) fn split_path(&self, digest: &Digest) -> PathBuf {
        self.layer_dir(digest).with_extension(EXTENSION)
    }

    /// The size of the whole archive, if the store has this blob in its split form.
    pub(super) fn joined_size(&self, digest: &Digest) -> Option<u64> {
        let size_bytes = read_length(&mut File::open(self.split_path(digest)).ok()?).ok()?;
        self.layer_dir(digest).is_dir().then_some(size_bytes)
    }

    /// The whole archive, in a file that is deleted when closed.
    pub(super) fn open_joined(&self, digest: &Digest) -> io::Result<File> {
        let split = File::open(self.split_path(digest))?;
        let file = tempfile::tempfile_in(self.temporary_dir())?;
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, file);
        join(split, &self.layer_dir(digest), &mut output)?;

        let mut file = output.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;
        Ok(file)
    }
}

/// Writes the split form of `archive`.
pub(super) fn write(archive: File, shared: &[SharedFile], mut output: File) -> io::Result<()> {
    let size_bytes = archive.metadata()?.len();
    output.write_all(&size_bytes.to_le_bytes())?;

    let mut archive = BufReader::with_capacity(BUFFER_BYTES, archive);
    let mut output = zstd::Encoder::new(output, COMPRESSION_LEVEL)?;
    let mut position = 0;
    for file in shared {
        write_piece(&mut archive, file.offset - position, &mut output)?;
        write_piece(&mut &file.path[..], file.path.len() as u64, &mut output)?;
        archive.seek_relative(file.size_bytes.try_into().map_err(io::Error::other)?)?;
        position = file.offset + file.size_bytes;
    }

    write_piece(&mut archive, size_bytes - position, &mut output)?;
    write_piece(&mut io::empty(), 0, &mut output)?;
    output.finish().map(drop)
}

/// Writes the whole archive. A missing file is left out, so that it shows as a wrong digest like any other damage.
pub(super) fn join(mut split: File, layer: &Path, output: &mut dyn Write) -> io::Result<()> {
    read_length(&mut split)?;
    let mut pieces = zstd::Decoder::new(split)?;
    loop {
        read_piece(&mut pieces, output)?;
        let mut path = Vec::new();
        read_piece(&mut pieces, &mut path)?;
        if path.is_empty() {
            return Ok(());
        }

        match File::open(layer.join(OsStr::from_bytes(&path))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => _ = io::copy(&mut file?, output)?,
        }
    }
}

fn write_piece(input: &mut dyn Read, length: u64, output: &mut dyn Write) -> io::Result<()> {
    output.write_all(&length.to_le_bytes())?;
    io::copy(&mut input.take(length), output).map(drop)
}

fn read_piece(input: &mut dyn Read, output: &mut dyn Write) -> io::Result<()> {
    let length = read_length(input)?;
    io::copy(&mut input.take(length), output).map(drop)
}

fn read_length(input: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
