//! The backup file format: a plaintext header followed by encrypted chunks.

use super::key::{Recipient, RecoveryKey};
use crate::v1;
use hpke::aead::{AeadCtxR, AeadCtxS, ChaCha20Poly1305};
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable, Kem, OpModeR, OpModeS, Serializable};
use prost::Message;
use std::io::{self, Read, Write};

/// File name suffix of backups.
pub const SUFFIX: &str = ".nodectl-backup";

const MAGIC: &[u8] = b"nodectl-backup 1\n";
/// Plaintext size of one chunk.
const PIECE_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
/// A header holds only a cluster id and a few numbers.
const HEADER_BYTES_MAX: usize = 4 << 10;
const KEYS_BYTES_MAX: usize = 64 << 10;
/// Associated data that marks a chunk as intermediate or last.
const GOES_ON: &[u8] = b"goes on";
const LAST: &[u8] = b"last";

type Sealing = AeadCtxS<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>;
type Opening = AeadCtxR<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>;

/// Why a backup could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this file is not a nodectl backup")]
    NoBackup,
    #[error("this backup was written by a newer nodectl ({0}): restore it with that version")]
    Newer(String),
    #[error("the backup is damaged: {0}")]
    Damaged(&'static str),
    #[error("the backup was encrypted with a different recovery key")]
    OtherKey,
    #[error("could not decrypt the backup: the file was modified")]
    Changed,
    #[error("could not read the backup")]
    Io(#[from] io::Error),
}

/// Writes a whole backup: `body` writes the state. The header's keys are filled in here.
///
/// # Errors
/// Writing to `out` failed, or `body` returned an error.
pub fn write<W: Write>(
    mut out: W,
    to: Recipient,
    mut header: v1::BackupHeader,
    keys: &v1::BackupKeys,
    body: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<W> {
    let public = <X25519HkdfSha256 as Kem>::PublicKey::from_bytes(&to.0).map_err(io::Error::other)?;
    header.recovery_key = bytes::Bytes::copy_from_slice(&to.0);
    // Bind the header to the stream, except for the encapsulated key, which HPKE already binds.
    header.encapsulated_key = bytes::Bytes::new();

    let bound = header.encode_to_vec();
    let (start, context): (_, Sealing) =
        hpke::setup_sender(&OpModeS::Base, &public, &bound).map_err(io::Error::other)?;
    header.encapsulated_key = bytes::Bytes::copy_from_slice(&start.to_bytes());

    let header = header.encode_to_vec();
    out.write_all(MAGIC)?;
    out.write_all(&(header.len() as u32).to_be_bytes())?;
    out.write_all(&header)?;

    let mut sealing = SealingWriter { out, context, held: Vec::with_capacity(PIECE_BYTES) };
    sealing.write_all(&keys.encode_length_delimited_to_vec())?;
    body(&mut sealing)?;
    sealing.finish()
}

struct SealingWriter<W> {
    out: W,
    context: Sealing,
    held: Vec<u8>,
}

impl<W: Write> SealingWriter<W> {
    fn seal(&mut self, bound: &[u8]) -> io::Result<()> {
        let sealed = self.context.seal(&self.held, bound).map_err(io::Error::other)?;
        self.held.clear();
        self.out.write_all(&(sealed.len() as u32).to_be_bytes())?;
        self.out.write_all(&sealed)
    }

    fn finish(mut self) -> io::Result<W> {
        self.seal(LAST)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

impl<W: Write> Write for SealingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Seal a full chunk only when more data arrives, because the last chunk must be marked.
        if self.held.len() == PIECE_BYTES {
            self.seal(GOES_ON)?;
        }
        let taken = bytes.len().min(PIECE_BYTES - self.held.len());
        self.held.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A backup whose header has been read.
pub struct Sealed<R> {
    from: R,
    pub header: v1::BackupHeader,
}

/// A backup whose keys have been decrypted. Read `body` to its end to get the state.
pub struct Opened<R> {
    pub header: v1::BackupHeader,
    pub keys: v1::BackupKeys,
    pub body: OpeningReader<R>,
}

impl<R: Read> Sealed<R> {
    /// # Errors
    /// The file is not a backup, is from a newer version, or is truncated.
    pub fn read(mut from: R) -> Result<Self, Error> {
        let mut magic = [0; MAGIC.len()];
        from.read_exact(&mut magic).map_err(|_| Error::NoBackup)?;
        if magic != MAGIC {
            return Err(match magic.starts_with(b"nodectl-backup ") {
                true => Error::Newer("unknown format".into()),
                false => Error::NoBackup,
            });
        }

        let length = length(&mut from)?.ok_or(Error::Damaged("its header is truncated"))?;
        if length > HEADER_BYTES_MAX {
            return Err(Error::Damaged("its header is too long"));
        }

        let mut header = vec![0; length];
        from.read_exact(&mut header).map_err(|_| Error::Damaged("its header is truncated"))?;
        let header = v1::BackupHeader::decode(&header[..]);
        let header = header.map_err(|_| Error::Damaged("its header is invalid"))?;
        Ok(Self { from, header })
    }

    /// # Errors
    /// The backup was encrypted to another key, or was modified.
    pub fn open(self, key: &RecoveryKey) -> Result<Opened<R>, Error> {
        let Self { from, header } = self;
        if header.recovery_key[..] != key.recipient().0 {
            return Err(Error::OtherKey);
        }

        let start = <X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(&header.encapsulated_key);
        let start = start.map_err(|_| Error::Damaged("its header is invalid"))?;
        let bound = v1::BackupHeader { encapsulated_key: bytes::Bytes::new(), ..header.clone() };
        let context = hpke::setup_receiver(&OpModeR::Base, &key.0, &start, &bound.encode_to_vec());
        let context = context.map_err(|_| Error::Changed)?;
        let mut body = OpeningReader { from, context, held: Vec::new(), at: 0, is_last: false };
        let keys = read_keys(&mut body)?;
        Ok(Opened { header, keys, body })
    }
}

fn read_keys<R: Read>(body: &mut OpeningReader<R>) -> Result<v1::BackupKeys, Error> {
    let mut length: usize = 0;
    for shift in (0..).step_by(7).take(3) {
        let mut byte = [0];
        body.read_exact(&mut byte).map_err(unsealed)?;
        length |= usize::from(byte[0] & 0x7f) << shift;
        if byte[0] & 0x80 == 0 {
            break;
        }
    }

    if length > KEYS_BYTES_MAX {
        return Err(Error::Damaged("its keys are invalid"));
    }

    let mut keys = vec![0; length];
    body.read_exact(&mut keys).map_err(unsealed)?;
    v1::BackupKeys::decode(&keys[..]).map_err(|_| Error::Damaged("its keys are invalid"))
}

/// Converts the `io::Error`s of [`OpeningReader`] back into backup errors.
fn unsealed(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData => Error::Changed,
        io::ErrorKind::UnexpectedEof => Error::Damaged("it is truncated"),
        _ => Error::Io(error),
    }
}

/// Reads a big-endian length; `None` at the end of the input.
pub(super) fn length(from: &mut impl Read) -> io::Result<Option<usize>> {
    let mut bytes = [0; 4];
    let mut read = 0;
    while read < bytes.len() {
        match from.read(&mut bytes[read..]) {
            Ok(0) if read == 0 => return Ok(None),
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(more) => read += more,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }

    Ok(Some(u32::from_be_bytes(bytes) as usize))
}

/// Decrypts the body. Reaches the end without an error only if the backup is complete and intact.
pub struct OpeningReader<R> {
    from: R,
    context: Opening,
    held: Vec<u8>,
    at: usize,
    is_last: bool,
}

impl<R: Read> OpeningReader<R> {
    fn next_piece(&mut self) -> io::Result<()> {
        let invalid = |description: &'static str| io::Error::new(io::ErrorKind::InvalidData, description);
        let Some(length) = length(&mut self.from)? else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        if length > PIECE_BYTES + TAG_BYTES {
            return Err(invalid("a chunk of the backup is too long"));
        }

        let mut sealed = vec![0; length];
        self.from.read_exact(&mut sealed)?;
        // A chunk that is not full is the last one.
        self.is_last = length < PIECE_BYTES + TAG_BYTES;

        let bound = if self.is_last { LAST } else { GOES_ON };
        let opened = self.context.open(&sealed, bound).or_else(|error| {
            // A full chunk may also be the last.
            self.is_last = true;
            self.context.open(&sealed, LAST).map_err(|_| error)
        });
        self.held = opened.map_err(|_| invalid("a chunk of the backup was modified"))?;
        self.at = 0;
        if self.is_last && self.from.read(&mut [0])? != 0 {
            return Err(invalid("the backup has trailing data"));
        }

        Ok(())
    }
}

impl<R: Read> Read for OpeningReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.at == self.held.len() {
            if self.is_last {
                return Ok(0);
            }
            self.next_piece()?;
        }

        let taken = buffer.len().min(self.held.len() - self.at);
        buffer[..taken].copy_from_slice(&self.held[self.at..self.at + taken]);
        self.at += taken;
        Ok(taken)
    }
}
