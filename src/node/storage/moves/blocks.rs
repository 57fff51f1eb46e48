//! Reads and hashes the blocks of a file, in the same way on both ends of a copy.

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// A few database pages, and the least that BLAKE3 hashes at its full speed.
pub(super) const BLOCK_BYTES: u64 = 16 << 10;
pub(super) const HASH_BYTES: usize = 16;
/// The part of a file that one batch compares. Its hashes take as much space as one block.
pub(super) const WINDOW_BYTES: u64 = 16 << 20;

/// Reads the block at `offset`, up to `end`.
pub(super) fn read(file: &File, offset: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut block = vec![0; end.saturating_sub(offset).min(BLOCK_BYTES) as usize];
    fill(file, &mut block, offset)?;
    Ok(block)
}

/// Zeros take the place of data that the file has lost meanwhile.
pub(super) fn fill(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer[filled..].fill(0);
    Ok(())
}

pub(super) fn offsets(start: u64, end: u64) -> impl Iterator<Item = u64> {
    (start..end).step_by(BLOCK_BYTES as usize)
}

pub(super) fn hashes(file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut hashes = Vec::new();
    for offset in offsets(start, end) {
        hashes.extend_from_slice(&blake3::hash(&read(file, offset, end)?).as_bytes()[..HASH_BYTES]);
    }
    Ok(hashes)
}

/// The first block from `start` that is not wholly in a hole, or else `end`.
pub(super) fn next_with_data(file: &File, start: u64, end: u64) -> io::Result<u64> {
    match rustix::fs::seek(file, SeekFrom::Data(start)) {
        Ok(offset) => Ok((offset - offset % BLOCK_BYTES).clamp(start, end)),
        Err(Errno::NXIO) => Ok(end),
        // The file system cannot report holes.
        Err(Errno::INVAL | Errno::NOTSUP) => Ok(start),
        Err(error) => Err(error.into()),
    }
}
