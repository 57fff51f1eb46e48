//! Finds the holes of a sparse file.

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::Range;

/// The block size of tar.
const BLOCK_BYTES: u64 = 512;
/// Below the limit of our tar reader. Further holes of a file count as data.
const EXTENTS_MAX: usize = 1_000_000;

/// The parts of a file that are not holes, in order. All but the last are whole blocks.
pub fn data_extents(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let (mut extents, mut position) = (Vec::new(), 0);
    while position < size {
        let found = rustix::fs::seek(file, SeekFrom::Data(position))
            .and_then(|start| Ok((start, rustix::fs::seek(file, SeekFrom::Hole(start))?)));
        let (start, end) = match found {
            _ if extents.len() == EXTENTS_MAX => (position, size),
            Err(Errno::NXIO) => break,
            // The file system cannot report holes.
            Err(Errno::INVAL | Errno::NOTSUP) => (position, size),
            found => found?,
        };
        if start >= size {
            break;
        }

        position = end.max(start + 1).next_multiple_of(BLOCK_BYTES).min(size);
        extents.push(start - start % BLOCK_BYTES..position);
    }
    Ok(extents)
}
