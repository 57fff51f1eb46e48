//! A segment: a fixed-size log file that starts with a header block.
//!
//! ```text
//! 0       4         8        16         24          32       64        66         4080
//! | nwal  | format  | number | follows  | length    | key    | id size | identity | checksum
//!           u32 LE    u64 LE   u64 LE     u64 LE      32       u16 LE                16
//! ```
//!
//! `follows` is the sequence of the last group before this segment; the previous segment must end there. A
//! new segment is written to a `.new` file, synced and renamed, and its directory is synced, so an invalid
//! header block means later corruption. Blocks are preallocated on creation, so a full disk fails then and
//! not in the middle of a write.

use super::group::Key;
use crate::error::is_out_of_space;
use crate::storage::envelope::Fault;
use bytes::Bytes;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nodectl_base::{clock, durable};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Groups start here.
pub(super) const START: u64 = 4096;
const FORMAT: u32 = 1;
const SUM_AT: usize = START as usize - 16;
const IDENTITY_AT: usize = 66;
/// File name of an unused segment kept for reuse. Its blocks are already allocated, so each sync has less
/// metadata to write.
pub(super) const SPARE: &str = "spare";
/// File name of an allocated segment that is used only when the disk has no space for a new one. It is renamed
/// and never freed, so no other writer can take its blocks.
const RESERVE: &str = "reserve";
/// The reserve is created only while this many times its size is free.
const RESERVE_HEADROOM: u64 = 4;

#[derive(Debug)]
pub(super) struct Segment {
    pub number: u64,
    pub follows: u64,
    pub length: u64,
    pub key: Key,
    pub file: File,
}

impl Segment {
    /// Makes the groups in it survive a power cut.
    pub fn sync(&self) -> io::Result<()> {
        #[cfg(test)]
        SYNCS.with(|syncs| syncs.set(syncs.get() + 1));
        self.file.sync_data()
    }
}

#[cfg(test)]
thread_local! {
    /// Number of syncs requested by this thread.
    pub(super) static SYNCS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016}.wal"))
}

/// The numbers of the segments in `dir`, in order. Removes partial files left by a crash.
pub(super) fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.ends_with(".new") {
            std::fs::remove_file(entry.path())?;
        } else if let Some(number) = name.strip_suffix(".wal").and_then(|number| number.parse().ok()) {
            numbers.push(number);
        }
    }

    numbers.sort_unstable();
    Ok(numbers)
}

/// Durably creates segment `number`, reusing the spare if it has the same length. Also returns the offset up
/// to which its blocks have already been written.
///
/// # Errors
/// I/O errors. The temporary file is removed.
pub(super) fn create(
    dir: &Path,
    number: u64,
    follows: u64,
    length: u64,
    identity: &[u8],
) -> io::Result<(Segment, u64)> {
    let place = path(dir, number);
    let temporary = place.with_extension("new");
    let spare = dir.join(SPARE);
    let reused = has_length(&spare, length) && std::fs::rename(&spare, &temporary).is_ok();

    let mut filled = fill(&temporary, reused, number, follows, length, identity);
    if filled.as_ref().is_err_and(is_out_of_space)
        && has_length(&dir.join(RESERVE), length)
        && std::fs::rename(dir.join(RESERVE), &temporary).is_ok()
    {
        tracing::warn!("the disk is full, so the Raft log is using its reserve: free some space");
        filled = fill(&temporary, true, number, follows, length, identity);
    }

    let made = filled.and_then(|segment| {
        durable::rename(&temporary, &place)?;
        Ok(segment)
    });
    if made.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }

    Ok((made?, if reused { length } else { START }))
}

/// Creates the reserve, unless it exists or the disk is short of space.
pub(super) fn replenish_reserve(dir: &Path, length: u64) -> io::Result<()> {
    let reserve = dir.join(RESERVE);
    if has_length(&reserve, length) {
        return Ok(());
    }
    let disk = nix::sys::statvfs::statvfs(dir)?;
    if disk.blocks_available().saturating_mul(disk.fragment_size()) / RESERVE_HEADROOM < length {
        return Ok(());
    }

    let allocated = allocate(&File::create(&reserve)?, length);
    if allocated.is_err() {
        let _ = std::fs::remove_file(&reserve);
    }
    allocated
}

fn has_length(path: &Path, length: u64) -> bool {
    std::fs::metadata(path).is_ok_and(|meta| meta.len() == length)
}

fn allocate(file: &File, length: u64) -> io::Result<()> {
    let length = i64::try_from(length).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
    Ok(nix::fcntl::posix_fallocate(file.as_fd(), 0, length)?)
}

/// Read-ahead would cache the end of the log in large folios; see `ZERO_PAGE`.
fn disable_read_ahead(file: &File) {
    // Only a hint.
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
}

fn fill(
    path: &Path,
    reused: bool,
    number: u64,
    follows: u64,
    length: u64,
    identity: &[u8],
) -> io::Result<Segment> {
    let file = File::options().read(true).write(true).create(true).truncate(!reused).open(path)?;
    disable_read_ahead(&file);
    if !reused {
        allocate(&file, length)?;
    }

    let mut key = Key::default();
    key[..16].copy_from_slice(&clock::random_u128().to_le_bytes());
    key[16..].copy_from_slice(&clock::random_u128().to_le_bytes());

    let mut block = vec![0; START as usize];
    block[..4].copy_from_slice(b"nwal");
    block[4..8].copy_from_slice(&FORMAT.to_le_bytes());
    block[8..16].copy_from_slice(&number.to_le_bytes());
    block[16..24].copy_from_slice(&follows.to_le_bytes());
    block[24..32].copy_from_slice(&length.to_le_bytes());
    block[32..64].copy_from_slice(&key);

    let size = u16::try_from(identity.len()).expect("an identity is short");
    block[64..IDENTITY_AT].copy_from_slice(&size.to_le_bytes());
    block[IDENTITY_AT..IDENTITY_AT + identity.len()].copy_from_slice(identity);

    let sum = checksum(&block);
    block[SUM_AT..].copy_from_slice(&sum);
    file.write_all_at(&block, 0)?;
    file.sync_all()?;

    Ok(Segment { number, follows, length, key, file })
}

/// Reads segment `number`. Returns it with its contents and its identity record.
pub(super) fn read(dir: &Path, number: u64) -> io::Result<(Segment, Vec<u8>, Bytes)> {
    let path = path(dir, number);
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let damaged = |reason: &str| io::Error::from(Fault::Damaged(format!("the log's file {name} {reason}")));
    let file = File::options().read(true).write(true).open(&path)?;
    disable_read_ahead(&file);
    let size = file.metadata()?.len();
    if size < START {
        return Err(damaged("is cut short"));
    }

    // Validate the header first, so that an oversized, corrupt file is not read in full.
    let mut block = vec![0; START as usize];
    file.read_exact_at(&mut block, 0)?;
    if block[..4] != *b"nwal" || block[SUM_AT..] != checksum(&block) {
        return Err(damaged("does not start as one"));
    }

    let format = u32::from_le_bytes(block[4..8].try_into().expect("four bytes"));
    if format != FORMAT {
        let description =
            format!("the log's file {name} is of format {format}, and only {FORMAT} is known here");
        return Err(Fault::Newer(description).into());
    }

    let u64_at = |at: usize| u64::from_le_bytes(block[at..at + 8].try_into().expect("eight bytes"));
    let (found, follows, length) = (u64_at(8), u64_at(16), u64_at(24));
    if found != number {
        return Err(damaged(&format!("is really the one numbered {found}")));
    }
    if size != length {
        return Err(damaged(&format!("has {size} bytes, and should have {length}")));
    }

    let key = block[32..64].try_into().expect("32 bytes");
    let id_size = usize::from(u16::from_le_bytes(block[64..66].try_into().expect("two bytes")));
    let identity = block.get(IDENTITY_AT..IDENTITY_AT + id_size).ok_or_else(|| damaged("has no identity"))?;
    let identity = Bytes::copy_from_slice(identity);
    let mut bytes = block;
    bytes.resize(usize::try_from(size).map_err(|_| damaged("is too large"))?, 0);
    file.read_exact_at(&mut bytes[START as usize..], START)?;

    Ok((Segment { number, follows, length, key, file }, bytes, identity))
}

fn checksum(block: &[u8]) -> [u8; 16] {
    let mut sum = [0; 16];
    sum.copy_from_slice(&blake3::hash(&block[..SUM_AT]).as_bytes()[..16]);
    sum
}
