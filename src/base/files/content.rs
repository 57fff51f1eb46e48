//! Copies the content of files into an archive.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// `io::copy` reads 8 KiB at a time. This much still fits into a processor's cache.
const BUFFER_BYTES: usize = 128 << 10;
const TAR_BLOCK_BYTES: u64 = 512;

/// One buffer for all files of a tar archive.
pub struct ContentWriter {
    buffer: Vec<u8>,
}

impl Default for ContentWriter {
    fn default() -> Self {
        Self { buffer: vec![0; BUFFER_BYTES] }
    }
}

impl ContentWriter {
    /// Writes these parts of a file, and fills the last block. The size in the header must hold even if the file
    /// shrinks meanwhile, so zeros take the place of missing data.
    pub fn write(
        &mut self,
        file: &File,
        parts: impl IntoIterator<Item = Range<u64>>,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let mut written = 0;
        for mut part in parts {
            written += part.end - part.start;
            while !part.is_empty() {
                let wanted = (part.end - part.start).min(BUFFER_BYTES as u64) as usize;
                let buffer = &mut self.buffer[..wanted];
                let length = match file.read_at(buffer, part.start) {
                    Ok(0) => {
                        buffer.fill(0);
                        wanted
                    }
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(error) => return Err(error),
                };
                out.write_all(&buffer[..length])?;
                part.start += length as u64;
            }
        }

        let padding = written.next_multiple_of(TAR_BLOCK_BYTES) - written;
        out.write_all(&[0; TAR_BLOCK_BYTES as usize][..padding as usize])
    }
}
