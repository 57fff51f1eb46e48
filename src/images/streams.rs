//! Hashes, copies and decompresses layers in one pass, with a limit on the compression ratio.
//!
//! ```text
//! source ─► Metered (blob digest, copy to the store) ─► inflate ─► second thread ─► Metered (diff id) ─► tar
//! ```

use super::document::Layer;
use super::error::{Doing, Fault, Refusal, refuse};
use super::limits::Limits;
use super::pipeline::pipe;
use nodectl_model::ids::Digest;
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Large enough that system calls cost nothing beside the hash.
pub(crate) const BUFFER_BYTES: usize = 256 * 1024;

/// How a layer or an archive is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Compression {
    /// Detects the compression from the first bytes. Refuses known but unsupported formats by name.
    pub fn of(start: &[u8]) -> Result<Self, Fault> {
        Ok(match start {
            [0x1f, 0x8b, ..] => Compression::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
            // A skippable frame: zstd:chunked and pzstd may start with one.
            [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zstd,
            [0xfd, b'7', b'z', b'X', b'Z', ..] => {
                refuse!("it is compressed with xz; use gzip, zstd or nothing")
            }
            [b'B', b'Z', b'h', ..] => refuse!("it is compressed with bzip2; use gzip, zstd or nothing"),
            _ => Compression::None,
        })
    }

    pub fn named(self) -> &'static str {
        match self {
            Compression::None => "plain",
            Compression::Gzip => "gzip",
            Compression::Zstd => "zstd",
        }
    }
}

/// A reader that hashes, counts and optionally copies its bytes.
pub(crate) struct Metered<R> {
    inner: R,
    hash: Option<Sha256>,
    copy: Option<File>,
    passed: Arc<AtomicU64>,
}

impl<R: Read> Metered<R> {
    pub fn new(inner: R, copy: Option<File>) -> Self {
        Metered { inner, hash: Some(Sha256::new()), copy, passed: Arc::default() }
    }

    fn unhashed(inner: R) -> Self {
        Metered { hash: None, ..Metered::new(inner, None) }
    }

    /// Returns the digest and count of the bytes read.
    pub fn finish(self) -> (Option<Digest>, u64) {
        (self.hash.map(digest_of), self.passed.load(Ordering::Relaxed))
    }
}

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        if let Some(hash) = &mut self.hash {
            hash.update(&buffer[..read]);
        }
        if let Some(copy) = &mut self.copy {
            copy.write_all(&buffer[..read])?;
        }
        self.passed.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}

fn digest_of(hash: Sha256) -> Digest {
    Digest::new(&format!("sha256:{}", hex::encode(hash.finalize()))).expect("a SHA-256 in hex is a digest")
}

/// The digest of bytes in memory.
pub fn digest_bytes(bytes: &[u8]) -> Digest {
    digest_of(Sha256::new_with_prefix(bytes))
}

/// An incremental digest.
#[derive(Clone, Default)]
pub(crate) struct Hashed(Sha256);

impl Hashed {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }
    pub fn finish(self) -> Digest {
        digest_of(self.0)
    }
}

/// Writes through, hashing.
pub(crate) struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
    written: u64,
}

impl<W: Write> HashingWriter<W> {
    pub fn new(inner: W) -> Self {
        HashingWriter { inner, hash: Sha256::new(), written: 0 }
    }
    pub fn finish(self) -> (W, Digest, u64) {
        (self.inner, digest_of(self.hash), self.written)
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.update(&bytes[..written]);
        self.written += written as u64;
        Ok(written)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Runs a layer's bytes through `consume`, which sees them inflated and must read to the end,
/// and verifies the layer's size and both of its digests.
pub(crate) fn pass_layer<T: Send>(
    layer: &Layer,
    source: impl Read,
    copy: Option<File>,
    limits: &Limits,
    consume: impl FnOnce(&mut dyn Read) -> Result<T, Fault> + Send,
) -> Result<T, Fault> {
    let mut raw = Metered::new(source, copy);
    let consumed = match consume_inflated(&mut raw, limits, consume) {
        Err(io @ Fault::Io { .. }) => return Err(io),
        consumed => consumed,
    };

    // Damage in transit first shows as a broken archive. The digest names the real cause.
    io::copy(&mut raw, &mut io::sink()).doing(|| "read the layer".to_owned())?;
    let (blob, blob_bytes) = raw.finish();
    let blob = blob.expect("the outer meter hashes");
    if blob != layer.blob {
        refuse!("bad digest: it holds {blob}");
    }
    if blob_bytes != layer.blob_bytes {
        refuse!("wrong size: it has {blob_bytes} bytes, its descriptor says {}", layer.blob_bytes);
    }

    let (result, diff_id) = consumed?;
    let diff_id = diff_id.unwrap_or(blob);
    if diff_id != layer.diff_id {
        refuse!("wrong diff id: rootfs.diff_ids says {}, the layer is {diff_id}", layer.diff_id);
    }

    Ok(result)
}

/// Reads a layer's archive without unpacking it.
pub(crate) fn skip_archive(plain: &mut dyn Read) -> Result<(), Fault> {
    const TAR_BLOCK_BYTES: u64 = 512;
    let bytes = io::copy(plain, &mut io::sink()).doing(|| "read the layer".to_owned())?;
    // Layers are also stored by chain id, the digest of a short text that anyone can write.
    if (1..TAR_BLOCK_BYTES).contains(&bytes) {
        refuse!("it is too short to be a tar archive");
    }
    Ok(())
}

/// Returns the result of `consume` and, for a compressed layer, the digest of the plain bytes.
fn consume_inflated<T: Send>(
    raw: &mut Metered<impl Read>,
    limits: &Limits,
    consume: impl FnOnce(&mut dyn Read) -> Result<T, Fault> + Send,
) -> Result<(T, Option<Digest>), Fault> {
    let compressed_bytes = raw.passed.clone();
    // The content decides, because builders and registries mislabel layers.
    let mut start = Vec::new();
    raw.by_ref().take(8).read_to_end(&mut start).doing(|| "read the layer".to_owned())?;

    let compression = Compression::of(&start)?;
    let whole = BufReader::with_capacity(BUFFER_BYTES, start.as_slice().chain(raw));
    let bounded = Bounded { inner: inflate(whole, compression)?, compressed_bytes, bytes: 0, limits };
    let consumed = pipe(bounded, |piped| {
        // An uncompressed layer is hashed once: both digests are of the same bytes.
        let mut plain = match compression {
            Compression::None => Metered::unhashed(piped),
            _ => Metered::new(piped, None),
        };
        let result = consume(&mut plain)?;
        Ok((result, plain.finish().0))
    });
    consumed.doing(|| "start a thread for the layer".to_owned())?
}

/// The plain bytes of a compressed stream. Several members or frames in a row are one
/// stream (pigz, estargz and zstd:chunked write such).
pub(crate) fn inflate<'a>(
    source: impl io::BufRead + 'a,
    compression: Compression,
) -> Result<Box<dyn Read + 'a>, Fault> {
    Ok(match compression {
        Compression::None => Box::new(source),
        Compression::Gzip => {
            Box::new(InvalidDataReader { inner: flate2::bufread::MultiGzDecoder::new(source), what: "gzip" })
        }
        Compression::Zstd => {
            let decoder = zstd::stream::read::Decoder::with_buffer(source);
            let mut decoder = decoder.doing(|| "start the zstd decoder".to_owned())?;
            // The format recommends supporting a window of at least 8 MiB. 128 MiB is the limit of `zstd -d`
            // and the window of `zstd --ultra -22`.
            decoder.window_log_max(27).doing(|| "bound the zstd decoder".to_owned())?;
            Box::new(InvalidDataReader { inner: decoder, what: "zstd" })
        }
    })
}

/// Reports a decoder's errors as invalid input instead of I/O failures.
struct InvalidDataReader<R> {
    inner: R,
    what: &'static str,
}

impl<R: Read> Read for InvalidDataReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).map_err(|error| {
            let from_the_system = error.raw_os_error().is_some();
            let named_already = error.get_ref().is_some_and(|inner| inner.is::<Refusal>());
            match error.kind() {
                _ if from_the_system || named_already => error,
                io::ErrorKind::Interrupted => error,
                io::ErrorKind::UnexpectedEof => Refusal::io(format!("the {} data is truncated", self.what)),
                _ => Refusal::io(format!("the {} data is corrupt: {error}", self.what)),
            }
        })
    }
}

/// Stops a stream that grows beyond the limits.
struct Bounded<'a, R> {
    inner: R,
    compressed_bytes: Arc<AtomicU64>,
    bytes: u64,
    limits: &'a Limits,
}

impl<R: Read> Read for Bounded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.bytes += read as u64;
        check_expansion(self.bytes, self.compressed_bytes.load(Ordering::Relaxed), self.limits)?;
        Ok(read)
    }
}

fn check_expansion(bytes: u64, compressed_bytes: u64, limits: &Limits) -> io::Result<()> {
    // Headers and padding come on top of the files that `max_layer_unpacked_bytes` counts.
    let most = limits.max_layer_unpacked_bytes.saturating_add(limits.max_layer_entries.saturating_mul(1024));
    if bytes > most {
        return Err(Refusal::io(format!("it unpacks to more than {most} bytes")));
    }

    let proportionate = compressed_bytes.saturating_mul(limits.max_expansion);
    if bytes > limits.expansion_free_bytes && bytes > proportionate {
        return Err(Refusal::io(format!(
            "it looks like a decompression bomb: {compressed_bytes} bytes became more than {} times as many",
            limits.max_expansion
        )));
    }

    Ok(())
}

/// Decompresses an outer archive into `target`.
pub(crate) fn decompress_archive(
    source: impl Read,
    target: &mut File,
    compression: Compression,
    limits: &Limits,
) -> Result<u64, Fault> {
    let mut raw = Metered::unhashed(source);
    let compressed_bytes = raw.passed.clone();

    let mut inflated = inflate(BufReader::with_capacity(BUFFER_BYTES, &mut raw), compression)?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut bytes: u64 = 0;
    loop {
        let read = inflated.read(&mut buffer).doing(|| "read the archive".to_owned())?;
        if read == 0 {
            return Ok(bytes);
        }

        bytes += read as u64;
        let so_far = compressed_bytes.load(Ordering::Relaxed);
        if bytes > limits.max_archive_bytes {
            refuse!("it unpacks to more than {} bytes", limits.max_archive_bytes);
        }
        if bytes > limits.expansion_free_bytes && bytes > so_far.saturating_mul(limits.max_expansion) {
            refuse!(
                "it looks like a decompression bomb: {so_far} bytes became more than {} times as many",
                limits.max_expansion
            );
        }
        target.write_all(&buffer[..read]).doing(|| "write the unpacked archive".to_owned())?;
    }
}
