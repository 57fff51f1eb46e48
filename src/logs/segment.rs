//! Segments: files of blocks. A finished segment's name holds its ranges, so listing a directory is enough to
//! choose the files for a search.

use crate::block::{Batch, HEADER_BYTES, Header};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// The first line's sequence number, and the one after the last.
    pub first: u64,
    pub end: u64,
    pub min_nanos: u64,
    pub max_nanos: u64,
    pub bytes: u64,
}

impl Segment {
    /// `segment`, with the block of `header` added.
    pub fn extended(segment: Option<Segment>, header: &Header) -> Self {
        let Header { first, min_nanos, max_nanos, .. } = *header;
        let old = segment.unwrap_or(Segment { first, end: first, min_nanos, max_nanos, bytes: 0 });
        Segment {
            first: old.first,
            end: header.end(),
            min_nanos: old.min_nanos.min(min_nanos),
            max_nanos: old.max_nanos.max(max_nanos),
            bytes: old.bytes + header.block_bytes() as u64,
        }
    }

    pub fn file_name(&self) -> String {
        format!("{}-{}-{}-{}.seg", self.first, self.end, self.min_nanos, self.max_nanos)
    }

    pub fn parse(file_name: &str, bytes: u64) -> Option<Self> {
        let mut numbers = file_name.strip_suffix(".seg")?.split('-').map(str::parse);
        let mut next = || numbers.next()?.ok();
        Some(Segment { first: next()?, end: next()?, min_nanos: next()?, max_nanos: next()?, bytes })
    }
}

/// A segment that can be read without its stream's lock.
#[derive(Clone)]
pub struct SegmentFile {
    pub segment: Segment,
    pub path: PathBuf,
    /// Set for the segment that is still written, since its file is replaced and renamed.
    pub file: Option<Arc<File>>,
}

impl SegmentFile {
    /// The blocks up to the first damaged header.
    pub fn blocks(&self) -> io::Result<Vec<Block>> {
        let file = match &self.file {
            Some(file) => file.clone(),
            None => Arc::new(File::open(&self.path)?),
        };
        list_blocks(&file, self.segment.bytes)
    }
}

#[derive(Clone)]
pub struct Block {
    pub header: Header,
    file: Arc<File>,
    offset: u64,
}

impl Block {
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.header.block_bytes()];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }

    pub fn decode(&self) -> io::Result<Batch> {
        Batch::decode(&self.read()?)
    }
}

/// The whole blocks in the first `length` bytes, up to the first damaged header.
pub fn list_blocks(file: &Arc<File>, length: u64) -> io::Result<Vec<Block>> {
    let (mut blocks, mut offset, mut bytes) = (Vec::new(), 0, [0; HEADER_BYTES]);
    while offset + HEADER_BYTES as u64 <= length {
        file.read_exact_at(&mut bytes, offset)?;
        let Ok(header) = Header::parse(&bytes) else { break };
        let end = offset + header.block_bytes() as u64;
        if end > length {
            break;
        }

        blocks.push(Block { header, file: file.clone(), offset });
        offset = end;
    }

    Ok(blocks)
}

/// Returns the content of a segment in which consecutive small blocks are joined. An app that writes slowly
/// produces blocks of a line or two, which do not compress.
pub fn compact(blocks: &[Block]) -> io::Result<Vec<u8>> {
    let (mut content, mut joined, mut first) = (Vec::new(), Batch::default(), 0);
    for block in blocks {
        let is_next = block.header.first == first + joined.len() as u64;
        if !joined.is_empty() && (joined.is_full() || block.header.is_full() || !is_next) {
            content.extend(std::mem::take(&mut joined).encode(first)?);
        }

        if block.header.is_full() {
            content.extend(block.read()?);
            continue;
        }
        if joined.is_empty() {
            first = block.header.first;
        }
        joined.append(block.decode()?, 0);
    }

    if !joined.is_empty() {
        content.extend(joined.encode(first)?);
    }
    Ok(content)
}

/// Replaces a file atomically. `is_durable` makes the content reach the disk before the name does.
pub fn replace(path: &Path, content: &[u8], is_durable: bool) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let write = || {
        let mut file = open_for_writing(&temporary)?;
        file.set_len(0)?;
        file.write_all(content)?;
        if is_durable {
            file.sync_data()?;
        }
        fs::rename(&temporary, path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Creates the file and its directories if necessary, accessible only to the node.
pub fn open_for_writing(path: &Path) -> io::Result<File> {
    let open = || OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path);
    match (open(), path.parent()) {
        (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
            open()
        }
        (result, _) => result,
    }
}

/// The names in a directory. A missing one, or a file, has none.
pub fn list_directory(path: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}
