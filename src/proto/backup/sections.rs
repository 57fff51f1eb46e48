//! The body of a backup with images or volumes: named sections whose sizes are not known in advance.
//!
//! ```text
//! section = frame(name) · frame(data)… · frame()        frame = 32-bit big-endian length · bytes
//! ```
//! The state comes first, then `sha256:…` for each image blob, `volume:…` for each volume, and `postgres:…` for the
//! base backup of each running Postgres database.

use super::pipe::Chunks;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::io::{self, Read, Write};

pub const STATE: &str = "state";
const FRAME_BYTES: usize = 64 << 10;

/// The section name of the volume `APP/NAME.SLOT`.
pub fn volume_name(tenant: &str, volume: impl std::fmt::Display) -> String {
    format!("volume:{tenant}:{volume}")
}

/// The section name of a base backup, which was read from that volume.
pub fn base_backup_name(tenant: &str, volume: impl std::fmt::Display) -> String {
    format!("postgres:{tenant}:{volume}")
}

pub fn write(
    out: &mut dyn Write,
    name: &str,
    content: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    Framer(&mut *out).write_all(name.as_bytes())?;
    let mut buffered = io::BufWriter::with_capacity(FRAME_BYTES, Framer(&mut *out));
    content(&mut buffered)?;
    buffered.into_inner()?;
    out.write_all(&0u32.to_be_bytes())
}

struct Framer<W>(W);

impl<W: Write> Write for Framer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let frame = &bytes[..bytes.len().min(FRAME_BYTES)];
        if !frame.is_empty() {
            self.0.write_all(&(frame.len() as u32).to_be_bytes())?;
            self.0.write_all(frame)?;
        }
        Ok(frame.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Reads the content of the section that [`Reader::next_section`] last named.
pub struct Reader<R> {
    from: R,
    frame: io::Cursor<Vec<u8>>,
    is_in_section: bool,
}

impl<R: Read> Reader<R> {
    pub fn new(from: R) -> Self {
        Self { from, frame: io::Cursor::default(), is_in_section: false }
    }

    /// Skips to the next section and returns its name; `None` after the last.
    pub fn next_section(&mut self) -> io::Result<Option<String>> {
        io::copy(self, &mut io::sink())?;
        let name = self.read_frame()?;
        self.is_in_section = name.is_some();
        Ok(name.map(|name| String::from_utf8_lossy(&name).into_owned()))
    }

    fn read_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(length) = super::file::length(&mut self.from)? else { return Ok(None) };
        check_length(length)?;
        let mut frame = vec![0; length];
        self.from.read_exact(&mut frame)?;
        Ok(Some(frame))
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_in_section && self.frame.position() == self.frame.get_ref().len() as u64 {
            let frame = self.read_frame()?.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.is_in_section = !frame.is_empty();
            self.frame = io::Cursor::new(frame);
        }
        self.frame.read(buffer)
    }
}

/// The content of a stream's first section, as slices of its chunks.
pub fn first_content(chunks: Chunks) -> Chunks {
    let slicer = Slicer { chunks, chunk: Bytes::new(), frame_bytes_left: 0, has_read_name: false };
    stream::try_unfold(slicer, Slicer::next_slice).boxed()
}

struct Slicer {
    chunks: Chunks,
    chunk: Bytes,
    frame_bytes_left: usize,
    has_read_name: bool,
}

impl Slicer {
    async fn next_slice(mut self) -> io::Result<Option<(Bytes, Self)>> {
        if !self.has_read_name {
            let length = self.read_length().await?;
            self.read_exact(&mut vec![0; length]).await?;
            self.has_read_name = true;
        }
        if self.frame_bytes_left == 0 {
            self.frame_bytes_left = self.read_length().await?;
            if self.frame_bytes_left == 0 {
                return Ok(None);
            }
        }

        let slice = self.read_up_to(self.frame_bytes_left).await?;
        self.frame_bytes_left -= slice.len();
        Ok(Some((slice, self)))
    }

    async fn read_length(&mut self) -> io::Result<usize> {
        let mut bytes = [0; 4];
        self.read_exact(&mut bytes).await?;
        let length = u32::from_be_bytes(bytes) as usize;
        check_length(length)?;
        Ok(length)
    }

    async fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let mut filled = 0;
        while filled < buffer.len() {
            let slice = self.read_up_to(buffer.len() - filled).await?;
            buffer[filled..filled + slice.len()].copy_from_slice(&slice);
            filled += slice.len();
        }
        Ok(())
    }

    async fn read_up_to(&mut self, bytes_max: usize) -> io::Result<Bytes> {
        while self.chunk.is_empty() {
            self.chunk = self.chunks.try_next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        }
        Ok(self.chunk.split_to(bytes_max.min(self.chunk.len())))
    }
}

fn check_length(length: usize) -> io::Result<()> {
    if length > FRAME_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a frame of the backup is too long"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_content_does_not_depend_on_the_chunks_and_a_truncated_one_fails() {
        let section = b"\0\0\0\x02db\0\0\0\x03abc\0\0\0\x02de\0\0\0\0";
        let read = async |bytes: &[u8], chunk_bytes: usize| {
            let chunks = Vec::from_iter(bytes.chunks(chunk_bytes).map(Bytes::copy_from_slice));
            let content = first_content(stream::iter(chunks).map(Ok).boxed());
            content.try_collect::<Vec<Bytes>>().await.map(|slices| slices.concat())
        };

        for length in 1..section.len() {
            assert_eq!(read(section, length).await.unwrap(), b"abcde");
            assert!(read(&section[..length], 3).await.is_err());
        }
    }
}
